"""Measure owner lookups, local calls and remote calls.

Runs one in-memory replica and two hosts of an echo actor on this machine. One host is this process, which also makes
the calls. No state is stored.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from callboard.host import Client, Host, Router, SqliteStore
from harness.cluster.hosts import demo_host
from harness.cluster.processes import HOST, Cluster, PortLease, ProcessError, run_benchmark, wait_until
from harness.demo.host import NAMESPACE, Echo, served_by
from harness.tools.documents import make_terminal_table

FLAGS = ("--lease=4s", "--drain=500ms", "--margin=200ms", "--tick=200ms", "--failure-timeout=10m", "--slot-bits=10")
CALLERS = 64
"""Concurrent callers, one per actor."""
LOOKUPS = 10_000


def measure_lookups(client: Client, seconds: float) -> str:
    """Return the median lookups per CPU second, using distinct actor ids."""
    numbers, rounds_s = itertools.count(), list[float]()
    while sum(rounds_s) < seconds:
        ids = [f"customer-{next(numbers)}" for _ in range(LOOKUPS)]
        begun = time.thread_time()
        for actor_id in ids:
            client.owner("Echo", actor_id)
        rounds_s.append(time.thread_time() - begun)
    return f"{LOOKUPS / statistics.median(rounds_s):,.0f}"


async def measure_calls(actors: Sequence[Echo], seconds: float) -> tuple[str, ...]:
    """Call the actors sequentially, then concurrently.

    Returns:
        Concurrent calls per second, then sequential p50 (ms), p99 (ms) and this process's CPU time per call (µs). CPU
        time is the least noisy value for comparing two versions.
    """
    for actor in actors:
        await actor.echo("warm")
    taken: list[float] = []
    end, cpu_s = time.perf_counter() + seconds, time.process_time()
    for actor in itertools.cycle(actors):
        begun = time.perf_counter()
        if begun > end:
            break
        await actor.echo("one at a time")
        taken.append(time.perf_counter() - begun)
    cpu_s = time.process_time() - cpu_s
    taken.sort()
    made, begun = 0, time.perf_counter()

    async def call(actor: Echo) -> None:
        nonlocal made
        while time.perf_counter() < begun + seconds:
            await actor.echo("concurrently")
            made += 1

    await asyncio.gather(*map(call, actors))
    rate = made / (time.perf_counter() - begun)
    p50_ms, p99_ms = taken[len(taken) // 2] * 1000, taken[len(taken) * 99 // 100] * 1000
    return f"{rate:,.0f}", f"{p50_ms:.3f}", f"{p99_ms:.3f}", f"{cpu_s / len(taken) * 1e6:.0f}"


async def measure(directory: Path, seconds: float) -> tuple[Table, Table]:
    """Return the tables of lookups and of calls. Raises TimeoutError or ProcessError if they cannot be finished."""
    lease, calls = PortLease(2), []
    async with Cluster(1, directory=directory / "replicas", engine="memory", flags=FLAGS) as cluster:
        addresses = ",".join(cluster.addresses)
        other = demo_host("other", lease.ports[1], addresses, directory)
        other.start()
        try:
            async with Host(
                listen=f"{HOST}:{lease.ports[0]}", cluster=addresses, actors=[Echo], name="here", namespace=NAMESPACE,
                store=SqliteStore(directory / "state.db"),
            ) as host:  # fmt: skip
                membership = host._membership  # noqa: SLF001
                await wait_until(
                    lambda: membership.view is not None and len(membership.view.hosts) == 2, what="two hosts"
                )
                incarnation = membership.incarnation
                lookups = [("host", measure_lookups(host.client, seconds / 4))]
                for where, name in (("in one process", "here"), ("between processes", "other")):
                    actors = [host.client.actor(Echo, each) for each in served_by(host.client, name)[:CALLERS]]
                    calls.append((where, *await measure_calls(actors, seconds)))
                if membership.incarnation != incarnation:
                    raise ProcessError("the machine is too busy: this host was removed, and the actors moved")
                async with Router(cluster=addresses, namespace=NAMESPACE) as router:
                    await router.ready()
                    lookups.append(("router", measure_lookups(router.client, seconds / 4)))
        finally:
            other.kill()
            lease.release()
    headings = ("calls", f"calls/s, {CALLERS} concurrent", "p50 ms, one at a time", "p99 ms", "CPU µs")
    return (
        make_terminal_table("lookups of distinct actors", ("client", "per CPU second"), lookups),
        make_terminal_table(f"calls ({os.cpu_count()} cores)", headings, calls),
    )


@click.command(help=__doc__)
@click.option("--seconds", default=4.0, show_default=True, help="Duration of each measurement.")
def main(seconds: float) -> None:
    """Run the benchmark and print the results."""
    console = Console()
    console.print(f"lookups and calls, for about {5 * seconds:g} s ...")
    console.print(*run_benchmark(lambda directory: measure(directory, seconds)))


if __name__ == "__main__":
    main()
