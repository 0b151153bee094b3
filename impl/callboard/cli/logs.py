"""Logging, as human-readable text or JSON lines."""

import logging
import sys
import traceback
from collections import UserString
from collections.abc import Iterable
from typing import TextIO

import structlog

from callboard.cli.terminal import echo
from callboard.util.text import escape_unprintable, indent_lines

LEVELS = ("debug", "info", "warn", "error", "fatal")
"""The level names accepted by Dapr's --log-level."""

_NUMBERS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "fatal": logging.CRITICAL,
}


def _escape_control_characters(
    _logger: object, _level: str, fields: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Return the log entry with control characters escaped, to prevent log and terminal injection.

    structlog escapes a `str` only if it contains spaces, quotes or newlines, but uses `repr` for all other types.
    """
    shown = {
        name: UserString(value) for name, value in fields.items() if isinstance(value, str) and not value.isprintable()
    }
    return {**fields, **shown, "event": escape_unprintable(str(fields["event"]))}


def _write_traceback(output: TextIO, error: structlog.typing.ExcInfo) -> None:
    """Write a traceback below its log entry."""
    output.write("\n" + indent_lines("".join(traceback.format_exception(*error))))


def configure_logging(
    level: str, *, as_json: bool, to_stderr: bool = True, others: Iterable[logging.Handler] = ()
) -> None:
    """Log to standard error and the `others`, in one format for callboard and its libraries."""
    handlers = [*others]
    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    rendering: list[structlog.typing.Processor]
    if as_json:
        rendering = [structlog.processors.JSONRenderer()]
        shared.append(structlog.processors.format_exc_info)
    else:
        console = structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty() and not handlers, pad_event_to=30, exception_formatter=_write_traceback
        )
        rendering = [_escape_control_characters, console]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            structlog.stdlib.PositionalArgumentsFormatter(),
            *shared,
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=True,
    )
    if to_stderr:
        handlers.append(logging.StreamHandler(sys.stderr))
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=shared, processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *rendering]
    )
    for handler in handlers:
        handler.setFormatter(formatter)
    root = logging.getLogger()
    root.handlers[:] = handlers
    root.setLevel(_NUMBERS[level])
    for noisy in ("asyncio", "grpc", "aiohttp"):
        logging.getLogger(noisy).setLevel(max(logging.WARNING, _NUMBERS[level]))


def report_failure(reason: str, *, as_json: bool) -> None:
    """Say why the replica exits, in the form that the reader of its output expects."""
    if as_json:
        structlog.get_logger(__name__).critical("the replica is exiting", reason=reason)
    else:
        echo(f"callboard: error: {reason}", err=True)
