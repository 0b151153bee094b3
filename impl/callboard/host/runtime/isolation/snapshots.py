"""The copies of the state that readers get, and the checks that find out who has changed one.

The problem. A change of a snapshot is never stored, so the code that has made the change must fail. Otherwise it would
report a success for a change that is lost. That code need not be the reader that got the snapshot.

An example. An interleaving method builds an index, `self.by_id = {each.id: each for each in self.orders}`. Those orders
belong to the method's snapshot. Later, the writer runs `self.by_id[7].is_paid = True`, and so changes the snapshot
instead of the state.

The rule. `SnapshotChecks` tracks the snapshots to which code may still refer. It encodes them before each result, and
whenever the running code changes from one reader to another, or between a reader and the writer. The *suspects* are the
readers, or the writer, that have run since the previous check. If an encoding differs from the last one, the suspects
are blamed. In the example, the only suspect is the writer.

What does not work:

* Checking a snapshot only for its own reader. In the example, that reader has ended, and has done nothing wrong.
* Tracking every snapshot forever. Each check would take ever longer. A snapshot is dropped once nothing refers to its
  objects, and beyond `CHECKED_MAX`, only those stay that a write is most likely to reach.
"""

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from attrs import define, field

from callboard.host.actor.state import PersistentAttribute, StateError
from callboard.host.execution.scope import Scope
from callboard.host.runtime.isolation.references import USES_BEFORE_COUNT, is_held, is_kept_by
from callboard.host.serialization.immutable import is_immutable
from callboard.host.serialization.unknown_fields import UnknownFields

CHECKED_MAX = 4
"""How many snapshots are checked after a step of any code. A reader's own ones are also checked after its steps."""


def make_read_only_error(attribute: PersistentAttribute) -> StateError:
    """Build the error for a change by a reader."""
    return StateError(
        f"{attribute.declared.name} of {attribute.key} was changed by an interleaving method or a background task, "
        "which can only read it, so the change was not stored: make it in a method without `interleave=True` or "
        "`read_only=True`, which a task can call through `self.context.actor(...)`"
    )


@define(eq=False)
class Snapshot:
    """A savepoint's value, in objects of its own."""

    source: bytes | None
    """What it was decoded from. Compared by identity."""
    value: Any
    unknown: UnknownFields | None
    """Fields that only other releases of the actor's class have. The reader's results and calls pass them on."""
    _fingerprint: Callable[[Any], object]
    """Returns something that changes with the value."""
    _last: object
    """The fingerprint at the last check."""
    users: int = field(init=False, default=0)
    """How many subscriptions have shared it."""
    idle_checks: int = field(init=False, default=1)
    """How often it was checked since a reader last got it from the attribute."""
    is_free: bool = field(init=False, default=False)
    """Nothing else refers to its objects, so it cannot change until a reader gets it again."""
    was_changed: bool = field(init=False, default=False)
    """A check has found a change."""

    @classmethod
    def take(cls, attribute: PersistentAttribute, source: bytes | None) -> Snapshot:
        """Decode a savepoint again."""
        declared = attribute.declared
        value = declared.decode(source)
        unknown = declared.find_unknown_fields(value, source) or None
        if declared.may_be_immutable and is_immutable(value):
            return cls(source, value, unknown, lambda _: None, None)
        return cls(source, value, unknown, declared.fingerprint, (declared.encode(value), None))

    def find_new_change(self) -> bool:
        """Return whether the value has changed since the last check."""
        self.idle_checks += 1
        if (fingerprint := self._fingerprint(self.value)) == self._last:
            return False
        self._last, self.was_changed = fingerprint, True
        return True

    def becomes_free(self) -> bool:
        """Right after a check, update and return `is_free`. Counting references is slow, so it gets ever rarer."""
        if self.idle_checks >= USES_BEFORE_COUNT and self.idle_checks.bit_count() == 1:
            self.is_free = not is_held(self)
        return self.is_free


@define(eq=False)
class SnapshotChecks:
    """The snapshots of one activation that code may still refer to. As a suspect, None stands for the writer.

    Invariant: only the suspects can have changed a tracked snapshot since its last check.
    """

    _tracked: dict[Snapshot, None] = field(init=False, factory=dict)
    """Oldest first."""
    _suspects: dict[Scope | None, None] = field(init=False, factory=dict)
    current: WeakKeyDictionary[Scope, Snapshot] = field(init=False, factory=WeakKeyDictionary)
    """For a reader, the snapshot that it has read last."""
    outdated: WeakKeyDictionary[Scope, Snapshot] = field(init=False, factory=WeakKeyDictionary)
    """For a reader, an outdated snapshot to which its variables may refer: the oldest, since later ones are brief."""
    blamed: WeakKeyDictionary[Scope, bool] = field(init=False, factory=WeakKeyDictionary)
    """The readers that have changed a snapshot or seen a changed one, each with whether another may be at fault."""
    is_writer_blamed: bool = field(init=False, default=False)
    may_share: bool = field(init=False, default=True)
    """Subscriptions share a snapshot and their checks. False once one has failed, so that it next fails alone."""
    checks: int = field(init=False, default=0)
    writer_resumptions: int = field(init=False, default=0)
    """How often a writer has taken over from other code."""

    def track(self, snapshot: Snapshot | None) -> None:
        """Check a snapshot after the steps of any code, unless nothing refers to it."""
        if snapshot is not None and not snapshot.is_free:
            self._tracked[snapshot] = None

    def list_used(self, scope: Scope) -> list[Snapshot]:
        """Return the snapshots to which a reader's variables may refer."""
        return [each for each in (self.current.get(scope), self.outdated.get(scope)) if each and not each.is_free]

    def can_reach_any(self, scope: Scope) -> bool:
        """Return whether a reader can have changed a snapshot."""
        return bool(self._tracked or self.list_used(scope))

    def is_suspect(self, scope: Scope) -> bool:
        """Return whether the next check covers a reader."""
        return scope in self._suspects

    def begin_step(self, scope: Scope | None) -> None:
        """Record that a reader or the writer runs, and first check what other code has done."""
        if scope not in self._suspects:
            if self._suspects and not (self._shares(scope) and self._shares(next(iter(self._suspects)))):
                self._check()
            self._suspects[scope] = None
            self.writer_resumptions += scope is None

    def _shares(self, scope: Scope | None) -> bool:
        return scope is not None and scope.is_subscription and scope.is_open and self.may_share

    def check(self, scope: Scope | None) -> None:
        """Check the running code, which stays a suspect for the rest of its step."""
        self._suspects[scope] = None
        self._check()
        self._suspects[scope] = None

    def acquit(self, scope: Scope) -> None:
        """Record that none of a reader's code has run since `check`."""
        self._suspects.pop(scope, None)

    def check_ended(self, scope: Scope) -> None:
        """Check the last steps of a reader. Its snapshots may be in a cache now."""
        if scope in self._suspects:
            self._check()
        for each in self.list_used(scope):
            self.track(each)

    def _check(self) -> None:
        suspects, self._suspects = self._suspects, {}
        self.checks += 1
        reachable = self._tracked | {each: None for scope in suspects if scope for each in self.list_used(scope)}
        changed = [each for each in reachable if each.find_new_change()]
        for each in reachable:
            if each.becomes_free():
                self._tracked.pop(each, None)
        if changed:
            self.is_writer_blamed |= None in suspects
            for scope in filter(None, suspects):
                self.blamed.setdefault(scope, len(suspects) > 1)

    def begin_writer(self) -> None:
        """Like `begin_step`, for a method that must not fail for what an earlier one has done."""
        if self._suspects:
            self._check()
        self._suspects[None], self.is_writer_blamed = None, False
        self.writer_resumptions += 1

    def is_crowded(self) -> bool:
        """Return whether `prune` is due."""
        return len(self._tracked) > CHECKED_MAX

    def check_again(self) -> None:
        """Check the suspects, which may be in the middle of a step."""
        suspects = self._suspects
        self._check()
        self._suspects = suspects

    def prune(self, actor: object, used: set[Snapshot | None]) -> bool:
        """Right after a check, forget the snapshots that a write is least likely to reach.

        Args:
            actor: The actor's instance.
            used: The snapshots of the running readers.

        Returns:
            Whether the actor's ordinary attributes lead to a snapshot.
        """
        for each in self._tracked:
            each.is_free = not is_held(each)
        held = [each for each in self._tracked if not each.is_free]
        kept = [each for each in held if is_kept_by(actor, each)]
        # A global cache has the oldest or the newest of those without a reader, depending on whether it is refreshed.
        left = [each for each in held if each not in used]
        likeliest = list(dict.fromkeys([*kept, *left[:1], *left[-1:], *reversed(held)]))[: CHECKED_MAX - 1]
        self._tracked = {each: None for each in held if each in likeliest}
        return bool(kept)
