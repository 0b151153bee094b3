"""When the steps of a turn have run. A *step* is what a coroutine does between two suspensions."""

from types import CodeType

import msgspec
from attrs import frozen

from callboard.host.common.errors import TurnBlockedError
from callboard.host.common.pacing import Run


@frozen
class Interruption:
    """The host has raised `error` in a turn that blocked the event loop, in a task whose coroutine has this `code`."""

    error: TurnBlockedError
    code: CodeType


class Timing(msgspec.Struct, eq=False):  # each turn creates one, and a struct's constructor runs no Python code
    """What the host has measured of one turn and of its asyncio tasks. Times are on the host's clock, and 0 if unknown.

    `TurnRunner` marks where the turn and each run begin, `TurnMonitor` records the steps, and `TurnBlocks` the one that
    it interrupts. All other code only reads.

    Invariant: the times never decrease, and only the first interruption is kept.
    """

    since_ms: int = 0
    """When the turn began."""
    stepped_ms: int = 0
    """When its last step ended."""
    run: Run | None = None
    """Measures the method or hook that is running, so that its later starts can be paced."""
    woken_by: object = None
    """During a step, the future that has resumed the turn. The event loop holds it and its result for that long."""
    interruption: Interruption | None = None

    def finish_run(self, is_cancelled: bool) -> None:
        """Let pacing learn from the method or hook that has just ended."""
        if self.run is not None:
            self.run.finish(is_cancelled, self.stepped_ms)
        self.run = None
