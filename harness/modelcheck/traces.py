"""Has TLC decide which recorded traces are behaviours of a specification: all of them in one start of TLC."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from attrs import define, field, frozen

from harness.modelcheck.tlc import Job, Run, run_once
from harness.modelcheck.tools import TlaError
from harness.modelcheck.values import parse_value, to_tla

TIMEOUT_S = 1200.0
_OF_TRACES = {"traceNumber", "lineNumber"}

Line = dict[str, Any]
"""One line of a trace: `name`, the action, and whatever fields the trace specification reads."""


def _as_tuple(lines: Iterable[Line]) -> tuple[Line, ...]:
    return tuple(lines)


@frozen
class Trace:
    """A recorded trace: what it is about, its lines, and what `TraceSpec` has to know of it besides."""

    label: str
    lines: tuple[Line, ...] = field(converter=_as_tuple)
    constants: Mapping[str, Any] = field(factory=dict)


@frozen
class TraceSpec:
    """A trace specification: the file of a module that extends the specification, which is in `directory`, and the
    generated module TraceData.

    From all traces of a run: `constants` of the cfg, as TLA+ text, and `data`, further definitions of TraceData.
    `encode`: a line as the module reads it, given all traces. `sources_max`: so many traces, and changes of them, are
    judged in one start of TLC.
    """

    path: Path
    directory: Path
    constants: Callable[[Sequence[Trace]], tuple[str, ...]]
    invariants: tuple[str, ...]
    data: Any = field(default=lambda _traces: {})
    sources_max: int = 2000
    encode: Any = field(default=lambda line, _trace, _traces: line)


@frozen
class Mismatch:
    """The reason why a trace was rejected: the first line that no step takes, and the state before it. `breaks`: the
    invariant that the step would break, if it is that."""

    number: int
    line: Mapping[str, Any]
    before: Mapping[str, str]
    breaks: str | None

    def __str__(self) -> str:
        fields = ", ".join(f"{key}={value}" for key, value in self.line.items() if key != "name")
        state = ", ".join(f"{name} = {value}" for name, value in self.before.items())
        return f"line {self.number}, {self.line['name']}({fields}): {self.why}; before it {state}"

    @property
    def why(self) -> str:
        """The reason in words."""
        return f"the step would break {self.breaks}" if self.breaks else "no step of the specification does this"


@define
class ValidationResult:
    """The positions of the accepted traces, and the cost."""

    accepted: set[int]
    seconds: float
    states: int


def validate_traces(spec: TraceSpec, traces: Sequence[Trace]) -> ValidationResult:
    """Find out which of the traces are behaviours of the specification.

    Raises:
        TlaError: TLC came to no result, for instance since a line does not fit the module.
    """
    validation = ValidationResult(set(), 0.0, 0)
    for chosen in _split_batches(traces, spec.sources_max):
        ended = "lineNumber > Len(Traces[traceNumber]) => PrintT(<<traceNumber>>)"
        run = _run(spec, [traces[at] for at in chosen], ended)
        validation.accepted |= {chosen[number - 1] for number in _parse_printed(run)}
        validation.seconds += run.seconds
        validation.states += run.output.distinct or 0
    return validation


def _split_batches(traces: Sequence[Trace], sources_max: int) -> list[list[int]]:
    """Positions of traces, so many sources together: changed traces have the constants of the one they came from."""
    sources: dict[int, int] = {}
    batches: dict[int, list[int]] = {}
    for at, trace in enumerate(traces):
        source = sources.setdefault(id(trace.constants), len(sources))
        batches.setdefault(source // sources_max, []).append(at)
    return list(batches.values())


def diagnose(spec: TraceSpec, trace: Trace) -> Mismatch:
    """Find out why a trace is rejected.

    Raises:
        TlaError: it is accepted, or TLC came to no result.
    """
    number = max(_parse_printed(_run(spec, [trace], "PrintT(<<lineNumber>>)")))
    if number > len(trace.lines):
        raise TlaError(f"trace {trace.label} is accepted")
    state = _run(spec, [trace], f"lineNumber # {number}").output.trace[-1].variables
    before = {name: to_tla(parse_value(value)) for name, value in state.items() if name not in _OF_TRACES}
    unsafe = _run(spec, [trace], "TRUE", checking=False).output.violated
    return Mismatch(number, trace.lines[number - 1], before, unsafe)


def _parse_printed(run: Run) -> list[int]:
    """The numbers that a finished run printed."""
    if not run.output.finished or run.output.errors:
        what = run.output.errors[0] if run.output.errors else f"it ended with exit code {run.exit_code}"
        raise TlaError(f"TLC could not judge the traces: {what}")
    return [parse_value(each)[0] for each in run.output.printed]


def _run(spec: TraceSpec, traces: Sequence[Trace], report: str, *, checking: bool = True) -> Run:
    """Follow traces through the specification. `report`: a formula that TLC evaluates in each state. `checking`: steps
    that would violate an invariant are not taken."""
    cfg = [
        "INIT TraceRunInit",
        "NEXT TraceRunNext",
        "CONSTANTS",
        *(f"  {each}" for each in spec.constants(traces)),
        "INVARIANTS",
        *(() if checking else spec.invariants),
        "  TraceReport",
    ]
    module = spec.path.stem
    safe = [f"    /\\ {name}'" for name in spec.invariants] if checking else []
    run = [
        "---- MODULE TraceRun ----",
        f"EXTENDS {module}, TraceData",
        "TraceRunInit == traceNumber \\in 1..Len(Traces) /\\ lineNumber = 1 /\\ TraceInit",
        "TraceRunNext ==",
        "    /\\ lineNumber <= Len(Traces[traceNumber])",
        "    /\\ TraceStep",
        "    /\\ lineNumber' = lineNumber + 1",
        "    /\\ traceNumber' = traceNumber",
        *safe,
        f"TraceReport == {report}",
        "====",
    ]
    job = Job(
        label=module,
        directory=spec.directory,
        module="TraceRun",
        cfg_text="\n".join(cfg) + "\n",
        overlay={
            spec.path.name: spec.path.read_text(encoding="utf-8"),
            "TraceData.tla": _trace_data(spec, traces),
            "TraceRun.tla": "\n".join(run) + "\n",
        },
        short=True,
        timeout_s=TIMEOUT_S,
    )
    return run_once(job)


def _trace_data(spec: TraceSpec, traces: Sequence[Trace]) -> str:
    """The module that trace specifications extend: the traces, and the line to be taken next."""
    rows = ["---- MODULE TraceData ----", "EXTENDS Integers, Sequences, TLC", "VARIABLES traceNumber, lineNumber"]
    rows += [f"{name} == {to_tla(value)}" for name, value in spec.data(traces).items()]
    for at, trace in enumerate(traces, start=1):
        if not trace.lines:
            raise TlaError(f"trace {trace.label} has no lines")
        lines = ",\n  ".join(to_tla(spec.encode(line, trace, traces)) for line in trace.lines)
        rows.append(f"Trace{at} == <<\n  {lines}>>")
    rows.append("Traces == <<" + ", ".join(f"Trace{at}" for at in range(1, len(traces) + 1)) + ">>")
    rows += ["Line == Traces[traceNumber][lineNumber]", "Is(name) == Line.name = name", "===="]
    return "\n".join(rows) + "\n"
