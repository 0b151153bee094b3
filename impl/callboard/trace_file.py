"""A JSON Lines sink for trace events (see callboard.core.state.tracing), used to check a run against tla/.

Set CALLBOARD_TRACE_FILE to a path, which may contain `{pid}`, to enable it on a replica or host. Each line has a
CLOCK_MONOTONIC timestamp, `at_ns`, so files from one machine can be merged in causal order. Writes are unbuffered, so a
killed process loses no events.
"""

import logging
import os
import time
from pathlib import Path

import msgspec

from callboard.core.state.tracing import Fields, TraceSink
from callboard.util.typos import read_variable

VARIABLE = "CALLBOARD_TRACE_FILE"


class TraceFile:
    """A trace sink that appends to a file, and stops with a `Truncated` event after `bytes_max` bytes.

    Write errors are never raised, because a full disk must not make one replica's state diverge. The sink logs the
    error and stops instead, possibly in the middle of a line.
    """

    def __init__(self, path: Path, process: str, bytes_max: int = 256 * 1024 * 1024) -> None:
        """Open `path` for appending, replacing `{pid}` in its name.

        Raises:
            OSError: The file cannot be opened.
        """
        path = path.with_name(path.name.replace("{pid}", str(os.getpid())))
        self._path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)
        self._process = process
        self._left = bytes_max

    def __call__(self, event: str, fields: Fields) -> None:
        """Append one event."""
        if self._left <= 0:
            return
        line = self._encode_line(event, fields)
        self._left -= len(line)
        if self._left <= 0:
            line = self._encode_line("Truncated", {})
        try:
            written = os.write(self._file, line)
        except OSError as error:
            self._end(error.strerror or str(error))
        else:
            if written < len(line):
                self._end(f"only {written} of {len(line)} bytes of a line could be written")

    def _end(self, why: str) -> None:
        self._left = 0
        logging.getLogger(__name__).warning("stopped writing trace file %s: %s", self._path, why)

    def _encode_line(self, event: str, fields: Fields) -> bytes:
        stamp = {"at_ns": time.monotonic_ns(), "process": self._process, "event": event}
        return msgspec.json.encode({**stamp, **fields}) + b"\n"


def from_environment(process: str) -> TraceSink | None:
    """Return a sink for CALLBOARD_TRACE_FILE, or None if the variable is unset.

    Raises:
        OSError: The file cannot be opened.
        ValueError: The variable has a typo.
    """
    path = read_variable(os.environ, VARIABLE, is_path=True)
    return TraceFile(Path(path), process) if path else None
