"""Finds the changes of readers' snapshots, and the code that has made them.

No change of a snapshot is stored, so its author must not get a result. That need not be the reader that borrowed the
snapshot: any code can reach it through an attribute or a cache. So the snapshots are encoded before each result, and
whenever other code takes over. A change then belongs to the *suspects*, which have run since the previous check.
"""

from weakref import WeakKeyDictionary

from attrs import define, field

from callboard.host.actor.references import is_held, is_kept_by
from callboard.host.actor.scope import Scope
from callboard.host.actor.snapshots import Snapshot

LENT_MAX = 4
"""How many snapshots are checked after a step of any code. A reader's own ones are also checked after its steps."""


@define(eq=False)
class Loans:
    """The snapshots of one activation that code may still refer to. As a suspect, None stands for the writer."""

    _lent: dict[Snapshot, None] = field(init=False, factory=dict)
    """Oldest first."""
    _suspects: dict[Scope | None, None] = field(init=False, factory=dict)
    formers: WeakKeyDictionary[Scope, Snapshot] = field(init=False, factory=WeakKeyDictionary)
    """For a reader, an outdated snapshot to which its variables may refer: the oldest, since later ones are brief."""
    blamed: WeakKeyDictionary[Scope, bool] = field(init=False, factory=WeakKeyDictionary)
    """The readers that have changed a snapshot or seen a changed one, each with whether another may be at fault."""
    is_writer_blamed: bool = field(init=False, default=False)
    may_share: bool = field(init=False, default=True)
    """Subscriptions share a snapshot and their checks. False once one has failed, so that it next fails alone."""
    checks: int = field(init=False, default=0)
    writer_resumptions: int = field(init=False, default=0)
    """How often a writer has taken over from other code."""

    def lend(self, snapshot: Snapshot | None) -> None:
        """Check a snapshot after the steps of any code, unless nothing refers to it."""
        if snapshot is not None and not snapshot.is_free:
            self._lent[snapshot] = None

    def list_used(self, scope: Scope) -> list[Snapshot]:
        """Return the snapshots to which a reader's variables may refer."""
        return [each for each in (scope.snapshot, self.formers.get(scope)) if each and not each.is_free]

    def can_reach_any(self, scope: Scope) -> bool:
        """Return whether a reader can have changed a snapshot."""
        return bool(self._lent or self.list_used(scope))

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
            self.lend(each)

    def _check(self) -> None:
        suspects, self._suspects = self._suspects, {}
        self.checks += 1
        reachable = self._lent | {each: None for scope in suspects if scope for each in self.list_used(scope)}
        changed = [each for each in reachable if each.find_new_change()]
        for each in reachable:
            if each.becomes_free():
                self._lent.pop(each, None)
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
        return len(self._lent) > LENT_MAX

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
        for each in self._lent:
            each.is_free = not is_held(each)
        held = [each for each in self._lent if not each.is_free]
        kept = [each for each in held if is_kept_by(actor, each)]
        # A global cache has the oldest or the newest of those without a reader, depending on whether it is refreshed.
        left = [each for each in held if each not in used]
        likeliest = list(dict.fromkeys([*kept, *left[:1], *left[-1:], *reversed(held)]))[: LENT_MAX - 1]
        self._lent = {each: None for each in held if each in likeliest}
        return bool(kept)
