"""Seeded bugs in the rule of turns: one writer, its readers, and commits that fail."""

import asyncio
from typing import Any

import pytest
from attrs import evolve

from callboard.host import Commit
from callboard.host.actor.scope import Scope as TurnScope
from callboard.host.runtime.transactions import committer, writers
from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.readers import Readers
from callboard.host.runtime.transactions.savepoints import merge
from callboard.host.runtime.transactions.transaction import Transaction
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("ReadersSeeSavepoints", needs=Scope.CLUSTER)
def readers_see_unsaved_changes(patched: pytest.MonkeyPatch) -> None:
    """Interleaving methods, subscriptions and tasks read what the running method has changed so far."""
    original = Transaction._use_state

    def use_state(self: Transaction, scope: TurnScope | None, assigns: bool) -> Any:
        value = original(self, scope, assigns)
        return value if self._attribute is None or not self._writers.methods else self._attribute.value

    patched.setattr(Transaction, "_use_state", use_state)


@bug("SeenIsStored", needs=Scope.CLUSTER)
def readers_may_write(patched: pytest.MonkeyPatch) -> None:
    """An interleaving method changes its copy of the state, and its call succeeds."""
    patched.setattr(Readers, "check_result", lambda *_: asyncio.sleep(0))


@bug("SeenIsStored", needs=Scope.CLUSTER)
def readers_reply_before_the_commit(patched: pytest.MonkeyPatch) -> None:
    """A reader's result shows a savepoint that is not stored yet."""
    patched.setattr(Transaction, "_wait_for_latest", lambda _: asyncio.sleep(0))


@bug("SeenIsStored", needs=Scope.CLUSTER)
def pipelined_exceptions_precede_the_commit(patched: pytest.MonkeyPatch) -> None:
    """A pipelined method's exception shows a savepoint that is not stored yet."""
    patched.setattr(Transaction, "_confirm_exception", lambda *_: asyncio.sleep(0))


@bug("EntriesFollowState", needs=Scope.CLUSTER)
def shared_commits_lose_entries(patched: pytest.MonkeyPatch) -> None:
    """A commit of several savepoints has only the entries of the last."""
    patched.setattr(committer, "merge", lambda group: evolve(merge(group), entries=group[-1].entries))


@bug("FailedTurnsLeaveNothing", needs=Scope.CLUSTER)
def failed_methods_keep_their_changes(patched: pytest.MonkeyPatch) -> None:
    """The next method stores the state that a failed one has left."""
    patched.setattr(writers.Writers, "_roll_back", lambda _: None)
    patched.setattr(Transaction, "verify", lambda _: None)


@bug("SeenIsStored", needs=Scope.CLUSTER)
def undone_objects_stay_in_use(patched: pytest.MonkeyPatch) -> None:
    """An activation continues although an attribute refers to a state that a rollback has replaced."""
    patched.setattr(writers, "is_held", lambda *_: False)


@bug("TurnsAreAtomic", needs=Scope.CLUSTER)
def late_commits_are_not_shut_out(patched: pytest.MonkeyPatch) -> None:
    """An activation loads its state, and a commit of the previous one arrives afterwards."""
    patched.setattr(Committer, "_raise_version", Committer._load)


@bug("DeletionIsFinal", needs=Scope.CLUSTER)
def activations_outlive_deletions(patched: pytest.MonkeyPatch) -> None:
    """After a deletion, the next method stores the former state again."""
    original = Committer._confirm

    def confirm(self: Committer, commit: Commit, *arguments: Any) -> None:
        original(self, evolve(commit, delete=False), *arguments)

    patched.setattr(Committer, "_confirm", confirm)
