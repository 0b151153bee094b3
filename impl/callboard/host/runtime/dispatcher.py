"""Validates incoming calls, finds or waits for the activation that may run them, and submits their turns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from callboard.core.hosts.host_events import HeldGrant, NotAdmitted
from callboard.core.state.slot_records import slot_of
from callboard.host.actor.base import DeactivationReason
from callboard.host.actor.definition import ActorType, Method
from callboard.host.actor.turn import Turn
from callboard.host.common.errors import (
    BadCallError,
    BusyError,
    CallError,
    NotOwnerError,
    NotServedError,
    ReentrancyError,
)
from callboard.host.common.invocation import CHAIN_MAX, Invocation
from callboard.host.common.limits import RuntimeLimits, Stats
from callboard.host.runtime.activation import Activation, ActivationEndedError
from callboard.host.runtime.admission import Admission, Placement
from callboard.host.runtime.early_calls import EarlyCalls
from callboard.host.runtime.executor import TurnExecutor, do_nothing
from callboard.host.runtime.shedding import LoadShedder
from callboard.host.runtime.table import ActivationTable
from callboard.host.stores.base import ID_BYTES_MAX, TYPE_BYTES_MAX
from callboard.system import Clock
from callboard.util.futures import TimeLimit


class Dispatcher:
    """The entry point of all calls to this host's actors, local and remote."""

    def __init__(
        self,
        *,
        clock: Clock,
        kinds: Mapping[str, ActorType],
        limits: RuntimeLimits,
        stats: Stats,
        placement: Placement,
        admission: Admission,
        table: ActivationTable,
        executor: TurnExecutor,
        early: EarlyCalls,
        shedder: LoadShedder,
    ) -> None:
        self._clock = clock
        self._kinds = kinds
        self._limits = limits
        self._stats = stats
        self._placement = placement
        self._admission = admission
        self._table = table
        self._executor = executor
        self._early = early
        self._shedder = shedder

    def screen(self, actor_type: str, actor_id: str, method: str, timeout_ms: int, path: Sequence[str]) -> str | None:
        """Return why an arriving call is shed, or None if it may proceed to `call`.

        This is a separate step because most calls end here under overload: it needs no task, decoding or exception.
        """
        kind = self._kinds.get(actor_type)
        if kind is None or (called := kind.methods.get(method)) is None:
            return None
        return self._shedder.screen(kind, called, self._table.get(actor_type, actor_id), timeout_ms, path)

    async def call(self, call: Invocation) -> bytes:
        """Run a method as a turn.

        The turn is cancelled if the awaiting task is, or at the call's deadline. Each streamed result extends the
        deadline.

        Returns:
            The encoded result.

        Raises:
            CallError: The call failed. Unless `definite` is true, the method may have run.
        """
        ticket = None
        try:
            called = self._resolve_method(call)
            ticket = self._shedder.issue_ticket(call)
            arguments = called.decode_arguments(call.arguments)
            while True:
                activation = self._find_activation(call, called)
                if not isinstance(activation, Activation):
                    activation = await self._wait_for_grant(call, called)
                turn = Turn(activation.key, call.method, call.chain, call.deadline_ms, call.trace_context, ticket)
                body = partial(self._executor.run_method, turn, activation, called, arguments, call)
                try:
                    if called.interleaves:
                        await self._wait_until_activated(activation, call, called)
                    result: bytes = await self._executor.run(activation, turn, body, interleaved=called.interleaves)
                    return result
                except ActivationEndedError:
                    continue
        except CallError as error:
            self._stats.record_failed_call(f"{call.actor_type}.{call.method}", error)
            raise
        finally:
            if ticket is not None:
                ticket.close()

    def _resolve_method(self, call: Invocation) -> Method:
        """Validate a call and return its method. Raises BadCallError or ReentrancyError."""
        if len(call.actor_id) > ID_BYTES_MAX:
            raise BadCallError(f"an actor id has {len(call.actor_id)} characters; the limit is {ID_BYTES_MAX}")
        if len(call.chain.path) > CHAIN_MAX:
            raise ReentrancyError(f"{len(call.chain.path)} turns wait for this call; the limit is {CHAIN_MAX}")
        kind = self._kinds.get(call.actor_type)
        if kind is None:
            raise BadCallError(f"this host has no actor type {call.actor_type[:TYPE_BYTES_MAX]!r}")
        called = kind.methods.get(call.method)
        if called is None:
            raise BadCallError(f"actor type {kind.name} has no method {call.method[:TYPE_BYTES_MAX]!r}")
        if called.streams is not (call.results is not None):
            how = "streams" if called.streams else "does not stream"
            raise BadCallError(f"method {called.name} of actor type {kind.name} {how} its results")
        return called

    def _find_activation(self, call: Invocation, called: Method) -> Activation | NotAdmitted:
        """Return the activation that may run this call now, or the reason to wait for a grant.

        The activation may be new, or about to end. While a moved actor finishes its last turn, its previous host also
        runs the reentrant and interleaved calls, and the calls that those make to the actor.

        Raises:
            NotOwnerError: Another host must run the call.
            NotServedError: This host has stopped.
            ReentrancyError: The actor's `on_deactivate` is waiting for this call.
        """
        if self._table.is_closed:
            raise NotServedError("this host has stopped")
        kind, actor_id, now_ms = call.actor_type, call.actor_id, self._clock.now_ms()
        present = self._table.get(kind, actor_id)
        if present is not None and present.deactivates and present.name in call.chain.path:
            raise ReentrancyError(f"call cycle: on_deactivate of {present.name} is waiting for this call")
        slot = slot_of(kind, actor_id, self._placement.slot_bits) if present is None else present.slot
        admitted = self._admission.admit(kind, slot, now_ms, actor_id)
        if isinstance(admitted, HeldGrant):
            if present is not None and present.grant is admitted:
                return present
            return self._table.get_or_create(self._kinds[kind], actor_id, slot, admitted)
        within = present is not None and present.accepts_during_turn(called, call.chain)
        if present is not None and within and self._admission.admits_within(present, now_ms):
            return present
        if admitted is NotAdmitted.RETAINED and (called.interleaves or f"{kind}/{actor_id}" in call.chain.path):
            former = self._admission.find_retaining_host(kind, slot, actor_id)
            if former is not None:
                raise NotOwnerError(f"{kind}/{actor_id} {admitted.value}", owner=former, at_turn=True)
        if admitted not in {NotAdmitted.NOT_GRANTED, NotAdmitted.NO_LEASE, NotAdmitted.RETAINED}:
            raise NotOwnerError(f"{kind}/{actor_id} {admitted.value}")
        return admitted

    async def _wait_for_grant(self, call: Invocation, called: Method) -> Activation:
        """Return the actor's activation once this host may serve it.

        The wait is bounded because the slot may have moved again. If this host is partitioned, the caller can learn the
        new owner first.

        Raises:
            NotServedError: No grant arrived within `early_wait_ms` or before the deadline.
        """
        kind, slot = call.actor_type, slot_of(call.actor_type, call.actor_id, self._placement.slot_bits)
        now_ms = self._clock.now_ms()
        until_ms = min(call.deadline_ms, now_ms + self._limits.early_wait_ms)
        while isinstance(found := self._find_activation(call, called), NotAdmitted):
            if now_ms >= until_ms:
                raise NotServedError(f"{kind}/{call.actor_id} {found.value}")
            await self._early.wait(kind, slot, until_ms - now_ms)
            now_ms = self._clock.now_ms()
        return found

    async def _wait_until_activated(self, activation: Activation, call: Invocation, called: Method) -> None:
        """Wait until an interleaved method may start, activating the actor if no other call is doing so.

        Raises:
            BusyError: `mailbox_max` interleaved calls are already running.
            ActivationEndedError: The activation ended first. Retry with a new one.
            NotServedError: The deadline passed, or `on_activate` deactivated the actor.
            ReentrancyError: `on_activate` is waiting for this call.
        """
        while not activation.activated or activation.defers(called, call.chain):
            if not activation.activated and activation.is_waited_for_by(call.chain):
                raise ReentrancyError(f"call cycle: on_activate of {activation.name} is waiting for this call")
            if activation.running is None and activation.closing is None:
                turn = Turn(activation.key, "on_activate", call.chain, call.deadline_ms)
                await self._executor.run(activation, turn, do_nothing)
                if activation.closing is DeactivationReason.REQUESTED:  # each further activation would end as well
                    raise NotServedError(f"{activation.name}: on_activate has called deactivate before {call.method}")
                continue
            try:
                async with TimeLimit((call.deadline_ms - self._clock.now_ms()) / 1000):
                    await (activation.closed if activation.activated else activation.ready).wait()
            except TimeoutError:
                why = "was still running its last turns at" if activation.activated else "was not activated before"
                raise NotServedError(f"{activation.name} {why} the deadline") from None
            if activation.closed.is_set():
                raise ActivationEndedError(f"{activation.key} was deactivated")
        if len(activation.interleaved) >= activation.kind.actor_class.mailbox_max:
            raise BusyError(f"{len(activation.interleaved)} interleaved calls are already running in {activation.name}")

    def activate(self, actor_type: str, actor_id: str) -> Activation:
        """Return the actor's activation, for a reminder. Raises CallError if this host may not serve the actor now."""
        now, slot = self._clock.now_ms(), slot_of(actor_type, actor_id, self._placement.slot_bits)
        grant = self._admission.admit(actor_type, slot, now, actor_id)
        if not isinstance(grant, HeldGrant):
            raise NotOwnerError(f"{actor_type}/{actor_id} {grant.value}")
        return self._table.get_or_create(self._kinds[actor_type], actor_id, slot, grant)
