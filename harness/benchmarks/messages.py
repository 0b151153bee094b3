"""Compare a durable message with a plain call, and drain a backlog.

A sender changes its state, and has a receiver on another host change its own.
Both use a local PostgreSQL with fsync. Latency runs from the sender's method
to the receiver's, for one request at a time. Rates and CPU times are for 64
callers. The backlog has 100 messages for each pair of actors, and its time
counts from the start of the senders' host.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import quantiles
from typing import ClassVar

import click
from rich.console import Console

from callboard.host import Actor, Host, PostgresStore, Router, method, persistent
from harness.benchmarks.durable.__main__ import read_cpu_s, start_database
from harness.benchmarks.durable.workloads import for_each
from harness.cluster.processes import Cluster, Process, ProcessError, run_benchmark, wait_until
from harness.tools.documents import make_terminal_table

PER_PAIR = 100
DRAIN_TIMEOUT_S = 3600


class Receiver(Actor):
    """Counts what it receives."""

    count = persistent(int)
    latency_ms: ClassVar[float] = 0

    @method
    async def add(self, sent_s: float) -> None:
        """Count, and record the latency. All processes share the monotonic clock."""
        self.count += 1
        Receiver.latency_ms = 1000 * (time.monotonic() - sent_s)

    @method
    async def read(self) -> tuple[int, float]:
        """Return the count, and the host's last latency."""
        return self.count, self.latency_ms


class Sender(Actor):
    """Counts what it sends to the receiver with the same id."""

    sends_messages = True
    count = persistent(int)

    @method
    async def tell(self, how: str, times: int) -> int:
        """Use a "call" or a "message" this many times, and return the count."""
        refer = self.context.actor if how == "call" else self.context.send
        for _ in range(times):
            self.count += 1
            await refer(Receiver, self.context.actor_id).add(time.monotonic())
        return self.count


async def serve(actor_type: str, cluster: str, dsn: str) -> None:
    """Run a host for one of the two types."""
    async with Host(cluster=cluster, actors=[globals()[actor_type]], store=PostgresStore(dsn)) as host:
        await host.serve_until_signal()


async def measure(directory: Path, pairs: int) -> None:
    """Print the results. Raises ProcessError if a receiver's count differs from its sender's."""
    async with AsyncExitStack() as stack:
        (cluster,) = (await stack.enter_async_context(Cluster(1, directory=directory))).addresses
        database = await start_database(stack, "local", directory)
        program = (
            "import asyncio, sys; from harness.benchmarks.messages import serve; asyncio.run(serve(*sys.argv[1:]))"
        )
        senders, receivers = hosts = [
            Process(name, [sys.executable, "-c", program, name, cluster, database.address], directory / f"{name}.log")
            for name in ("Sender", "Receiver")
        ]
        client = (await stack.enter_async_context(Router(cluster=cluster))).client
        keys = list(map(str, range(pairs)))

        async def start(host: Process) -> None:
            stack.callback(host.kill)
            host.start()
            await wait_until(lambda: host.pid > 0 and client.owner(host.name, "0") is not None, what=host.name)

        async def tell(ids: list[str], how: str, times: int = 1) -> None:
            await for_each(ids, lambda key: client.actor(Sender, key).tell(how, times))

        async def is_drained() -> bool:
            return bool(await database.monitor.fetchval("SELECT NOT EXISTS (SELECT FROM callboard_reminder)"))

        async def verify(key: str) -> None:
            sent = await client.actor(Sender, key).tell("call", 0)
            received, _ = await client.actor(Receiver, key).read()
            if sent != received:
                raise ProcessError(f"Sender/{key} sent {sent} messages and calls, but {received} took effect")

        await asyncio.gather(*map(start, hosts))
        await tell(keys, "call")  # activates all actors
        pids = [senders.pid, receivers.pid, database.processes["database"]]
        rows = []
        for how in ("call", "message"):
            click.echo(f"measuring {how}s", err=True)
            latencies = []
            for key in keys[:200]:
                await tell([key], how)
                await asyncio.sleep(0.02)  # polling would compete with the delivery, and calls should be as far apart
                await wait_until(is_drained, what="the message arrives")
                latencies.append((await client.actor(Receiver, key).read())[1])
            requests = 10 * keys
            before_s = {pid: read_cpu_s(pid) for pid in pids}
            began_s = time.monotonic()
            await tell(requests, how)
            await wait_until(is_drained, what="the messages arrive")
            rate = len(requests) / (time.monotonic() - began_s)
            cpu_us = [round(1e6 * (read_cpu_s(pid) - before_s[pid]) / len(requests)) for pid in pids]
            percentiles = quantiles(latencies, n=100, method="inclusive")
            rows.append([how, f"{percentiles[49]:.1f}", f"{percentiles[98]:.1f}", round(rate), *cpu_us])
        headings = ("", "p50 ms", "p99 ms", "per second", "sender µs", "receiver µs", "database µs")
        Console().print(make_terminal_table("Latency, rate and CPU time", headings, rows))

        click.echo("storing the backlog while the receivers are down", err=True)
        await receivers.stop()
        await tell(keys, "message", PER_PAIR)
        await senders.stop()
        await start(receivers)
        click.echo("draining", err=True)
        began_s = time.monotonic()
        senders.start()
        await wait_until(is_drained, deadline_s=DRAIN_TIMEOUT_S, what="the backlog is drained")
        click.echo(f"{pairs * PER_PAIR:,} pending messages drained in {time.monotonic() - began_s:.1f} s")
        await for_each(keys, verify)


@click.command(help=__doc__)
@click.option("--pairs", type=click.IntRange(2), default=1000, show_default=True, help="Of sender and receiver.")
def main(pairs: int) -> None:
    """Run the benchmark."""
    run_benchmark(lambda directory: measure(directory, pairs))


if __name__ == "__main__":
    main()
