"""The pieces of the model checker: one for each large run of TLC, and one for the other runs of each module."""

from __future__ import annotations

import re
from collections import defaultdict
from functools import cache, partial
from pathlib import Path

from harness.checking.modelcheck.execute import execute
from harness.checking.modelcheck.manifest import TIERS, Suite, load_suite
from harness.checking.modelcheck.plan import Task, plan
from harness.checking.modelcheck.tlc import options_of
from harness.checking.modelcheck.tools import PINNED_TLC_SHA256, TlaError, find_tools
from harness.record.inputs import bare_tla
from harness.record.pieces import REPOSITORY, Piece, Result

LARGE = 2_000_000
"""Generated states."""
START = 20_000
"""A start of TLC takes as long as so many states."""


def _planned() -> tuple[Suite, dict[str, list[Task]]]:
    suite, groups = load_suite(REPOSITORY / "tla"), defaultdict(list)
    for task in sorted(plan(suite, tiers=frozenset(TIERS)), key=lambda task: task.job.label):
        groups[task.job.label if task.cost >= LARGE else task.module].append(task)
    return suite, groups


@cache
def _modules(folder: Path) -> dict[str, str]:
    return {path.stem: bare_tla(path.read_text(encoding="utf-8")) for path in folder.glob("*.tla")}


def _inputs(suite: Suite, task: Task) -> object:
    """Return what TLC gets for a task, and what the manifest expects of it."""
    job, used, names = task.job, dict[str, str](), {task.job.module}
    texts = _modules(job.folder) | {Path(name).stem: bare_tla(text) for name, text in job.overlay.items()}
    while new := {name: texts[name] for name in names if name in texts and name not in used}:
        used |= new
        names = set(re.findall(r"\w+", " ".join(new.values())))  # a module that uses another one names it
    expected: list[object] = [task.checks]
    if task.category == "config":
        config = suite.config(task.name)
        expected += [config.violates, config.generated, config.distinct, config.depth, sorted(config.coverage_exempt)]
    return job.label, job.module, job.cfg_text, options_of(job), sorted(used.items()), expected, PINNED_TLC_SHA256


def pieces() -> list[Piece]:
    """Return all tiers, the cheapest piece first."""
    suite, groups = _planned()
    found = (
        Piece(
            name,
            partial(run, name),
            text=ascii([_inputs(suite, task) for task in tasks]),
            read_from=["tla"],
            weight=sum(START + task.cost for task in tasks),
        )
        for name, tasks in groups.items()
    )
    return sorted(found, key=lambda piece: piece.weight)


def run(name: str) -> Result:
    """Run TLC for the tasks of a piece. Runs that `make model-check` has left in this checkout are not repeated."""
    tools = find_tools()
    if tools.notes:
        raise TlaError("; ".join(tools.notes))
    tasks = _planned()[1][name]
    outcomes = execute(tasks, tools, REPOSITORY / ".build" / "modelcheck", 1)
    good = [each for each in outcomes if each.verdict.ok]
    configs = [each for each in good if each.task.category == "config"]
    counts = {
        "configs": len(configs),
        "distinct states": sum(each.run.output.distinct or 0 for each in configs),
        "mutants killed": sum(each.task.category == "mutant" for each in good),
        "properties that fail without fairness": sum(each.task.category == "unfair" for each in good),
    }
    return Result(
        seconds=sum(each.run.seconds for each in outcomes),
        problems=[
            f"{each.task.name}: {'; '.join(each.verdict.surprises) or 'it did not finish in time'}"
            for each in outcomes
            if not each.verdict.ok
        ],
        counts=counts,
        rows=[[name, *(f"{count:,}" for count in counts.values())]],
    )
