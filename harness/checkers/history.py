"""Histories of client operations, injected faults and process observations.

As in Jepsen, a `fail` operation definitely had no effect, and an `info` operation may take effect at any later time.
After `info` the client continues under a new process number, so each process has at most one open operation. Times are
nanoseconds on a monotonic clock shared by all processes.
"""

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
from attrs import Factory, define, evolve, frozen

NOBODY = "nobody"
"""Placeholder for a fault that found no target."""


class Outcome(StrEnum):
    """An operation's outcome, as seen by its client."""

    OK = "ok"
    FAIL = "fail"
    INFO = "info"


class Phase(StrEnum):
    """Parts of a run: before faults, under faults, after everything was healed."""

    BEFORE = "before"
    DURING = "during"
    AFTER = "after"


class HistoryError(ValueError):
    """A history file cannot be used; the message names the file."""


@frozen
class Operation:
    """A client operation.

    Attributes:
        key: The object, such as an actor or a mark. Operations on different keys are independent.
        returned_ns: When the response arrived, or None if the outcome is unknown.
        replica: Set if the request went to one replica only.
        abandoned_ns: When the client gave up on an operation of unknown outcome.
    """

    number: int
    process: int
    function: str
    key: str
    argument: Any
    outcome: Outcome
    result: Any
    called_ns: int
    returned_ns: int | None
    phase: Phase
    error: str = ""
    replica: str = ""
    abandoned_ns: int | None = None


@frozen
class RecordedFault:
    """A fault, from the start of its injection to the end of its heal.

    Attributes:
        effect: Evidence that the fault took effect.
        problem: Why there is no evidence. If both are empty, the fault found no target.
    """

    kind: str
    target: str
    begun_ns: int
    ended_ns: int
    parameters: Mapping[str, Any] = Factory(dict)
    effect: str = ""
    problem: str = ""


@frozen
class Note:
    """An observation for checkers, such as an installed table, a store access or a leader change."""

    kind: str
    at_ns: int
    fields: Mapping[str, Any]


@frozen
class History:
    """Everything recorded in a run. Operations are in call order."""

    operations: tuple[Operation, ...] = ()
    faults: tuple[RecordedFault, ...] = ()
    notes: tuple[Note, ...] = ()

    def span_ns(self) -> tuple[int, int]:
        """Return the first and last time at which the cluster was live, or (0, 0) for an empty history."""
        times = [note.at_ns for note in self.notes if note.kind in {"phase", "process", "replica"}]
        for operation in self.operations:
            times += [operation.called_ns, operation.returned_ns or operation.called_ns]
        return (min(times), max(times)) if times else (0, 0)

    def iter_notes(self, kind: str) -> Iterator[Note]:
        """Yield the notes of one kind in recording order."""
        return (note for note in self.notes if note.kind == kind)

    def group_by_key(self, functions: Iterable[str], kind: str = "") -> dict[str, list[Operation]]:
        """Group the operations with these functions by key, for keys with the prefix `kind`."""
        wanted, found = frozenset(functions), dict[str, list[Operation]]()
        for operation in self.operations:
            if operation.function in wanted and operation.key.startswith(kind):
                found.setdefault(operation.key, []).append(operation)
        return found


@define(eq=False)
class Recorder:
    """Collects operations, faults and notes. `now_ns` gives the true time, whatever the clock of the caller says."""

    now_ns: Callable[[], int] = time.monotonic_ns
    phase: Phase = Phase.BEFORE
    listener: Callable[[str], None] | None = None
    """Receives each event as a human-readable line."""
    operations: list[Operation] = Factory(list)
    faults: list[RecordedFault] = Factory(list)
    _notes: list[Note] = Factory(list)
    _processes: int = 0

    def new_process(self) -> int:
        """Return a new process number."""
        self._processes += 1
        return self._processes

    def invoke(self, process: int, function: str, key: str, argument: Any = None, replica: str = "") -> int:
        """Record a call before it is made; returns its number."""
        number = len(self.operations)
        now_ns = self.now_ns()
        called = Operation(
            number, process, function, key, argument, Outcome.INFO, None, now_ns, None, self.phase, replica=replica
        )
        self.operations.append(called)
        self._notify("calls", number, function, key, argument)
        return number

    def complete(self, number: int, outcome: Outcome, result: Any = None, *, error: str = "") -> None:
        """Record how an operation ended for its caller."""
        returned_ns, abandoned_ns = (None, self.now_ns()) if outcome is Outcome.INFO else (self.now_ns(), None)
        called = self.operations[number]
        self.operations[number] = evolve(
            called, outcome=outcome, result=result, returned_ns=returned_ns, abandoned_ns=abandoned_ns, error=error
        )
        self._notify(outcome.value, number, result, error)

    def note(self, kind: str, *, at_ns: Any = None, **fields: Any) -> None:
        """Record an observation made at `at_ns` (default: now)."""
        self._notes.append(Note(kind, self.now_ns() if at_ns is None else at_ns, fields))
        self._notify(kind, *(f"{name}={value}" for name, value in fields.items()))

    def _notify(self, kind: str, *what: object) -> None:
        if self.listener is not None:
            self.listener(f"{kind} {' '.join(map(str, what))}")

    def history(self) -> History:
        """Return the history recorded so far."""
        return History(tuple(self.operations), tuple(self.faults), tuple(self._notes))

    def digest(self) -> str:
        """Return a digest of everything recorded."""
        hashed = hashlib.blake2b(digest_size=8)
        for event in (*self.operations, *self.faults, *self._notes):
            hashed.update(repr(event).encode())
        return hashed.hexdigest()


def save(history: History, path: Path) -> None:
    """Write a history into a file that `load` reads."""
    path.write_bytes(msgspec.json.encode(history))


def load(path: Path) -> History:
    """Return the history saved at `path`.

    Raises:
        HistoryError: The file is unreadable or invalid.
    """
    try:
        return msgspec.json.decode(path.read_bytes(), type=History)
    except (OSError, msgspec.DecodeError) as error:
        raise HistoryError(f"{path}: {error}") from None
