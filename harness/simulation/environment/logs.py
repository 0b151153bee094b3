"""Captures the logs of simulated processes."""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import structlog

from callboard.host.common.logs import TurnWarnings
from callboard.testing.virtual_time import current_process

Listener = Callable[[str, str, str], None]
"""Called with the process name, level and log line."""
LIBRARIES = ("callboard", "asyncio")


class _Handler(logging.Handler):
    def __init__(self, listener: Listener) -> None:
        super().__init__(logging.WARNING)
        self._listener = listener
        self.setFormatter(logging.Formatter("%(message)s"))

    def emit(self, record: logging.LogRecord) -> None:
        # Simulated actors raise on purpose, and let the errors of their calls propagate. Neither is callboard's error.
        level = "warning" if record.name == TurnWarnings.__module__ else record.levelname.lower()
        self._listener(_get_process_name(), level, self.format(record))


def _get_process_name() -> str:
    process = current_process()
    return "the simulator" if process is None else process.name


@contextmanager
def capture_logs(listener: Listener, *, everything: bool) -> Iterator[None]:
    """Send all processes' warnings and errors to `listener`, and also INFO lines if `everything` is set."""

    def take(_logger: Any, level: str, entry: structlog.typing.EventDict) -> structlog.typing.EventDict:
        event, traceback = entry.pop("event"), entry.pop("exception", "")
        fields = " ".join(f"{name}={value!r}" for name, value in entry.items())
        listener(_get_process_name(), level, f"{event} {fields}\n{traceback}".rstrip())
        raise structlog.DropEvent

    before = structlog.get_config()
    structlog.configure(processors=[structlog.stdlib.filter_by_level, structlog.processors.format_exc_info, take])
    handler, loggers = _Handler(listener), [logging.getLogger(name) for name in LIBRARIES]
    levels = [logger.level for logger in loggers]
    for logger in loggers:
        logger.addHandler(handler)
        logger.propagate = False
        if everything:
            logger.setLevel(logging.INFO)
            handler.setLevel(logging.INFO)
    try:
        yield
    finally:
        for logger, level in zip(loggers, levels, strict=True):
            logger.removeHandler(handler)
            logger.propagate = True
            logger.setLevel(level)
        structlog.configure(**before)
