"""Interrupt PostgreSQL for five seconds under load, and check the recovery.

Two hosts with default settings run 1,000 active actors. Writes arrive at a
constant rate, and 200 subscribers subscribe again whenever their stream ends.
The database crashes and restarts, stops answering, or loses only its replies.

Fails if a write is lost or repeated, if a host's lease runs out, or if service
is not normal within ten seconds of the outage's end. Service is normal once
every subscriber is back, and every new write succeeds within a second.

`reloads` counts the activations that ended, and `resumed` the subscriptions.
After a crash, the outage includes the database's own recovery.
"""

import asyncio
import itertools
import math
import sys
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path
from typing import ClassVar

import click
from attrs import define, field
from rich.console import Console

from callboard.host import Actor, CallError, Client, Host, PostgresStore, Router, method, persistent
from harness.benchmarks.durable.workloads import for_each
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, Process, ProcessError, run_benchmark, wait_until
from harness.faults.links import BOTH_WAYS, DOWNSTREAM, STORE, Link, heal, run_proxies
from harness.tools.documents import make_terminal_table

FAULTS = ("crash", "black-hole", "lost-replies")
OUTAGE_S = 5
RECOVERY_MAX_S = 10
QUIET_S = 3
"""How long the load runs before the outage, and after the recovery is due."""
SLOW_S = 1
RESUBSCRIBE_S = 0.5
LEASE_METRIC = "callboard_host_lease_remaining_seconds"


class Journal(Actor):
    """Lists the writes that it has received."""

    writes = persistent(list[int])
    activations: ClassVar[int] = 0

    async def on_activate(self) -> None:
        """Count the activations of this host."""
        Journal.activations += 1

    @method
    async def append(self, number: int) -> None:
        """Add a write."""
        self.writes.append(number)

    @method
    async def unload(self) -> None:
        """End the activation, so that the next call shows what is stored."""
        self.context.deactivate()

    @method
    async def read(self) -> list[int]:
        """Return the writes."""
        return self.writes

    @method(interleave=True)
    async def follow(self) -> AsyncGenerator[list[int]]:
        """Yield the writes after each change."""
        while True:
            yield self.writes
            await self.context.wait_for_change()


async def serve(cluster: str, dsn: str, report: str) -> None:
    """Run a host, and append its remaining lease and its number of activations to a file ten times a second."""
    async with Host(cluster=cluster, actors=[Journal], store=PostgresStore(dsn)) as host:
        await wait_until(lambda: host.is_ready, what="the host has a lease")
        while True:
            lease = next(each for each in host.metrics.collect() if each.name == LEASE_METRIC)
            with Path(report).open("a") as file:  # noqa: ASYNC230
                print(lease.samples[0].value, Journal.activations, file=file)
            await asyncio.sleep(0.1)


@define
class Write:
    """One call. Times are on the monotonic clock."""

    key: str
    began_s: float
    ended_s: float = math.inf
    error: CallError | None = None


@define
class Subscriber:
    """What one reader has been shown, last and in all, and when its current stream gave its first result."""

    key: str
    last: list[int] = field(factory=list)
    seen: set[int] = field(factory=set)
    since_s: float = math.inf

    async def follow(self, client: Client) -> None:
        """Read until cancelled."""
        while True:
            with suppress(CallError):
                async with aclosing(client.actor(Journal, self.key).follow()) as results:
                    async for self.last in results:
                        self.seen.update(self.last)
                        self.since_s = min(self.since_s, time.monotonic())
            self.since_s = math.inf
            await asyncio.sleep(RESUBSCRIBE_S)


def find_wrong_writes(
    writes: Sequence[Write], subscribers: Sequence[Subscriber], stored: dict[str, list[int]]
) -> Iterator[str]:
    """Yield each difference between the store and what callers were told. A write's number is its index."""
    for number, write in enumerate(writes):
        allowed = {1} if write.error is None else {0} if write.error.definite else {0, 1}
        if (count := stored[write.key].count(number)) not in allowed:
            yield f"write {number} is stored {count} times, after the outcome {write.error or 'success'}"
    for each in subscribers:
        if each.last != stored[each.key] or not each.seen <= set(each.last):
            yield f"a subscriber saw {sorted(each.seen)} and last {each.last}, but {stored[each.key]} is stored"


async def interrupt(fault: str, server: PostgresServer, link: Link) -> tuple[float, float]:
    """Inject one of `FAULTS`, and return when it began and ended."""
    if fault == "crash":
        await asyncio.to_thread(server.stop)
    else:
        await asyncio.to_thread(link.silence, BOTH_WAYS if fault == "black-hole" else [DOWNSTREAM])
    began_s = time.monotonic()
    await asyncio.sleep(OUTAGE_S)
    await (asyncio.to_thread(server.start) if fault == "crash" else heal())
    return began_s, time.monotonic()


async def send_writes(client: Client, keys: Sequence[str], rate: int, writes: list[Write], stop: asyncio.Event) -> None:
    """Write to the actors in turn, at a rate that does not depend on the replies."""

    async def send(number: int, write: Write) -> None:
        try:
            await client.actor(Journal, write.key).append(number)
        except CallError as error:
            write.error = error
        write.ended_s = time.monotonic()

    began_s = time.monotonic()
    async with asyncio.TaskGroup() as calls:
        for number, key in itertools.takewhile(lambda _: not stop.is_set(), enumerate(itertools.cycle(keys))):
            writes.append(Write(key, began_s + number / rate))
            await asyncio.sleep(writes[-1].began_s - time.monotonic())
            calls.create_task(send(number, writes[-1]))


async def measure(directory: Path, fault: str, *, actors: int, readers: int, rate: int) -> tuple[list[object], float]:
    """Return a row of the table, and the recovery time. Raises ProcessError if a write or a lease is lost."""
    async with AsyncExitStack() as stack:
        (cluster,) = (await stack.enter_async_context(Cluster(1, directory=directory))).addresses
        server = stack.enter_context(PostgresServer(durable=True))
        direct = f"{HOST}:{server.port}"
        (link,) = (await stack.enter_async_context(run_proxies(directory, {("hosts", STORE): direct}))).values()
        dsn = server.new_database().replace(direct, link.address)
        program = "import asyncio, sys; from harness.benchmarks.outage import serve; asyncio.run(serve(*sys.argv[1:]))"
        reports = [directory / f"host-{number}" for number in (1, 2)]
        for report in reports:
            command = [sys.executable, "-c", program, cluster, dsn, str(report)]
            host = Process(report.name, command, report.with_suffix(".log"))
            stack.callback(host.kill)
            host.start()
            await wait_until(lambda: host.pid > 0 and report.exists(), what="a host serves")  # noqa: B023
        client = (await stack.enter_async_context(Router(cluster=cluster))).client
        keys, writes, stop = list(map(str, range(actors))), list[Write](), asyncio.Event()
        await for_each(keys, lambda key: client.actor(Journal, key).read())
        subscribers = [Subscriber(keys[number // 2 % actors]) for number in range(readers)]
        async with asyncio.TaskGroup() as tasks:
            streams = [tasks.create_task(each.follow(client)) for each in subscribers]
            sending = tasks.create_task(send_writes(client, keys, rate, writes, stop))
            await asyncio.sleep(QUIET_S)
            began_s, ended_s = await interrupt(fault, server, link)
            await asyncio.sleep(RECOVERY_MAX_S + QUIET_S)
            stop.set()
            await sending
            await asyncio.sleep(SLOW_S)
            for stream in streams:
                stream.cancel()
        samples = [[line.split() for line in report.read_text().splitlines()] for report in reports]
        stored = await read_stored(client, keys)

    lease_s = min(float(lease) for host in samples for lease, _ in host)
    problems = list(find_wrong_writes(writes, subscribers, stored))
    if lease_s <= 0:
        problems.append("a host's lease ran out")
    if any(began_s < each.began_s < each.ended_s < began_s + OUTAGE_S and not each.error for each in writes):
        problems.append("a write succeeded during the outage")
    if problems:
        raise ProcessError(f"{fault}: {len(problems)} problems, of which the first is: {problems[0]}")
    troubled = [each.began_s for each in writes if each.error or each.ended_s > each.began_s + SLOW_S]
    recovery_s = max(ended_s, *troubled, *(each.since_s for each in subscribers)) - ended_s
    failed, ended = sum(bool(each.error) for each in writes), sum(int(host[-1][1]) for host in samples) - actors
    resumed = sum(each.since_s > began_s for each in subscribers)
    times = (f"{each:.1f} s" for each in (ended_s - began_s, lease_s, recovery_s))
    return [fault, len(writes), failed, ended, resumed, *times], recovery_s


async def read_stored(client: Client, keys: Sequence[str]) -> dict[str, list[int]]:
    """Return what a new activation of each actor loads."""
    stored = {}

    async def read(key: str) -> None:
        await client.actor(Journal, key).unload()
        stored[key] = await client.actor(Journal, key).read()

    await for_each(keys, read)
    return stored


@click.command(help=__doc__)
@click.option("--fault", "faults", type=click.Choice(FAULTS), multiple=True, help="Default: all.")
@click.option("--actors", type=click.IntRange(1), default=1000, show_default=True, help="All of them get writes.")
@click.option("--subscribers", type=click.IntRange(0), default=200, show_default=True, help="Two for each actor.")
@click.option("--rate", type=click.IntRange(1), default=500, show_default=True, help="Writes per second.")
def main(faults: Sequence[str], actors: int, subscribers: int, rate: int) -> None:
    """Run the scenario once for each fault."""

    async def measure_all(directory: Path) -> list[tuple[list[object], float]]:
        results = []
        for fault in dict.fromkeys(faults or FAULTS):
            click.echo(f"{fault}: about 30 s", err=True)
            results.append(await measure(directory / fault, fault, actors=actors, readers=subscribers, rate=rate))
        return results

    rows, recoveries_s = zip(*run_benchmark(measure_all), strict=True)
    headings = ("fault", "writes", "failed", "reloads", "resumed", "outage", "least lease", "recovery")
    Console().print(make_terminal_table("A store outage under load", headings, rows))
    click.echo("No write and no lease was lost.")
    if max(recoveries_s) > RECOVERY_MAX_S:
        raise click.ClickException(f"service was not normal within {RECOVERY_MAX_S} s")


if __name__ == "__main__":
    main()
