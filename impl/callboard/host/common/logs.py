"""Logs the problems of turns, without letting them flood the log."""

import asyncio
import logging
import traceback
from collections import Counter, defaultdict

from attrs import define, field

from callboard.host.common.errors import (
    ActorFailedError,
    BrokenActivationError,
    GrantLostError,
    MessageLimitError,
    RetryLaterError,
    StaleFenceError,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.host.common.remote_errors import format_message
from callboard.util.log_throttle import LogThrottle, RejectionThrottle
from callboard.util.logs import get_logger

RECORDS_PER_MINUTE = 60
CAUSES_PER_MINUTE = 120
"""Beyond RECORDS_PER_MINUTE, the first record of each cause is still logged, up to this many causes at each level."""
_NOT_BUGS = (StoreUnavailableError, BrokenActivationError, GrantLostError, StaleFenceError, VersionConflictError)


log = get_logger(__name__)


@define(eq=False)
class TurnWarnings:
    """Logs problems of turns, up to RECORDS_PER_MINUTE at each level, and reports how many were suppressed.

    A frequent problem must not hide a rare one, so that limit spares the first record of each cause in a minute.
    """

    _counts: Counter[int] = field(init=False, factory=Counter)
    """The records of this minute by level, so that a flood of warnings cannot hide an error."""
    _suppressed: Counter[int] = field(init=False, factory=Counter)
    _causes: defaultdict[int, set[object]] = field(init=False, factory=lambda: defaultdict(set))
    """The causes that were logged in this minute, by level."""
    _minute: asyncio.TimerHandle | None = field(init=False, default=None)
    _outages: RejectionThrottle = field(init=False, factory=RejectionThrottle)
    _idle_types: set[str] = field(init=False, factory=set)
    """The actor types whose tasks the idle timeout has cancelled in this minute."""
    _moves: LogThrottle = field(init=False, factory=lambda: LogThrottle(after_s=0))

    def log_failure(self, turn: str, error: BaseException, *, reaches_caller: bool) -> None:
        """Log the exception that ended a turn. It is an error if no caller can handle it, and otherwise a warning.

        Cancellation, lost ownership and store outages are not actor bugs, so they are warnings without `exc_info`. An
        outage fails many turns, and is logged once a minute. So is each place that raises RetryLaterError.
        """
        while isinstance(error, BaseExceptionGroup) and error.split(_NOT_BUGS)[1] is None:  # from a task group
            error = error.exceptions[0]
        cause = _identify_cause(error)
        if (request := _find_retry_request(error)) is not None:
            if cause not in self._causes[logging.WARNING]:
                reason = f"{type(request).__name__}: {format_message(request):.300}"
                if (source := request.__cause__ or request.__context__) is not None:
                    reason += f", after {type(source).__name__}: {format_message(source):.300}"
                self._log(logging.WARNING, "an actor raised RetryLaterError", cause, turn=turn, reason=reason)
        elif isinstance(error, StoreUnavailableError):
            if self._outages.is_due("store", str(error), asyncio.get_running_loop().time()):
                self.warn("turns fail because the state store is unavailable", turn=turn, error=str(error))
        elif isinstance(error, BrokenActivationError):  # the turn that failed first has logged the cause
            self.warn("a turn could not use the state store after an earlier failure", turn=turn, error=str(error))
        elif isinstance(error, MessageLimitError):
            self.warn("a turn was rejected because of its actor's backlog", turn=turn, error=str(error))
        elif isinstance(error, GrantLostError | StaleFenceError):
            self.warn("a turn continued after its host had lost the actor", turn=turn, error=str(error))
        elif isinstance(error, asyncio.CancelledError | VersionConflictError):  # a conflict means a second owner
            self._log(logging.WARNING, "an actor raised an exception", cause, turn=turn, traceback_of=error)
        else:
            level = logging.WARNING if reaches_caller else logging.ERROR
            self._log(level, "an actor raised an exception", cause, turn=turn, exc_info=error)

    def log_idle_cancellation(self, actor_type: str, task: str) -> None:
        """Warn that the idle timeout cancels a task. Some types always run one, so each is logged once a minute."""
        if actor_type not in self._idle_types:
            self._idle_types.add(actor_type)
            self.warn("the idle timeout cancels a running background task", task=task)

    def log_move_cancellation(self, task: str) -> None:
        """Log that a move cancels a task. A deploy does so to all actors of a host, so log it once a minute."""
        if self._moves.record_failure(asyncio.get_running_loop().time()):
            log.info("actors are leaving this host; cancelling their background tasks", first=task)

    def warn(self, text: str, **fields: object) -> None:
        """Log a warning, unless there were too many in this minute."""
        self._log(logging.WARNING, text, text, **fields)

    def error(self, text: str, **fields: object) -> None:
        """Log a bug of an actor that no caller learns of, unless there were too many in this minute."""
        self._log(logging.ERROR, text, text, **fields)

    def _log(self, level: int, text: str, cause: object, /, **fields: object) -> None:
        if self._minute is None:
            self._minute = asyncio.get_running_loop().call_later(60, self.flush)
        self._counts[level] += 1
        causes = self._causes[level]
        if is_new := cause not in causes and len(causes) < CAUSES_PER_MINUTE:
            causes.add(cause)
        if is_new or self._counts[level] <= RECORDS_PER_MINUTE:
            log.log(level, text, **fields)
        else:
            self._suppressed[level] += 1

    def flush(self) -> None:
        """Log the number of suppressed records and reset the rate limits. Idempotent."""
        if self._minute is not None:
            self._minute.cancel()
            self._minute = None
        self._idle_types.clear()
        self._counts.clear()
        self._causes.clear()
        for level, records in ((logging.WARNING, "warnings"), (logging.ERROR, "errors")):
            if left_out := self._suppressed.pop(level, 0):
                text = f"suppressed further {records} about turns in the last minute"
                log.log(level, text, left_out=left_out)


def _identify_cause(error: BaseException) -> object:
    """Return an exception's class and the lines that it has passed. Its text often differs for each actor."""
    if isinstance(error, BaseExceptionGroup):
        return frozenset(map(_identify_cause, error.exceptions))
    lines = tuple((frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__))
    return type(error), error.error_type if isinstance(error, ActorFailedError) else "", lines


def _find_retry_request(error: BaseException | None) -> RetryLaterError | None:
    """Return the RetryLaterError of a method or its nested call, unless another exception came with it."""
    while isinstance(error, ActorFailedError):
        error = error.__cause__
    if isinstance(error, BaseExceptionGroup):
        requests = [_find_retry_request(each) for each in error.exceptions]
        return None if None in requests else requests[0]
    return error if isinstance(error, RetryLaterError) else None
