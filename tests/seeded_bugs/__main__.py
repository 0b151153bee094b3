"""Inject each BUG (by default, every seeded bug), and report which detectors catch it.

The exit code is 1 if a detector misses a bug that it is required to catch, or if all detectors run and none catches it.

\b
Example:
  python -m tests.seeded_bugs --detector simulator grant_ignores_pending
"""

import multiprocessing
import os
import sys
from collections.abc import Sequence
from functools import partial

import click

from harness.seeded_bugs import BUGS
from tests.seeded_bugs.detectors import DETECTORS, Limits, list_misses, run_detectors, run_marked_tests, start_worker


@click.command(help=__doc__, context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("names", nargs=-1, type=click.Choice(list(BUGS)), metavar="[BUG]...")
@click.option(
    "--detector",
    "detectors",
    multiple=True,
    type=click.Choice(list(DETECTORS)),
    help="Run only this detector. Can be repeated.",
)
@click.option(
    "--examples", type=click.IntRange(1), default=2000, show_default=True, help="Maximum Hypothesis examples per bug."
)
@click.option("--seeds", type=click.IntRange(1), default=20, show_default=True, help="Maximum simulated runs per bug.")
@click.option("--jobs", type=click.IntRange(1), default=1, show_default=True, help="Number of worker processes.")
@click.option("--quick", is_flag=True, help="Skip searches that cannot change the exit code.")
def main(*, names: Sequence[str], detectors: Sequence[str], examples: int, seeds: int, jobs: int, quick: bool) -> None:
    """Exit with 1 if a detector misses a bug that it must find, or if all detectors miss a bug."""
    names, detectors = names or list(BUGS), detectors or list(DETECTORS)
    marked = run_marked_tests(names, jobs) if "tests" in detectors else {}
    search = partial(run_detectors, detectors=detectors, limits=Limits(examples, seeds), quick=quick)
    wrong: list[str] = []
    with multiprocessing.get_context("spawn").Pool(jobs, start_worker, (os.getpid(), marked)) as pool:
        for name, row in pool.imap_unordered(search, names):
            bug = BUGS[name]
            click.echo(f"{name}: {bug.what}{bug.origin and f' (inspired by {bug.origin})'}")
            for detector, result in row.items():
                if result != "-":
                    click.echo(f"{name}: {detector}: {result}")
            wrong += list_misses(name, row)
    for line in wrong:
        click.echo(line, err=True)
    sys.exit(bool(wrong))


if __name__ == "__main__":
    main(prog_name="python -m tests.seeded_bugs")
