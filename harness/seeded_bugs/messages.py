"""Seeded bugs in durable messages."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from callboard.host import Commit
from callboard.host.actor.turn import get_current_turn
from callboard.host.runtime.context import transaction
from callboard.host.runtime.context.transaction import ActivationTransaction
from callboard.host.stores.messages import number_row
from harness.seeded_bugs.actors import skip_abandon_in
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("MessagesApplyOnce", needs=Scope.CLUSTER)
def messages_of_a_turn_are_reversed(patched: pytest.MonkeyPatch) -> None:
    """The messages of one commit are delivered last to first."""
    patched.setattr(transaction, "number_row", lambda row, version, index: number_row(row, version, 999 - index))


@bug("MessagesApplyOnce", needs=Scope.CLUSTER)
def rollbacks_keep_messages(patched: pytest.MonkeyPatch) -> None:
    """The next commit stores the messages of a turn that was rolled back."""
    original = ActivationTransaction._reset_attribute

    def reset_attribute(self: ActivationTransaction) -> None:
        outbox = self._outbox
        original(self)
        self._outbox = outbox

    patched.setattr(ActivationTransaction, "_reset_attribute", reset_attribute)


@bug("MessagesApplyOnce", "MessagesArrive", needs=Scope.CLUSTER)
def messages_cannot_send_messages(patched: pytest.MonkeyPatch) -> None:
    """A commit that deletes a message loses the messages that it should store."""
    original = ActivationTransaction._add_messages

    def add_messages(self: ActivationTransaction, *arguments: Any) -> Commit:
        if self._received is not None:
            self._outbox = ()
        return original(self, *arguments)

    patched.setattr(ActivationTransaction, "_add_messages", add_messages)


@bug("MessagesApplyOnce", needs=Scope.CLUSTER)
def unconfirmed_messages_are_written_again(patched: pytest.MonkeyPatch) -> None:
    """After a commit whose response was lost, an overlapping turn stores its messages again."""
    skip_abandon_in(patched, "_write")


@bug("MessagesApplyOnce", needs=Scope.CLUSTER)
def only_its_own_turn_deletes_a_message(patched: pytest.MonkeyPatch) -> None:
    """An overlapping turn saves the changes of a message's method, and leaves the message in the store."""
    original = ActivationTransaction._add_messages

    def add_messages(self: ActivationTransaction, *arguments: Any) -> Commit:
        commit = original(self, *arguments)
        return commit if get_current_turn() is self._activation.running else evolve(commit, delivered=None)

    patched.setattr(ActivationTransaction, "_add_messages", add_messages)
