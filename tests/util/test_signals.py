"""Tests signal handlers that several hosts share."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from callboard.util.signals import REPEATED_S, on_signal


async def test_forwarded_signal_reaches_each_handler_once(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, now, handlers, received = asyncio.get_running_loop(), [0.0], dict[int, Callable[[], None]](), list[float]()
    monkeypatch.setattr(loop, "add_signal_handler", handlers.__setitem__)
    on_signal(signal.SIGINT, lambda: received.append(now[0]))
    on_signal(signal.SIGINT, lambda: received.append(-now[0]))
    with monkeypatch.context() as clock:
        clock.setattr(loop, "time", lambda: now[0])
        for now[0] in (5.0, 5.0 + REPEATED_S / 2, 6.0 + REPEATED_S):
            handlers[signal.SIGINT]()
    assert received == [5.0, -5.0, 6.0 + REPEATED_S, -6.0 - REPEATED_S]


@pytest.mark.slow
def test_fork_keeps_the_signal_mask() -> None:
    program = """
import os, signal
from callboard.util.signals import exit_at_sigterm
for blocked in ({signal.SIGTERM}, set(), {signal.SIGTERM}):  # each child forks the next
    exit_at_sigterm()
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    child = os.fork()
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == blocked
    if child:
        raise SystemExit(os.wait()[1] != 0)
"""
    subprocess.run([sys.executable, "-c", program], check=True)
