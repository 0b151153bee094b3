"""The log of hosts, routers and agents: standard logging, so that an application decides what it prints."""

import datetime as dt
import logging
from collections.abc import MutableMapping
from typing import Any

from callboard.util.stderr import write_stderr
from callboard.util.text import indent_lines
from callboard.util.tracebacks import format_traceback, trim_traceback


class _FieldsLogger(logging.LoggerAdapter[logging.Logger]):
    """Writes one line, `event: field=value ...`, and takes an exception under either of two names.

    `exc_info` attaches it to the record. `traceback_of` appends its traceback as text instead, so that error trackers
    cannot read the local variables of its frames.
    """

    def process(self, msg: str, kwargs: MutableMapping[str, Any]) -> tuple[str, MutableMapping[str, Any]]:
        attached = kwargs.pop("exc_info", None)
        quoted = kwargs.pop("traceback_of", None)
        fields = " ".join(f"{name}={value!r}" for name, value in kwargs.items())
        line = f"{msg}: {fields}" if fields else msg
        if quoted is not None:
            line += f"\n{indent_lines(format_traceback(quoted))}"
        return line, {} if attached is None else {"exc_info": (type(attached), attached, trim_traceback(attached))}


def get_logger(name: str) -> Any:
    """Return a standard logger, wrapped to accept fields as keyword arguments."""
    logger = logging.getLogger(name)
    logger.addFilter(_format_exception)
    return _FieldsLogger(logger, {})


def _format_exception(record: logging.LogRecord) -> bool:
    """Give every handler a traceback that is bounded and escaped. Formatters reuse `exc_text`."""
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = indent_lines(format_traceback(record.exc_info[1]))
    return True


class _LastResort(logging.Handler):
    """Prints records with a timestamp and level if the application has configured no handler.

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


_last_resort = _LastResort(logging.WARNING)
logging.getLogger("callboard").addHandler(_last_resort)


def set_default_level(level: int) -> None:
    """Print records from this level on, in a program that configures no handler."""
    _last_resort.setLevel(level)
    logging.getLogger("callboard").setLevel(level)
