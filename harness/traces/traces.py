"""`python -m harness.traces`: checks that traces of the code are behaviors of the specification.

Prints how often each action occurred and, for a rejected trace, the first line that matches no step.
"""

import asyncio
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import click
from attrs import define, field
from rich.console import Console
from rich.table import Table
from rich.text import Text

from harness.cluster.processes import ProcessError
from harness.demo.tour import Tour, run_tour
from harness.modelcheck.cli import make_console
from harness.modelcheck.modules import read_extended_text
from harness.modelcheck.tools import TlaError
from harness.modelcheck.traces import Mismatch, Trace, diagnose, validate_traces
from harness.traces.gather import PROCESS_SPECS, PROJECTIONS_PER_RUN, SUBJECTS, Subject, TraceSet, count_actions
from harness.traces.tracelines import Record, TraceError, read_files

SIMULATION, PROCESSES = "simulation", "processes"
_COPIES = "enabled only after Lose: a retransmission is a copy of an existing message"
_SERVICE = "service layer: entries are opaque to the engine (AppendBarrier)"
_RESTORES = "service layer: covered by the Membership traces"
NEVER: Mapping[str, Mapping[str, str]] = {
    "ExclusiveHandoff": {
        "Lose": "messages persist in the model; a lost one is simply never received",
        **dict.fromkeys(("RepeatTable", "RepeatGrants", "RepeatReports"), _COPIES),
    },
    "EventualDissemination": {
        "Lose": "a lost message is simply never received",
        "Rot": "the simulator does not corrupt memory",
        "Cut": "a partition appears as messages that are never received",
        "Heal": "enabled only after Cut",
    },
    "BarrierDissemination": dict.fromkeys(
        ("TypesReturn", "RecvReport"), "the traced sidecars never change their types"
    ),
    "RaftMembership": {
        **dict.fromkeys(("Call", "Submit", "SubmitExpiry", "AppendSubmitted", "Reply"), _SERVICE),
        **dict.fromkeys(("TakeBackup", "Restore"), _RESTORES),
    },
    "DurableMessages": {
        **dict.fromkeys(("StopDelivering", "Unload", "Move", "Scan"), "they decide only when a host looks for rows"),
        **dict.fromkeys(("DeleteSender", "DropDelayed"), "the runs delete no sender and drop no delayed message"),
        **dict.fromkeys(("OldHostReads", "OldHostWrites"), "all traced hosts are of this release"),
    },
    "Receipts": {"Trim": "it changes the result of no lookup; those that follow it are checked"},
}
"""Actions that never occur in traces, with the reason, by specification."""
EXPLAINED_MAX = 3
CONTEXT_LINES = 6
RUNS_PER_REPORT = 20
_TAKEN = re.compile(r'(?:Is|By)\("(\w+)"\)')
_CALLED = re.compile(r"\b([A-Z]\w+)\(")
_ACTION = re.compile(r"^\\\* @actor: (?!everybody).*\n(\w+)", re.MULTILINE)


@define
class Result:
    """The validation result for one specification.

    `zero` lists coverage errors: expected actions that never occurred, and actions in `NEVER` that did.
    """

    name: str
    gathered: TraceSet
    accepted: set[int]
    seconds: float
    states: int
    seen: Counter[str]
    zero: list[str]
    stuck: list[tuple[Trace, Mismatch]] = field(factory=list)

    @property
    def good(self) -> bool:
        """Whether all traces were accepted, with no coverage errors."""
        return len(self.accepted) == len(self.gathered.traces) and not self.zero


def list_actions(subject: Subject) -> list[str]:
    """Return the specification's actions in source order."""
    text = read_extended_text(subject.spec.path.read_text(encoding="utf-8"), subject.spec.directory)
    found = _ACTION.findall(text) or _CALLED.findall(text[text.index("\nNext ==") : text.index("\nSpec ==")])
    return list(dict.fromkeys(found))


def list_known_lines(subject: Subject) -> list[str]:
    """Return the line names that the trace specification handles."""
    return _TAKEN.findall(subject.spec.path.read_text(encoding="utf-8"))


def list_observations(subject: Subject) -> list[str]:
    """Return the names of lines that check the state without taking a step."""
    return [each for each in dict.fromkeys(list_known_lines(subject)) if each not in list_actions(subject)]


def run(name: str, gathered: TraceSet, *, whole: bool = True) -> Result:
    """Return the result of validating traces. With `whole`, also require every action not in `NEVER` to occur.

    Raises:
        TlaError: TLC failed.
    """
    subject = SUBJECTS[name]
    validation = validate_traces(subject.spec, gathered.traces)
    seen = count_actions([trace for at, trace in enumerate(gathered.traces) if at in validation.accepted])
    names = [*list_actions(subject), *list_observations(subject)]
    zero = check_coverage(names, seen, NEVER.get(name, {})) if whole else []
    result = Result(name, gathered, validation.accepted, validation.seconds, validation.states, seen, zero)
    rejected = [trace for at, trace in enumerate(gathered.traces) if at not in validation.accepted]
    for trace in rejected[:EXPLAINED_MAX]:
        result.stuck.append((trace, diagnose(subject.spec, trace)))
    return result


def check_coverage(actions: Sequence[str], seen: Mapping[str, int], excused: Mapping[str, str]) -> list[str]:
    """Return an error for each expected action that never occurred, and each exempt action that did."""
    return [
        *(f"no trace has {each}" for each in actions if not seen.get(each) and each not in excused),
        *(f"{each} occurred despite its exemption: {why}" for each, why in excused.items() if seen.get(each)),
    ]


def print_result(result: Result, console: Console) -> None:
    """Print the action counts, the skipped traces and the rejections."""
    gathered = result.gathered
    title = (
        f"{result.name}: {len(result.accepted)} of {len(gathered.traces)} traces accepted "
        f"({gathered.runs} runs, {sum(result.seen.values())} lines, {result.states} states, TLC {result.seconds:.1f} s)"
    )
    subject = SUBJECTS[result.name]
    table = Table("action", "seen", "remark", title=title, title_justify="left")
    for action in dict.fromkeys([*list_actions(subject), *list_observations(subject), *sorted(result.seen)]):
        table.add_row(action, str(result.seen[action]), Text(NEVER.get(result.name, {}).get(action, "")))
    console.print(table)
    for line in describe_skipped([gathered]):
        console.print(line, markup=False)
    for problem in result.zero:
        console.print(f"{result.name}: {problem}", markup=False)
    if result.zero:
        console.print(f"{result.name} FAILED: every action must occur in an accepted trace; try more --runs")
    for trace, stuck in result.stuck:
        print_stuck(subject, trace, stuck, console)


def describe_skipped(sets: Sequence[TraceSet]) -> list[str]:
    """Return the number of traces that TLC did not get, and a line for each reason."""
    reasons = sum((each.left_out for each in sets), Counter[str]())
    reasons += Counter({"not sampled; see --slots": sum(each.not_checked for each in sets)})
    return [f"{reasons.total()} traces skipped", *(f"{count:7}  {reason}" for reason, count in reasons.most_common())]


def print_stuck(subject: Subject, trace: Trace, stuck: Mismatch, console: Console) -> None:
    """Print a rejected line with the preceding lines and state, using the numbering that TLC saw."""
    console.print(f"REJECTED {trace.label}: line {stuck.number} of {len(trace.lines)}: {stuck.why}", markup=False)
    for at in range(max(0, stuck.number - CONTEXT_LINES), stuck.number):
        mark = ">" if at + 1 == stuck.number else " "
        line = subject.spec.encode(trace.lines[at], trace, [trace])
        console.print(f"  {mark} {at + 1}: {format_line(line)}", markup=False)
    console.print("  the state before it:", markup=False)
    for variable, value in sorted(stuck.before.items()):
        console.print(f"    {variable} = {value}", markup=False)


def format_line(line: dict[str, Any]) -> str:
    """Format a line as `Action(field=value, ...)`."""
    return f"{line['name']}({', '.join(f'{key}={value}' for key, value in line.items() if key != 'name')})"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--spec", "names", multiple=True, type=click.Choice(list(SUBJECTS)), help="Spec to check; repeatable.")
@click.option(
    "--source",
    default=SIMULATION,
    show_default=True,
    help="simulation (clusters on virtual time), processes (the demo's cluster), or comma-separated trace files.",
)
@click.option("--runs", type=click.IntRange(1, 100_000), default=20, show_default=True, help="Number of seeds.")
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="The first seed.")
@click.option(
    "--slots",
    type=click.IntRange(1, 64),
    default=PROJECTIONS_PER_RUN,
    show_default=True,
    help="How many slots (Leases: incarnations) to check per run, busiest first.",
)
def traces(*, names: Sequence[str], source: str, runs: int, seed: int, slots: int) -> None:
    """Check traces against the specification. Exits with 1 if a check fails, and with 2 on a setup error."""
    console = make_console(stderr=False)
    try:
        results = []
        for result in check_specs(names, source, range(seed, seed + runs), slots):
            results.append(result)
            print_result(result, console)
    except (TlaError, TraceError, ProcessError, TimeoutError) as error:
        raise click.UsageError(str(error)) from None
    if len(results) > 1:
        accepted, sets = sum(len(each.accepted) for each in results), [each.gathered for each in results]
        console.print(f"\nTotal: {accepted} of {sum(len(each.traces) for each in sets)} traces accepted")
        console.print("\n".join(describe_skipped(sets)), markup=False)
    if not all(result.good for result in results):
        sys.exit(1)


def check_specs(names: Sequence[str], source: str, seeds: range, slots: int) -> Iterator[Result]:
    """Yield the result for each named specification, or for all that the source supports."""
    records = None if source == SIMULATION else _read_records(source)
    for name in names or (SUBJECTS if records is None else PROCESS_SPECS):
        if records is None:
            gathered = SUBJECTS[name].simulate(_report_progress(name, seeds), slots)
        else:
            gathered = gather_from_processes(name, records, slots)
        click.echo(f"{name}: checking {len(gathered.traces)} traces with TLC", err=True)
        yield run(name, gathered, whole=source == SIMULATION)


def _report_progress(name: str, seeds: range) -> Iterator[int]:
    for done, seed in enumerate(seeds):
        if done % RUNS_PER_REPORT == 0:
            click.echo(f"{name}: simulating run {done + 1} of {len(seeds)}", err=True)
        yield seed


def _read_records(source: str) -> list[Record]:
    if source != PROCESSES:
        return read_files([Path(each) for each in source.split(",")])
    with tempfile.TemporaryDirectory(prefix="callboard-traces-") as directory:
        asyncio.run(run_tour(Path(directory), Console(stderr=True), Tour))
        return read_files(Path(directory).glob("trace-*.jsonl"))


def gather_from_processes(name: str, records: list[Record], slots: int) -> TraceSet:
    """Return the traces from one run of real processes. Raises TraceError if there are none."""
    if name not in PROCESS_SPECS:
        raise TraceError(f"--spec {name} requires --source {SIMULATION}")
    gathered = TraceSet()
    SUBJECTS[name].project(records, "cluster", slots, gathered)
    if gathered.left_out and not gathered.traces:
        raise TraceError(f"all of the trace is left out for {name}: {'; '.join(gathered.left_out)}")
    if not gathered.traces:
        raise TraceError(f"the trace has no lines for {name}: record every process from the cluster's first start")
    return gathered
