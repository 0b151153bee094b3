"""Signals that ask a process to stop."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

REPEATED_S = 0.5
_handled: set[signal.Signals] = set()
"""The signals that this module handles in this process."""
_handlers = WeakKeyDictionary[asyncio.AbstractEventLoop, dict[signal.Signals, list[Callable[[], None]]]]()
"""What `on_signal` calls, by event loop and signal."""
_cancelled = set[asyncio.Task[Any]]()
"""The tasks in `cancel_on_signals`."""
_former = dict[signal.Signals, Callable[[int, FrameType | None], Any]]()
"""The program's handlers, while there are such tasks."""


def on_signal(number: signal.Signals, handler: Callable[[], None]) -> None:
    """Call `handler` in the running event loop for each such signal, and so each handler that was given before: a
    program may have several hosts.

    Signals within REPEATED_S count as one: `timeout` and several launchers send a signal to a process that has got it
    already, with its process group or from the terminal.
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
    """Have the signals that ask this process to stop cancel the present task, too, if the program handles them.

    A web server only notes such a signal while its application starts, and would wait for that for ever."""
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
            task.get_loop().call_soon_threadsafe(int)  # wakes the loop, which may wait for the network


class Terminated(SystemExit):
    """SIGTERM ends the main thread."""


def exit_at_sigterm() -> None:
    """Have SIGTERM raise Terminated in the main thread, so that the program ends in order. Does nothing if the program
    handles the signal, and in other threads, where Python cannot set handlers."""
    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        _reset_after_fork(signal.SIGTERM)
        signal.signal(signal.SIGTERM, _terminate)


def _terminate(number: int, _frame: FrameType | None) -> None:
    signal.signal(number, lambda *_: None)  # launchers repeat the signal, which must not interrupt the end
    raise Terminated(128 + number)


@contextmanager
def interrupt_on_sigterm() -> Iterator[None]:
    """Have SIGTERM raise Terminated after the program's own handler: `cancel_on_signals` for code that blocks."""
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
    if not _handled:
        os.register_at_fork(before=_hold, after_in_parent=_release, after_in_child=_restore_defaults)
    _handled.add(number)


def _hold() -> None:
    """Before a fork: signals wait until the new process is ready for them."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _handled)


def _release() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _handled)


def _restore_defaults() -> None:
    """In a forked process: let its signals end it. Up to Python 3.11 asyncio would report them to the parent's event
    loop, so that a process pool which ends its workers ends the host, too."""
    if _handled:
        signal.set_wakeup_fd(-1)
    for number in _handled:
        signal.signal(number, signal.default_int_handler if number is signal.SIGINT else signal.SIG_DFL)
    _release()
    _handled.clear()
