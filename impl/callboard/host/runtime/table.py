"""The host's activations: creation, lookup, removal and idle eviction."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextvars import copy_context

from callboard.core.hosts.host_events import HeldGrant
from callboard.core.hosts.messages import SlotRun
from callboard.host.actor.base import ActorContext
from callboard.host.actor.definition import ActorType
from callboard.host.actor.state import check_declared_in_class
from callboard.host.actor.turn import Turn
from callboard.host.common.errors import ActivationFailedError, BusyError, NotOwnerError
from callboard.host.common.limits import RuntimeLimits, Stats
from callboard.host.runtime.activation import STAYING, Activation, ActivationEndedError
from callboard.host.runtime.admission import iter_slots
from callboard.host.runtime.failures import TurnFailures
from callboard.host.stores.base import ActorKey
from callboard.system import Clock


class ActivationTable:
    """Indexes activations by actor and by slot.

    Args:
        create_context: Returns the `context` of a new activation's actor.
        on_idle: Called with an activation that has exceeded its idle timeout.
        on_removed: Called after an activation has left the table.
    """

    def __init__(
        self,
        *,
        namespace: str,
        clock: Clock,
        limits: RuntimeLimits,
        stats: Stats,
        failures: TurnFailures,
        create_context: Callable[[Activation], ActorContext],
        on_idle: Callable[[Activation], None],
        on_removed: Callable[[Activation], None],
    ) -> None:
        self._namespace = namespace
        self._clock = clock
        self._limits = limits
        self._stats = stats
        self._failures = failures
        self._create_context = create_context
        self._on_idle = on_idle
        self._on_removed = on_removed
        self._variables = copy_context()
        """The context variables (`contextvars`) of the program that started the host. Turns begin with these, and not
        with those of the caller, which may be in another process."""
        self._activations: dict[tuple[str, str], Activation] = {}
        self._late_writers: dict[ActorKey, None] = {}
        """Actors whose last activation ended with a save that may still arrive: the newest `activations_max`."""
        self._by_slot: dict[tuple[str, int], dict[Activation, None]] = {}
        self.is_closed = False
        self._idle_check: asyncio.TimerHandle | None = None

    def capture_variables(self) -> None:
        """Give new activations the context variables of the calling task."""
        self._variables = copy_context()

    def __len__(self) -> int:
        return len(self._activations)

    def __iter__(self) -> Iterator[Activation]:
        return iter(self._activations.values())

    def get(self, actor_type: str, actor_id: str) -> Activation | None:
        """Return the actor's activation, if it has one."""
        return self._activations.get((actor_type, actor_id))

    def list_in(self, runs: Iterable[SlotRun]) -> list[Activation]:
        """Return the activations in these slots."""
        return [activation for key in iter_slots(runs) for activation in self._by_slot.get(key, ())]

    def list_under(self, grant: HeldGrant) -> list[Activation]:
        """Return the activations that were created under this grant."""
        return [each for each in self._by_slot.get((grant.actor_type, grant.slot), ()) if each.grant is grant]

    def pop_late_write(self, key: ActorKey) -> bool:
        """Return whether a commit of the actor's previous activation may still arrive. The caller must resolve it."""
        found = key in self._late_writers
        self._late_writers.pop(key, None)
        return found

    def get_or_create(self, kind: ActorType, actor_id: str, slot: int, grant: HeldGrant) -> Activation:
        """The actor's activation under this right, made if there is none. It may be about to end."""
        activation = self._activations.get((kind.name, actor_id))
        if activation is None:
            return self._create(kind, actor_id, slot, grant)
        if activation.grant is not grant:
            raise NotOwnerError(f"{activation.name} has moved away and back, and still ends its last turn")
        return activation

    def _create(self, kind: ActorType, actor_id: str, slot: int, grant: HeldGrant) -> Activation:
        if len(self._activations) >= self._limits.activations_max:
            raise BusyError(f"this host has {len(self._activations)} activations, the most allowed")
        key = ActorKey(self._namespace, kind.name, actor_id)
        failed, variables = None, self._variables.copy()
        try:
            actor = variables.run(kind.actor_class)
            check_declared_in_class(actor)
        except BaseException as error:  # noqa: BLE001  # `convert` raises it again if the turn was ended from outside
            failed = self._failures.convert(ActivationFailedError, Turn(key, "__init__"), error)
        if failed is not None:
            raise failed
        stats = self._stats.types[kind.name]
        activation = Activation(key, slot, grant, kind, actor, stats, self._clock.now_ms(), variables)
        activation.actor.context = self._create_context(activation)
        self._activations[kind.name, actor_id] = activation
        self._by_slot.setdefault((kind.name, slot), {})[activation] = None
        stats.active += 1
        self._schedule_idle_check(kind.actor_class.idle_timeout_ms)
        return activation

    def reject_waiting(self, activation: Activation) -> None:
        """Fail the calls in the mailbox, so that their callers retry at the actor's new owner."""
        text = f"{activation.key} is being deactivated: {activation.closing}"
        activation.reject_waiting(NotOwnerError(text))

    def remove(self, activation: Activation) -> None:
        """Mark an activation as ended, fail its queued calls, and drop it. Idempotent."""
        if activation.closed.is_set():
            return
        activation.closed.set()
        activation.ready.set()
        activation.cancel_timers()
        activation.cancel_tasks()
        if activation.closing in STAYING:
            text = f"{activation.key} was deactivated: {activation.closing}"
            activation.reject_waiting(ActivationEndedError(text))
        self.reject_waiting(activation)
        key, place = activation.key, (activation.key.actor_type, activation.slot)
        self._activations.pop((key.actor_type, key.actor_id), None)
        if activation.transaction.in_doubt:
            self._late_writers[key] = None
            if len(self._late_writers) > self._limits.activations_max:
                del self._late_writers[next(iter(self._late_writers))]
        activation.stats.active -= 1
        reason = activation.closing.value if activation.closing is not None else ""
        self._stats.deactivations[reason] = self._stats.deactivations.get(reason, 0) + 1
        here = self._by_slot.get(place, {})
        here.pop(activation, None)
        if not here:
            self._by_slot.pop(place, None)
        self._on_removed(activation)

    def _schedule_idle_check(self, in_ms: int) -> None:
        """Plan to look for idle activations in `in_ms`, unless an earlier look is planned."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + max(in_ms, self._limits.idle_check_ms) / 1000
        if self.is_closed or (self._idle_check is not None and self._idle_check.when() <= due_s):
            return
        if self._idle_check is not None:
            self._idle_check.cancel()
        self._idle_check = loop.call_at(due_s, self._close_idle)

    def _close_idle(self) -> None:
        self._idle_check = None
        now, left_ms = self._clock.now_ms(), []
        for activation in list(self._activations.values()):
            timeout_ms = activation.kind.actor_class.idle_timeout_ms
            if now < activation.last_used_ms + timeout_ms:
                left_ms.append(activation.last_used_ms + timeout_ms - now)
            elif activation.running is None and not activation.beside:
                self._on_idle(activation)
            else:  # a long turn or stream, which must not cause a look through all activations every few seconds
                left_ms.append(timeout_ms)
        if left_ms:
            self._schedule_idle_check(min(left_ms))

    def close(self) -> None:
        """Stop idle eviction, and mark the table as closed to new calls. Idempotent."""
        self.is_closed = True
        if self._idle_check is not None:
            self._idle_check.cancel()
