"""Measures how long shards are unserved when they move, with callboard and with the careful recipe on etcd.

Each side has one server that syncs to disk, four workers in Go, 64 shards, and leases of 6 s. Each worker reaches its
server through toxiproxy. The first run builds the workers and etcd's release, which needs Go and takes a few minutes.
"""

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median

import click
from rich.console import Console
from rich.table import Table

from harness.benchmarks.shards.fleet import Fleet, Worker
from harness.benchmarks.shards.timeline import SHARDS, Cost
from harness.cluster.agents import AgentProcess
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import HOST, REPOSITORY, Cluster, Process, kill_all, run_benchmark
from harness.cluster.programs import find_program
from harness.faults.links import heal, run_proxies
from harness.tools.documents import make_terminal_table

BUILD = REPOSITORY / ".build" / "bench-shards"
SIDES = ("callboard", "etcd")
WORKERS = 4
EVENTS = ("stop", "join", "rolling", "crash", "freeze", "cut")
TITLES = {
    "crash": "the service crashes",
    "join": "a join",
    "stop": "a graceful stop",
    "rolling": "a rolling restart",
    "freeze": "a freeze and return",
    "cut": "a cut-off worker",
}
RENEWAL_PERIOD_S = 2.0
"""The longer of the two sides. The runs spread their failures evenly over it."""
type Costs = Mapping[tuple[str, str], Sequence[Cost]]
"""The cost of each run, by event and side."""


def build() -> str:
    """Build the worker and etcd, and return etcd's version. Raises ClickException if Go fails."""
    go, source = find_program("go", "install Go 1.27 or newer"), Path(__file__).with_name("worker")
    command = [go, "build", "-buildvcs=false", "-o", f"{BUILD}/", ".", "go.etcd.io/etcd/server/v3"]
    if subprocess.run(command, cwd=source, env=os.environ | {"CGO_ENABLED": "0"}, check=False).returncode:
        raise click.ClickException(f"cannot build {source}")
    return subprocess.run([BUILD / "server", "--version"], capture_output=True, text=True, check=True).stdout.split()[2]


@asynccontextmanager
async def open_fleets(directory: Path) -> AsyncIterator[dict[str, Fleet]]:
    """Start both servers and all workers, and yield the fleet of each side."""
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(Cluster(1, directory=directory / "callboard"))
        etcd = stack.enter_context(EtcdCluster(directory / "etcd", program=str(BUILD / "server")))
        servers = {"callboard": cluster.addresses[0], "etcd": etcd.endpoints[0]}
        upstreams = {(f"{side}-{number}", side): servers[side] for side in SIDES for number in range(WORKERS)}
        links, program = await stack.enter_async_context(run_proxies(directory, upstreams)), str(BUILD / "worker")
        workers: dict[str, list[Worker]] = {side: [] for side in SIDES}
        for number, ((name, side), link) in enumerate(links.items(), start=1):
            if side == "etcd":
                process = Process(name, [program, "etcd", name, link.address], directory / f"{name}.log")
            else:
                options = {"shards": SHARDS, "advertise": f"{HOST}:{number}"}  # nothing connects to a worker
                process = AgentProcess(
                    name, directory, options, {"CALLBOARD_ADDRESS": link.address}, [program, "agent"]
                )
            workers[side].append(Worker(process, link))
            stack.callback(kill_all, [process])
            process.start()
        fleets = {side: Fleet(workers[side]) for side in SIDES}
        await asyncio.gather(*(fleet.settle() for fleet in fleets.values()))
        yield fleets


async def measure(events: Sequence[str], runs: int, say: Callable[[str], None], directory: Path) -> Costs:
    """Run each event `runs` times on both sides, each time with another worker.

    Returns:
        The costs. The sides take turns in events that cost milliseconds. They wait for leases together, to save time.
    """
    costs: dict[tuple[str, str], list[Cost]] = {(event, side): [] for event in events for side in SIDES}

    async def record(event: str, side: str, action: Callable[[], Awaitable[None]]) -> None:
        costs.get((event, side), []).append(await fleets[side].measure(action))

    async with open_fleets(directory) as fleets:
        for run in range(runs):
            say(f"run {run + 1} of {runs}")
            victims = {side: fleet.workers[run % WORKERS] for side, fleet in fleets.items()}
            for side, fleet in fleets.items():
                if {"stop", "join"} & {*events}:
                    await record("stop", side, partial(fleet.stop, victims[side]))
                    await record("join", side, partial(fleet.join, victims[side]))
                if "rolling" in events:
                    await record("rolling", side, fleet.restart_all)
            for event, fail in (("crash", Fleet.crash), ("freeze", Fleet.freeze), ("cut", Fleet.cut_off)):
                if event in events:
                    await asyncio.sleep(RENEWAL_PERIOD_S * run / runs)
                    await asyncio.gather(*(record(event, it, partial(fail, fleets[it], victims[it])) for it in SIDES))
                    await heal()
                    await asyncio.gather(*(fleets[side].join(victims[side]) for side in SIDES))
    return costs


def render_tables(costs: Costs, version: str) -> Iterator[Table]:
    """Yield a table for each quantity, with the median and the range of the runs."""
    quantities: dict[str, Callable[[Cost], float]] = {
        "Unserved, the worst shard (ms)": lambda cost: cost.unserved_ms,
        "Unserved, summed over all shards (s)": lambda cost: cost.total_unserved_ms / 1000,
        "Two owners, the worst shard (ms)": lambda cost: cost.two_owners_ms,
        "Moves": lambda cost: cost.moves,
    }
    for title, select in quantities.items():
        rows = []
        for event in (each for each in TITLES if (each, SIDES[0]) in costs):
            ours, theirs = values = [[*map(select, costs[event, side])] for side in SIDES]
            cells = [
                text
                for each in values
                for text in (_format(median(each)), f"{_format(min(each))}-{_format(max(each))}")
            ]
            rows.append([TITLES[event], *cells, f"{median(ours) / median(theirs):.2f}" if median(theirs) else "-"])
        yield make_terminal_table(title, ("Event", "callboard", "range", f"etcd {version}", "range", "Ratio"), rows)


def _format(value: float) -> str:
    return f"{value:.2f}" if value < 10 and value % 1 else f"{value:.0f}"


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--runs", type=click.IntRange(1), default=5, help="The number of events of each kind.")
@click.option("--event", "events", type=click.Choice(EVENTS), multiple=True, default=EVENTS)
def main(runs: int, events: tuple[str, ...]) -> None:
    """Measure, and print the tables."""
    console, version = Console(highlight=False), build()
    costs = run_benchmark(partial(measure, events, runs, console.print))
    console.print(*render_tables(costs, version))
    console.print(f"Medians of {runs}. A ratio is callboard's over etcd's: below 1, callboard is better.")
    if any(cost.two_owners_ms for each in costs.values() for cost in each):
        raise click.ClickException("a shard had two owners")


if __name__ == "__main__":
    main()
