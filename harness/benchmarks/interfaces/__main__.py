"""Time every interface, on small and large inputs, beside a baseline.

PATTERNS are regular expressions that select rows by name, such as `^message`
or `pydantic/10kB`. All rows take about three minutes. Those with `postgres`
start a local PostgreSQL. Both stores sync each commit.

`time` and `baseline` are elapsed times, the medians of alternating rounds, and
`ratio` compares them. `CPU` is the same ratio for the CPU time of this process
and of commands, which suffers less from a busy machine. It leaves out
PostgreSQL and the remote host. `trips` counts the round trips to the store of
this process's hosts, with their periodic checks. Concurrent writes have their
own benchmark, `harness.benchmarks.durable`.
"""

import itertools
import logging
import re
import resource
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest.mock import patch

import click

from callboard.host.stores.postgres.sessions import Session
from callboard.host.stores.sqlite.database import SqliteDatabase
from harness.benchmarks.interfaces.rows import ROWS, Operation, Row, Trial
from harness.benchmarks.interfaces.world import World
from harness.cluster.processes import run_benchmark
from harness.cluster.programs import MissingProgramError

_LINE = "{:<38}{:>9}{:>9}{:>8}{:>8}{:>7}"


class Cost(NamedTuple):
    """What one unit of work takes."""

    elapsed_s: float
    cpu_s: float
    trips: float


class Meter:
    """Measures operations, while `stack` is open."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._trips = 0
        for kind in (Session, SqliteDatabase):  # each statement or transaction passes through `_run`
            stack.enter_context(patch.object(kind, "_run", self._count_trips(vars(kind)["_run"])))

    def _count_trips(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counting(*arguments: Any, **named: Any) -> Any:
            self._trips += 1
            return function(*arguments, **named)

        return counting

    def _read(self) -> Cost:
        children_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        return Cost(time.perf_counter(), time.process_time() + children_s, self._trips)

    async def run_round(self, trial: Trial, operation: Operation, seconds: float) -> Cost:
        """Repeat an operation for this long, and at least once. One that needs a reset runs only once."""
        if trial.reset is not None:
            await trial.reset()
        before, count = self._read(), 0
        while not count or (trial.reset is None and time.perf_counter() < before.elapsed_s + seconds):
            await operation()
            count += trial.units
        return Cost(*((after - each) / count for after, each in zip(self._read(), before, strict=True)))

    async def compare(self, trial: Trial, rounds: int, seconds: float) -> tuple[Cost, Cost]:
        """Warm up, and return the median costs of our operation and of the baseline."""
        costs = [
            [await self.run_round(trial, each, seconds if number else 0) for each in (trial.ours, trial.baseline)]
            for number in range(rounds + 1)
        ]
        ours, baseline = (Cost(*map(median, zip(*each, strict=True))) for each in zip(*costs[1:], strict=True))
        return ours, baseline


def format_time(seconds: float) -> str:
    """Format a duration with about three digits: 4.2 µs, 130 ms."""
    number, unit = (seconds * 1e6, "µs") if seconds < 1e-3 else (seconds * 1e3, "ms")
    return f"{number:.{int(number < 100)}f} {unit}"


async def measure(directory: Path, rows: Sequence[Row], rounds: int, seconds: float) -> None:
    """Print each row as soon as it is measured."""
    async with AsyncExitStack() as stack:
        world, meter = World(directory, stack), Meter(stack)
        for description, group in itertools.groupby(rows, lambda row: row.description):
            members = list(group)
            progress = f"[{rows.index(members[0]) + 1}/{len(rows)}]"
            click.echo("\n" + click.wrap_text(f"{progress} {description}", 79))
            click.echo(_LINE.format("", "time", "baseline", "ratio", "CPU", "trips"))
            for row in members:
                try:
                    async with world.row_stack:
                        trial = await row.prepare(world)
                        ours, baseline = await meter.compare(trial, rounds, seconds)
                except MissingProgramError as error:
                    click.echo(click.wrap_text(f"{row.name} is skipped: {error}", 79))
                    continue
                times = format_time(ours.elapsed_s), format_time(baseline.elapsed_s)
                ratios = f"{ours.elapsed_s / baseline.elapsed_s:.1f}", f"{ours.cpu_s / baseline.cpu_s:.1f}"
                click.echo(_LINE.format(row.name, *times, *ratios, f"{ours.trips:.2f}" if ours.trips else "-"))
                if trial.note:
                    click.echo(f"  ({trial.note})")


def _select_rows(_context: click.Context, _argument: click.Parameter, patterns: Sequence[str]) -> list[Row]:
    for pattern in patterns:
        try:
            if not any(re.search(pattern, row.name) for row in ROWS):
                raise click.BadParameter(f"no row matches {pattern!r}: --list shows their names")
        except re.error as error:
            raise click.BadParameter(f"{pattern!r}: {error}") from None
    return [row for row in ROWS if any(re.search(each, row.name) for each in patterns or [""])]


@click.command(help=__doc__)
@click.argument("rows", metavar="[PATTERNS]...", nargs=-1, callback=_select_rows)
@click.option("--list", "lists", is_flag=True, help="Only print the names of the rows.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True, help="For each row.")
@click.option("--seconds", type=click.FloatRange(0), default=0.08, show_default=True, help="Duration of a round.")
def main(rows: list[Row], lists: bool, rounds: int, seconds: float) -> None:
    """Run the benchmark."""
    if lists:
        click.echo("\n".join(row.name for row in rows))
        return
    run_benchmark(lambda directory: measure(directory, rows, rounds, seconds))


if __name__ == "__main__":
    logging.getLogger("callboard").setLevel(logging.ERROR)  # large inputs cause warnings of slow turns
    main()
