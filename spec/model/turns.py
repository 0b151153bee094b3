"""Atomic turns: what the turns of one actor leave in the state store.

A turn works on a private copy of the actor's record. A commit replaces the stored record with that copy; a failure
discards the copy. A commit without a response has happened entirely or not at all, and the next turn finds out which.

Turns of a batch run one after another on the same copy, and share one commit. A turn that fails there returns the copy
to where that turn began. Every reply of the batch, including an exception, acknowledges the commit.

Overlapping turns share one copy. Any of them commits it, and a failure discards it only if no other turn is running.

Left out: the attempt counters of reminders.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class Record:
    """An actor's state, and the name and payload of each of its reminders. A deleted actor has the default record."""

    state: int = 0
    reminders: frozenset[tuple[str, int]] = frozenset()


@dataclass
class Actor:
    """An actor with the records that the store may hold (`possible`) and its turn's working `copy`."""

    possible: set[Record] = field(default_factory=lambda: {Record()})
    copy: Record = Record()
    savepoint: Record = Record()

    def begin(self, seen: Record) -> None:
        """Begin a turn. What it sees is final: no earlier commit can take effect afterwards."""
        self.possible, self.copy, self.savepoint = {seen}, seen, seen

    def stage(self) -> None:
        """End a turn of a batch successfully. The store does not change."""
        self.savepoint = self.copy

    def roll_back(self) -> None:
        """End a turn of a batch with a failure."""
        self.copy = self.savepoint

    def write(self, state: int) -> None:
        """Change the state."""
        self.copy = replace(self.copy, state=state)

    def remind(self, name: str, payload: int) -> None:
        """Set or replace a reminder."""
        self.cancel(name)
        self.copy = replace(self.copy, reminders=self.copy.reminders | {(name, payload)})

    def cancel(self, name: str) -> None:
        """Cancel a reminder, or complete the one that the turn has handled."""
        self.copy = replace(self.copy, reminders=frozenset(each for each in self.copy.reminders if each[0] != name))

    def delete(self) -> None:
        """Delete the state and all reminders."""
        self.copy = Record()

    def commit(self, *, acknowledged: bool) -> None:
        """Commit, during the turn, at its end, or at the end of its batch."""
        self.possible = {self.copy} if acknowledged else self.possible | {self.copy}


def TurnsAreAtomic(actor: Actor, found: Record) -> bool:
    """Check that a record results from whole commits and includes every acknowledged one."""
    return found in actor.possible
