"""Formats model checking results as a table or as JSON."""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from harness.modelcheck.execute import Outcome

HEADINGS = ("module", "config", "property", "result", "generated", "distinct", "depth", "time")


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
    table = Table(*HEADINGS, title="Model checking", title_justify="left")
    for column in table.columns[4:]:
        column.justify = "right"
        column.no_wrap = True
    for outcome in sort_outcomes(outcomes):
        cells = _format_cells(outcome)
        style = "green" if outcome.verdict.ok else "bold red"
        table.add_row(*cells[:3], Text(cells[3], style=style), *cells[4:])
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
    for outcome in bad:
        lines += [
            f"{outcome.verdict.cause} {outcome.task.module} {outcome.task.name}: {text} ({outcome.run.output_file})"
            for text in outcome.verdict.surprises
        ]
    if any(outcome.verdict.cause == "STALE COUNT" for outcome in bad):
        lines.append("A stale count is no violation. If you have changed the model on purpose, add --update-counts.")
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
