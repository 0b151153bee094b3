"""The pieces of the live fault suite: one for each schedule."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

from harness.faults import runner
from harness.faults.campaign import find
from harness.faults.scenarios import CONTROLS, SCENARIOS, without_bug
from harness.faults.schedules import Schedule, draw
from harness.record.pieces import REPOSITORY, Piece, Result


def pieces(seeds: int) -> list[Piece]:
    """Return all scenarios, and the schedules of the seeds from 1 on."""
    return [Piece(each.name, partial(run, each), [__file__]) for each in (*SCENARIOS, *map(draw, range(1, seeds + 1)))]


def controls() -> list[Piece]:
    """Return the controls."""
    return [Piece(each.name, partial(run_control, each), [__file__]) for each in CONTROLS]


def _folder(schedule: Schedule) -> Path:
    (parent := REPOSITORY / ".build" / "faults").mkdir(parents=True, exist_ok=True)
    return Path(mkdtemp(prefix="record-", dir=parent), schedule.name)


def run(schedule: Schedule) -> Result:
    """Run a schedule on real processes."""
    report = asyncio.run(runner.run(_folder(schedule), schedule, print))
    figures = runner.figures_of(report.history)
    counts = {
        "clusters": 1,
        "passed": int(report.passed),
        "seconds": round(figures["live_s"]),
        "faults with an effect": figures["faults"].total(),
        "operations": figures["operations"].total(),
        **{name: count for name, count in figures.items() if isinstance(count, int)},
        **{f"fault {kind}": count for kind, count in figures["faults"].items()},
    }
    rows = [[schedule.about, "passed" if report.passed else "failed"]] if schedule.about else []
    return Result(problems=report.problems, counts=counts, rows=rows)


def run_control(control: Schedule) -> Result:
    """Run a control until a checker finds its bug, and then once without the bug."""
    reports = asyncio.run(find(control, _folder(control), print))
    last, problems, without = reports[-1], list[str](), "-"
    if control.bug:
        problems = [f"without the bug: {each}" for each in run(without_bug(control)).problems]
        without = "failed" if problems else "passed"
    row = [f"`{control.name}`", f"`{last.caught_by}`" if last.passed else "nobody", str(len(reports)), without]
    return Result(problems=[*last.problems, *problems], counts={"controls": 1, "caught": int(last.passed)}, rows=[row])
