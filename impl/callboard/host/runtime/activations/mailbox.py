"""The turns that wait until their actor is free."""

import asyncio
from collections.abc import Awaitable, Callable

from attrs import define, field

from callboard.host.actor.definition import ActorType
from callboard.host.common.errors import BusyError
from callboard.host.common.stats import TypeStats
from callboard.host.common.tickets import Flow
from callboard.host.execution.turn import Turn
from callboard.host.runtime.activations.look_ahead import LookAhead

type Body = Callable[[], Awaitable[None]]
"""The work of a turn. It stores its result in `Turn.result`."""


@define(eq=False, weakref_slot=False)
class Mailbox:
    """The queue of one activation. `TurnExecutor` adds turns and starts them, and `LoadShedder` limits their wait.

    Invariant: turns enter and leave `waiting` only through `add` and `remove`, so `messages`, `look_ahead` and the
    host's stats describe exactly those turns.
    """

    _kind: ActorType
    _stats: TypeStats
    waiting: dict[Turn, tuple[Body, float]] = field(factory=dict)
    """In arrival order, each turn with its body and its time of arrival on the event loop's clock."""
    messages: int = 0
    """How many of them are messages."""
    look_ahead: LookAhead | None = None
    """Created for the first queued turn of a pipelined actor that has something to read."""
    overloaded_until_ms: dict[Flow, int] | None = None
    """The flows that have overloaded it. Created on demand, to keep idle actors small."""

    @property
    def messages_max(self) -> int:
        """How many messages may wait for a pipelined actor. The other half of its mailbox is kept for calls."""
        return max(self._kind.actor_class.mailbox_max // 2, 1)

    def add(self, turn: Turn, body: Body) -> None:
        """Add a turn at the end.

        Timers and reminders have no timeout and are always accepted, since their number per actor is bounded.

        Raises:
            BusyError: The mailbox is full.
        """
        if turn.deadline_ms is not None and len(self.waiting) >= self._kind.actor_class.mailbox_max:
            raise BusyError(f"mailbox full: {len(self.waiting)} calls are waiting for {_name_actor(turn)}")
        if turn.message is not None:
            if self._kind.pipelined and self.messages >= self.messages_max:
                raise BusyError(f"{self.messages} messages are waiting for {_name_actor(turn)}, the most allowed")
            self.messages += 1
        self.waiting[turn] = body, asyncio.get_running_loop().time()
        self._stats.waiting += 1

    def remove(self, turn: Turn) -> Body:
        """Remove a turn, and return its body."""
        body, since_s = self.waiting.pop(turn)
        turn.stop_timer()
        if turn.message is not None:
            self.messages -= 1
        if self.look_ahead is not None:
            self.look_ahead.remove(turn)
        self._stats.waiting -= 1
        self._stats.waits.add(asyncio.get_running_loop().time() - since_s)
        return body

    def reject_all(self, error: Exception) -> None:
        """Fail all turns."""
        for turn in tuple(self.waiting):
            self.remove(turn)
            turn.fail(error)


def _name_actor(turn: Turn) -> str:
    return f"{turn.key.actor_type}/{turn.key.actor_id}"
