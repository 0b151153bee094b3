"""`python -m harness.benchmarks.large_host`: a host with many idle actors, during a join and its own shutdown.

This process activates counters with a persistent attribute, a store in memory and the default lease. A second host
then joins and takes half of the slots. Fails if the large host loses its lease or skips an `on_deactivate`.
Needs Linux, and about 1 GB of memory at the default size.
"""

from __future__ import annotations

import asyncio
import gc
import mmap
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar

import click
from rich.console import Console
from rich.progress import track
from rich.table import Table

from callboard.host import (
    Actor,
    ActorKey,
    Commit,
    DeactivationReason,
    Host,
    MemoryStore,
    RuntimeLimits,
    method,
    persistent,
    run,
)
from callboard.host.runtime.activations.activation import do_nothing
from harness.cluster.processes import HOST, Cluster, PortLease, Process, ProcessError, run_benchmark, wait_until
from harness.tools.documents import make_terminal_table

LOADERS = 64
SAMPLE_S = 0.005


class Counter(Actor):
    """The smallest useful actor with state."""

    idle_timeout_ms = 3_600_000
    count = persistent(int)

    @method
    async def add(self) -> None:
        """Increment the counter."""
        self.count += 1


class HookedCounter(Counter):
    """Needs a turn to deactivate."""

    type_name = "Counter"
    deactivations: ClassVar[int] = 0

    async def on_deactivate(self, _reason: DeactivationReason) -> None:
        """Count the call."""
        HookedCounter.deactivations += 1


def read_resident_bytes() -> int:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * mmap.PAGESIZE


@asynccontextmanager
async def record_phase(name: str, rows: list[tuple[str, ...]]) -> AsyncIterator[None]:
    """Append a row with the duration of the block, and the longest stall of the event loop in it."""
    began_s, longest_s = time.monotonic(), 0.0

    async def sample() -> None:
        nonlocal longest_s
        while True:
            due_s = time.monotonic() + SAMPLE_S
            await asyncio.sleep(SAMPLE_S)
            longest_s = max(longest_s, time.monotonic() - due_s)

    sampling = asyncio.ensure_future(sample())
    try:
        await asyncio.sleep(0)
        yield
        await asyncio.sleep(2 * SAMPLE_S)
    finally:
        sampling.cancel()
    rows.append((name, f"{time.monotonic() - began_s:.1f}", f"{longest_s:.2f}"))
    click.echo("{}: {} s, longest stall {} s".format(*rows[-1]), err=True)


async def activate(host: Host, actors: int) -> None:
    """Load each actor in an empty turn. Bypassing the client and the garbage collector saves a minute of setup."""
    runtime, numbers = host.runtime, iter(track(range(actors), description="activating", transient=True))

    async def load() -> None:
        for number in numbers:
            activation = runtime.dispatcher.activate("Counter", f"counter-{number}")
            await runtime.executor.run_internal_turn(activation, "load", do_nothing)

    gc.disable()
    try:
        await asyncio.gather(*(load() for _ in range(LOADERS)))
    finally:
        gc.enable()


async def run_phases(host: Host, other: Process, actors: int) -> Table:
    """Fill the host, let `other` join, and leave. Raises ProcessError if the host loses its lease."""
    rows: list[tuple[str, ...]] = []
    fence = (await host.store.get_ownership("default")).fence + 1  # the lowest that any grant has
    for number in range(actors):  # beforehand, so that the store's rows do not count as the actors' memory
        await host.store.commit(
            Commit(ActorKey("default", "Counter", f"counter-{number}"), expected_version=0, fence=fence)
        )
        if number % 1000 == 0:
            await asyncio.sleep(0)
    await host.client.actor(Counter, "counter-0").add()  # waits for the grants
    incarnation, before = host.incarnation, read_resident_bytes()
    async with record_phase("activate all", rows):
        await activate(host, actors)
    each_bytes = (read_resident_bytes() - before) / actors
    async with record_phase("full garbage collection", rows):
        gc.collect()

    def has_handed_over() -> bool:
        return sum(each.count for each in host.runner.protocol.live_runs()) <= (1 << host.membership.slot_bits) // 2

    async with record_phase("second host starts and joins", rows):
        other.start()
        await wait_until(has_handed_over, what="the handoff of half of the slots")
    async with record_phase("collection of the moved actors", rows):
        gc.collect()
    is_member, ended = host.incarnation == incarnation, host.runtime.stats.deactivations
    click.echo(f"{len(host.runtime.table):,} actors remain; deactivated: {ended}", err=True)
    async with record_phase("leave", rows):
        await host.leave()
    if not is_member or DeactivationReason.LEASE in ended:
        raise ProcessError(f"the host lost its lease; deactivations: {ended}")
    table = make_terminal_table(f"{actors:,} idle actors", ("phase", "seconds", "longest stall, s"), rows)
    table.caption = f"Lease kept. {ended.get('moved', 0):,} moved in the join. {each_bytes:,.0f} bytes each."
    return table


def make_store() -> MemoryStore:
    """Return a store that the cluster accepts from both hosts. The second host gets no calls, so it needs no state."""
    store = MemoryStore()
    store.store_id = "large-host"
    return store


def serve(listen: str, cluster: str) -> None:
    """Run the second host."""

    async def run_host() -> None:
        async with Host(listen=listen, cluster=cluster, actors=[Counter], store=make_store()) as host:
            await host.serve_until_signal()

    run(run_host())


async def measure(directory: Path, actors: int, *, hook: bool) -> Table:
    """Return the results. Raises TimeoutError or ProcessError."""
    lease = PortLease(2)
    async with Cluster(1, directory=directory / "replicas", engine="memory") as cluster:
        (address,), (here, there) = cluster.addresses, (f"{HOST}:{port}" for port in lease.ports)
        script = f"from harness.benchmarks.large_host import serve; serve({there!r}, {address!r})"
        other = Process("other", [sys.executable, "-c", script], directory / "other.log")
        kind = HookedCounter if hook else Counter
        try:
            async with Host(listen=here, cluster=address, actors=[kind], store=make_store()) as host:
                table = await run_phases(host, other, actors)
        finally:
            other.kill()
            lease.release()
    if hook and HookedCounter.deactivations != actors:
        raise ProcessError(f"on_deactivate ran for {HookedCounter.deactivations} of {actors} actors")
    return table


@click.command(help=__doc__)
@click.option("--actors", type=click.IntRange(1, RuntimeLimits().activations_max), default=200_000, show_default=True)
@click.option("--hook", is_flag=True, help="Give the actors an on_deactivate.")
def main(actors: int, hook: bool) -> None:
    """Measure, and print the results."""
    Console().print(run_benchmark(lambda directory: measure(directory, actors, hook=hook)))


if __name__ == "__main__":
    main()
