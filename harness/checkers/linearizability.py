"""Linearizability checker (Herlihy and Wing): searches for a legal order that respects real time.

Uses Wing and Gong's algorithm with Lowe's configuration cache, key by key (P-compositionality, Horn and Kroening 2015).
The worst case is exponential, so the verdict is unknown after a time limit. Keys are searched round-robin with growing
budgets, so an expensive key cannot hide a violation in another.

Porcupine checks the raw history independently, so that it shares no mistake in preparing the operations. This checker
serves the simulator, and machines without Go.
"""

import time
from collections.abc import Mapping, Sequence

from attrs import define, field

from harness.checkers.history import Operation, Outcome
from harness.checkers.models import ILLEGAL, Model, State
from harness.checkers.verdict import CheckResult, Verdict, pass_if_exercised

STEPS_PER_TURN = 20_000
EXCERPT_MAX = 12
SHOWN_MAX = 6


@define
class _Entry:
    """A call or return event in a chronological doubly linked list."""

    operation: int
    is_call: bool
    previous: _Entry | None = None
    next: _Entry | None = None
    match: _Entry | None = None
    """A call's return event, or None if the outcome is unknown."""


@define
class Search:
    """A resumable search for one key."""

    operations: Sequence[Operation]
    model: Model
    steps: int = 0
    verdict: Verdict | None = None
    longest: tuple[int, ...] = ()
    _head: _Entry = field(init=False)
    _entry: _Entry | None = field(init=False)
    _state: State = field(init=False)
    _done: int = 0
    _open: int = field(init=False)
    _seen: set[tuple[int, State]] = field(init=False, factory=set)
    _path: list[tuple[_Entry, State]] = field(init=False, factory=list)

    def __attrs_post_init__(self) -> None:
        self.operations = filter_relevant(self.operations, self.model)
        self._head = _link_entries(self.operations)
        self._entry = self._head.next
        self._state = self.model.initial
        self._open = sum(operation.returned_ns is not None for operation in self.operations)

    def run(self, steps_max: int) -> Verdict | None:
        """Search for up to `steps_max` more steps. Return the verdict, or None if still undecided."""
        limit = self.steps + steps_max
        while self.verdict is None and self.steps < limit:
            self.steps += 1
            self._step()
        return self.verdict

    def _step(self) -> None:
        if self._open == 0:
            self._note_longest()
            self.verdict = Verdict.VALID
            return
        entry = self._entry
        assert entry is not None, "an operation that returned is still open, so its return is in the list"
        if not entry.is_call:
            self._backtrack()
            return
        state = self.model.step(self._state, self.operations[entry.operation])
        configuration = (self._done | 1 << entry.operation, state)
        if state is ILLEGAL or configuration in self._seen:
            self._entry = entry.next
            return
        self._seen.add(configuration)
        self._path.append((entry, self._state))
        self._done, self._state = configuration
        self._open -= entry.match is not None
        _lift(entry)
        self._entry = self._head.next

    def _backtrack(self) -> None:
        """Undo the last choice, after reaching the return of an operation that is not yet linearized."""
        self._note_longest()
        if not self._path:
            self.verdict = Verdict.INVALID
            return
        entry, self._state = self._path.pop()
        self._done &= ~(1 << entry.operation)
        self._open += entry.match is not None
        _unlift(entry)
        self._entry = entry.next

    def _note_longest(self) -> None:
        if len(self._path) > len(self.longest):
            self.longest = tuple(entry.operation for entry, _ in self._path)

    def explain(self) -> tuple[str, ...]:
        """Describe the longest linearizable prefix and the operations that cannot follow it."""
        ordered = set(self.longest)
        after = [self.operations[number] for number in self.longest][-EXCERPT_MAX // 2 :]
        rest = [operation for number, operation in enumerate(self.operations) if number not in ordered]
        state = self.model.initial
        for number in self.longest:
            state = self.model.step(state, self.operations[number])
        return (
            f"the longest order that fits has {len(self.longest)} of {len(self.operations)} operations; it ends with",
            *(f"  {describe(operation)}" for operation in after),
            f"and leaves the state {abbreviate(state)}; none of these can follow:",
            *(f"  {describe(operation)}" for operation in rest[: EXCERPT_MAX // 2]),
        )


def filter_relevant(operations: Sequence[Operation], model: Model) -> list[Operation]:
    """Drop failed operations and reads with an unknown outcome."""
    return [
        operation
        for operation in operations
        if operation.outcome is Outcome.OK or (operation.outcome is Outcome.INFO and not model.is_read(operation))
    ]


def describe(operation: Operation) -> str:
    """Format an operation as one line."""
    returned = "no answer" if operation.returned_ns is None else f"{operation.returned_ns / 1e6:.3f}"
    argument = "" if operation.argument is None else f"{operation.argument!r}"
    replica = f" at {operation.replica}" if operation.replica else ""
    ended = f"{operation.outcome.value} {abbreviate(operation.result)}"
    return (
        f"[{operation.called_ns / 1e6:.3f}, {returned}] ms process {operation.process}: "
        f"{operation.function}({argument}) on {operation.key}{replica} -> {ended}"
    )


def abbreviate(value: object) -> str:
    """Format a value, showing only the tail of a long list, where histories differ."""
    if isinstance(value, list | tuple) and len(value) > SHOWN_MAX:
        end = ", ".join(map(repr, value[-SHOWN_MAX:]))
        return f"[{len(value) - SHOWN_MAX} not shown, {end}]"
    return repr(value)


def check(
    by_key: Mapping[str, Sequence[Operation]], model: Model, *, time_limit_s: float, checker: str = "linearizability"
) -> CheckResult:
    """Check that every key is linearizable. The verdict is unknown after `time_limit_s` in total."""
    searches = {key: Search(operations, model) for key, operations in by_key.items()}
    stats = {"keys": len(searches), "operations": sum(len(search.operations) for search in searches.values())}
    deadline = time.monotonic() + time_limit_s
    undecided, budget = sorted(searches.items(), key=lambda item: len(item[1].operations)), STEPS_PER_TURN
    while undecided:
        left = []
        for key, search in undecided:
            verdict = search.run(budget)
            if verdict is Verdict.INVALID:
                lines = (f"key {key} is not linearizable", *search.explain())
                return CheckResult(checker, verdict, lines, stats)
            if verdict is None:
                left.append((key, search))
                if time.monotonic() > deadline:
                    text = f"not decided within {time_limit_s} s: {len(left)} keys at least, {key} among them"
                    return CheckResult(checker, Verdict.UNKNOWN, (text,), {**stats, "undecided": len(left)})
        undecided, budget = left, budget * 2
    return pass_if_exercised(checker, "operations", stats, "there is no operation to order")


def _link_entries(operations: Sequence[Operation]) -> _Entry:
    """Build the event list. Calls sort before simultaneous returns, so touching operations count as concurrent."""
    entries: list[tuple[int, int, _Entry]] = []
    for number, operation in enumerate(operations):
        call = _Entry(number, is_call=True)
        entries.append((operation.called_ns, 0, call))
        if operation.returned_ns is not None:
            call.match = _Entry(number, is_call=False)
            entries.append((operation.returned_ns, 1, call.match))
    entries.sort(key=lambda entry: entry[:2])
    head = last = _Entry(-1, is_call=True)
    for _, _, entry in entries:
        last.next, entry.previous = entry, last
        last = entry
    return head


def _lift(call: _Entry) -> None:
    for entry in (call, call.match):
        if entry is not None:
            assert entry.previous is not None
            entry.previous.next = entry.next
            if entry.next is not None:
                entry.next.previous = entry.previous


def _unlift(call: _Entry) -> None:
    for entry in (call.match, call):
        if entry is not None:
            assert entry.previous is not None
            entry.previous.next = entry
            if entry.next is not None:
                entry.next.previous = entry
