"""Seeded bugs that show only where two features meet (tests/properties/together)."""

from typing import Any

import pytest

from callboard.host.actor import schemas
from callboard.host.actor.digests import Choices
from callboard.host.actor.turn import Turn
from callboard.host.cleaner import Cleaner
from callboard.host.client.invoker import Invoker
from callboard.host.runtime.context.timers import Timers
from callboard.host.runtime.transactions import committer
from callboard.host.runtime.transactions.receipt_clock import ReceiptClock
from callboard.host.serialization.declaration import MARK
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("CallsApplyOnce", "UnsafeCodeIsRefused", needs=Scope.CLUSTER)
def deliveries_call_without_a_key(patched: pytest.MonkeyPatch) -> None:
    """A message or a reminder may call an idempotent method without a key, so each of its runs generates another."""
    check = Invoker._check_needs_no_key

    def check_only_methods(self: Invoker, turn: Turn, *arguments: Any) -> None:
        if turn.may_repeat:
            check(self, turn, *arguments)

    patched.setattr(Invoker, "_check_needs_no_key", check_only_methods)


@bug("UnsafeCodeIsRefused", needs=Scope.CLUSTER)
def refusals_are_not_reported(patched: pytest.MonkeyPatch) -> None:
    """A test cluster does not learn of an error that only a message or a reminder has seen."""
    patched.setattr(Invoker, "refuse", lambda _self, text: RuntimeError(text))


@bug("AnswersAreTrue", needs=Scope.CLUSTER)
def defaults_count_as_arguments(patched: pytest.MonkeyPatch) -> None:
    """After a deploy has added an optional field, a retry looks like another call with the same key."""
    patched.setattr(Choices, "compute_digest", lambda *_: b"")


@bug("StoredDataKeepsItsMeaning", needs=Scope.CLUSTER)
def pending_messages_are_overlooked(patched: pytest.MonkeyPatch) -> None:
    """A host starts although it would read the arguments of pending messages differently."""

    async def has_messages(*_arguments: object, **_named: object) -> bool:
        return False

    patched.setattr(schemas, "has_messages", has_messages)


@bug("HarmlessReleasesStart", needs=Scope.CLUSTER)
def changed_parameters_are_always_refused(patched: pytest.MonkeyPatch) -> None:
    """A host refuses a changed parameter although no message has it."""

    async def has_messages(*_arguments: object, **_named: object) -> bool:
        return True

    patched.setattr(schemas, "has_messages", has_messages)


@bug("SeenIsStored", needs=Scope.CLUSTER)
def first_byte_identifies_raw_state(patched: pytest.MonkeyPatch) -> None:
    """Raw state that begins like an encoded attribute is saved, and cannot be loaded."""
    patched.setattr(committer, "is_raw", lambda stored: not stored.startswith(MARK))


@bug("CallsApplyOnce", needs=Scope.CLUSTER)
def expiries_follow_a_step_back(patched: pytest.MonkeyPatch) -> None:
    """A receipt's expiry is computed from a wall clock that is behind for a moment."""
    patched.setattr(ReceiptClock, "read_latest_ms", lambda self: self._clock.wall_ms())


@bug("ReceiptsExpire", needs=Scope.CLUSTER)
def hosts_never_clean_up(patched: pytest.MonkeyPatch) -> None:
    """The receipts of idle actors stay in the store."""
    patched.setattr(Cleaner, "start", lambda _self: None)


@bug("TimersFire", needs=Scope.CLUSTER)
def timers_without_delay_are_dropped(patched: pytest.MonkeyPatch) -> None:
    """A timer that is due immediately never runs."""
    start = Timers.start

    def start_later_ones(self: Timers, activation: Any, name: str, callback: Any, due_ms: int, *others: Any) -> None:
        if due_ms:
            start(self, activation, name, callback, due_ms, *others)

    patched.setattr(Timers, "start", start_later_ones)
