"""Measure the cost of lease renewals from many hosts on three replicas.

Each host runs the real protocol on its own connection, but serves no calls. To fit on one machine, the hosts share two
processes, use a lightweight gRPC client, and decode each table once per process.

Every second, `--churn` hosts are replaced; they alternately crash and leave gracefully. The cost per renewal is a
replica's CPU time above idle, divided by the acknowledged renewals. Bytes count host-replica messages. Leader changes
count from the first join and should be zero.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Self, TypeVar

import click
from attrs import define, field, frozen
from rich.console import Console
from rich.table import Table

from callboard.cli.dependent import wrap_command
from callboard.core.hosts import host as host_protocol
from callboard.core.hosts.connection import ConnectionEffect, LeaseRenewed
from callboard.core.hosts.host_events import Ended, EndReason
from callboard.core.hosts.tables import changed_types, find_former_owners, patch
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, SLOT_BITS_MAX, HostRecord
from callboard.core.state.versions import Policy
from callboard.host.runtime.driver import HostRunner
from callboard.protos import convert
from callboard.protos.convert import decode_delta
from callboard.protos.generated import host_pb2
from callboard.system import System
from harness.cluster.load_client import LoadTransport
from harness.cluster.no_actors import NoActors
from harness.cluster.processes import Cluster, ProcessError, ServerProcess, wait_until
from harness.tools.documents import make_terminal_table

Found = TypeVar("Found")
NAMESPACE = "bench"
PROCESSES = 2
JOIN_CONCURRENCY = 50
"""Concurrent joins per process. Each batch is followed by an equally long pause, so that members can renew in time."""
SLOTS_PER_HOST = 4
LEAVE_MS = 10_000
KEPT_MAX = 64
JOIN_S = 600.0
SETTLE_S = 20.0
"""Time for startup activity to subside."""
REST_S = 20.0
"""Duration of the idle measurement."""


# -- the hosts -----------------------------------------------------------------------------------------------------


class CountingHost(NoActors):
    """Counts what happens to the host's lease."""

    def __init__(self, numbers: Counter[str]) -> None:
        self.numbers = numbers

    def load(self) -> host_pb2.Load:
        """Report a rising turn count, like a busy host."""
        return host_pb2.Load(actors=100, turns=time.monotonic_ns() // 1_000_000)

    def apply_effect(self, effect: ConnectionEffect) -> None:
        """Count renewals and expired leases."""
        super().apply_effect(effect)
        self.numbers["renewals"] += isinstance(effect, LeaseRenewed)
        self.numbers["leases lost"] += isinstance(effect, Ended) and effect.reason is EndReason.LEASE


def memoize(compute: Callable[..., Found]) -> Callable[..., Found]:
    """Share a table computation among this process's hosts, which in production have their own CPUs."""
    found: dict[object, Found] = {}

    def find(*tables: object) -> Found:
        key = tuple((getattr(each, "from_version", 0), getattr(each, "digest", b"")) for each in tables)
        if key not in found:
            found[key] = compute(*tables)
            while len(found) > KEPT_MAX:
                del found[next(iter(found))]
        return found[key]

    return find


async def run_fleet(addresses: Sequence[str], part: int, hosts: int, churn: float) -> None:
    """Run `hosts` hosts. After a line arrives on stdin, replace `churn` of them per second."""
    logging.getLogger("callboard.host.runtime.stalls").setLevel(logging.ERROR)  # every host would report the same stall
    convert.decode_delta = memoize(decode_delta)
    for function in (patch, find_former_owners, changed_types):
        setattr(host_protocol, function.__name__, memoize(function))
    counts, numbers = Counter[str](), itertools.count()
    system, members = System(transport=LoadTransport(counts)), []

    async def join() -> None:
        slots, name = CountingHost(counts), f"host-{part}-{next(numbers)}"
        record = HostRecord(name, f"{name}:7301", ("Cart",), process="-")
        runner = slots.runner = HostRunner(
            cluster=addresses,
            namespace=NAMESPACE,
            policy=Policy.EXCLUSIVE,
            record=record,
            apply_effect=slots.apply_effect,
            load=slots.load,
            system=system,
        )
        await runner.start()
        members.append((runner, slots))

    async def replace(number: int) -> None:
        runner, slots = members.pop(0)
        slots.numbers = Counter()  # its lease expiry is now expected
        if number % 2:
            await runner.leave(LEAVE_MS)
        else:
            await runner.stop()
        await join()
        counts["replaced"] += 1

    async def report() -> None:
        while True:
            print(
                json.dumps({**counts, "members": len(members), "cpu_ms": int(1000 * time.process_time())}), flush=True
            )
            await asyncio.sleep(1)

    reporting = asyncio.ensure_future(report())
    for first in range(0, hosts, JOIN_CONCURRENCY):
        began_s = time.monotonic()
        await asyncio.gather(*(join() for _ in range(first, min(first + JOIN_CONCURRENCY, hosts))))
        await asyncio.sleep(time.monotonic() - began_s)
    await asyncio.to_thread(sys.stdin.readline)
    replacing = []
    for number in itertools.count():
        await asyncio.sleep(1 / churn if churn else 3600)
        replacing.append(asyncio.ensure_future(replace(number)))
        for task in [each for each in replacing if each.done()]:
            replacing.remove(task)
            task.result()
    await reporting


# -- the measurement -----------------------------------------------------------------------------------------------


@define(eq=False)
class Fleet:
    """A child process that runs many hosts."""

    process: asyncio.subprocess.Process
    numbers: Counter[str] = field(factory=Counter)
    """The most recently reported counters."""

    @classmethod
    async def start(cls, addresses: Sequence[str], part: int, hosts: int, churn: float) -> Self:
        """Start a process whose hosts join."""
        options = ("--part", str(part), "--hosts", str(hosts), "--churn", str(churn))
        line = wrap_command(sys.executable, "-m", "harness.benchmarks.hosts", *options, *addresses)
        pipes = asyncio.subprocess.PIPE
        return cls(await asyncio.create_subprocess_exec(*line, stdin=pipes, stdout=pipes))

    async def follow(self) -> None:
        """Read counter updates, and raise `ProcessError` if the process exits."""
        assert self.process.stdout is not None
        while line := await self.process.stdout.readline():
            self.numbers = Counter(json.loads(line))
        raise ProcessError(f"a host process exited with code {await self.process.wait()}")

    def begin_churn(self) -> None:
        """Start replacing hosts."""
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")


@frozen
class Sample:
    """A snapshot of the host counters and each replica's CPU seconds."""

    at_s: float
    numbers: Counter[str]
    cpu_s: dict[str, float]

    @classmethod
    def take(cls, fleets: Sequence[Fleet], servers: Sequence[ServerProcess]) -> Self:
        """Take a snapshot now."""
        numbers = sum((fleet.numbers for fleet in fleets), Counter[str]())
        return cls(time.monotonic(), numbers, {server.name: server.cpu_seconds() for server in servers})

    def load_since(self, before: Sample) -> dict[str, float]:
        """Return the average number of cores that each replica used since `before`."""
        seconds = self.at_s - before.at_s
        return {name: (cpu_s - before.cpu_s[name]) / seconds for name, cpu_s in self.cpu_s.items()}


async def measure(hosts: int, seconds: float, churn: float) -> Table:
    """Start replicas and hosts, and measure their resource use for `seconds`."""
    bits = min(SLOT_BITS_MAX, max(SLOT_BITS_DEFAULT, (SLOTS_PER_HOST * hosts - 1).bit_length()))
    async with Cluster(flags=("--slot-bits", str(bits))) as cluster, asyncio.TaskGroup() as following:
        await asyncio.sleep(SETTLE_S)
        rest = Sample.take([], cluster.servers)
        await asyncio.sleep(REST_S)
        rest_load = Sample.take([], cluster.servers).load_since(rest)
        epoch = (await cluster.servers[0].status()).epoch
        share = [len(range(part, hosts, PROCESSES)) for part in range(PROCESSES)]
        fleets = [
            await Fleet.start(cluster.addresses, part, count, churn / PROCESSES) for part, count in enumerate(share)
        ]
        tasks = [following.create_task(fleet.follow()) for fleet in fleets]
        joined = lambda: sum(fleet.numbers["members"] for fleet in fleets) >= hosts  # noqa: E731
        took_s = await wait_until(joined, deadline_s=JOIN_S, what=f"{hosts} hosts have joined")
        click.echo(f"{hosts} hosts joined within {took_s:.1f} s", err=True)
        await asyncio.sleep(SETTLE_S)
        leader = await cluster.leader()
        for fleet in fleets:
            fleet.begin_churn()
        before = Sample.take(fleets, cluster.servers)
        await asyncio.sleep(seconds)
        after = Sample.take(fleets, cluster.servers)
        epochs = (await cluster.servers[0].status()).epoch - epoch
        load = after.load_since(before)
        rows = [
            (server.name, load[server.name], rest_load[server.name], server.memory_bytes() / 1e6)
            for server in sorted(cluster.servers, key=lambda each: each is not leader)
        ]
        table = render_table(hosts, after.at_s - before.at_s, after.numbers - before.numbers, rows)
        table.caption = f"leader changes: {epochs}; {table.caption}"
        for fleet, task in zip(fleets, tasks, strict=True):
            task.cancel()
            fleet.process.kill()
            await fleet.process.wait()
    return table


def render_table(
    hosts: int, seconds: float, numbers: Counter[str], replicas: Sequence[tuple[str, float, float, float]]
) -> Table:
    """Render the results. `replicas` has (name, cores, idle cores, MB) rows, leader first."""
    rate = numbers["renewals"] / seconds
    rows = [
        (
            f"{name}, {'follower' if at else 'leader'}",
            *(f"{load:.3f}", f"{at_rest:.3f}", f"{1000 * (load - at_rest) / rate:.3f}", f"{memory_mb:.0f}"),
        )
        for at, (name, load, at_rest, memory_mb) in enumerate(replicas)
    ]
    headings = ("", "cores", "cores when idle", "ms per renewal", "MB")
    table = make_terminal_table(f"{hosts:,} hosts for {seconds:.0f} s: {rate:,.0f} renewals/s", headings, rows)
    sent, received = (numbers[each] / seconds / hosts for each in ("sent", "received"))
    table.caption = (
        f"leases lost: {numbers['leases lost']}; hosts replaced: {numbers['replaced']}; "
        f"bytes/s per host: {sent:.0f} to replicas, {received:.0f} from them; "
        f"cores used by hosts: {numbers['cpu_ms'] / 1000 / seconds:.2f}"
    )
    table.caption_justify = "left"
    return table


@click.command(help=__doc__)
@click.option("--hosts", default=300, show_default=True, type=click.IntRange(2, 20_000))
@click.option("--seconds", default=60.0, show_default=True, type=click.FloatRange(1))
@click.option("--churn", default=0.0, show_default=True, type=click.FloatRange(0, 100), help="Hosts replaced a second.")
@click.option("--part", type=int, hidden=True)
@click.argument("addresses", nargs=-1, metavar="")
def main(hosts: int, seconds: float, churn: float, part: int | None, addresses: tuple[str, ...]) -> None:
    """Measure, and print the table."""
    if part is not None:
        asyncio.run(run_fleet(addresses, part, hosts, churn))
        return
    Console().print(asyncio.run(measure(hosts, seconds, churn)))


if __name__ == "__main__":
    main()
