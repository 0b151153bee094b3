"""Counts and logs the exceptions of actors, and converts them into errors for callers."""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar

from callboard.host.common.errors import ActorFailedError, NotOwnerError, OutcomeUnknownError
from callboard.host.common.limits import Stats
from callboard.host.common.logs import TurnWarnings
from callboard.host.common.remote_errors import format_message, serialize_exception
from callboard.host.execution.turn import Turn, get_current_turn
from callboard.host.runtime.isolation.references import release_frames

REPORT_THRESHOLD = 3
"""Consecutive failures after which a reminder or an owned key is reported to operators."""

type RunObserver = Callable[[str, str, BaseException | None], None]
"""Is told the actor type, the method and the exception, if any, of each run that the host has not cancelled."""
RUN_OBSERVER = ContextVar[RunObserver | None]("run_observer", default=None)
"""Observes the hosts that are created in this context. A test sets it, because no caller sees a reminder fail."""


def report_handler_return(actor_type: str, method: str) -> None:
    """Tell the observer that a timer, a reminder or a subscription has worked.

    The end of the turn does not show that. A timer's or reminder's turn can end without running the actor's code, and a
    subscription that works is cancelled.
    """
    if (observer := RUN_OBSERVER.get()) is not None:
        observer(actor_type, method, None)


class TurnFailures:
    """Handles exceptions from an actor's constructor, hooks and methods."""

    def __init__(self, stats: Stats, warnings: TurnWarnings) -> None:
        self._stats = stats
        self._warnings = warnings
        self.observer = RUN_OBSERVER.get()

    def convert(self, kind: type[ActorFailedError], turn: Turn, error: BaseException) -> ActorFailedError:
        """Return the caller's error for an actor's exception, after passing the exception to `record`.

        The result holds a copy of `error`, even for local calls. Raise it outside the `except` block, or Python chains
        the original to it.
        """
        text = self.record(turn, error)
        return kind(type(error).__name__, text, serialize_exception(error, text))

    def record(self, turn: Turn, error: BaseException) -> str:
        """Count and log an actor's exception.

        It is re-raised instead if the host cancelled the turn or the event loop has ended. SystemExit, which CLI
        libraries raise, counts as an ordinary failure, so that an actor cannot stop its host.

        Returns:
            The exception's message.
        """
        if isinstance(error, asyncio.CancelledError) and turn.cancelled:
            release_frames(error)
            raise error
        if isinstance(error, GeneratorExit) and get_current_turn() is not turn:
            raise error
        self._stats.types[turn.key.actor_type].methods[turn.method].failed += 1
        if self.observer is not None:
            self.observer(turn.key.actor_type, turn.method, error)
        if type(error) is OutcomeUnknownError and turn.is_save_failure(error):  # not a bug of the actor
            self._warnings.warn("a turn's shared commit failed", turn=turn.name, error=str(error))
        else:
            self._warnings.log_failure(turn.name, error, reaches_caller=turn.is_awaited)
        release_frames(error)  # or a later rollback would take them for users of the state
        if isinstance(error, asyncio.CancelledError):
            return (
                format_message(error) or "code in the actor cancelled the turn's task, or a task that the turn awaited"
            )
        return format_message(error)


def make_moved_error(turn: Turn) -> NotOwnerError:
    """Return the error for a turn that did not begin because its grant or lease has ended."""
    return NotOwnerError(f"{turn.name} did not start: its host may no longer serve the actor")
