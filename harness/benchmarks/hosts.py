"""Measure the cost of lease renewals from many hosts on three replicas, and how the hosts survive replica crashes.

Each host runs the real protocol on its own connection, but serves no calls. To fit on one machine, the hosts share two
processes, use a lightweight gRPC client, and decode each table once per process.

Every second, `--churn` hosts are replaced; they alternately crash and leave gracefully. The cost per renewal is a
replica's CPU time above idle, divided by the acknowledged renewals. Bytes count host-replica messages. Leader changes
count from the first join and should be zero.

Then a follower, the other follower and the leader are killed, 20 s apart. Each restarts after 5 s. "Least left" is the
shortest time that any lease had left; with less than 2 s, a host admits no calls.
"""

import asyncio
import gc
import itertools
import json
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

import click
from attrs import define, field, frozen
from rich.console import Console
from rich.table import Table

from callboard.cli.dependent import wrap_command
from callboard.cli.types import DurationMs
from callboard.core.hosts import host as host_protocol
from callboard.core.hosts.connection import ConnectionEffect, LeaseRenewed
from callboard.core.hosts.host_events import Ended, EndReason
from callboard.core.hosts.leases import NEVER_MS
from callboard.core.hosts.tables import changed_types, find_former_owners, patch
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, SLOT_BITS_MAX, HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.placement.driver import HostRunner
from callboard.protos import convert
from callboard.protos.convert import decode_delta
from callboard.protos.generated import host_pb2
from callboard.system import Clock, System
from callboard.util.portability import raise_descriptor_limit
from harness.cluster.etcd import EtcdCluster
from harness.cluster.load_client import LoadTransport
from harness.cluster.no_actors import NoActors
from harness.cluster.processes import Cluster, ProcessError, ServerProcess, wait_until
from harness.tools.documents import make_terminal_table

NAMESPACE = "bench"
PROCESSES = 2
JOIN_CONCURRENCY = 50
"""Concurrent joins per process. Each batch is followed by an equally long pause, so that members can renew in time."""
SLOTS_PER_HOST = 4
LEAVE_MS = 10_000
KEPT_MAX = 64
JOIN_S = 600.0
SETTLE_S = 20.0
"""The longest wait for startup activity to subside, and the longest idle measurement."""
CRASHES = ("follower", "follower", "leader")
APART_S = 20.0
RESTART_S = 5.0

lease_option = click.option(
    "--lease",
    "handoff",
    type=DurationMs("6s", "10m"),
    default="6s",
    show_default=True,
    callback=lambda _context, _option, lease_ms: HandoffSettings().lengthen(lease_ms),
)


def choose_slot_bits(hosts: int) -> int:
    """Return the slot bits for `SLOTS_PER_HOST`."""
    return min(SLOT_BITS_MAX, max(SLOT_BITS_DEFAULT, (SLOTS_PER_HOST * hosts - 1).bit_length()))


# -- the hosts -----------------------------------------------------------------------------------------------------


class CountingHost(NoActors):
    """Counts what happens to the host's lease."""

    def __init__(self, numbers: Counter[str], clock: Clock | None = None) -> None:
        self.numbers = numbers
        self._clock = clock or System().clock
        self._expires_ms = self._least_left_ms = NEVER_MS
        self._streams = 0

    def take_least_left_ms(self) -> int:
        """Return the shortest time that the lease had left since the last call."""
        least_ms, self._least_left_ms = self._least_left_ms, NEVER_MS
        return max(0, min(least_ms, self._expires_ms - self._clock.now_ms()))

    def load(self) -> host_pb2.Load:
        """Report a rising turn count, like a busy host."""
        return host_pb2.Load(actors=100, turns=time.monotonic_ns() // 1_000_000)

    def apply_effect(self, effect: ConnectionEffect) -> None:
        """Count renewals, redials and expired leases."""
        super().apply_effect(effect)
        if isinstance(effect, LeaseRenewed):
            now_ms = self._clock.now_ms()
            self._least_left_ms = min(self._least_left_ms, self._expires_ms - now_ms)
            self._expires_ms = now_ms + (self.runner.protocol.lease_remaining_ms(now_ms) or 0)
            self.numbers["renewals"] += 1
        if (streams := self.runner.connection.streams_ended) > self._streams:
            self.numbers["redials"] += streams - self._streams
            self._streams = streams
        self.numbers["leases lost"] += isinstance(effect, Ended) and effect.reason is EndReason.LEASE


def memoize[Found](compute: Callable[..., Found]) -> Callable[..., Found]:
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


def share_table_work() -> None:
    """Memoize the table computations of all hosts in this process."""
    convert.decode_delta = memoize(decode_delta)
    for function in (patch, find_former_owners, changed_types):
        setattr(host_protocol, function.__name__, memoize(function))


async def run_fleet(addresses: Sequence[str], part: int, hosts: int, churn: float) -> None:
    """Run `hosts` hosts. After a line arrives on stdin, replace `churn` of them per second."""
    # Every host would report the same stall or crash.
    logging.getLogger("callboard.placement.stalls").setLevel(logging.ERROR)
    logging.getLogger("callboard.placement.driver").setLevel(logging.ERROR)
    raise_descriptor_limit()
    share_table_work()
    gc.freeze()
    gc.set_threshold(100_000)  # real hosts do not share a garbage collector
    counts, numbers = Counter[str](), itertools.count()
    system, members = System(transport=LoadTransport(counts)), []

    async def join() -> None:
        slots, name = CountingHost(counts, system.clock), f"host-{part}-{next(numbers)}"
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
        if not members:  # while no replica responds, every host may be waiting to join
            return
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
            at = Counter(runner.connection.address for runner, _ in members)
            least_ms = min((slots.take_least_left_ms() for _, slots in members), default=NEVER_MS)
            totals = {**counts, **at, "members": len(members), "cpu_ms": int(1000 * time.process_time())}
            print(json.dumps([totals, least_ms]), flush=True)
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
    """The most recently reported counters, including the number of hosts at each replica's address."""
    least_left_ms: int = NEVER_MS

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
            totals, least_ms = json.loads(line)
            self.numbers, self.least_left_ms = Counter(totals), min(self.least_left_ms, least_ms)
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


@frozen
class Crash:
    """What one replica fault cost. `spread` is the number of hosts at each replica before it."""

    fault: str
    replica: str
    spread: dict[str, int]
    numbers: Counter[str]
    least_left_ms: int
    elections: int


async def crash(cluster: Cluster, fleets: Sequence[Fleet], fault: str, spared: str) -> Crash:
    """Kill and restart the leader, or the busiest follower other than `spared`, and watch the hosts for `APART_S`."""
    leader = await cluster.leader()
    epoch, before = (await leader.status()).epoch, Sample.take(fleets, ()).numbers
    followers = [each for each in cluster.servers if each is not leader and each.name != spared]
    victim = leader if fault == "leader" else max(followers, key=lambda each: before[each.address])
    click.echo(f"killing {victim.name}, a {fault} with {before[victim.address]} hosts", err=True)
    for fleet in fleets:
        fleet.least_left_ms = NEVER_MS
    victim.kill()
    await asyncio.sleep(RESTART_S)
    await victim.start_again()
    await asyncio.sleep(APART_S - RESTART_S)
    return Crash(
        fault,
        victim.name,
        {each.name: before[each.address] for each in cluster.servers},
        Sample.take(fleets, ()).numbers - before,
        min(fleet.least_left_ms for fleet in fleets),
        (await (await cluster.leader()).status()).epoch - epoch,
    )


async def measure(
    cluster: Cluster, hosts: int, seconds: float, churn: float, faults: Sequence[str]
) -> tuple[Table, list[Crash]]:
    """Start the replicas and hosts, measure their resource use for `seconds`, and then crash replicas."""
    settle_s = min(SETTLE_S, seconds)
    async with cluster, asyncio.TaskGroup() as following:
        await asyncio.sleep(settle_s)
        rest = Sample.take([], cluster.servers)
        await asyncio.sleep(settle_s)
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
        await asyncio.sleep(settle_s)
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
        crashes: list[Crash] = []
        for fault in faults:
            crashes.append(await crash(cluster, fleets, fault, crashes[-1].replica if crashes else ""))
        for fleet, task in zip(fleets, tasks, strict=True):
            task.cancel()
            fleet.process.kill()
            await fleet.process.wait()
    return table, crashes


def render_crashes(title: str, crashes: Sequence[Crash]) -> Table:
    """Render one row for each fault."""
    rows = [
        (
            each.fault,
            " ".join(f"[{count}]" if name == each.replica else str(count) for name, count in each.spread.items()),
            *map(str, (each.numbers["leases lost"], f"{each.least_left_ms / 1000:.1f} s")),
            *map(str, (each.numbers["redials"], each.elections)),
        )
        for each in crashes
    ]
    headings = ("fault", "hosts per replica", "leases lost", "least left", "redials", "elections")
    return make_terminal_table(title, headings, rows, words=2)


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
@lease_option
@click.option("--engine", type=click.Choice(["pysyncobj", "etcd"]), default="pysyncobj", show_default=True)
@click.option("--crashes", default=len(CRASHES), show_default=True, type=click.IntRange(0, len(CRASHES)))
@click.option("--part", type=int, hidden=True)
@click.argument("addresses", nargs=-1, metavar="")
def main(
    *,
    hosts: int,
    seconds: float,
    churn: float,
    handoff: HandoffSettings,
    engine: str,
    crashes: int,
    part: int | None,
    addresses: tuple[str, ...],
) -> None:
    """Measure, and print the tables."""
    if part is not None:
        asyncio.run(run_fleet(addresses, part, hosts, churn))
        return
    flags = [f"--slot-bits={choose_slot_bits(hosts)}", f"--lease={handoff.lease_ms}ms"]
    flags.append(f"--failure-timeout={handoff.failure_timeout_ms}ms")
    with ExitStack() as stack:
        if engine == "etcd":
            flags += stack.enter_context(EtcdCluster(Path(stack.enter_context(TemporaryDirectory())), 3)).flags
        cluster = Cluster(engine=engine, flags=flags)
        table, found = asyncio.run(measure(cluster, hosts, seconds, churn, CRASHES[:crashes]))
    Console().print(table)
    if found:
        Console().print(render_crashes(f"Replica crashes: {engine}, lease {handoff.lease_ms / 1000:g} s", found))


if __name__ == "__main__":
    main()
