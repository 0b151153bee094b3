"""Shows balancing by CPU time on two real hosts, and plots their load and the callers' latency.

Four busy actors begin on the same host. Calls arrive at random times, in an open loop, and each computes for 4 ms.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, islice
from pathlib import Path
from random import Random
from statistics import quantiles

import click
from attrs import frozen
from matplotlib.figure import Figure
from rich.console import Console

from callboard.host import Actor, CallError, Host, Router, SqliteStore, method, run
from callboard.protos.generated import admin_pb2
from harness.benchmarks.plots import COLORS, save_figure
from harness.cluster.processes import HOST, Cluster, Process, run_benchmark, wait_until
from harness.tools.documents import make_terminal_table

HOSTS = ("host-1", "host-2")
ACTORS, COMPUTE_MS = 4, 4
BIN_S = 2
COMPARED_S = 20
"""The table compares this much of the beginning and of the end."""


class Worker(Actor):
    """Uses CPU time."""

    @method
    async def work(self) -> str:
        """Compute, and return the name of the host."""
        until_s = time.thread_time() + COMPUTE_MS / 1000
        while time.thread_time() < until_s:
            pass
        return sys.argv[1]


def serve() -> None:
    """Run one host, until its process is killed."""

    async def wait() -> None:
        name, cluster, path = sys.argv[1:]
        async with Host(listen=f"{HOST}:0", cluster=cluster, name=name, actors=[Worker], store=SqliteStore(path)):
            await asyncio.Event().wait()

    run(wait())


@frozen
class Call:
    """One call. Its latency counts from when it was due, and `host` is empty if it failed."""

    due_s: float
    actor_id: str
    host: str
    latency_ms: float


async def measure(cores: float, seconds: int, report: Callable[[str], None], directory: Path) -> list[Call]:
    """Offer a steady load to a namespace that balances CPU time."""
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(Cluster(1, directory=directory / "replicas", engine="memory"))
        program = f"from {__spec__.name} import serve; serve()"
        for name in HOSTS:
            command = [sys.executable, "-c", program, name, cluster.addresses[0], str(directory / "state.db")]
            process = Process(name, command, directory / f"{name}.log")
            process.start()
            stack.callback(process.kill)
        router = await stack.enter_async_context(Router(cluster=cluster.addresses[0]))
        watch = router._watch  # noqa: SLF001
        await wait_until(lambda: watch.view is not None and len(watch.view.hosts) == 2, what="both hosts have joined")
        request = admin_pb2.ConfigureNamespaceRequest(namespace="default", balance="cpu")
        await (await cluster.leader()).call_admin("ConfigureNamespace", request.SerializeToString())
        owners = ((str(number), router.client.owner("Worker", str(number))) for number in count())
        actor_ids = list(islice((each for each, owner in owners if owner and owner.name == HOSTS[0]), ACTORS))
        await asyncio.gather(*(router.client.actor(Worker, each, timeout_ms=30_000).work() for each in actor_ids))
        random, began_s, due_s, tasks = Random(0), time.monotonic(), 0.0, []

        async def call(due_s: float, actor_id: str) -> Call:
            try:
                host = await router.client.actor(Worker, actor_id).work()
            except CallError:
                host = ""
            return Call(due_s, actor_id, host, 1000 * (time.monotonic() - began_s - due_s))

        for until_s in range(1, seconds + 1):
            while due_s < until_s:
                await asyncio.sleep(began_s + due_s - time.monotonic())
                tasks.append(asyncio.ensure_future(call(due_s, random.choice(actor_ids))))
                due_s += random.expovariate(1000 * cores / COMPUTE_MS)
            if until_s % 10 == 0:
                report(f"{until_s} of {seconds} s")
        return await asyncio.gather(*tasks)


def summarize(calls: Sequence[Call], from_s: float, duration_s: float) -> dict[str, float]:
    """Return each host's load and the latency in an interval."""
    chosen = [each for each in calls if from_s <= each.due_s < from_s + duration_s]
    percentiles = quantiles((each.latency_ms for each in chosen), n=100, method="inclusive")
    loads = {name: sum(each.host == name for each in chosen) * COMPUTE_MS / 1000 / duration_s for name in HOSTS}
    return loads | {"median": percentiles[49], "p99": percentiles[98]}


def plot(calls: Sequence[Call], seconds: int) -> Path:
    """Plot load and latency over time, and return the file."""
    starts_s = range(0, seconds - BIN_S + 1, BIN_S)
    bins = [summarize(calls, each, BIN_S) for each in starts_s]
    figure = Figure(figsize=(9, 3), layout="constrained")
    panels = (("CPU time of actors, cores", HOSTS, COLORS), ("Latency, ms", ("p99", "median"), COLORS[3:]))
    for axes, (title, names, colors) in zip(figure.subplots(1, 2), panels, strict=True):
        for name, color in zip(names, colors, strict=False):
            axes.plot([each + BIN_S / 2 for each in starts_s], [each[name] for each in bins], color=color, label=name)
        axes.set(title=title, xlabel="seconds", xlim=(0, seconds), ylim=(0, None))
        axes.legend(frameon=False)
    return save_figure(figure, "balancing")


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--cores", type=click.FloatRange(0.1, 1), default=0.75, help="The load of all four actors together.")
@click.option("--seconds", type=click.IntRange(BIN_S), default=270, help="Balancing begins after about 220 s.")
def main(cores: float, seconds: int) -> None:
    """Measure, print the table, and save the plot."""
    logging.getLogger("callboard").setLevel(logging.ERROR)  # the first calls wait for the hosts to start
    console, compared_s = Console(highlight=False), min(seconds, COMPARED_S)
    calls = run_benchmark(partial(measure, cores, seconds, console.print))
    first, last = (summarize(calls, each, compared_s) for each in (0, seconds - compared_s))
    rows = [(f"{name}, cores", f"{first[name]:.2f}", f"{last[name]:.2f}") for name in HOSTS]
    rows += [(f"latency {name}, ms", f"{first[name]:.1f}", f"{last[name]:.1f}") for name in ("median", "p99")]
    console.print(
        make_terminal_table("balancing two hosts", ("", f"first {compared_s} s", f"last {compared_s} s"), rows)
    )
    moved = len({(each.actor_id, each.host) for each in calls if each.host}) - ACTORS
    failed, slowest_ms = sum(not each.host for each in calls), max(each.latency_ms for each in calls)
    console.print(
        f"{moved} actors moved; {failed} of {len(calls):,} calls failed; the slowest took {slowest_ms:.0f} ms"
    )
    console.print(f"Plot: {plot(calls, seconds)}")


if __name__ == "__main__":
    main()
