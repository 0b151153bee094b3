"""Offers one host multiples of its capacity in an open loop, and plots throughput and goodput.

Capacity is what 64 callers reach in a closed loop. The bottleneck is `cpu` (a method that computes for 2 ms), `paced`
(one that waits for 100 ms, and then computes for 20 ms) or `store` (two connections to a PostgreSQL that takes 10 ms to
write a row).
"""

import logging
from functools import partial

import click
from rich.console import Console

from harness.benchmarks.overload.measure import Workload, measure
from harness.benchmarks.overload.report import LEGEND, plot, render_table
from harness.cluster.processes import run_benchmark
from harness.cluster.programs import MissingProgramError

BOTTLENECKS = ("cpu", "paced", "store")
POSITIVE = click.FloatRange(0, min_open=True)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--bottleneck", type=click.Choice(BOTTLENECKS), multiple=True, default=BOTTLENECKS)
@click.option("--load", type=POSITIVE, multiple=True, default=(0.5, 1, 2, 5), help="A multiple of the capacity.")
@click.option("--seconds", type=POSITIVE, default=30, help="The duration of each load.")
@click.option("--actors", type=click.IntRange(1), default=1000)
@click.option("--timeout-ms", type=click.IntRange(1), default=10_000, help="The timeout of each call.")
@click.option("--local", is_flag=True, help="Call from inside the host, which then also runs the generator.")
def main(
    *, bottleneck: tuple[str, ...], load: tuple[float, ...], seconds: float, actors: int, timeout_ms: int, local: bool
) -> None:
    """Measure, print the tables, and save the plot."""
    logging.getLogger("callboard").setLevel(logging.ERROR)  # the first call waits for the host to start
    console, results = Console(highlight=False), {}
    for name in bottleneck:
        workload = Workload(name, actors, timeout_ms, local)
        try:
            results[workload] = run_benchmark(partial(measure, workload, sorted(load), seconds, console.print))
        except MissingProgramError as error:
            console.print(f"{name}: skipped ({error})")
        else:
            console.print(render_table(workload, results[workload]))
    if results:
        console.print(LEGEND, f"Plot: {plot(results)}", sep="\n")
    if not all(trial.generator_kept_up for trials in results.values() for trial in trials):
        raise click.ClickException("the generator fell behind its schedule, so these results are invalid")


if __name__ == "__main__":
    main()
