"""Measure how quickly Dapr sidecars converge on one table, and at what cost.

Runs three callboard replicas and, if DAPR_PLACEMENT is set, three Dapr placement replicas, alternating under the same
load on this machine. Like daprd 1.18, each sidecar has its own connection and acknowledges every order. On both sides,
sidecars dial the leader first.

Before 1.19, Dapr serves health checks on all interfaces, ignoring --healthz-listen-address. Everything else listens on
127.0.0.1.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

import click
from attrs import frozen
from rich.console import Console

from harness.cluster.processes import Cluster, ProcessError
from harness.cluster.quota import limit_cpu
from harness.dapr.fleet import Fleet
from harness.dapr.placement import DaprCluster, placement_option
from harness.tools.documents import make_terminal_table

OURS, DAPRS = "ours", "Dapr"
ACTOR_TYPES = tuple(f"actor-type-{number:02}" for number in range(100))
DEADLINE_S = 120.0
SETTLE_S = 1.0
"""Time for the servers to process the final acknowledgements, and to stop debouncing."""
LEGEND = f"""\
agree    from the last start or stop until all hold the table; {DEADLINE_S:g}: timed out
locked   how long the average sidecar holds back actor calls
CPU      of the busiest replica; memory is the highest peak
dropped  live sidecars that lost their stream, in all runs together. A leader
         change drops all of them. The other columns are medians."""


@frozen
class Cost:
    """The duration and resource use of one step."""

    seconds: float
    locked_s: float
    cpu_s: float
    memory_mb: float
    dropped: int


def peak_memory_mb(pid: int) -> float:
    """Return a process's peak resident memory in MB (10^6 bytes)."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise LookupError(f"/proc/{pid}/status has no VmHWM")


class Measurement:
    """Measures the steps of a sidecar fleet against one cluster."""

    def __init__(self, cluster: Cluster, fleet: Fleet) -> None:
        self.cluster = cluster
        self.fleet = fleet
        self.costs: dict[str, Cost] = {}
        self._cpu_s: dict[str, float] = {}

    def begin(self) -> None:
        """Start measuring a step."""
        self._cpu_s = {server.name: server.cpu_seconds() for server in self.cluster.servers}
        self.fleet.locked_s = 0
        self.fleet.dropped = 0

    async def end(self, what: str) -> None:
        """Wait until all sidecars hold the same table, and record the cost under `what`."""
        try:
            seconds = await self.fleet.wait_for_agreement(DEADLINE_S)
        except TimeoutError:
            seconds = DEADLINE_S
        await asyncio.sleep(SETTLE_S)
        memory_mb = max(peak_memory_mb(server.pid) for server in self.cluster.servers)
        cpu_s = max(server.cpu_seconds() - self._cpu_s[server.name] for server in self.cluster.servers)
        locked_s = self.fleet.locked_s / len(self.fleet.sidecars)
        self.costs[what] = Cost(seconds, locked_s, cpu_s, memory_mb, self.fleet.dropped)


async def read_epoch(cluster: Cluster) -> int:
    """Return the leader's epoch, which grows by one with each leader change."""
    return (await (await cluster.leader()).status()).epoch


async def measure(binary: Path | None, sidecars: int, types: int, quota: float | None) -> dict[str, Cost]:
    """Measure all steps on a fresh cluster of callboard, or of Dapr's `binary` if given."""
    async with Cluster() if binary is None else DaprCluster(binary) as cluster, AsyncExitStack() as stack:
        leader = await cluster.leader()
        addresses = sorted(cluster.addresses, key=lambda address: address != leader.address)
        fleet = Fleet(addresses, lambda _number: ACTOR_TYPES[:types])
        stack.callback(fleet.close)
        if quota is not None:
            stack.enter_context(limit_cpu(cluster.servers, quota, cluster.directory))
        fleet.join([0])  # creates the namespace
        await fleet.wait_for_agreement(DEADLINE_S)
        await asyncio.sleep(SETTLE_S)
        epoch = 0 if binary else await read_epoch(cluster)
        step = Measurement(cluster, fleet)
        step.begin()
        fleet.join(range(1, sidecars))
        await step.end("all join")
        if step.costs["all join"].seconds < DEADLINE_S:
            step.begin()
            fleet.join([sidecars])
            await step.end("one joins")
            step.begin()
            fleet.leave(sidecars)
            await step.end("one leaves")
        if not binary:
            click.echo(f"  {await read_epoch(cluster) - epoch} leader changes", err=True)
        return step.costs


Results = dict[tuple[int, int, str], dict[str, list[Cost]]]
"""Each service's costs per run, by (sidecars, types, step)."""


def iter_rows(results: Results) -> Iterator[list[str]]:
    """Yield a row for each step and service."""
    for (sidecars, types, what), sides in results.items():
        for side, costs in sides.items():
            yield [
                f"{sidecars} x {types}",
                what,
                side,
                f"{median(each.seconds for each in costs):.2f}",
                f"{median(each.locked_s for each in costs):.2f}",
                f"{median(each.cpu_s for each in costs):.2f}",
                f"{median(each.memory_mb for each in costs):.0f}",
                str(sum(each.dropped for each in costs)),
            ]


def show(results: Results, quota: float | None) -> None:
    """Print the table."""
    headings = ("", "", "", "agree\ns", "locked\ns", "CPU\ns", "memory\nMB", "dropped")
    title = f"Sidecars x actor types; {os.cpu_count()} cores; quota per replica: {quota or 'none'}"
    Console().print(make_terminal_table(title, headings, iter_rows(results), words=3))
    click.echo(LEGEND)


@click.command(help=__doc__)
@click.option("--sidecars", type=click.IntRange(2, 60_000), multiple=True, default=(10, 100, 1000), show_default=True)
@click.option("--types", type=click.IntRange(1, len(ACTOR_TYPES)), multiple=True, default=(1, 10), show_default=True)
@click.option("--runs", type=click.IntRange(1), default=3, show_default=True, help="Runs per service.")
@click.option("--quota", type=click.FloatRange(0.01), help="Limit each replica to this many cores, such as 0.25.")
@placement_option
def main(
    sidecars: tuple[int, ...], types: tuple[int, ...], runs: int, quota: float | None, placement: Path | None
) -> None:
    """Measure, and print the table."""
    binaries: dict[str, Path | None] = {OURS: None}
    if placement is None:
        click.echo("Only callboard is measured. To compare, set DAPR_PLACEMENT=path/to/placement", err=True)
    else:
        binaries[DAPRS] = placement
    results: Results = {}
    for count, each in [(count, each) for count in sidecars for each in types]:
        for run in range(runs):
            for side in sorted(binaries, reverse=run % 2 == 1):
                click.echo(f"{count} sidecars with {each} types, run {run + 1}: {side} ...", err=True)
                try:
                    costs = asyncio.run(measure(binaries[side], count, each, quota))
                except (TimeoutError, ProcessError) as error:
                    show(results, quota)
                    raise click.ClickException("\n".join([str(error), *getattr(error, "__notes__", [])])) from None
                for what, cost in costs.items():
                    results.setdefault((count, each, what), {}).setdefault(side, []).append(cost)
    show(results, quota)


if __name__ == "__main__":
    main()
