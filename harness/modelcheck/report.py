"""Formats model checking results as a table or as JSON."""

import json
import os
from collections.abc import Iterable, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from harness.modelcheck.execute import Outcome
from harness.modelcheck.verdict import CAUSES

HEADINGS = ("module", "config", "property", "result", "generated", "distinct", "depth", "time")
NARROW_HEADINGS = ("config", "result", "distinct", "time")
FULL_WIDTH = 130
"""Columns. In a narrower terminal, the names would be cut short if the table had every heading."""


def format_result(outcome: Outcome) -> str:
    """Return the short result label for the table."""
    if not outcome.verdict.finished:
        return "NOT FINISHED"
    if not outcome.verdict.ok:
        return outcome.verdict.cause
    if outcome.verdict.result == "violated":
        return "killed" if outcome.task.category == "mutant" else "violated, as expected"
    return "pass"


def _format_cells(outcome: Outcome) -> tuple[str, ...]:
    output = outcome.run.output
    numbers = ["" if n is None else f"{n:,}" for n in (output.generated, output.distinct, output.depth)]
    return (
        outcome.task.module,
        outcome.task.name,
        outcome.task.checks,
        format_result(outcome),
        *numbers,
        f"{outcome.run.seconds:.1f} s",
    )


def sort_outcomes(outcomes: Iterable[Outcome]) -> list[Outcome]:
    """Sort by module, with configs before unfair models, and all mutants last."""
    rank = {"config": 1, "unfair": 2, "mutant": 3}
    return sorted(outcomes, key=lambda o: (rank[o.task.category] == 3, o.task.module, rank[o.task.category]))


def print_table(outcomes: Sequence[Outcome], console: Console) -> None:
    """Print one row per run, followed by the summary."""
    headings = HEADINGS if console.width >= FULL_WIDTH else NARROW_HEADINGS
    table = Table(title="Model checking", title_justify="left")
    for heading in headings:
        is_number = HEADINGS.index(heading) > HEADINGS.index("result")
        table.add_column(heading, justify="right" if is_number else "left", no_wrap=is_number, overflow="fold")
    for outcome in sort_outcomes(outcomes):
        cells = dict(zip(HEADINGS, map(Text, _format_cells(outcome)), strict=True))
        cells["result"].stylize("green" if outcome.verdict.ok else "bold red")
        table.add_row(*(cells[heading] for heading in headings))
    console.print(table)
    for line in format_summary(outcomes):
        console.print(line, highlight=False, markup=False)


def format_summary(outcomes: Sequence[Outcome]) -> list[str]:
    """Return summary lines with the mutation score, run counts, unexpected results and timeouts."""
    mutants = [o for o in outcomes if o.task.category == "mutant"]
    bad = [o for o in outcomes if o.verdict.surprises]
    late = [o for o in outcomes if not o.verdict.finished]
    lines = []
    if mutants:
        lines.append(f"mutants killed: {sum(o.verdict.ok for o in mutants)}/{len(mutants)}")
    unfinished = f", not finished: {len(late)}" if late else ""
    lines.append(f"runs: {len(outcomes)}, surprises: {len(bad)}{unfinished}")
    repeated = sum(o.run.repeated for o in outcomes)
    if repeated:
        lines.append(f"{repeated} of them cached from earlier runs of the same specification (in .build/modelcheck)")
    for cause in reversed(CAUSES):  # the worst comes last, where the reader's terminal still shows it
        found = [each for each in bad if each.verdict.cause == cause]
        for outcome in found:
            heading, surprises = f"{cause} {outcome.task.module} {outcome.task.name}", outcome.verdict.surprises
            if cause == "STALE COUNT":
                lines.append(f"{heading}: {surprises[0]}")
            else:
                lines += [f"{heading}: {text} ({os.path.relpath(outcome.run.output_file)})" for text in surprises]
        if found and cause == "STALE COUNT":
            lines.append("A stale count is no violation. After a deliberate change, add --update-counts.")
        elif found and cause == "BROKEN GUARANTEE":
            lines.append(f"For the steps, run: python -m harness.modelcheck --explain {found[0].task.name}")
    if late:
        names = ", ".join(f"{o.task.module} {o.task.name} (timed out after {o.task.job.timeout_s:.0f} s)" for o in late)
        lines.append(f"NOT FINISHED: {names}. Run again when the machine is less busy.")
    return lines


def as_json(outcomes: Sequence[Outcome], notes: Sequence[str], stale: Sequence[str]) -> str:
    """Return the results as a JSON object. `stale` lists the errors of mutants that could not run."""
    mutants = [o for o in outcomes if o.task.category == "mutant"]
    document = {
        "ok": not stale and all(o.verdict.ok for o in outcomes),
        "notes": [*notes, *stale],
        "mutants": {"killed": sum(o.verdict.ok for o in mutants), "total": len(mutants) + len(stale)},
        "runs": [_run_object(o) for o in sort_outcomes(outcomes)],
    }
    return json.dumps(document, indent=2)


def _run_object(outcome: Outcome) -> dict[str, Any]:
    task, run, verdict = outcome.task, outcome.run, outcome.verdict
    return {
        "category": task.category,
        "module": task.module,
        "name": task.name,
        "checks": task.checks,
        "result": verdict.result,
        "violated": verdict.violated or None,
        "ok": verdict.ok,
        "surprises": list(verdict.surprises),
        "cause": verdict.cause if verdict.surprises else None,
        "states_generated": run.output.generated,
        "states_distinct": run.output.distinct,
        "depth": run.output.depth,
        "seconds": round(run.seconds, 2),
        "exit_code": run.exit_code,
        "output": str(run.output_file),
    }
