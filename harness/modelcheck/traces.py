"""Uses TLC to check that recorded traces are behaviors of a specification, many traces per TLC run."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from attrs import define, field, frozen

from harness.modelcheck.tlc import Job, Run, run_once
from harness.modelcheck.tools import TlaError
from harness.modelcheck.values import parse_value, to_tla

TIMEOUT_S = 1200.0
_TRACE_VARIABLES = {"traceNumber", "lineNumber"}

Line = dict[str, Any]
"""One line of a trace: `name`, the action, and whatever fields the trace specification reads."""


def _as_tuple(lines: Iterable[Line]) -> tuple[Line, ...]:
    return tuple(lines)


@frozen
class Trace:
    """A recorded trace, with a label and the constants that its `TraceSpec` needs."""

    label: str
    lines: tuple[Line, ...] = field(converter=_as_tuple)
    constants: Mapping[str, Any] = field(factory=dict)


@frozen
class TraceSpec:
    """A TLA+ module that maps trace lines to the actions of a specification.

    Attributes:
        path: The module. It extends the specification and the generated module TraceData.
        directory: The specification's directory.
        constants: Returns the .cfg constant assignments for a batch of traces.
        invariants: The invariants that every step must preserve.
        data: Returns additional TraceData definitions for a batch.
        sources_max: The maximum number of original traces per batch, not counting their mutations.
        encode: Converts a line for the module, given its trace and the batch.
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
    """The first trace line that matches no step, the state `before` it, and the invariant that it `breaks`, if any."""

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
        """A human-readable reason."""
        return f"the step would break {self.breaks}" if self.breaks else "no step of the specification does this"


@define
class ValidationResult:
    """The indexes of the accepted traces, and TLC's run time and state count."""

    accepted: set[int]
    seconds: float
    states: int


def validate_traces(spec: TraceSpec, traces: Sequence[Trace]) -> ValidationResult:
    """Return which traces are behaviors of the specification.

    Raises:
        TlaError: TLC failed, for example on a malformed line.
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
    """Group trace indexes into batches. Mutations stay with their original, whose constants they share."""
    sources: dict[int, int] = {}
    batches: dict[int, list[int]] = {}
    for at, trace in enumerate(traces):
        source = sources.setdefault(id(trace.constants), len(sources))
        batches.setdefault(source // sources_max, []).append(at)
    return list(batches.values())


def diagnose(spec: TraceSpec, trace: Trace) -> Mismatch:
    """Return the reason why a trace is rejected.

    Raises:
        TlaError: The trace is accepted, or TLC failed.
    """
    number = max(_parse_printed(_run(spec, [trace], "PrintT(<<lineNumber>>)")))
    if number > len(trace.lines):
        raise TlaError(f"trace {trace.label} is accepted")
    state = _run(spec, [trace], f"lineNumber # {number}").output.trace[-1].variables
    before = {name: to_tla(parse_value(value)) for name, value in state.items() if name not in _TRACE_VARIABLES}
    unsafe = _run(spec, [trace], "TRUE", checking=False).output.violated
    return Mismatch(number, trace.lines[number - 1], before, unsafe)


def _parse_printed(run: Run) -> list[int]:
    """Return the numbers that a finished run printed."""
    if not run.output.finished or run.output.errors:
        what = run.output.errors[0] if run.output.errors else f"it ended with exit code {run.exit_code}"
        raise TlaError(f"TLC could not validate the traces: {what}")
    return [parse_value(each)[0] for each in run.output.printed]


def _run(spec: TraceSpec, traces: Sequence[Trace], report: str, *, checking: bool = True) -> Run:
    """Replay traces, evaluating `report` in each state. `checking` disables steps that violate an invariant."""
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
    """Generate the TraceData module, which defines the traces and the current line."""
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
