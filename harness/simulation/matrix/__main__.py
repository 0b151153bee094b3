"""Inject gray failures into simulated clusters, and measure their recovery.

CELLS are prefixes or glob patterns, such as leader/port or '*/flapping'; `list` prints all names. The exit code is 1
if safety is violated, a fault has no effect, or a cell without a slow or flapping process misses a target.
"""

import multiprocessing
import os
import sys
import textwrap
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice, product
from pathlib import Path

import click

from callboard.cli.dependent import exit_with_parent
from harness.seeded_bugs import BUGS
from harness.simulation.campaign import parse_seeds
from harness.simulation.matrix import report
from harness.simulation.matrix.cells import CELLS, Cell, select_cells
from harness.simulation.matrix.experiment import WATCH_S, run_cell
from harness.simulation.matrix.results import Measurement, is_acceptable
from harness.tools.documents import write_section

REPOSITORY = Path(__file__).resolve().parents[3]


@click.command(help=__doc__)
@click.argument("only", nargs=-1, metavar="[CELLS]...")
@click.option("--seeds", default="1-3", show_default=True, help="One seed, or FIRST-LAST.")
@click.option("--jobs", type=click.IntRange(1), default=1, show_default=True, help="Concurrent workers.")
@click.option("--watch", type=click.IntRange(WATCH_S), default=WATCH_S, show_default=True, help="Seconds past target.")
@click.option("--bug", default="", metavar="NAME", help="Inject this bug of harness/seeded_bugs.")
@click.option("--log", is_flag=True, help="Print every event and log line.")
@click.option("--publish", is_flag=True, help="Replace the results in the repository's documents.")
def main(*, only: Sequence[str], seeds: str, jobs: int, watch: int, bug: str, log: bool, publish: bool) -> None:
    """Run or list the selected cells."""
    patterns = " ".join(only).replace(",", " ").split()
    if patterns == ["list"]:
        click.echo("\n".join(CELLS))
        return
    if bug and bug not in BUGS:
        raise click.BadParameter(f"harness/seeded_bugs has no bug {bug!r}", param_hint="--bug")
    if publish and (patterns or bug):
        raise click.UsageError("--publish cannot be combined with CELLS or --bug")
    try:
        cells = select_cells(patterns)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    numbers, runs = parse_seeds(seeds), list[Measurement]()
    click.echo(f"{textwrap.fill(report.LEGEND, 80)}\n\n{report.format_line(report.HEADINGS)} done")
    results = _run_all(partial(_run_one, bug=bug, watch_s=watch, log=log), list(product(cells, numbers)), jobs)
    while of_cell := list(islice(results, len(numbers))):
        runs += of_cell
        click.echo(f"{report.format_line(report.make_row(of_cell))}{len(runs) / len(numbers) / len(cells):5.0%}")
    click.echo()
    for miss in report.describe_misses(runs):
        click.echo(textwrap.fill(miss, 80, subsequent_indent="  "))
    click.echo(textwrap.fill(f"{report.summarize(runs)} CPU time: {sum(run.cpu_s for run in runs):.0f} s.", 80))
    _write_reports(runs, Path(__file__).parent if publish else REPOSITORY / ".build" / "fault-matrix")
    if publish:
        page = REPOSITORY / "spec/guide/results.md"
        write_section(page, "<!-- fault-matrix -->", "<!-- end -->", report.summarize(runs))
    sys.exit(not is_acceptable(runs))


def _run_one(job: tuple[Cell, int], *, bug: str, watch_s: int, log: bool) -> Measurement:
    return run_cell(*job, bug=bug, watch_s=watch_s, say=click.echo if log else None)


def _run_all(run: partial[Measurement], work: Sequence[tuple[Cell, int]], jobs: int) -> Iterator[Measurement]:
    if jobs == 1:
        yield from map(run, work)
        return
    # Under `python -m`, spawned workers could not import `_run_one`.
    with multiprocessing.get_context("fork").Pool(jobs, exit_with_parent, (os.getpid(),)) as pool:
        yield from pool.imap(run, work)


def _write_reports(runs: Sequence[Measurement], directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in (("results.md", report.format_markdown(runs)), ("heat-map.svg", report.draw_heat_map(runs))):
        (directory / name).write_text(text, encoding="utf-8")
        click.echo(f"Wrote {os.path.relpath(directory / name)}")


if __name__ == "__main__":
    main()
