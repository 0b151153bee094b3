"""Seeded bugs in entries."""

from __future__ import annotations

import pytest
from attrs import evolve

from callboard.host.runtime.context import writer
from callboard.host.runtime.context.changes import Changes, Savepoint
from callboard.host.runtime.context.writer import Writer
from callboard.host.stores.entries import EntryRange
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("EntriesFollowState", needs=Scope.CLUSTER)
def rollbacks_keep_entries(patched: pytest.MonkeyPatch) -> None:
    """The next commit stores the entries of a turn that was rolled back."""
    original = Changes.roll_back

    def roll_back(self: Changes) -> None:
        entries = self.entries
        original(self)
        self.entries = entries

    patched.setattr(Changes, "roll_back", roll_back)


@bug("EntriesFollowState", needs=Scope.CLUSTER)
def merges_drop_entries(patched: pytest.MonkeyPatch) -> None:
    """If savepoints share a commit, it stores only the entries of the last."""
    original = Savepoint.merge
    patched.setattr(Savepoint, "merge", lambda self, later: original(evolve(self, entries={}), later))


@bug("EntriesFollowState", needs=Scope.CLUSTER)
def reads_ignore_savepoints(patched: pytest.MonkeyPatch) -> None:
    """A read misses the changes of a turn that waits for its commit."""

    def list_changes(self: Writer, wanted: EntryRange) -> dict[bytes, bytes | None]:
        return {key: value for key, value in self._changes.entries.items() if wanted.first <= key < wanted.end}

    patched.setattr(Writer, "_list_entry_changes", list_changes)


@bug("EntriesFollowState", needs=Scope.CLUSTER)
def deleted_entries_shorten_pages(patched: pytest.MonkeyPatch) -> None:
    """An entry whose deletion is not stored yet counts toward the limit of a scan."""
    patched.setattr(writer, "evolve", lambda wanted, **_: wanted)
    patched.setattr(writer, "_is_complete", lambda *_: True)
