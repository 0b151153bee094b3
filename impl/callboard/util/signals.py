"""Handling of shutdown signals."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

REPEATED_S = 0.5
_handled: set[signal.Signals] = set()
"""The signals that this module handles in this process."""
_handlers = WeakKeyDictionary[asyncio.AbstractEventLoop, dict[signal.Signals, list[Callable[[], None]]]]()
"""Handlers registered with `on_signal`, by event loop and signal."""
_cancelled = set[asyncio.Task[Any]]()
"""The tasks currently inside `cancel_on_signals`."""
_former = dict[signal.Signals, Callable[[int, FrameType | None], Any]]()
"""The application's handlers, saved while `cancel_on_signals` is active."""
_forking = threading.local()
"""`mask` holds the signals that a thread had blocked before its fork."""


def on_signal(number: signal.Signals, handler: Callable[[], None]) -> None:
    """Add a signal handler to the running event loop.

    Earlier handlers stay registered, since a program may run several hosts. Signals less than REPEATED_S apart count as
    one, because `timeout` and some launchers forward a signal that the process has already received through its process
    group or terminal.
    """
    loop, last_s = asyncio.get_running_loop(), -REPEATED_S
    _reset_after_fork(number)
    handlers = _handlers.setdefault(loop, {}).setdefault(number, [])
    handlers.append(handler)

    def arrived() -> None:
        nonlocal last_s
        is_new, last_s = loop.time() >= last_s + REPEATED_S, loop.time()
        if is_new:
            for each in handlers:
                each()

    loop.add_signal_handler(number, arrived)


@contextmanager
def cancel_on_signals() -> Iterator[None]:
    """Cancel the current task on SIGINT or SIGTERM, if the application has its own handler for that signal.

    A web server's handler only sets a flag during application startup, so a blocked startup would otherwise hang.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _cancelled:
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and handler is not signal.default_int_handler:
                _former[number] = handler
                signal.signal(number, _cancel)
    task = asyncio.current_task()
    assert task is not None
    _cancelled.add(task)
    try:
        yield
    finally:
        _cancelled.remove(task)
        for number in () if _cancelled else tuple(_former):
            former = _former.pop(number)
            if signal.getsignal(number) is _cancel:
                signal.signal(number, former)


def _cancel(number: int, frame: FrameType | None) -> None:
    _former[signal.Signals(number)](number, frame)
    for task in _cancelled:
        if not task.cancelling():
            task.cancel()
            task.get_loop().call_soon_threadsafe(int)  # wake the loop, which may be blocked on I/O


class Terminated(SystemExit):
    """Raised in the main thread on SIGTERM."""


def exit_at_sigterm() -> None:
    """Make SIGTERM raise Terminated in the main thread, so that the program shuts down gracefully.

    Does nothing if the application already handles SIGTERM, or if called outside the main thread.
    """
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        _reset_after_fork(signal.SIGTERM)
        signal.signal(signal.SIGTERM, _terminate)


def _terminate(number: int, _frame: FrameType | None) -> None:
    signal.signal(number, lambda *_: None)  # launchers may repeat the signal, which must not interrupt shutdown
    raise Terminated(128 + number)


@contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Make SIGTERM raise Terminated after the application's handler. This is `cancel_on_signals` for blocking code."""
    former = signal.getsignal(signal.SIGTERM)
    if threading.current_thread() is not threading.main_thread() or not callable(former):
        yield
        return

    def arrived(number: int, frame: FrameType | None) -> None:
        former(number, frame)
        raise Terminated(0)

    signal.signal(signal.SIGTERM, arrived)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGTERM) is arrived:
            signal.signal(signal.SIGTERM, former)


def _reset_after_fork(number: signal.Signals) -> None:
    _register_fork_hooks()
    _handled.add(number)


@cache  # a child inherits the hooks, and a second `_hold` would save the mask that the first has set
def _register_fork_hooks() -> None:
    os.register_at_fork(before=_hold, after_in_parent=_release, after_in_child=_restore_defaults)


def _hold() -> None:
    """Block signals during a fork, until the child has reset its handlers."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _handled)


def _release() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore_defaults() -> None:
    """Restore default signal handling in a forked child.

    A child inherits the event loop's handlers. With them, a process pool could not terminate its workers, or would
    stop the host instead.
    """
    if _handled:
        signal.set_wakeup_fd(-1)
    for number in _handled:
        signal.signal(number, signal.default_int_handler if number is signal.SIGINT else signal.SIG_DFL)
    _release()
    _handled.clear()
