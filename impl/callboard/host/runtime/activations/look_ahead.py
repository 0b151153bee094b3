"""Under `Actor.pipeline_turns`, reads the receipts and message rows of turns while they wait in the mailbox.

The store batches these reads. Otherwise each turn would hold the actor for one round trip before its method. A read
only leaves its result with the committer, so a turn whose read was skipped or has failed simply reads for itself.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial

from attrs import define, field

from callboard.host.execution.turn import Turn
from callboard.util.futures import Latch

type Read = Callable[[], Awaitable[object]]

READS_MAX = 100
"""Enough for a full pipeline. Turns further back may yet be shed, and must not cost the store anything."""


@define(eq=False)
class LookAhead:
    """At most `READS_MAX` queued turns have had their read started, and at most as many reads are in flight."""

    _ready: Latch
    """Set once the state is loaded. An earlier read could miss a commit of the actor's previous owner."""
    _planned: OrderedDict[Turn, Read] = field(init=False, factory=OrderedDict)
    """The queued turns whose read has not started, oldest first."""
    _started: set[Turn] = field(init=False, factory=set)
    """The other queued turns that have a read."""
    _tasks: dict[Turn, asyncio.Task[None]] = field(init=False, factory=dict)
    """The reads in flight. Their turns may have left the mailbox."""

    def add(self, turn: Turn, read: Read) -> None:
        """Plan the read of a turn that has entered the mailbox."""
        self._planned[turn] = read
        self._start_reads()

    def remove(self, turn: Turn) -> None:
        """Record that a turn has left the mailbox."""
        self._planned.pop(turn, None)
        self._started.discard(turn)
        self._start_reads()

    async def join(self, turn: Turn) -> None:
        """Wait for the turn's read, if that is in flight."""
        if (task := self._tasks.get(turn)) is not None:
            await asyncio.wait([task])

    def cancel(self) -> None:
        """Cancel all reads."""
        self._planned.clear()
        for task in self._tasks.values():
            task.cancel()

    def _start_reads(self) -> None:
        while self._planned and self._ready.is_set() and max(len(self._started), len(self._tasks)) < READS_MAX:
            turn, read = self._planned.popitem(last=False)
            self._started.add(turn)
            # In the context of the calling code, the read would count as an access of another turn.
            task = self._tasks[turn] = asyncio.get_running_loop().create_task(self._run(turn, read), context=Context())
            task.add_done_callback(partial(self._finish, turn))

    async def _run(self, turn: Turn, read: Read) -> None:
        if turn in self._started:
            with suppress(Exception):  # the turn reads again, and reports the error
                await read()

    def _finish(self, turn: Turn, _task: asyncio.Task[None]) -> None:
        del self._tasks[turn]
        self._start_reads()
