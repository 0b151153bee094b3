"""Passes the tickets of a failed attempt to the next one with its key (see `execution.attempt`).

They are kept by the host, because the failure may end the activation. If they are lost, as in a move, the next attempt
gets the stored exception with a new ticket, so only a retry is wasted.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable

from attrs import define, field

from callboard.host.common.frame_marks import Mark, mark
from callboard.host.execution.attempt import NO_TICKETS, Attempt, Tickets, collect_tickets
from callboard.host.execution.scope import get_own_scope
from callboard.host.execution.turn import Turn
from callboard.host.stores.base import ActorKey
from callboard.system import Clock

WAITING_MAX = 100_000
"""Once a host has this many tickets, it keeps those of no further attempt."""
KEPT_MS = 7_200_000
"""Tickets of this age may be dropped. It must exceed the longest delay of a retry (`LOST_MAX_MS`), or a stored
exception could fail each attempt."""


@define(eq=False)
class Reruns:
    """The tickets of one host's messages and reminders, and of the idempotent methods that those call."""

    _clock: Clock
    _waiting: OrderedDict[tuple[ActorKey, str | None], tuple[int, Tickets]] = field(init=False, factory=OrderedDict)
    """By actor and idempotency key, with the time of the failure, oldest first."""
    _count: int = field(init=False, default=0)
    """The number of tickets in `_waiting`."""

    @mark(Mark.CALLS_ACTOR)
    # @spec: tla/stores/RetriedTurns.tla::Raise
    async def run_attempt(self, turn: Turn, key: str, handle: Callable[[], Awaitable[None]]) -> None:
        """Run a message's method or a reminder's handler, whose attempts all have this idempotency key."""
        turn.idempotency_key = key
        attempt = get_own_scope().attempt = Attempt(turn, is_delivery=True, tickets=self.take(turn))
        try:
            await handle()
        except Exception as error:
            self.keep(turn, error, attempt.tickets)
            raise

    def take(self, turn: Turn) -> Tickets:
        """Return the tickets that the previous attempt has left to this turn."""
        return self._pop((turn.key, turn.idempotency_key))

    def _pop(self, name: tuple[ActorKey, str | None]) -> Tickets:
        _, tickets = self._waiting.pop(name, (0, NO_TICKETS))
        self._count -= len(tickets)
        return tickets

    def keep(self, turn: Turn, error: BaseException, given: Tickets) -> None:
        """Leave the tickets in a turn's exception, and those that it was given, to its next attempt."""
        waiting, now_ms = self._waiting, self._clock.now_ms()
        while waiting and next(iter(waiting.values()))[0] + KEPT_MS <= now_ms:
            self._pop(next(iter(waiting)))
        # If the newest replaced the oldest, none might last until its next attempt.
        if self._count < WAITING_MAX and (tickets := collect_tickets(error, given)):
            self.take(turn)  # an overlapping attempt, as of an earlier activation, may have left some
            waiting[turn.key, turn.idempotency_key] = now_ms, tickets
            self._count += len(tickets)
