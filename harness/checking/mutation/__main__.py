"""The command line: ``python -m harness.checking.mutation``."""

from __future__ import annotations

import os
import sys
import time

import click
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from harness.checking.mutation import explained, hundred, report
from harness.checking.mutation.baseline import Baseline, BaselineError, measure
from harness.checking.mutation.campaign import Campaign, Result, Task
from harness.checking.mutation.judge import HYPOTHESIS_PROFILE, REPOSITORY, Source, read_code

COMMAND = "python -m harness.checking.mutation"


def _judge(sources: dict[str, Source], baseline: Baseline, tasks: list[Task], jobs: int) -> list[Result]:
    """Judge mutants, and show the progress."""
    results = list[Result]()
    if not tasks:
        return results
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True)) as progress:
        bar = progress.add_task("mutants", total=len(tasks))

        def note(result: Result) -> None:
            results.append(result)
            unnoticed = sum(each.survives for each in results)
            progress.update(bar, advance=1, description=f"mutants, {unnoticed} unnoticed")

        code = Campaign(sources, baseline, jobs, note).run(tasks)
    if len(results) != len(tasks):
        raise click.ClickException(f"{len(results)} of {len(tasks)} mutants were judged; pytest's exit code is {code}")
    return results


def _wrong(results: list[Result], reasons: dict[str, str]) -> list[str]:
    """Return a line for each mutant that survives, and for each explanation that is wrong."""
    left = report.surviving(results, reasons)
    killed = [each for each in results if each.killed and each.mutant.name in reasons]
    return [
        *(f"survives ({each.outcome}), line {each.mutant.lines[0]}: {each.mutant.name}" for each in left),
        *(f"explained, but killed by {each.killer}: {each.mutant.name}" for each in killed),
    ]


def judge_all(
    sources: dict[str, Source], reasons: dict[str, str], jobs: int
) -> tuple[list[Result], Baseline, list[str]]:
    """Judge all mutants of these modules. Returns the results, the tests that judged, and a line for all that is wrong.

    Raises:
        BaselineError: a test fails without a mutant.
    """
    names = [mutant.name for source in sources.values() for mutant in source.mutants]
    gone = [f"explained, but does not exist: {name}" for name in explained.missing(reasons, sources, names)]
    baseline = measure()
    tasks = [
        Task(name, index, is_explained=mutant.name in reasons)
        for name, source in sources.items()
        for index, mutant in enumerate(source.mutants)
    ]
    results = _judge(sources, baseline, tasks, jobs)
    return results, baseline, [*gone, *_wrong(results, reasons)]


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--module", "modules", multiple=True, metavar="NAME", help="Only this module (repeatable).")
@click.option("--jobs", type=click.IntRange(1, 64), default=1, show_default=True, help="Children at a time.")
@click.option("--hundred", "fixed", is_flag=True, help="The fixed hundred of make test; all must be killed.")
def main(*, modules: tuple[str, ...], jobs: int, fixed: bool) -> None:
    """Put small faults into the code, one at a time; the fast tests have to notice each.

    Exit code 0: each mutant was killed or is explained, and each explanation holds; 1: not so; 2: the run is not
    possible.
    """
    if os.environ.get("PYTHONHASHSEED") != "0" or os.environ.get("HYPOTHESIS_PROFILE") != HYPOTHESIS_PROFILE:
        _start_anew()
    console = Console(width=160 if not sys.stdout.isatty() else None, soft_wrap=True)
    try:
        reasons = explained.read()
        sources = read_code(modules)
        began = time.monotonic()
        if fixed:
            raise SystemExit(_hundred(console, sources, reasons, jobs))
        results, baseline, wrong = judge_all(sources, reasons, jobs)
    except KeyError as error:
        raise click.BadParameter(f"there is no module {error}", param_hint="--module") from None
    except (BaselineError, explained.ExplanationError) as error:
        raise click.UsageError(str(error)) from None
    for line in wrong:
        console.print(line, markup=False)
    console.print(report.table(report.rows(results, reasons)))
    console.print(
        f"{len(results)} mutants in {time.monotonic() - began:.0f} s, judged by {len(baseline.costs_s)} tests"
    )
    raise SystemExit(bool(wrong))


def _start_anew() -> None:
    """Start this command again with fixed hashes of strings, so that each run of it judges alike. Does not return."""
    environment = {**os.environ, "PYTHONHASHSEED": "0", "HYPOTHESIS_PROFILE": HYPOTHESIS_PROFILE}
    environment["PYTHONPATH"] = os.pathsep.join([str(REPOSITORY), str(REPOSITORY / "impl")])
    environment.pop("CI", None)
    os.execve(sys.executable, [sys.executable, *COMMAND.split()[1:], *sys.argv[1:]], environment)  # noqa: S606


def _hundred(console: Console, sources: dict[str, Source], reasons: dict[str, str], jobs: int) -> int:
    """Judge each recorded mutant by the test that killed it. Returns the exit code."""
    tasks, changed = hundred.tasks(sources, hundred.HUNDRED)
    costs_s = {test: hundred.COST_MAX_S for task in tasks for test in task.tests}
    judged = _judge(sources, Baseline(costs_s, {}), tasks, jobs)
    results = [each for each in judged if each.outcome != "unreached"]
    for name in [*changed, *(each.mutant.name for each in judged if each not in results)]:
        console.print(f"left out, for its code or its test has changed: {name}")
    if len(results) < hundred.LEFT_MIN:
        console.print(f"only {len(results)} of the hundred are left: choose them anew with make record ONLY=mutants")
        return 1
    for line in (wrong := _wrong(results, reasons)):
        console.print(line, markup=False)
    console.print(f"{sum(each.killed for each in results)} of {len(results)} mutants killed")
    return 0 if not wrong and all(each.killed for each in results) else 1


if __name__ == "__main__":
    main(prog_name=COMMAND)
