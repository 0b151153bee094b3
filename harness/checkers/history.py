"""Histories: what clients did and saw, what was done to the cluster, and what its processes wrote down.

An operation that ended as `fail` surely had no effect; one that ended as `info` may have had its effect, now or later.
Its process goes on under a new number, so that each process has at most one operation open (Jepsen's discipline).

Times are nanoseconds of one monotonic clock, which all processes of a run share.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
from attrs import Factory, define, evolve, frozen

NOBODY = "nobody"
"""The target of a fault that found none."""


class Outcome(StrEnum):
    """The end of an operation, as its client knows it."""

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
    """One operation of one client.

    `returned_ns` is None if no answer came. `key` names the object (an actor, a mark of a host): operations of
    different keys are independent. `replica` is set if the request went to one replica only. `abandoned_ns` is when
    the client stopped waiting for an operation of unknown outcome."""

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
class Fault:
    """One fault, from the first step of its injection to the last step of its heal. `effect`: the proof that the fault
    had one; `problem`: why there is no proof. Without both, the fault found no target."""

    kind: str
    target: str
    begun_ns: int
    ended_ns: int
    parameters: Mapping[str, Any] = Factory(dict)
    effect: str = ""
    problem: str = ""


@frozen
class Note:
    """Anything else that checkers read: an installed table, an access to the store, a change of leader."""

    kind: str
    at_ns: int
    fields: Mapping[str, Any]


@frozen
class History:
    """A whole history, operations in the order of their calls."""

    operations: tuple[Operation, ...] = ()
    faults: tuple[Fault, ...] = ()
    notes: tuple[Note, ...] = ()

    def span_ns(self) -> tuple[int, int]:
        """From the first to the last instant at which the cluster was live; (0, 0) for an empty history."""
        times = [note.at_ns for note in self.notes if note.kind in {"phase", "process", "replica"}]
        for operation in self.operations:
            times += [operation.called_ns, operation.returned_ns or operation.called_ns]
        return (min(times), max(times)) if times else (0, 0)

    def iter_notes(self, kind: str) -> Iterator[Note]:
        """Notes of one kind, in their order."""
        return (note for note in self.notes if note.kind == kind)

    def group_by_key(self, functions: Iterable[str], kind: str = "") -> dict[str, list[Operation]]:
        """Operations of these functions by key, in the order of their calls. `kind`: the beginning of the keys."""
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
    """Gets each event as a line of text, for people."""
    operations: list[Operation] = Factory(list)
    faults: list[Fault] = Factory(list)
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
        """Record anything else. `at_ns`: when it happened, if not now."""
        self._notes.append(Note(kind, self.now_ns() if at_ns is None else at_ns, fields))
        self._notify(kind, *(f"{name}={value}" for name, value in fields.items()))

    def _notify(self, kind: str, *what: object) -> None:
        if self.listener is not None:
            self.listener(f"{kind} {' '.join(map(str, what))}")

    def history(self) -> History:
        """The history recorded so far."""
        return History(tuple(self.operations), tuple(self.faults), tuple(self._notes))

    def digest(self) -> str:
        """A digest of everything that was recorded."""
        hashed = hashlib.blake2b(digest_size=8)
        for event in (*self.operations, *self.faults, *self._notes):
            hashed.update(repr(event).encode())
        return hashed.hexdigest()


def save(history: History, path: Path) -> None:
    """Write a history into a file that `load` reads."""
    path.write_bytes(msgspec.json.encode(history))


def load(path: Path) -> History:
    """Read a history from a file. Raises HistoryError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=History)
    except (OSError, msgspec.DecodeError) as error:
        raise HistoryError(f"{path}: {error}") from None
