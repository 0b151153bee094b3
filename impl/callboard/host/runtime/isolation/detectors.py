"""Catches code that changes the writer's objects without being the writer.

The problem. The persistent attribute gives such code a snapshot, but an index, an argument or a variable may still lead
it to the writer's objects. For example, a method passes `self.cart.items` to a task, which appends to that list after
the method has returned.

The rule. A *detector* encodes the attribute before and after each step of such code. No other code runs during a step,
so if the two encodings differ, this code has made the change. The code then fails, and the activation ends.

What does not work. Comparing only before the next writer would find the change, but not the code that has made it, and
that code may have reported a success by then. And two encodings for each step of each subscription would cost too much,
so all subscriptions share one detector.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, override

from attrs import define, field

from callboard.host.actor.state import PersistentAttribute, StateError
from callboard.host.common.errors import OutcomeUnknownError
from callboard.host.execution.scope import Scope, get_own_scope
from callboard.host.execution.turn import Turn, get_current_turn
from callboard.host.runtime.isolation.frames import list_variables
from callboard.host.runtime.isolation.readers import Readers
from callboard.host.runtime.isolation.references import USES_BEFORE_COUNT, can_reach, is_held, is_kept_by
from callboard.host.runtime.isolation.snapshots import SnapshotChecks, make_read_only_error
from callboard.host.runtime.transactions.writers import Writers

_CHANGED = "other code has changed the state while this method was running"


@define(eq=False)
class Detectors:
    """What the detectors of one activation share.

    Invariant: between `record` and its comparison, only the watched code runs, so any change is that code's.
    """

    attribute: PersistentAttribute
    writers: Writers
    snapshots: SnapshotChecks | None = field(init=False, default=None)
    """Set once there are readers."""
    due_check: Callable[[], None] | None = field(init=False, default=None)
    """Looks for a change by subscriptions. It must precede the next step of any other code."""
    writers_begun: int = field(init=False, default=0)
    _idle_steps: int | None = field(init=False, default=0)
    """The watched steps since the writer last ran. None once a count has shown that no other code has its objects."""

    def record(self) -> Callable[[], bool]:
        """Return a function that tells whether the writer's objects, or undone ones, have changed since this call."""
        fingerprint = self.attribute.fingerprint
        before = [(each, fingerprint(each)) for each in (self.attribute.cell, *self.writers.undone)]
        return lambda: any(fingerprint(each) != encoded for each, encoded in before)

    def may_be_reached(self) -> bool:
        """Return False if a step cannot reach the writer's objects. Between writers, repeated calls find that out."""
        if self.writers.methods or self.writers.undone:
            return True
        if self._idle_steps is not None:
            self._idle_steps += 1
            if self._idle_steps == USES_BEFORE_COUNT and not (is_held(self.attribute) or self.attribute.is_modified()):
                self._idle_steps = None
        return self._idle_steps is not None

    def begin_writer(self) -> bool:
        """Finish the checks of earlier code, and return whether the value differs from the latest savepoint."""
        if self.due_check is not None:
            self.due_check()
        self.writers_begun += 1
        if self.snapshots is not None:
            self.snapshots.begin_writer()
        steps, self._idle_steps = self._idle_steps, 0
        return steps is not None and not self.writers.committer.is_broken and self.attribute.was_changed_outside()

    def cover_methods(self) -> None:
        """Watch the further steps of the running method and its reentrant calls, because other code overlaps them."""
        for scope, turn in self.writers.methods.items():
            turn.detector = turn.detector or Detector(self, scope)

    def announce_step(self, scope: Scope) -> None:
        """Tell `snapshots` whose step begins. After a reader's step, it must also learn of the writer's next one."""
        if self.snapshots is None:
            return
        if scope in self.writers.methods:
            self.snapshots.begin_step(None)
        else:
            self.snapshots.begin_step(scope)
            self.cover_methods()


@define(eq=False)
class Detector:
    """Implements `StepObserver` for an interleaving method, or for a method that other code overlaps."""

    _detectors: Detectors
    _scope: Scope
    _has_changed: Callable[[], bool] | None = field(init=False, default=None)

    def begin_step(self) -> None:
        """Record the value, unless the step may change it, or cannot reach it."""
        detectors, scope = self._detectors, self._scope
        if detectors.due_check is not None:
            detectors.due_check()
        detectors.announce_step(scope)
        if not (scope in detectors.writers.methods and detectors.writers.claim(scope)) and detectors.may_be_reached():
            self._has_changed = detectors.record()

    def end_step(self) -> None:
        """If the value has changed since `begin_step`, fail the scope, and end the activation."""
        if self._has_written():
            self._fail()

    def _has_written(self) -> bool:
        has_changed, self._has_changed = self._has_changed, None
        return has_changed is not None and not self._scope.writes and has_changed()

    def _fail(self) -> None:
        scope, writers, error = self._scope, self._detectors.writers, make_read_only_error(self._detectors.attribute)
        writers.revoke(scope, StateError(writers.describe_cycle()) if scope in writers.methods else error)
        writers.abort(_CHANGED)


@define(eq=False)
class TaskDetector(Detector):
    """Implements `StepObserver` for a task, which is a reader once the turn that has started it has ended."""

    _get_readers: Callable[[], Readers]
    _library_work: Coroutine[Any, Any, Any] | None
    """The coroutine of a library's task, until its first step as a reader decides whether it `is_harmless`."""
    is_harmless: bool = field(init=False, default=False)
    """It is a library's, and cannot reach the state."""
    task: asyncio.Task[Any] | None = field(init=False, default=None)
    """Set if the detector runs outside the task."""

    @override
    def begin_step(self) -> None:
        if self._scope.is_open:
            self._detectors.announce_step(self._scope)
            return
        if (work := self._library_work) is not None:
            self._library_work, state = None, self._detectors.attribute
            self.is_harmless = state.actor is None or not can_reach(list_variables(work), state.actor, state)
        if not self.is_harmless:
            super().begin_step()

    @override
    def end_step(self) -> None:
        if self.is_harmless or self._scope.is_open:
            return
        readers, task = self._get_readers(), self.task or asyncio.current_task()
        if self._has_written():
            readers.fail_task(self._scope, task)
            self._fail()
        else:
            readers.check_task(self._scope, task)


@define(eq=False)
class SharedDetector:
    """Implements `StepObserver` for all subscriptions of an activation, from their first result on.

    There may be hundreds, so they are watched only while something refers to the writer's objects, and those that run
    in one iteration of the event loop share their two encodings.
    """

    _detectors: Detectors
    suspects: dict[Scope, Turn | None] = field(init=False, factory=dict)
    """The subscriptions that have run since the last check."""
    _counted: tuple[int, bool] | None = field(init=False, default=None)
    """How many writers had ended at the last call of `is_held`, and its result."""
    _searched_at: int = field(init=False, default=-1)
    """The `writer_resumptions` at the last search of the actor's attributes."""

    def begin_step(self) -> None:
        """Record the value, unless another subscription has just done so, or none can reach it."""
        detectors = self._detectors
        detectors.announce_step(get_own_scope())
        if not self.suspects:
            if not (detectors.writers.undone or self._is_held()):
                return
            has_changed = detectors.record()

            def check() -> None:
                call.cancel()
                self._check(has_changed())

            detectors.due_check, call = check, asyncio.get_running_loop().call_soon(check)
        self.suspects[get_own_scope()] = get_current_turn()

    def end_step(self) -> None:
        """Do nothing, because the check is already due."""

    def _is_held(self) -> bool:
        detectors = self._detectors
        attribute, methods, snapshots = detectors.attribute, detectors.writers.methods, detectors.snapshots
        ended = self._detectors.writers_begun - bool(methods)  # the variables of a running one need not count
        if self._counted is None or self._counted[0] != ended:
            self._counted = ended, is_held(attribute)
        if methods and snapshots and not self._counted[1] and self._searched_at != snapshots.writer_resumptions:
            self._searched_at = snapshots.writer_resumptions  # the running one may have built an index since
            self._counted = ended, is_kept_by(attribute.actor, attribute)
        return self._counted[1]

    def _check(self, has_changed: bool) -> None:
        suspects, self.suspects, self._detectors.due_check = self.suspects, {}, None
        if has_changed:
            writers, error = self._detectors.writers, make_read_only_error(self._detectors.attribute)
            writers.committer.services.warnings.error("a subscription has changed the state", error=str(error))
            for scope, turn in suspects.items():
                if turn is not None:
                    turn.fail(OutcomeUnknownError(f"this subscription or another one is at fault: {error}"))
                writers.revoke(scope, error)
            writers.abort(_CHANGED)
