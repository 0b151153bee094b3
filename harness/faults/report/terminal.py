"""Shows a run in a terminal, 80 columns wide: what happened over time, what callers saw, and the verdicts."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from textwrap import TextWrapper, wrap
from typing import Any

from harness.checkers.activations import TURN
from harness.checkers.application import APPLICATION
from harness.checkers.history import History, Outcome, load
from harness.checkers.shards import list_acks
from harness.checkers.verdict import Verdict
from harness.faults.report.charts import choose_step
from harness.faults.report.run import PAGE, describe_blame, describe_evidence, iter_remarks, longest_wait_s
from harness.faults.report.timeline import collect_states
from harness.faults.report.view import View
from harness.faults.verdicts import HEADLINE, MEANING, SHARD_CHECKERS

WIDTH, NAME = 80, 20
CELLS = WIDTH - NAME - 1
INDENT = " " * 10
HEIGHTS = " ▁▂▃▄▅▆▇█"
STATES = {-1: " ", 0: "─"}


def fold_findings(findings: Iterable[str], indent: str = INDENT) -> Iterator[str]:
    """Yield the lines of each finding. Its paths stay whole, so that they can be opened."""
    wrapper = TextWrapper(WIDTH, indent, f"{indent}  ", break_long_words=False, break_on_hyphens=False)
    for text in findings:
        yield from wrapper.wrap(text)


def describe_run(run: Path) -> Iterator[str]:
    """Yield the summary lines for the run saved in this directory."""
    results, history = json.loads((run / "results.json").read_text()), load(run / "history.json")
    for each in results["results"][: len(HEADLINE)]:
        yield from _describe_verdict(each)
        yield from wrap(describe_evidence(each), WIDTH, initial_indent=INDENT, subsequent_indent=INDENT)
    yield ""
    yield from draw_timeline(view := View(history))
    yield from ("", "Faults and evidence:" if view.history.faults else "No fault was injected.")
    for fault in view.faults():
        proof = fault.effect or (f"NO PROOF: {fault.problem}" if fault.problem else "it found no target")
        text = f"{view.to_seconds(fault.begun_ns):4.0f} s  {fault.kind} {fault.target}: {proof}"
        yield from wrap(text, WIDTH, subsequent_indent=" " * 8)
    if results["schedule"]["hosts"] and results["schedule"]["policy"] != "barrier":
        yield from _describe_calls(results, history)
    yield from ("", "Other verdicts:")
    for each in results["results"][len(HEADLINE) :]:
        if each["checker"] != APPLICATION:
            yield from _describe_verdict(each)
    yield ""
    for remark in iter_remarks(results):
        yield from wrap(remark, WIDTH)
    for each in results["results"]:
        if each["checker"] in SHARD_CHECKERS and each["verdict"] == Verdict.INVALID:
            yield from ("", "The service:", *_describe_verdict(each))
            yield from fold_findings(each["explanation"])
        if each["checker"] == APPLICATION:  # last, where its user looks first
            yield from ("", "Your application:", *_describe_verdict(each))
            finding = each["explanation"] if each["verdict"] == Verdict.INVALID else ()
            yield from fold_findings([describe_evidence(each), *finding, describe_blame(results)])
    if results["problems"]:
        yield from ("", *wrap(f"The run FAILED: {'; '.join(results['problems'])}", WIDTH, max_lines=6))
    yield from ("", f"Report: {run / PAGE}")


def _describe_verdict(result: dict[str, Any]) -> list[str]:
    if result["verdict"] == Verdict.NOT_EXERCISED:  # the property would read as a claim that it held
        return [f"  -       {result['checker']}: {result['verdict']}"]
    text = f"  {result['verdict']:7} {result['checker']}: {MEANING[result['checker']]}"
    return wrap(text, WIDTH, subsequent_indent=INDENT)


def _describe_calls(results: dict[str, Any], history: History) -> Iterator[str]:
    ended = Counter(operation.outcome for operation in history.operations if operation.key.startswith("list/"))
    yield from ("", f"Actor calls: {ended[Outcome.OK]:,} of {ended.total():,} succeeded.")
    yield f"  {ended[Outcome.FAIL]} had no effect; {ended[Outcome.INFO]} have an unknown outcome."
    yield f"  Longest caller wait, including failed calls: {longest_wait_s(history):.1f} s."
    moves, rejected = (results["stats"][name] for name in ("actor moves", "stale accesses rejected"))
    yield f"  Actor moves: {moves}. Stale accesses rejected by the store: {rejected}."


def draw_timeline(view: View) -> Iterator[str]:
    """Yield a timeline row for each fault, replica and host."""

    def cell(at_s: float) -> int:
        return min(int(at_s / view.last_s * CELLS), CELLS - 1)

    def row(name: str, spans: Iterable[tuple[float, float, str]]) -> str:
        cells = " " * CELLS
        for first, last, mark in ((cell(first_s), cell(last_s) + 1, mark) for first_s, last_s, mark in spans):
            cells = cells[:first] + mark * (last - first) + cells[last:]
        name = name if len(name) <= NAME else f"{name[: NAME - 1]}…"
        return f"{name:>{NAME}} {cells.rstrip()}"

    axis, step = "", choose_step(view.last_s, 6)
    for at_s in (number * step for number in range(int(view.last_s / step) + 1)):
        if len(longer := f"{axis:{cell(at_s)}}{at_s:g}") <= CELLS:
            axis = longer
    yield f"{'seconds':>{NAME}} {axis}"
    for fault in view.faults():
        name = f"{fault.kind} {fault.target}".partition(" (")[0]
        yield row(
            name, [(view.to_seconds(fault.begun_ns), view.to_seconds(fault.ended_ns), "▒" if fault.effect else "·")]
        )
    for replica, spans in collect_states(view).items():
        spans.sort(key=lambda span: span[2] not in STATES)  # draw leadership last, so that short terms are visible
        yield row(replica, ((first_s, last_s, STATES.get(state, "█")) for first_s, last_s, state in spans))
    turns = Counter(
        (note.fields["host"], cell(view.to_seconds(note.fields["begun_ns"]))) for note in view.history.iter_notes(TURN)
    )
    probes = Counter((each.service, cell(view.to_seconds(each.received_ns))) for each in list_acks(view.history))
    for names, counts in ((view.hosts(), turns), (sorted({service for service, _ in probes}), probes)):
        most = max(counts.values(), default=1)
        for name in names:
            yield f"{name:>{NAME}} {''.join(HEIGHTS[-(-8 * counts[name, at] // most)] for at in range(CELLS))}".rstrip()
    yield f"{'':{NAME}} replicas (asked directly): ─ responds, █ believes it leads"
    if turns:
        yield f"{'':{NAME}} hosts: calls served"
    if probes:
        yield f"{'':{NAME}} services: probes acknowledged"
