"""The workload of the simulator and the fault suite, as an application would run it under `check_workload`."""

from callboard.testing import Workload
from harness.checkers.appends import check_appends
from harness.checkers.history import Recorder
from harness.checkers.verdict import Verdict
from harness.cluster.appends import Appends, Logbook


class Answers(Workload):
    actors = (Logbook,)
    settle_ms = 0

    async def setup(self) -> None:
        self.recorder = Recorder()
        self.appends = Appends(self.recorder.note)

    async def step(self, _number: int) -> None:
        await self.appends.step(self.client, self.random)

    async def check(self) -> None:
        await self.appends.finish(self.client, self.store, self.namespace)
        result = check_appends(self.recorder.history())
        assert result.verdict is Verdict.VALID, "\n".join(result.explanation)
        assert all(result.stats[name] for name in ("declined", "abandoned", "repeated", "shown")), result.stats
