"""Estimate how a large fleet survives replica faults, with one core per replica. Exits with 1 if a lease is lost.

This is a cost model on virtual time. The replicas, Raft and the host protocol are the real code. Hosts have unlimited
CPU, as if each had its own machine. A replica pays for the measured CPU time of each callback, so results depend on
this machine, and for assumed costs of gRPC and TLS. Garbage collection and disk syncs are free.

Each of FAULTS is `follower`, `leader`, `frozen-follower` or `frozen-leader`. A crashed replica restarts after 5 s. A
frozen one resets no connection, like a machine without power, and resumes shortly before the next fault.
"""

# ruff: noqa: SLF001 - the model charges for the simulator's private steps

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, override
from unittest.mock import patch

import click
from attrs import frozen
from rich.console import Console

from callboard.core.state.slot_records import HandoffSettings
from callboard.server import host_service
from callboard.server.settings import HostServiceSettings
from callboard.testing import network
from callboard.testing.simulated_cluster import join_addresses
from callboard.testing.virtual_time import Process, Processor, call_outside, current_process, run
from callboard.transport.listener import ACCEPTS_PER_PASS
from harness.benchmarks.hosts import (
    RESTART_S,
    CountingHost,
    Crash,
    choose_slot_bits,
    lease_option,
    render_crashes,
    share_table_work,
)
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.run import disable_gc
from harness.simulation.starvation import REPLICAS, StarvedCluster

FAULTS = ("follower", "leader", "frozen-follower", "frozen-leader")


@frozen
class Costs:
    """A replica's CPU milliseconds in the transport, as measured once with an echo server on a 2 GHz core."""

    message: float
    connection: float
    call: float
    close: float
    megabyte: float


PLAINTEXT, TLS = Costs(0.10, 1.0, 0.5, 0.3, 2), Costs(0.16, 7.5, 0.5, 0.4, 5)
Arrival = tuple[Any, Callable[[], None]]
"""A connection or a call, and the function that accepts it."""


class Core(Processor):
    """Runs one replica's callbacks in order, and lets virtual time pass for their cost."""

    def __init__(self, process: Process, costs: Costs | None) -> None:
        super().__init__(0)
        self.costs = costs
        """None while the fleet starts, which is free."""
        self.arrivals = {"connection": deque[Arrival](), "call": deque[Arrival]()}
        self._process = process
        self._ready = deque[Any]()
        self._owed_s = 0.0
        self._is_busy = False

    def charge(self, what: str, size_bytes: int = 0) -> None:
        """Add one of the `Costs`."""
        assert self.costs is not None
        self._owed_s += (getattr(self.costs, what) + self.costs.megabyte * size_bytes / 1e6) / 1000

    def _try_run(self, handle: Any) -> bool:
        if self.costs is None:
            return True
        self._ready.append(handle)
        if not self._is_busy:
            self._is_busy = True
            call_outside(self._loop.call_soon, self._work)
        return False

    def _work(self) -> None:
        while self._ready and self._owed_s < 0.001:
            handle = self._ready.popleft()
            if self._process._held is not None:  # frozen or killed
                self._process._held.append(handle)
                continue
            began_s = time.thread_time()
            handle.context.run(handle.run)
            self._owed_s += time.thread_time() - began_s
        self._is_busy = self._owed_s >= 0.001
        if self._is_busy:
            self._loop.call_later(self._owed_s, self._work)
            self._owed_s = 0.0


def find_core() -> Core | None:
    """Return the core of the running process, if that pays for its work."""
    process = current_process()
    core = None if process is None else process.processor
    return core if isinstance(core, Core) and core.costs is not None else None


def charge_before(owner: type, name: str, what: str, size: Callable[..., int] = lambda *_: 0) -> None:
    """Make a method of the simulated network cost CPU time. `size` gets its arguments, and returns a size in bytes."""
    method = getattr(owner, name)

    def charged(*arguments: Any) -> Any:
        if core := find_core():
            core.charge(what, size(*arguments))
        return method(*arguments)

    setattr(owner, name, charged)


def queue_before(owner: type, name: str, what: str, batch: int, passes: int) -> None:
    """Make a replica accept `batch` connections or calls per `passes` passes of its event loop."""
    method = getattr(owner, name)

    def accept(core: Core, passes_left: int) -> None:
        queue = core.arrivals[what]
        for _ in range(0 if passes_left else min(batch, len(queue))):
            item, begin = queue.popleft()
            if not getattr(item, "closed", False) and getattr(item, "status", None) is None:
                core.charge(what)
                begin()
        if queue:
            asyncio.get_running_loop().call_soon(accept, core, (passes_left - 1) % passes)

    def arrive(item: Any, *arguments: Any) -> None:
        if core := find_core():
            core.arrivals[what].append((item, lambda: method(item, *arguments)))
            if len(core.arrivals[what]) == 1:
                asyncio.get_running_loop().call_soon(accept, core, passes - 1)
        else:
            method(item, *arguments)

    setattr(owner, name, arrive)


def install_costs() -> None:
    """Change the simulator for the rest of this process."""
    abort = network._ServerCall.abort

    def abort_if_accepted(call: network._ServerCall, status: Any) -> None:
        if hasattr(call, "task"):
            abort(call, status)
        else:
            call.status = status

    patch.object(network._ServerCall, "abort", abort_if_accepted).start()
    patch.object(EmbeddedGroup, "_on_synced", lambda *_: None).start()  # the Raft checkers are not part of a replica
    queue_before(network._ServerCall, "begin", "call", batch=1, passes=2)  # as grpc.aio does
    queue_before(network._ServerEnd, "on_dial", "connection", batch=ACCEPTS_PER_PASS, passes=1)
    charge_before(network._Call, "_take", "message", lambda call: len(call._unread[0]))
    charge_before(network._Call, "_write", "message", lambda _, message: len(message))
    charge_before(network._ServerEnd, "on_pong", "message")
    charge_before(network._ServerEnd, "close", "close")
    share_table_work()


class ModelCluster(StarvedCluster):
    """Three replicas with a core each."""

    def __init__(self, host_service: HostServiceSettings, seed: int) -> None:
        super().__init__(host_service, seed)
        self.costs: Costs | None = None
        self.counts = Counter[str]()
        self.members: list[CountingHost] = []

    @override
    def start_replica(self, name: str) -> None:
        super().start_replica(name)
        self.replicas[name].processor = Core(self.replicas[name], self.costs)

    def add_member(self) -> asyncio.Task[None]:
        """Start a host, and return the task that ends when it has joined."""
        self.members.append(member := CountingHost(self.counts, self.loop))
        return self.add_host(member, load=member.load)

    def begin_costs(self, costs: Costs) -> None:
        """Make the replicas pay for their work from now on."""
        self.costs = costs
        for process in self.replicas.values():
            assert isinstance(process.processor, Core)
            process.processor.costs = costs

    def count_hosts(self) -> dict[str, int]:
        """Return the number of hosts at each replica."""
        found = Counter(each.runner.connection.address for each in self.members)
        return {name: found[join_addresses([name])] for name in REPLICAS}

    async def inject(self, fault: str, name: str, seconds: float) -> Crash:
        """Crash or freeze a replica, and watch the hosts for `seconds`."""
        spread, before, epoch = self.count_hosts(), self.counts.copy(), self._find_epoch()
        for each in self.members:
            each.take_least_left_ms()
        if fault.startswith("frozen"):
            self.replicas[name].freeze()
            self.loop.call_later(seconds - 1, self.replicas[name].thaw)
        else:
            self.kill_replica(name)
            self.loop.call_later(RESTART_S, self.start_replica, name)
        await asyncio.sleep(seconds)
        least_ms = min(each.take_least_left_ms() for each in self.members)
        return Crash(fault, name, spread, self.counts - before, least_ms, self._find_epoch() - epoch)

    def _find_epoch(self) -> int:
        return max(each.runner.protocol.epoch for each in self.members)


async def measure(
    cluster: ModelCluster, hosts: int, costs: Costs, faults: Sequence[str], apart_s: float
) -> list[Crash]:
    """Start the fleet, and inject the faults one after another. Followers take turns."""
    with patch.object(host_service, "REDIRECTS_PER_SECOND", hosts):  # shortens the setup
        await cluster.start(0)
        await asyncio.gather(*[cluster.add_member() for _ in range(hosts)])
        await asyncio.sleep(7)
    cluster.begin_costs(costs)
    await asyncio.sleep(1)
    crashes: list[Crash] = []
    for fault in faults:
        leader = cluster.log.leader or REPLICAS[0]
        followers = [each for each in REPLICAS if each != leader and not (crashes and crashes[-1].replica == each)]
        name = leader if fault.endswith("leader") else max(followers, key=cluster.count_hosts().__getitem__)
        click.echo(f"{fault}: {name} ...", err=True)
        crashes.append(await cluster.inject(fault, name, apart_s))
    return crashes


@click.command(help=__doc__)
@click.option("--hosts", default=300, show_default=True, type=click.IntRange(2, 5000))
@lease_option
@click.option("--tls/--no-tls", default=True, show_default=True)
@click.option(
    "--apart", default=20.0, show_default=True, type=click.FloatRange(RESTART_S + 1), help="Seconds per fault."
)
@click.option("--seed", default=0, show_default=True)
@click.argument("faults", nargs=-1, type=click.Choice(FAULTS), metavar="[FAULTS]...")
def main(hosts: int, handoff: HandoffSettings, *, tls: bool, apart: float, seed: int, faults: Sequence[str]) -> None:
    """Run the model, and print the table."""

    async def simulate() -> list[Crash]:
        cluster = ModelCluster(HostServiceSettings(handoff=handoff, slot_bits=choose_slot_bits(hosts)), seed)
        try:
            chosen = faults or ("follower", "follower", "leader")
            return await measure(cluster, hosts, TLS if tls else PLAINTEXT, chosen, apart)
        finally:
            cluster.end()

    logging.disable(logging.WARNING)
    install_costs()
    click.echo(f"starting {hosts} hosts ...", err=True)
    with disable_gc():
        crashes = run(simulate())
    title = f"Model: {hosts:,} hosts, {'TLS' if tls else 'plaintext'}, lease {handoff.lease_ms / 1000:g} s"
    Console().print(render_crashes(title, crashes))
    raise SystemExit(any(each.numbers["leases lost"] for each in crashes))


if __name__ == "__main__":
    main()
