"""Threads for system calls that may never return."""

import signal
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue


def start_daemon(name: str, target: Callable[[], None]) -> threading.Thread:
    """Return a started daemon thread with all signals blocked, as `callboard run` requires of every thread.

    Raises:
        RuntimeError: The interpreter is shutting down, or the thread limit is reached.
    """
    thread = threading.Thread(target=target, name=name, daemon=True)
    former = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, former)
    return thread


class DaemonWorker:
    """Runs calls in order on one thread. Unlike with `ThreadPoolExecutor`, the process can exit while a call hangs."""

    def __init__(self, name: str) -> None:
        self._calls = SimpleQueue[tuple[Callable[[], None], Future[None]] | None]()
        start_daemon(name, self._run)

    def submit(self, call: Callable[[], None]) -> Future[None]:
        """Queue a call, and return its future, which cannot be cancelled."""
        future = Future[None]()
        future.set_running_or_notify_cancel()
        self._calls.put((call, future))
        return future

    def close(self) -> None:
        """Stop the thread once the queued calls have run. Does not wait."""
        self._calls.put(None)

    def _run(self) -> None:
        while queued := self._calls.get():
            call, future = queued
            try:
                call()
            except Exception as error:  # noqa: BLE001  # the future raises it
                future.set_exception(error)
            else:
                future.set_result(None)
