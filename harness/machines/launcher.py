"""Runs a Python module under an unusual condition: python -m harness.machines.launcher CONDITION MODULE ARGUMENTS..."""

from __future__ import annotations

import asyncio
import runpy
import sys
import threading
from collections.abc import Coroutine
from typing import Any

from callboard import host


def occupy_threads() -> None:
    """An application whose `asyncio.to_thread` jobs never finish."""
    run = host.run

    async def run_busy(main: Coroutine[Any, Any, None]) -> None:
        for _ in range(100):
            asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)
        await main

    host.run = lambda main: run(run_busy(main))  # type: ignore[assignment,arg-type,return-value]


def ignore_peers() -> None:
    """A seeded bug: a restarted replica is ready as soon as it follows a leader."""
    from callboard.server.leader import port_probes

    port_probes.AWAIT_PEERS_S = 0


def send_no_keepalives() -> None:
    """A seeded bug: idle call streams carry no packets."""
    from callboard.transport import dialer

    dialer.KEEPALIVE_S = 3600


if __name__ == "__main__":
    _, condition, *sys.argv = sys.argv
    {each.__name__: each for each in (occupy_threads, ignore_peers, send_no_keepalives)}[condition]()
    runpy.run_module(sys.argv[0], run_name="__main__")
