"""`python -m harness.conformance`: are traces of the code behaviours of the specification?

For each specification the traces of a source are judged by its trace specification in one run of TLC. A table shows how
often each action was seen; a rejected trace is shown with the first line that no step takes.
"""

from __future__ import annotations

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
from harness.conformance.gather import OF_PROCESSES, PROJECTIONS_PER_RUN, SUBJECTS, Subject, TraceSet, count_actions
from harness.conformance.tracelines import Record, TraceError, read_files
from harness.demo.tour import Tour, run_tour
from harness.modelcheck.cli import make_console
from harness.modelcheck.modules import read_extended_text
from harness.modelcheck.tools import TlaError
from harness.modelcheck.traces import Mismatch, Trace, diagnose, validate_traces

SIMULATION, PROCESSES = "simulation", "processes"
_COPIES = "enabled only after Lose: what is repeated is one more copy of what was said"
_SERVICE = "of the service above; to the engine an entry is opaque (AppendBarrier)"
_RESTORES = "of the service above: the membership's traces restore"
NEVER: Mapping[str, Mapping[str, str]] = {
    "ExclusiveHandoff": {
        "Lose": "what was said once stays true and may be heard later: a lost copy is one that nobody heard",
        **dict.fromkeys(("RepeatTable", "RepeatGrants", "RepeatReports"), _COPIES),
    },
    "EventualDissemination": {
        "Lose": "a lost message is one that nobody takes in",
        "Rot": "no memory goes wrong in the simulator",
        "Cut": "a message that never arrives is one that nobody takes in",
        "Heal": "nobody is cut off",
    },
    "RaftMembership": {
        **dict.fromkeys(("Call", "Submit", "SubmitExpiry", "AppendSubmitted", "Reply"), _SERVICE),
        **dict.fromkeys(("TakeBackup", "Restore"), _RESTORES),
    },
}
"""By specification and action: why no trace has the action."""
EXPLAINED_MAX = 3
CONTEXT_LINES = 6
_TAKEN = re.compile(r'(?:Is|By)\("(\w+)"\)')
_CALLED = re.compile(r"\b([A-Z]\w+)\(")
_ACTION = re.compile(r"^\\\* @actor: (?!everybody).*\n(\w+)", re.MULTILINE)


@define
class Result:
    """What came out for one specification.

    `zero`: actions that no trace has, without a reason in `NEVER`, and those that are seen in spite of one.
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
        """Everything accepted, nothing at zero."""
        return len(self.accepted) == len(self.gathered.traces) and not self.zero


def list_actions(subject: Subject) -> list[str]:
    """The actions of the specification that a trace is of, in the order of its modules."""
    text = read_extended_text(subject.spec.path.read_text(encoding="utf-8"), subject.spec.directory)
    found = _ACTION.findall(text) or _CALLED.findall(text[text.index("\nNext ==") : text.index("\nSpec ==")])
    return list(dict.fromkeys(found))


def list_known_lines(subject: Subject) -> list[str]:
    """The names of lines that the trace specification knows."""
    return _TAKEN.findall(subject.spec.path.read_text(encoding="utf-8"))


def list_observations(subject: Subject) -> list[str]:
    """Lines that the trace specification takes without a step: they only look."""
    return [each for each in dict.fromkeys(list_known_lines(subject)) if each not in list_actions(subject)]


def run(name: str, gathered: TraceSet, *, whole: bool = True) -> Result:
    """Judge what was gathered for one specification. `whole`: each action has to be seen, or to have a reason.

    Raises:
        TlaError: TLC came to no result.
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
    """What is wrong with the actions that no trace has, and with the reasons."""
    return [
        *(f"no trace has {each}" for each in actions if not seen.get(each) and each not in excused),
        *(f"{each} is seen, so this is wrong: {why}" for each, why in excused.items() if seen.get(each)),
    ]


def print_result(result: Result, console: Console) -> None:
    """For people."""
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
    for reason, count in gathered.left_out.items():
        console.print(f"left out {count} times: {reason}", markup=False)
    if gathered.not_checked:
        console.print(f"not judged: {gathered.not_checked} further traces of these runs; see --slots", markup=False)
    for problem in result.zero:
        console.print(f"{result.name}: {problem}", markup=False)
    if result.zero:
        console.print(f"{result.name} FAILED: each action has to be in an accepted trace; more --runs reach more")
    for trace, stuck in result.stuck:
        print_stuck(subject, trace, stuck, console)


def print_stuck(subject: Subject, trace: Trace, stuck: Mismatch, console: Console) -> None:
    """A rejected trace: lines before, the line, the state before it. The lines have the numbers that TLC got."""
    console.print(f"REJECTED {trace.label}: line {stuck.number} of {len(trace.lines)}: {stuck.why}", markup=False)
    for at in range(max(0, stuck.number - CONTEXT_LINES), stuck.number):
        mark = ">" if at + 1 == stuck.number else " "
        line = subject.spec.encode(trace.lines[at], trace, [trace])
        console.print(f"  {mark} {at + 1}: {format_line(line)}", markup=False)
    console.print("  the state before it:", markup=False)
    for variable, value in sorted(stuck.before.items()):
        console.print(f"    {variable} = {value}", markup=False)


def format_line(line: dict[str, Any]) -> str:
    """An action with its fields."""
    return f"{line['name']}({', '.join(f'{key}={value}' for key, value in line.items() if key != 'name')})"


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--spec", "names", multiple=True, type=click.Choice(list(SUBJECTS)), help="Only this one; repeatable.")
@click.option(
    "--source",
    default=SIMULATION,
    show_default=True,
    help="simulation (clusters on virtual time), processes (those of the demo), or trace files with commas between.",
)
@click.option("--runs", type=click.IntRange(1, 100_000), default=20, show_default=True, help="Seeds to run.")
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="The first of them.")
@click.option(
    "--slots",
    type=click.IntRange(1, 64),
    default=PROJECTIONS_PER_RUN,
    show_default=True,
    help="How many slots (Leases: incarnations) of each run are judged, the busiest first.",
)
def traces(*, names: Sequence[str], source: str, runs: int, seed: int, slots: int) -> None:
    """Check traces of the code against the specification. Exit code 1: something is wrong; 2: a bad setup."""
    console = make_console(stderr=False)
    try:
        results = []
        for result in check_specs(names, source, range(seed, seed + runs), slots):
            results.append(result)
            print_result(result, console)
    except (TlaError, TraceError, ProcessError, TimeoutError) as error:
        raise click.UsageError(str(error)) from None
    if not all(result.good for result in results):
        sys.exit(1)


def check_specs(names: Sequence[str], source: str, seeds: range, slots: int) -> Iterator[Result]:
    """Yield the result of each named specification, or of all that the source says something of."""
    records = None if source == SIMULATION else _read_records(source)
    for name in names or (SUBJECTS if records is None else OF_PROCESSES):
        gathered = (
            SUBJECTS[name].simulate(seeds, slots) if records is None else gather_from_processes(name, records, slots)
        )
        yield run(name, gathered, whole=source == SIMULATION)


def _read_records(source: str) -> list[Record]:
    if source != PROCESSES:
        return read_files([Path(each) for each in source.split(",")])
    with tempfile.TemporaryDirectory(prefix="callboard-traces-") as directory:
        asyncio.run(run_tour(Path(directory), Console(stderr=True), Tour))
        return read_files(Path(directory).glob("trace-*.jsonl"))


def gather_from_processes(name: str, records: list[Record], slots: int) -> TraceSet:
    """The traces of one run of real processes. Raises TraceError if there are none."""
    if name not in OF_PROCESSES:
        raise TraceError(f"--spec {name}: processes say nothing of it, but --source {SIMULATION} does")
    gathered = TraceSet()
    SUBJECTS[name].project(records, "cluster", slots, gathered)
    if gathered.left_out and not gathered.traces:
        raise TraceError(f"all of the trace is left out for {name}: {'; '.join(gathered.left_out)}")
    if not gathered.traces:
        raise TraceError(f"the trace has no lines for {name}: is there all of a cluster in it from its beginning?")
    return gathered
