"""`python -m harness.demo.frozen_worker lock|actors`: what customers see if a worker freezes while it changes a cart.

Two real workers run an application of spec/guide/from-a-lock.md: the one with a lock in Redis, or the one with actors.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import click

from harness.cluster.processes import (
    DEADLINE_S,
    HOST,
    POLL_S,
    Cluster,
    PortLease,
    Process,
    is_frozen,
    kill_all,
    run_benchmark,
    wait_until,
)
from harness.cluster.programs import find_program
from harness.tools.docs import GUIDE, NAME, extract_blocks

WAREHOUSE = """
import os, signal

os.chdir(os.path.dirname(__file__))  # for the state of actors

async def in_stock(article):
    if article == "book":
        os.kill(os.getpid(), signal.SIGSTOP)
    return True
"""
"""In place of the page's: it stops its worker, which has read the cart, and has not written it."""


async def add(port: int, article: str, *, until_added: bool = True) -> object:
    """Put an article into the cart by the worker at this port, as soon as it listens. Returns the cart, or the status
    of a failure."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            try:
                async with aiohttp.request("POST", f"http://{HOST}:{port}/carts/alice/{article}") as response:
                    if response.ok or not until_added:
                        return await response.json() if response.ok else response.status
            except aiohttp.ClientConnectorError:
                pass
            await asyncio.sleep(POLL_S)


async def freeze(application: str, directory: Path) -> str:
    """Freeze a worker while it adds a book to a cart, until another worker has added a pen. Returns what happened."""
    async with AsyncExitStack() as stack:
        lease = PortLease(3)
        stack.callback(lease.release)
        redis_port, *ports = lease.ports
        for text in extract_blocks(GUIDE / "from-a-lock.md"):
            if name := NAME.match(text):
                (directory / f"{name[1]}.py").write_text(text.replace("Redis()", f"Redis(port={redis_port})"))
        (directory / "warehouse.py").write_text(WAREHOUSE)
        environment = {}
        if application == "lock":
            line = [find_program("redis-server", "sudo apt-get install redis-server"), f"--port {redis_port}"]
            redis = Process("redis", [*line, f"--bind {HOST}", "--save "], directory / "redis.log")
            stack.callback(redis.kill)
            redis.start()
            await wait_until(lambda: redis.pid > 0 and "Ready to accept" in redis.log_tail(), what="Redis listens")
        else:
            environment["CALLBOARD_ADDRESS"] = (await stack.enter_async_context(Cluster(1))).addresses[0]
        line = [sys.executable, "-m", "uvicorn", f"{application}:app", f"--app-dir={directory}"]
        first, second = (Process("worker", [*line, f"--port={each}"], directory / "log", environment) for each in ports)
        stack.callback(kill_all, (first, second))
        first.start()  # alone, so that it has the cart's actor
        book = asyncio.ensure_future(add(ports[0], "book", until_added=False))
        await wait_until(lambda: is_frozen(first.pid), what="a worker is frozen")
        second.start()
        pen = await add(ports[1], "pen")
        first.resume()
        return f"""\
a worker freezes while it adds a book
another worker adds a pen: {pen}
the first one goes on, and its customer gets status {await book}
somebody adds a cup: {await add(ports[0], "cup")}"""


@click.command(help=__doc__)
@click.argument("application", type=click.Choice(["lock", "actors"]))
def main(application: str) -> None:
    """Print what customers saw."""
    click.echo(run_benchmark(lambda directory: freeze(application, directory)))


if __name__ == "__main__":
    main()
