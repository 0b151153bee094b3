"""One run of code that can run twice: an idempotent or read-only method, a message's method or a reminder's handler.

One rule applies to it, and to everything that it starts without waiting for a commit, even once it has ended: asyncio
tasks, threads, and the background tasks of a read-only method. Each call needs a key, `idempotency_key=None` or a
read-only callee, and a message or reminder saves early only with `resumes=True`.

A stored exception would fail each later attempt in the same way. So it comes with a *ticket*, with which the attempt
after the one that it has failed runs the called method again (tla/stores/RetriedTurns.tla).
"""

from collections.abc import Iterator, Mapping

from attrs import define, field

from callboard.host.common.errors import ActorFailedError
from callboard.host.execution.turn import Turn

type Tickets = Mapping[tuple[str, str, str], bytes]
"""By the type and id of the called actor, and the call's idempotency key."""

NO_TICKETS: Tickets = frozendict()


@define(eq=False)
class Attempt:
    """What the `Scope` of such a run knows about it."""

    turn: Turn
    is_delivery: bool = False
    """It is a message's or a reminder's, so it runs again even after it has saved."""
    tickets: Tickets = NO_TICKETS
    """Those of the exceptions with which earlier attempts have failed."""
    derived_keys: set[str] = field(init=False, factory=set)
    """Only their exceptions are run again. Any other key may be shared with a caller that has accepted its answer."""


def collect_tickets(error: BaseException, given: Tickets) -> Tickets:
    """Return the tickets of the stored exceptions that an attempt has raised, alone, in a group or as a cause.

    Those that it was `given` stay, because one call's exception may have cancelled the rerun of another, as in a task
    group. The calls would otherwise cancel each other in turn, forever. A ticket that has had an answer is void.
    """
    return {**given, **dict(_find_tickets(error, set()))}


def _find_tickets(error: BaseException | None, seen: set[int]) -> Iterator[tuple[tuple[str, str, str], bytes]]:
    if error is None or id(error) in seen:
        return
    seen.add(id(error))
    if isinstance(error, ActorFailedError):  # its causes are copies from another actor
        if ticket := error._ticket:  # noqa: SLF001
            yield ticket
        return
    for each in error.exceptions if isinstance(error, BaseExceptionGroup) else (error.__cause__,):
        yield from _find_tickets(each, seen)
