"""Structured logging on top of `logging`, so that the embedding process controls the output."""

import asyncio
import logging
from typing import Any

import structlog

GATHER_S = 1.0


class _FieldsLogger(structlog.stdlib.BoundLogger):
    """Formats records as `event: field=value ...` unless the process has configured structlog.

    structlog's default format would duplicate the timestamp and level that `logging` handlers add.
    """

    def _process_event(self, method_name: str, event: str | None, event_kw: dict[str, Any]) -> Any:
        if structlog.is_configured():
            return super()._process_event(method_name, event, event_kw)
        fields = " ".join(f"{name}={value!r}" for name, value in event_kw.items() if name != "exc_info")
        return (f"{event}: {fields}" if fields else event,), {"exc_info": event_kw.get("exc_info")}


def get_logger(name: str) -> Any:
    """Return a structured logger that wraps the standard logger `name`."""
    return structlog.wrap_logger(logging.getLogger(name), wrapper_class=_FieldsLogger)


class BatchedLog:
    """Coalesces repeated events into one log line per second, with a count and the latest fields."""

    def __init__(self, logger: Any) -> None:
        self._logger = logger
        self._noted: dict[str, tuple[int, dict[str, Any]]] = {}

    def info(self, event: str, **fields: Any) -> None:
        """Record one occurrence of `event`."""
        count, _ = self._noted.get(event, (0, {}))
        self._noted[event] = (count + 1, fields)
        if count == 0:
            asyncio.get_running_loop().call_later(GATHER_S, self._write, event)

    def _write(self, event: str) -> None:
        count, fields = self._noted.pop(event)
        self._logger.info(event, times=count, **fields)
