"""Measure actor downtime after `kill -9` of their host.

Runs three replicas and two hosts with the default lease. One host is killed repeatedly, alternately with and without
`callboard run` as its parent. Downtime lasts from the signal until all sampled actors of that host respond again.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import click
from rich.console import Console

from callboard.host import CallError, Router
from harness.cluster.hosts import demo_host
from harness.cluster.processes import Cluster, PortLease, run_benchmark, wait_until
from harness.demo.host import NAMESPACE, Echo, served_by
from harness.tools.documents import make_terminal_table

ACTORS = 8
PARENTS = {True: "callboard run", False: "none"}


async def wait_for_actors(router: Router, name: str) -> list[str]:
    """Wait until host `name` has joined, and return some actor ids that it owns."""

    async def joined() -> bool:
        view = router.view
        return view is not None and {name, "stays"} == {entry.name for entry in view.hosts.values()}

    await wait_until(joined, what=f"a table with {name}")
    return served_by(router.client, name)[:ACTORS]


async def wait_for_reply(router: Router, actor_id: str) -> None:
    """Call an actor until it responds."""
    while True:
        try:
            return await _echo(router, actor_id)
        except CallError:
            await asyncio.sleep(0.005)


async def _echo(router: Router, actor_id: str) -> None:
    await router.client.actor(Echo, actor_id, timeout_ms=60_000).echo("again")


async def measure(directory: Path, trials: int, say: Console) -> Mapping[bool, Sequence[float]]:
    """Return each trial's downtime in seconds, keyed by whether the host ran under `callboard run`."""
    found: dict[bool, list[float]] = {True: [], False: []}
    async with AsyncExitStack() as stack:
        lease = PortLease(2)
        stack.callback(lease.release)
        cluster = await stack.enter_async_context(Cluster(3, "pysyncobj", directory=directory / "replicas"))
        addresses = ",".join(cluster.addresses)
        stays = demo_host("stays", lease.ports[0], addresses, directory)
        stack.callback(stays.kill)
        stays.start()
        router = await stack.enter_async_context(Router(cluster=addresses, namespace=NAMESPACE))
        for number in range(2 * trials):
            dies = demo_host("dies", lease.ports[1], addresses, directory, has_parent=number % 2 == 0)
            stack.callback(dies.kill)
            dies.start()
            actors = await wait_for_actors(router, "dies")
            await asyncio.gather(*(wait_for_reply(router, each) for each in actors))
            began = time.perf_counter()
            dies.crash()
            await asyncio.gather(*(wait_for_reply(router, each) for each in actors))
            taken = time.perf_counter() - began
            found[dies.has_parent].append(taken)
            say.print(f"{number + 1} of {2 * trials}: parent {PARENTS[dies.has_parent]}: {taken:.2f} s")
            await dies.wait_exit()
    return found


def show(found: Mapping[bool, Sequence[float]], console: Console) -> None:
    """Print median and maximum."""
    rows = [
        (PARENTS[has_parent], f"{statistics.median(taken):.2f}", f"{max(taken):.2f}", len(taken))
        for has_parent, taken in found.items()
    ]
    headings = ("parent of the host", "median s", "max s", "trials")
    console.print(make_terminal_table("actor downtime after kill -9 of a host", headings, rows))


@click.command(help=__doc__)
@click.option("--trials", type=click.IntRange(1), default=20, show_default=True, help="Trials per configuration.")
def main(trials: int) -> None:
    """Measure, and print the table."""
    show(run_benchmark(lambda directory: measure(directory, trials, Console(stderr=True))), Console())


if __name__ == "__main__":
    main()
