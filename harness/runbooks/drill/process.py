"""Runs a replica or host that injects faults on request.

    python -m harness.runbooks.drill.process (serve ARGUMENTS... | host NAME DIRECTORY OPTIONS_AS_JSON)

The drill writes a fault's name to the file $DRILL_ORDER and sends SIGUSR1. Each host also generates load by calling a
random actor five times a second.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from callboard.host import Actor, CallError, CallSettings, Host, HostSettings, HostTls, SqliteStore, method, run

VARIABLE = "DRILL_ORDER"
NAMESPACE = "shop"
ACTORS = 60
CALL_EVERY_S = 0.2
CLOCK_AHEAD_S = 3600
SYNC_S = 0.25
BLOCK_S, BLOCK_EVERY_S = 2.0, 4.0
COMPUTE_S, COMPUTE_EVERY_S = 3.0, 2.0

orders: set[str] = set()


def apply_fault(*_: object) -> None:
    """Inject the requested fault.

    Clock and disk faults patch Python's functions, because libfaketime would also break gRPC's timed waits.
    """
    order = Path(os.environ[VARIABLE]).read_text()
    orders.add(order)
    now_ns, sync = time.time_ns, os.fdatasync

    def slow_sync(fd: Any) -> None:
        time.sleep(SYNC_S)
        sync(fd)

    if order == "clock":
        time.time_ns = lambda: now_ns() + CLOCK_AHEAD_S * 10**9
        time.time = lambda: time.time_ns() / 10**9
    elif order == "slow disk":
        os.fdatasync = slow_sync
    elif order == "crash":
        os.kill(os.getpid(), signal.SIGKILL)


class Cart(Actor):
    """Saves state in every turn."""

    blocked_s = 0.0

    async def on_activate(self) -> None:
        """Read the stored version."""
        await self.context.load()

    @method
    async def add(self) -> None:
        """Save state, unless an injected fault makes the turn fail."""
        if "raise" in orders:
            raise KeyError("price")
        if "block" in orders and time.monotonic() - Cart.blocked_s > BLOCK_EVERY_S:
            Cart.blocked_s = time.monotonic()
            time.sleep(BLOCK_S)  # noqa: ASYNC251  # the fault
        await self.context.save(b"a book")


async def _compute() -> None:
    while True:
        await asyncio.sleep(COMPUTE_EVERY_S)
        until_s = time.monotonic() + COMPUTE_S
        while "compute" in orders and time.monotonic() < until_s:
            pass


async def _call(host: Host) -> None:
    async def once() -> None:
        with suppress(CallError):
            await host.client.actor(Cart, str(random.randrange(ACTORS))).add()

    async with asyncio.TaskGroup() as calls:
        while True:
            calls.create_task(once())
            await asyncio.sleep(CALL_EVERY_S)


async def _run_host(name: str, directory: Path, options: dict[str, Any]) -> None:
    tls = directory / name
    async with Host(
        listen=options["listen"],
        cluster=options["cluster"],
        actors=[Cart],
        name=name,
        namespace=NAMESPACE,
        store=SqliteStore(directory / "state.db"),
        tls=HostTls(tls / "ca.pem", tls / "certificate.pem", tls / "key.pem"),
        settings=HostSettings(metrics=options["metrics"], calls=CallSettings(dial=options["dial"])),
    ) as host:
        work = asyncio.gather(_compute(), _call(host))
        await host.serve_until_signal()
        work.cancel()
        await asyncio.gather(work, return_exceptions=True)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, apply_fault)
    if sys.argv[1] == "host":
        run(_run_host(sys.argv[2], Path(sys.argv[3]), json.loads(sys.argv[4])))
    else:
        from callboard.cli.main import main

        main()
