"""A standard error stream that does not block the server when its reader stalls."""

from __future__ import annotations

import atexit
import io
import os
import select
import stat
import sys
import threading
from collections import deque
from typing import Any

import structlog

QUEUED_BYTES_MAX = 1 << 20
DRAIN_TIMEOUT_S = 2.0

log = structlog.get_logger(__name__)


class _QueuedWriter(io.RawIOBase):
    """Writes to a file descriptor from a thread, and drops what does not fit into its queue.

    `logging.handlers.QueueListener` would miss warnings and tracebacks, and waits for its thread without a time limit.
    O_NONBLOCK would also affect the other processes that share the pipe.
    """

    name = "<stderr>"

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._queue = deque[bytes]()
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._idle = True
        self._thread = threading.Thread(target=self._run, name="callboard-stderr", daemon=True)
        self._thread.start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any) -> int:
        chunk = bytes(data)
        if sys.is_finalizing():  # the thread has stopped, possibly while holding the lock
            return len(chunk)
        with self._changed:
            # The thread's own report of dropped lines must not be dropped.
            if self._queued_bytes >= QUEUED_BYTES_MAX and threading.current_thread() is not self._thread:
                self._dropped_lines += chunk.count(b"\n")
            else:
                self._queue.append(chunk)
                self._queued_bytes += len(chunk)
                self._idle = False
                self._changed.notify_all()
        return len(chunk)

    def drain(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._idle, DRAIN_TIMEOUT_S)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._idle = not self._queue
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._queue)
                # One write for all: a busy event loop gives this thread only one turn per switch interval.
                chunks, self._queue, self._queued_bytes = self._queue, deque(), 0
                dropped, self._dropped_lines = self._dropped_lines, 0
            if dropped:
                log.error("log lines were dropped because standard error was blocked", lines=dropped)
            self._write_all(b"".join(chunks))

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process has set O_NONBLOCK
                select.select([], [self._descriptor], [])
            except OSError:  # the reader is gone, so there is nowhere to report this
                return


def queue_stderr() -> None:
    """Replace `sys.stderr` with a stream that never blocks, and drain that stream at exit.

    A regular file has no reader to wait for. It is still written directly, so a killed process loses no line.
    A stream that the program has already replaced is also left alone.
    """
    stream = sys.__stderr__
    if stream is None or stream is not sys.stderr or stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        return
    writer = _QueuedWriter(stream.fileno())
    sys.stderr = io.TextIOWrapper(writer, stream.encoding, stream.errors, line_buffering=True)
    atexit.register(drain_stderr)


def drain_stderr() -> None:
    """Wait up to `DRAIN_TIMEOUT_S` seconds for queued output to be written. Call this before `os._exit`."""
    writer = getattr(sys.stderr, "buffer", None)
    if isinstance(writer, _QueuedWriter):
        sys.stderr.flush()
        writer.drain()
