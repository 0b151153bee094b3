"""What the recorded runs of actors on real hosts share: the records, a store that fails, and a tap on calls.

The runtime emits no records, because its calls must stay cheap. The actors, their store and their callers record
instead, each in the same step of the event loop as the action.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any, override
from unittest.mock import patch

from attrs import define, field

from callboard.host import Actor, Commit, MemoryStore, StoreError, StoreUnavailableError
from callboard.host.client.invoker import Invoker
from callboard.host.common.errors import MissingMessageError
from callboard.host.common.invocation import Invocation
from callboard.testing import ActorTestCluster, run
from harness.simulation.environment.logs import capture_logs
from harness.traces.simulation import Recording
from harness.traces.tracelines import Record

PAUSES_S = (0, 0.002, 0.01, 0.04)
FAULTS = ("rejected", "rejected", "request lost", "response lost", "late", "late")

Tap = Callable[[Invocation, Callable[[], Awaitable[bytes]]], Coroutine[Any, Any, bytes]]
"""Gets an attempt of a call and a function that sends it, and returns the reply."""


@define
class Recorder:
    """The records of one run, and its random choices."""

    random: Random
    records: list[Record] = field(factory=list)
    numbers: Iterator[int] = field(factory=lambda: count(1))

    def record(self, event: str, **fields: Any) -> None:
        """Add a record."""
        self.records.append({"event": event, **fields})

    def draw_steps(self, choices: tuple[str, ...]) -> list[str]:
        """Return the steps of a method."""
        return self.random.choices(choices, k=self.random.randint(1, 4))

    async def pause(self) -> None:
        """Let other turns and the store run."""
        await asyncio.sleep(self.random.choice(PAUSES_S))

    def run(self, scenario: Coroutine[Any, Any, None]) -> Recording:
        """Run a scenario on virtual time, and return what it has recorded."""
        with capture_logs(lambda *_: None, everything=False):
            run(scenario)
        return Recording(self.records)


class FaultyStore(MemoryStore):
    """Delays the commits that a subclass traces, and lets a share of them fail."""

    def __init__(self, recorder: Recorder, fault_share: float, faults: Sequence[str] = FAULTS) -> None:
        super().__init__()
        self.recorder, self._fault_share, self._faults = recorder, fault_share, faults
        self.late: list[asyncio.Future[None]] = []

    @abstractmethod
    def is_traced(self, commit: Commit) -> bool:
        """Return whether the specification has steps for this commit."""

    @abstractmethod
    def record(self, event: str, commit: Commit) -> None:
        """Record "Send", then "Arrive" if the commit is applied, and "Confirm", "Reject" or "End" for the response."""

    @override
    async def commit(self, commit: Commit) -> int:
        if not self.is_traced(commit):
            return await super().commit(commit)
        random = self.recorder.random
        self.record("Send", commit)
        fault = random.choice(self._faults) if random.random() < self._fault_share else ""
        try:
            await self._pause()
            if fault == "late":
                self.late.append(asyncio.ensure_future(self._apply_late(commit)))
            version = await self._apply(commit) if fault in {"", "response lost"} else 0
            await self._pause()
            if fault not in {"", "rejected"}:
                raise StoreUnavailableError(fault)
        except BaseException as error:
            self.record("Reject" if isinstance(error, MissingMessageError) else "End", commit)
            raise
        self.record("Reject" if fault else "Confirm", commit)
        if fault:
            raise StoreError(fault)
        return version

    async def _pause(self) -> None:
        """Wait for a moment of its own. A response takes a few steps to reach the host, and no turn may run in them."""
        await asyncio.sleep(self.recorder.random.choice(PAUSES_S) + self.recorder.random.uniform(0.0001, 0.0002))

    async def _apply(self, commit: Commit) -> int:
        version = await super().commit(commit)
        self.record("Arrive", commit)
        return version

    async def _apply_late(self, commit: Commit) -> None:
        await asyncio.sleep(self.recorder.random.choice([0.01, 0.05, 0.2]))
        with suppress(StoreError):
            await self._apply(commit)


@contextmanager
def tap_calls(tap: Tap) -> Iterator[None]:
    """Pass each attempt of each call in this process through `tap`."""
    send = Invoker._call  # noqa: SLF001

    def tapped(invoker: Invoker, call: Invocation, now_ms: int) -> Coroutine[Any, Any, bytes]:
        return tap(call, partial(send, invoker, call, now_ms))

    with patch.object(Invoker, "_call", tapped):
        yield


async def disturb(cluster: ActorTestCluster, actor_class: type[Actor], actor_id: str, *, kills: bool) -> None:
    """Kill an actor's host, or move the actor."""
    await (cluster.kill(cluster.owner(actor_class, actor_id)) if kills else cluster.move(actor_class, actor_id))
