"""Runs a Python module with patches: python -m harness.deployments.network.launcher PATCH,... MODULE ARGUMENTS..."""

import asyncio
import runpy
import sys
import threading
from collections.abc import Coroutine
from itertools import cycle
from typing import Any

from callboard import host

WATCHING, LEASE_LOST = "the host has a lease", "the lease has lapsed"
LEASE_POLL_S = 0.05


def watch_lease() -> None:
    """Print a line whenever a host gains or loses its lease."""
    serve = host.Host.serve_until_signal

    async def watch(own: host.Host) -> None:
        for line, has_lease in cycle([(WATCHING, True), (LEASE_LOST, False)]):
            while (own._membership.get_contact()[1] != 0) != has_lease:  # noqa: ASYNC110, SLF001
                await asyncio.sleep(LEASE_POLL_S)
            print(line, flush=True)

    async def serve_and_watch(self: host.Host) -> None:
        watching = asyncio.ensure_future(watch(self))
        try:
            await serve(self)
        finally:
            watching.cancel()

    host.Host.serve_until_signal = serve_and_watch  # type: ignore[method-assign]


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
    """A seeded bug: idle call streams carry no packets, and are used again however long they were idle."""
    from callboard.host.client import pool
    from callboard.transport import dialer

    dialer.KEEPALIVE_S = 3600
    pool.IDLE_MS = 3_600_000


def send_calls_twice() -> None:
    """A seeded bug: a client sends a call again although it has succeeded."""
    from callboard.host.client.invoker import Invoker

    call = Invoker._call  # noqa: SLF001

    async def call_twice(self: Invoker, *arguments: Any) -> bytes:
        await call(self, *arguments)
        return await call(self, *arguments)

    Invoker._call = call_twice  # type: ignore[method-assign,assignment]  # noqa: SLF001


if __name__ == "__main__":
    _, patches, *sys.argv = sys.argv
    for patch in (watch_lease, occupy_threads, ignore_peers, send_no_keepalives, send_calls_twice):
        if patch.__name__ in patches.split(","):
            patch()
    runpy.run_module(sys.argv[0], run_name="__main__")
