"""Logging to standard error, as human-readable text or JSON lines."""

from __future__ import annotations

import logging
import sys
import traceback
from collections import UserString
from typing import TextIO

import structlog

LEVELS = ("debug", "info", "warn", "error", "fatal")
"""The level names accepted by Dapr's --log-level."""

_NUMBERS = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "fatal": logging.CRITICAL,
}


def _escape(text: str) -> str:
    """Replace newlines and other control characters with Python escape sequences."""
    return text if text.isprintable() else "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def _escape_control_characters(
    _logger: object, _level: str, fields: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Return the log entry with control characters escaped, to prevent log and terminal injection.

    structlog escapes a `str` only if it contains spaces, quotes or newlines, but uses `repr` for all other types.
    """
    shown = {
        name: UserString(value) for name, value in fields.items() if isinstance(value, str) and not value.isprintable()
    }
    return {**fields, **shown, "event": _escape(str(fields["event"]))}


def _write_traceback(output: TextIO, error: structlog.typing.ExcInfo) -> None:
    """Write an indented traceback, so that an exception message cannot pose as a log entry."""
    lines = "".join(traceback.format_exception(*error)).rstrip("\n").split("\n")
    output.writelines(f"\n  {_escape(line)}" for line in lines)


def configure_logging(level: str, *, as_json: bool) -> None:
    """Log to standard error, in one format for callboard and its libraries."""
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
            colors=sys.stderr.isatty(), pad_event_to=30, exception_formatter=_write_traceback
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
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *rendering],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(_NUMBERS[level])
    for noisy in ("asyncio", "grpc", "aiohttp"):
        logging.getLogger(noisy).setLevel(max(logging.WARNING, _NUMBERS[level]))
