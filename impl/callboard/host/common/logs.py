"""The library's own log: standard logging under `callboard.host`, so that the application decides what it prints."""

from __future__ import annotations

import asyncio
import datetime as dt
import logging
from collections.abc import MutableMapping
from typing import Any

from attrs import define, field

from callboard.host.common.errors import GrantLostError, StaleFenceError, StoreUnavailableError
from callboard.host.common.remote_errors import format_traceback
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.stderr import write_stderr

WARNINGS_PER_MINUTE = 60


class _FieldsLogger(logging.LoggerAdapter[logging.Logger]):
    """Writes one line, `event: field=value ...`, with the traceback of the exception `traceback_of` below it."""

    def process(self, msg: str, kwargs: MutableMapping[str, Any]) -> tuple[str, MutableMapping[str, Any]]:
        error = kwargs.pop("traceback_of", None)
        fields = " ".join(f"{name}={value!r}" for name, value in kwargs.items())
        line = f"{msg}: {fields}" if fields else msg
        return line if error is None else f"{line}\n{format_traceback(error)}", {}


def get_logger(name: str) -> Any:
    """Return a standard logger, wrapped to accept fields as keyword arguments."""
    return _FieldsLogger(logging.getLogger(name), {})


class _LastResort(logging.Handler):
    """Prints warnings with a timestamp and level if the application has configured no handler.

    Python's own last-resort handler prints the bare message and blocks on a full pipe.
    """

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(handler is not self for handler in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        if logging.lastResort is not None:
            at = dt.datetime.fromtimestamp(record.created, dt.UTC)
            line = f"{at:%Y-%m-%dT%H:%M:%S}.{at.microsecond // 1000:03}Z {record.levelname} {record.getMessage()}"
            stamped = logging.makeLogRecord(record.__dict__ | {"msg": line, "args": ()})
            if not write_stderr(f"{self.format(stamped)}\n"):
                logging.lastResort.handle(stamped)


logging.getLogger("callboard").addHandler(_LastResort(logging.WARNING))
log = get_logger(__name__)


@define(eq=False)
class TurnWarnings:
    """Rate-limits warnings about turns to WARNINGS_PER_MINUTE, and reports how many were suppressed."""

    _count: int = field(init=False, default=0)
    _minute: asyncio.TimerHandle | None = field(init=False, default=None)
    _outages: RejectionThrottle = field(init=False, factory=RejectionThrottle)

    def log_failure(self, turn: str, error: BaseException) -> None:
        """Log the exception that ended a turn.

        Lost ownership and store outages are not actor bugs, so they get no traceback. An outage fails many turns, and
        is logged once a minute.
        """
        if isinstance(error, StoreUnavailableError):
            if self._outages.is_due("store", str(error), asyncio.get_running_loop().time()):
                self.warn("turns fail because the state store is unavailable", turn=turn, error=str(error))
        elif isinstance(error, GrantLostError | StaleFenceError):
            self.warn("a turn continued after its host had lost the actor", turn=turn, error=str(error))
        else:
            self.warn("an actor raised an exception", turn=turn, traceback_of=error)

    def warn(self, text: str, **fields: object) -> None:
        """Log a warning, unless there were too many in this minute."""
        if self._minute is None:
            self._minute = asyncio.get_running_loop().call_later(60, self.flush)
        self._count += 1
        if self._count <= WARNINGS_PER_MINUTE:
            log.warning(text, **fields)

    def flush(self) -> None:
        """Log the number of suppressed warnings and reset the rate limit. Idempotent."""
        if self._minute is not None:
            self._minute.cancel()
        left_out, self._count, self._minute = self._count - WARNINGS_PER_MINUTE, 0, None
        if left_out > 0:
            log.warning("suppressed further warnings about turns in the last minute", left_out=left_out)


MISMATCHES_KEPT = 1000


class MismatchLog:
    """Logs once that an address leads to the wrong cluster or host, however often it is dialed."""

    def __init__(self) -> None:
        self._reasons: dict[str, str] = {}

    def report(self, address: str, reason: str) -> None:
        """Log the mismatch, unless it is the last one that was logged for this address."""
        if self._reasons.pop(address, None) != reason:
            get_logger(__name__).warning("connection reached the wrong process", address=address, reason=reason)
        self._reasons[address] = reason
        if len(self._reasons) > MISMATCHES_KEPT:
            del self._reasons[next(iter(self._reasons))]
