"""Show what customers see when a worker freezes while updating a cart.

Two real workers run an application from spec/guide/first-steps.md, built on either a Redis lock or actors.
"""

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
from harness.cluster.programs import find_program, suggest_package
from harness.tools.docs import GUIDE, NAME, extract_blocks

WAREHOUSE = """
import os, signal

os.chdir(os.path.dirname(__file__))  # the actor state file goes here

async def in_stock(article):
    if article == "book":
        os.kill(os.getpid(), signal.SIGSTOP)
    return True
"""
"""Replaces the guide's warehouse module. It freezes the worker between reading and writing the cart."""


async def add(port: int, article: str, *, until_added: bool = True) -> object:
    """Add an article through the worker on `port`, and return the cart or the HTTP error status."""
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
    """Freeze one worker while it adds a book, add a pen through another, and return a transcript."""
    async with AsyncExitStack() as stack:
        lease = PortLease(3)
        stack.callback(lease.release)
        redis_port, *ports = lease.ports
        for text in extract_blocks(GUIDE / "first-steps.md"):
            if name := NAME.match(text):
                (directory / f"{name[1]}.py").write_text(text.replace("Redis()", f"Redis(port={redis_port})"))
        (directory / "warehouse.py").write_text(WAREHOUSE)
        environment = {}
        if application == "lock":
            line = [find_program("redis-server", suggest_package("redis-server")), f"--port {redis_port}"]
            redis = Process("redis", [*line, f"--bind {HOST}", "--save "], directory / "redis.log")
            stack.callback(redis.kill)
            redis.start()
            await wait_until(lambda: redis.pid > 0 and "Ready to accept" in redis.log_tail(), what="Redis listens")
        else:
            environment["CALLBOARD_ADDRESS"] = (await stack.enter_async_context(Cluster(1))).addresses[0]
        line = [sys.executable, "-m", "uvicorn", f"{application}:app", f"--app-dir={directory}"]
        first, second = (Process("worker", [*line, f"--port={each}"], directory / "log", environment) for each in ports)
        stack.callback(kill_all, (first, second))
        first.start()  # started alone, so that it owns the cart
        book = asyncio.ensure_future(add(ports[0], "book", until_added=False))
        await wait_until(lambda: is_frozen(first.pid), what="a worker is frozen")
        second.start()
        pen = await add(ports[1], "pen")
        first.resume()
        return f"""\
a worker freezes while it adds a book
another worker adds a pen: {pen}
the first worker resumes, and its customer gets status {await book}
a customer adds a cup: {await add(ports[0], "cup")}"""


@click.command(help=__doc__)
@click.argument("application", type=click.Choice(["lock", "actors"]))
def main(application: str) -> None:
    """Print what customers saw."""
    click.echo(run_benchmark(lambda directory: freeze(application, directory)))


if __name__ == "__main__":
    main()
