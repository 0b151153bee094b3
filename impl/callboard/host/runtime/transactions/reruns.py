"""Passes the tickets of a failed attempt to the next one with its key (see `execution.attempt`).

They are kept by the host, because the failure may end the activation. If they are lost, as in a move, the next attempt
gets the stored exception with a new ticket, so only a retry is wasted.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence

from attrs import define, field

from callboard.host.common.frame_marks import Mark, mark
from callboard.host.execution.attempt import Attempt, list_tickets
from callboard.host.execution.scope import get_own_scope
from callboard.host.execution.turn import Turn
from callboard.host.stores.base import ActorKey
from callboard.system import Clock

WAITING_MAX = 100_000
KEPT_MS = 7_200_000
"""Tickets of this age may be dropped. A retry can wait for an hour, so a later one has probably run elsewhere."""


@define(eq=False)
class Reruns:
    """The tickets of one host's messages and reminders, and of the idempotent methods that those call."""

    _clock: Clock
    _waiting: OrderedDict[tuple[ActorKey, str | None], tuple[int, Sequence[bytes]]] = field(
        init=False, factory=OrderedDict
    )
    """By actor and idempotency key, with the time of the failure, oldest first."""

    @mark(Mark.CALLS_ACTOR)
    # @spec: tla/stores/RetriedTurns.tla::Raise
    async def run_attempt(self, turn: Turn, key: str, handle: Callable[[], Awaitable[None]]) -> None:
        """Run a message's method or a reminder's handler, whose attempts all have this idempotency key."""
        turn.idempotency_key = key
        attempt = get_own_scope().attempt = Attempt(is_delivery=True, tickets=self.take(turn))
        try:
            await handle()
        except Exception as error:
            self.keep(turn, error, attempt.tickets)
            raise

    def take(self, turn: Turn) -> Sequence[bytes]:
        """Return the tickets that the previous attempt has left to this turn."""
        return self._waiting.pop((turn.key, turn.idempotency_key), (0, ()))[1]

    def keep(self, turn: Turn, error: BaseException, given: Sequence[bytes]) -> None:
        """Leave the tickets in a turn's exception, and those that it was given, to its next attempt."""
        waiting, now_ms = self._waiting, self._clock.now_ms()
        while waiting and next(iter(waiting.values()))[0] + KEPT_MS <= now_ms:
            waiting.popitem(last=False)
        # If the newest replaced the oldest, none might last until its next attempt.
        if len(waiting) < WAITING_MAX and (tickets := list_tickets(error, given)):
            waiting[turn.key, turn.idempotency_key] = now_ms, tickets
