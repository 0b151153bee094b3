"""Parses the numbered messages that TLC prints with `-tool`."""

import re
from collections import Counter
from collections.abc import Iterator

import attrs

START = re.compile(r"@!@!@STARTMSG (-?\d+):(\d+) @!@!@")

# Message numbers of TLC (class tlc2.output.EC).
INVARIANT_VIOLATED_AT_START = 2107
PROPERTY_VIOLATED_AT_START = 2108
INVARIANT_VIOLATED = 2110
ACTION_PROPERTY_VIOLATED = 2112
DEADLOCK = 2114
TEMPORAL_VIOLATED = 2116
TRACE_STATE = 2217
STUTTERING = 2218
BACK_TO_STATE = 2122
SUCCESS = 2193
DEPTH = 2194
COUNTS = 2199
SIMULATION_PROGRESS = 2209
VERSION = 2262
COVERAGE_START = 2201
COVERAGE_ACTION = 2772

CLASS_ERROR = 1
CLASS_BUG = 2

_INNER_MARK = re.compile(r"@!@!@(?:START|END)MSG \S+ @!@!@")
_VIOLATED = re.compile(r"^(?:Invariant|Action property|Property) (.+?) is (?:violated|false)")
_COVERED = re.compile(r"^<(\w+) (line .+?)>: (\d+):(\d+)")
_STATE_HEAD = re.compile(r"^(\d+): (?:<(.*?)(?:\(.*\))?(?: line .*)?>|(Stuttering)|Back to state.*)$")
_NUMBER = re.compile(r"[\d,]+")
_PRINTED = re.compile(r"(?m)^<<.*>>$")
_REJECTED = re.compile(
    r"^(?:\*\*\*Parse Error\*\*\*|Semantic errors:)$(.*?)^(?:Residual|@!@!@)", re.DOTALL | re.MULTILINE
)
"""Matches parser errors, which are printed outside the numbered messages."""


@attrs.frozen
class Message:
    """One message: its number, its class (0 plain, 1 error, 2 bug, 3 warning, 4 state) and its text."""

    code: int
    severity: int
    text: str


@attrs.frozen
class TraceState:
    """One state of a counterexample: the action that led to it, and each variable's value as TLC wrote it."""

    number: int
    action: str
    variables: dict[str, str]


@attrs.define
class Output:
    """The parsed output of one TLC run."""

    finished: bool = False
    simulated: bool = False
    violated: str | None = None  # name of an invariant or property, "Deadlock", "(temporal)" or a place in a module
    generated: int | None = None
    distinct: int | None = None
    depth: int | None = None
    coverage: dict[str, int] = attrs.field(factory=dict)
    trace: list[TraceState] = attrs.field(factory=list)
    loop: str | None = None  # how a temporal counterexample continues: "stuttering" or "back to state N"
    errors: list[str] = attrs.field(factory=list)
    version: str = ""
    printed: list[str] = attrs.field(factory=list)  # tuples that the module printed with PrintT


def parse_messages(text: str) -> Iterator[Message]:
    """Yield the numbered messages in order, skipping any text between them."""
    found = list(START.finditer(text))
    for match in found:
        end = text.find(f"@!@!@ENDMSG {match[1]} @!@!@", match.end())
        body = text[match.end() : end if end >= 0 else len(text)]
        yield Message(int(match[1]), int(match[2]), _INNER_MARK.sub("", body).strip("\n"))


def parse_output(text: str) -> Output:
    """Parse the complete output of a run."""
    out = Output()
    coverage: Counter[tuple[str, str]] = Counter()
    for message in parse_messages(text):
        if message.code == COVERAGE_START:
            coverage.clear()  # only the last block counts: it is the total
        elif message.code == COVERAGE_ACTION and (found := _COVERED.match(message.text)):
            coverage[found[1], found[2]] += int(found[4])
        else:
            _apply_message(out, message)
    out.printed = _PRINTED.findall(text)
    if rejected := _REJECTED.search(text):
        out.errors.insert(0, " ".join(rejected[1].split())[:600])
    for (name, _place), count in coverage.items():
        out.coverage[name] = out.coverage.get(name, 0) + count
    return out


def _apply_message(out: Output, message: Message) -> None:
    code = message.code
    if code == SUCCESS:
        out.finished = True
    elif code == SIMULATION_PROGRESS:
        out.simulated = True
        out.generated = _parse_numbers(message.text.partition(":")[2].partition(":")[2].partition(":")[2])[0]
    elif code == COUNTS:
        out.generated, out.distinct = _parse_numbers(message.text)[:2]
    elif code == DEPTH:
        out.depth = _parse_numbers(message.text)[0]
    elif code == VERSION:
        out.version = message.text
    elif code in (TRACE_STATE, STUTTERING, BACK_TO_STATE):
        _apply_state(out, message)
    elif code in _VIOLATIONS:
        out.violated = out.violated or _parse_violated(message)
        if code in (INVARIANT_VIOLATED_AT_START, PROPERTY_VIOLATED_AT_START):
            out.trace.append(TraceState(1, "Initial predicate", parse_variables(message.text)))
    elif message.severity in (CLASS_ERROR, CLASS_BUG) and code not in _TRACE_HEADINGS:
        out.errors.append(f"{code}: {' '.join(message.text.split())[:600]}")


_VIOLATIONS = {
    INVARIANT_VIOLATED_AT_START,
    PROPERTY_VIOLATED_AT_START,
    INVARIANT_VIOLATED,
    ACTION_PROPERTY_VIOLATED,
    DEADLOCK,
    TEMPORAL_VIOLATED,
}
_TRACE_HEADINGS = {2121, 2264}


def _parse_violated(message: Message) -> str:
    if message.code == DEADLOCK:
        return "Deadlock"
    if message.code == TEMPORAL_VIOLATED:
        return "(temporal)"
    match = _VIOLATED.match(message.text)
    return match[1] if match else " ".join(message.text.split())[:200]


def _apply_state(out: Output, message: Message) -> None:
    if message.code == STUTTERING:
        out.loop = "stuttering"
        return
    if message.code == BACK_TO_STATE:
        number = _parse_numbers(message.text)
        out.loop = f"back to state {number[0]}" if number else "back to an earlier state"
        return
    head, _, body = message.text.partition("\n")
    match = _STATE_HEAD.match(head)
    number_text = head.partition(":")[0]
    action = match[2] if match and match[2] else head
    out.trace.append(TraceState(int(number_text), action, parse_variables(body)))


def parse_variables(body: str) -> dict[str, str]:
    r"""Split a printed state into values by variable. A single-variable state has no leading `/\`."""
    variables: dict[str, str] = {}
    name = None
    for line in body.splitlines():
        match = re.match(r"^(?:/\\ )?(\w+) = (.*)$", line)
        if match and not line.startswith(" "):
            name = match[1]
            variables[name] = match[2]
        elif name is not None and line.strip():
            variables[name] += " " + line.strip()
    return variables


def _parse_numbers(text: str) -> list[int]:
    return [int(n.replace(",", "")) for n in _NUMBER.findall(text) if n.strip(",")]
