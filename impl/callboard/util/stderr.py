"""A standard error stream that does not block the process when its reader or its disk stalls."""

import atexit
import io
import logging
import os
import select
import sys
import threading
import time
from collections import deque
from typing import Any

from callboard.util.threads import start_daemon

QUEUED_BYTES_MAX = 1 << 20
DRAIN_TIMEOUT_S = 2.0
WRITE_WAIT_S = 0.1

log = logging.getLogger(__name__)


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
        self.writing_since_s: float | None = None
        self.dropped_total = 0
        self._thread = start_daemon("callboard-stderr", self._run)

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
                self.dropped_total += chunk.count(b"\n")
            else:
                self._queue.append(chunk)
                self._queued_bytes += len(chunk)
                self._idle = False
                self._changed.notify_all()
        return len(chunk)

    def write_and_wait(self, data: bytes) -> None:
        """Queue `data`, and wait up to `WRITE_WAIT_S` for its write unless earlier output is still waiting."""
        with self._changed:
            was_idle = self._idle
            self.write(data)
            if was_idle:
                self._changed.wait_for(lambda: self._idle, WRITE_WAIT_S)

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
                log.error("%d log lines were dropped because standard error was blocked", dropped)
            self.writing_since_s = time.monotonic()
            self._write_all(b"".join(chunks))
            self.writing_since_s = None

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another process has set O_NONBLOCK
                select.select([], [self._descriptor], [])
            except OSError:  # the reader is gone or the disk is full, so only the metric can report this
                with self._changed:
                    self.dropped_total += data.count(b"\n")
                return


_writers: dict[int, _QueuedWriter] = {}
"""Writers by process id, because a forked child does not inherit its parent's writer thread."""


def _ensure_writer() -> _QueuedWriter | None:
    """Return the writer of this process; None if the program has replaced `sys.stderr`, or no thread can run."""
    stream = sys.__stderr__
    if stream is None or stream is not sys.stderr or stream.closed or sys.is_finalizing():
        return None
    if os.getpid() not in _writers:
        try:
            _writers.setdefault(os.getpid(), _QueuedWriter(stream.fileno()))
        except RuntimeError:
            return None
        atexit.register(drain_stderr)
    return _writers[os.getpid()]


def queue_stderr() -> None:
    """Replace `sys.stderr` with a stream that never blocks. A stream that is already replaced is left alone."""
    if writer := _ensure_writer():
        sys.stderr = io.TextIOWrapper(writer, sys.stderr.encoding, sys.stderr.errors, line_buffering=True)


def write_stderr(text: str) -> bool:
    """Write through the queue without replacing `sys.stderr`, for use by library code.

    A short wait keeps `text` in order with the application's own output, and flushes it before any `os._exit`.

    Returns:
        False if there is no queue, in which case nothing was written.
    """
    if writer := _ensure_writer():
        writer.write_and_wait(text.encode(sys.stderr.encoding, "backslashreplace"))
    return writer is not None


def drain_stderr() -> None:
    """Wait up to `DRAIN_TIMEOUT_S` seconds for queued output to be written. Call this before `os._exit`."""
    if writer := _writers.get(os.getpid()):
        if getattr(sys.stderr, "buffer", None) is writer:
            sys.stderr.flush()
        writer.drain()


def measure_blocked_s() -> float:
    """Return for how many seconds the current write to standard error has been waiting; 0 if there is none."""
    writer = _writers.get(os.getpid())
    since_s = writer.writing_since_s if writer else None
    return 0.0 if since_s is None else time.monotonic() - since_s


def count_dropped_lines() -> int:
    """Return how many lines this process could not write to standard error."""
    writer = _writers.get(os.getpid())
    return writer.dropped_total if writer else 0
