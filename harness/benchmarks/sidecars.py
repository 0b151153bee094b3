"""Measure how quickly Dapr sidecars converge on one table, and at what cost.

Runs three callboard replicas and, if DAPR_PLACEMENT is set, three Dapr placement replicas, alternating under the same
load on this machine. Time counts from the start of the last sidecar. CPU time is summed over the replicas; memory is
the highest peak. Leader changes are reported for each run, and should be zero. Like daprd 1.18, each sidecar has its
own connection and acknowledges every order.

Dapr 1.18.3 serves health checks on all interfaces, ignoring --healthz-listen-address. Everything else listens on
127.0.0.1.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

import click
from attrs import frozen
from rich.console import Console

from harness.cluster.processes import Cluster, ProcessError
from harness.dapr.fleet import Fleet
from harness.dapr.placement import DaprCluster, placement_option
from harness.tools.documents import make_terminal_table

OURS, DAPRS = "ours", "Dapr"
ACTOR_TYPES = tuple(f"actor-type-{number:02}" for number in range(100))
DEADLINE_S = 60.0
WITHIN_S = 3.0
LAST_ACKNOWLEDGEMENTS_S = 0.2
"""Time for the servers to process the final acknowledgements."""


@frozen
class Cost:
    """The duration and resource use of one step."""

    seconds: float
    cpu_s: float
    memory_mb: float


def peak_memory_mb(pid: int) -> float:
    """Return a process's peak resident memory in MB (10^6 bytes)."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise LookupError(f"/proc/{pid}/status has no VmHWM")


class Measurement:
    """Measures the steps of a sidecar fleet against one cluster."""

    def __init__(self, cluster: Cluster, types: int) -> None:
        self.cluster = cluster
        self.fleet = Fleet(cluster.addresses, lambda _number: ACTOR_TYPES[:types])
        self.costs: dict[str, Cost] = {}
        self._cpu_s = 0.0

    def begin(self) -> None:
        """Start measuring a step."""
        self._cpu_s = self._read_cpu()

    async def end(self, what: str) -> None:
        """Wait until all sidecars hold the same table, and record the cost under `what`."""
        try:
            seconds = await self.fleet.wait_for_agreement(DEADLINE_S)
        except TimeoutError:
            seconds = DEADLINE_S
        await asyncio.sleep(LAST_ACKNOWLEDGEMENTS_S)
        memory_mb = max(peak_memory_mb(server.pid) for server in self.cluster.servers)
        self.costs[what] = Cost(seconds, self._read_cpu() - self._cpu_s, memory_mb)

    def _read_cpu(self) -> float:
        return sum(server.cpu_seconds() for server in self.cluster.servers)


async def read_epoch(cluster: Cluster) -> int:
    """Return the leader's epoch, which grows by one with each leader change."""
    return (await (await cluster.leader()).status()).epoch


async def measure(binary: Path | None, sidecars: int, types: int) -> dict[str, Cost]:
    """Measure all steps on fresh clusters of callboard, or of Dapr's `binary` if given."""
    costs: dict[str, Cost] = {}
    for within_s, what in ((0.0, "burst"), (WITHIN_S, f"in {WITHIN_S:g} s")):
        async with Cluster() if binary is None else DaprCluster(binary) as cluster:
            step = Measurement(cluster, types)
            try:
                step.fleet.join([0])  # until the replicas have a leader
                await step.fleet.wait_for_agreement(DEADLINE_S)
                epoch = 0 if binary else await read_epoch(cluster)
                step.begin()
                step.fleet.join(range(1, sidecars), within_s)
                await step.end(what)
                if not binary:
                    click.echo(f"  {what}: {await read_epoch(cluster) - epoch} leader changes", err=True)
                if within_s and step.costs[what].seconds < DEADLINE_S:
                    step.begin()
                    step.fleet.join([sidecars])
                    await step.end("one more")
                    step.begin()
                    step.fleet.leave(sidecars)
                    await step.end("one goes")
            finally:
                step.fleet.close()
            costs |= step.costs
    return costs


Results = dict[tuple[int, int, str], dict[str, list[Cost]]]
"""Each service's costs per run, by (sidecars, types, step)."""


def iter_rows(results: Results, sides: Sequence[str]) -> Iterator[list[str]]:
    """Yield rows of medians, with their ratio if two services were measured."""
    for (sidecars, types, what), costs in results.items():
        cells = [f"{sidecars} x {types}", what]
        for field, form in (("seconds", ".2f"), ("cpu_s", ".2f"), ("memory_mb", ".0f")):
            values = [median(getattr(cost, field) for cost in costs[side]) if costs[side] else None for side in sides]
            cells += ["-" if value is None else format(value, form) for value in values]
            if len(sides) == 2:
                ours, daprs = values
                cells.append("-" if not ours or not daprs else f"{ours / daprs:.2f}")
        yield cells


def show(results: Results, sides: Sequence[str]) -> None:
    """Print the table."""
    columns = (*sides, "") if len(sides) == 2 else sides
    headings = [f"{column}\n{unit}" if column else "ratio" for unit in ("s", "cpu s", "MB") for column in columns]
    title = f"Sidecars x actor types; {os.cpu_count()} cores; medians; {DEADLINE_S:g} s: timed out"
    Console().print(make_terminal_table(title, ("", "", *headings), iter_rows(results, sides), words=2))


@click.command(help=__doc__)
@click.option("--sidecars", type=click.IntRange(2, 60_000), multiple=True, default=(100, 300, 1000), show_default=True)
@click.option("--types", type=click.IntRange(1, len(ACTOR_TYPES)), multiple=True, default=(1, 10), show_default=True)
@click.option("--runs", type=click.IntRange(1), default=3, show_default=True, help="Runs per service.")
@placement_option
def main(sidecars: tuple[int, ...], types: tuple[int, ...], runs: int, placement: Path | None) -> None:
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
                    costs = asyncio.run(measure(binaries[side], count, each))
                except (TimeoutError, ProcessError) as error:
                    raise click.ClickException("\n".join([str(error), *getattr(error, "__notes__", [])])) from None
                for what, cost in costs.items():
                    results.setdefault((count, each, what), {name: [] for name in binaries})[side].append(cost)
    show(results, list(binaries))


if __name__ == "__main__":
    main()
