"""Applies slot ownership changes to activations.

When a slot moves, `begin_drain` lets running turns finish, and queued calls retry at the new owner. If turns take
too long, either `retain` moves all but the busy actors, or `cancel` cancels the turns. When the lease is about to
expire, `cancel` comes first. Finally, `drop_slots` aborts any remaining turns once the grant has ended.

Busy activations are handled immediately, and idle ones slot by slot in bounded slices.

A turn that ignores cancellation does not stop the host, which would move all its other actors. If its actor is
retained, it moves when the turn ends or the lease expires. Otherwise the slot's lease checks start to fail.

Many `on_deactivate` hooks take time, so a host is not overdue while it keeps releasing slots. Skipping late hooks would
lose what they save, and the ids of retained idle actors would fill the renewals.
"""

import asyncio
from collections.abc import Iterable, Iterator

from attrs import define, field

from callboard.core.hosts.balancer import iter_owned
from callboard.core.hosts.host_events import (
    CancelTurns,
    Drained,
    DrainsPaused,
    Ended,
    EndReason,
    Granted,
    HeldGrant,
    ReportTurns,
    Retained,
    StopAdmitting,
    TurnScope,
    TurnsLeft,
)
from callboard.core.hosts.messages import SlotRun
from callboard.host.actor.base import DeactivationReason
from callboard.host.actor.owned import KeyActor
from callboard.host.common.limits import RuntimeLimits, Stats
from callboard.host.execution.turn import Cancelled
from callboard.host.runtime.activations.activation import NAMED_MAX, Activation, describe_turns
from callboard.host.runtime.activations.grants import Placement, iter_slots
from callboard.host.runtime.activations.sweeper import Sweeper
from callboard.host.runtime.activations.table import ActivationTable
from callboard.host.runtime.calls.early_calls import EarlyCalls
from callboard.host.runtime.reminders.scanner import ReminderScanner
from callboard.host.runtime.turns.executor import TurnExecutor
from callboard.system import Clock
from callboard.util.logs import get_logger

log = get_logger(__name__)

MOVED_NAMED_MAX = 100
"""The maximum number of moved actors' turns in one operator report."""
CANCEL_RETRY_MS = 60_000
"""Retry interval for cancelling a turn that ignores cancellation."""


@define(eq=False, repr=False, slots=False, kw_only=True)
class Handoff:
    """Drains the slots that this host loses, and reports the progress to the placement protocol."""

    _clock: Clock
    _limits: RuntimeLimits
    _stats: Stats
    _placement: Placement
    _table: ActivationTable
    _executor: TurnExecutor
    _early: EarlyCalls
    _sweeper: Sweeper
    _scanner: ReminderScanner
    _draining: set[HeldGrant] = field(init=False, factory=set)
    _unswept: set[HeldGrant] = field(init=False, factory=set)
    """Draining grants with idle actors whose deactivation has not begun."""
    _cleaning_up: set[Activation] = field(init=False, factory=set)
    """Owned keys whose functions were cancelled. `RuntimeLimits.owned_cancel_ms` bounds their cleanup."""
    _is_paused: bool = field(init=False, default=False)
    _unreported: set[HeldGrant] = field(init=False, factory=set)
    _retained: dict[HeldGrant, asyncio.TimerHandle] = field(init=False, factory=dict)
    """Released grants whose actors are still running their last turn, each with its cancellation timer."""
    _cancelled_ms: dict[Activation, int] = field(init=False, factory=dict)
    """When an operator last cancelled the turn of a retained actor."""

    def handle_grant(self, effect: Granted) -> None:
        """Start serving newly granted slots."""
        self._scanner.add_spans(effect.spans)
        self._early.wake()

    def begin_drain(self, effect: StopAdmitting) -> None:
        """Let the turns in these slots end, deactivate the actors, and report each slot that is empty."""
        self._scanner.remove_spans(effect.spans)
        reason = DeactivationReason.LEAVING if self._executor.is_leaving else DeactivationReason.MOVED
        grants = self._select_grants(effect.spans, TurnScope.DRAINING)
        occupied = {(grant.actor_type, grant.slot) for grant in grants}
        self._draining.update(grants)
        self._unswept.update(grants)
        for activation in self._table.list_busy(grants):
            self._executor.begin_closing(activation, reason)
        self._sweeper.run(self._sweep(grants, reason))
        self._update_pause()
        for span in effect.spans:
            empty = tuple(slot for kind, slot in iter_slots((span,)) if (kind, slot) not in occupied)
            if empty:
                self._placement.handle(Drained(span.actor_type, empty))
        self._early.wake()

    def _sweep(self, grants: list[HeldGrant], reason: DeactivationReason) -> Iterator[Activation]:
        for grant in grants:
            for activation in self._table.list_under(grant):
                if grant in self._draining:
                    self._executor.deactivate(activation, reason)
                    yield activation
            self._unswept.discard(grant)
        self._update_pause()

    def _update_pause(self) -> None:
        """Pause the drain timeout while actors wait for the sweeper, so that none misses its `on_deactivate`.

        Also pause it while owned functions clean up: cutting one off would take the whole process down.
        """
        if self._is_paused != bool(self._unswept or self._cleaning_up):
            self._is_paused = not self._is_paused
            self._placement.handle(DrainsPaused(self._is_paused))

    def report_turns(self, effect: ReportTurns) -> None:
        """Report to the host's protocol which actors in these slots are still busy."""
        for grant in self._select_grants(effect.spans, TurnScope.DRAINING):
            if grant not in self._unswept:  # else renewals would name every idle actor
                self._report(grant)

    def _report(self, grant: HeldGrant) -> None:
        self._placement.handle(TurnsLeft(grant, tuple(each.key.actor_id for each in self._table.list_under(grant))))

    def retain(self, effect: Retained) -> None:
        """Keep a released slot's busy actors, and cancel their turns after `retain_ms`."""
        grant = effect.grant
        self._draining.discard(grant)
        # Only now does the table show a swap. Later, the slot may move again in a change that gives this host others.
        self._schedule_cancellation(grant, self._limits.retain_ms, any(self._list_arrivals(grant)))
        turns = ", ".join(each.turn_name for each in self._table.list_under(grant)[:NAMED_MAX])
        log.info("slot released; its busy actors will move when their turns end", turns=turns)

    def _schedule_cancellation(self, grant: HeldGrant, delay_ms: int, is_swapped: bool) -> None:
        loop = asyncio.get_running_loop()
        self._retained[grant] = loop.call_later(delay_ms / 1000, self._cancel_retained, grant, is_swapped)

    def _cancel_retained(self, grant: HeldGrant, is_swapped: bool) -> None:
        """Cancel the overdue turns of moved actors, and schedule a retry in case they ignore it."""
        # Balancing is optional, so it must not cancel a turn. A drain, which leaves this host no slots, still does.
        if not (is_swapped and self._list_arrivals(grant)):
            for activation in self._table.list_under(grant):
                log.warning("cancelling a moved actor's turn: it took too long", turn=activation.turn_name)
                self._stats.cancelled += activation.turns.cancel()
        self._schedule_cancellation(grant, CANCEL_RETRY_MS, is_swapped)

    def _list_arrivals(self, grant: HeldGrant) -> list[bool]:
        """Return, for each slot of this type that the host owns, whether it arrived as the grant's slot left."""
        protocol = self._placement.protocol
        table = None if protocol.view is None else protocol.view.tables.get(grant.actor_type)
        if table is None:
            return []
        return [table.since[slot] == table.since[grant.slot] for slot in iter_owned(table.owners, protocol.incarnation)]

    def list_moved_turns(self) -> list[tuple[str, str, str, int]]:
        """Return the running turns of moved actors as (type, id, method, elapsed ms), longest first."""
        now_ms = self._clock.now_ms()
        moved = [
            (now_ms - turn.timing.since_ms, each)
            for grant in self._retained
            for each in self._table.list_under(grant)
            if (turn := each.turns.busy_with) is not None and turn.timing.since_ms
        ]
        moved.sort(key=lambda each: each[0], reverse=True)
        longest = moved[:MOVED_NAMED_MAX]
        return [(each.key.actor_type, each.key.actor_id, each.method, runs_ms) for runs_ms, each in longest]

    def cancel_turn(self, actor_type: str, actor_id: str) -> None:
        """Cancel a moved actor's turn at an operator's request, at most once per CANCEL_RETRY_MS."""
        activation = self._table.get(actor_type, actor_id)
        now = self._clock.now_ms()
        if activation is None or activation.grant not in self._retained:
            return
        if (cancelled_ms := self._cancelled_ms.get(activation)) is None or now >= cancelled_ms + CANCEL_RETRY_MS:
            self._cancelled_ms[activation] = now
            log.warning("cancelling a moved actor's turn at an operator's request", turn=activation.turn_name)
            self._stats.cancelled += activation.turns.cancel(Cancelled.BY_OPERATOR)

    def cancel(self, effect: CancelTurns) -> None:
        """Cancel the turns running in these slots.

        In closing activations, `on_deactivate` gets half the time that remains until the grant expires.
        """
        now = self._clock.now_ms()
        activations = self._table.list_busy(self._select_grants(effect.spans, effect.turns_of))
        turns = describe_turns(activations)
        why = Cancelled.FOR_LEASE if effect.turns_of is TurnScope.ALL else Cancelled.BY_HOST
        for activation in activations:
            if activation.closing is not None:  # the others survive if the lease is renewed in time
                activation.last_turn_ends_ms = now + (effect.lease_expires_at_ms - now) // 2
                if isinstance(activation.actor, KeyActor):
                    self._cleaning_up.add(activation)
            self._stats.cancelled += activation.turns.cancel(why)
        if turns:
            log.warning("turns are cancelled: this host is about to lose their actors", turns=turns)
        self._update_pause()

    def drop_slots(self, effect: Ended) -> None:
        """Cancel running turns and drop the activations of ended grants, without `on_deactivate`."""
        self._scanner.remove_spans(effect.spans)
        reason = DeactivationReason.LEASE if effect.reason is EndReason.LEASE else DeactivationReason.MOVED
        turns_of = TurnScope.DRAINING if effect.reason is EndReason.RELEASED else TurnScope.ALL
        grants = self._select_grants(effect.spans, turns_of)
        self._draining.difference_update(grants)
        self._table.drop(grants, reason)
        self._early.wake()

    def _select_grants(self, spans: Iterable[SlotRun], turns_of: TurnScope) -> list[HeldGrant]:
        grants = self._table.list_grants(spans)
        return [each for each in grants if turns_of is TurnScope.ALL or each not in self._retained]

    def handle_removal(self, activation: Activation) -> None:
        """Report an ended activation, if the handoff of its slot or actor was waiting for it."""
        self._cancelled_ms.pop(activation, None)
        if activation in self._cleaning_up:
            self._cleaning_up.remove(activation)
            self._update_pause()
        grant = activation.grant
        if grant in self._retained:
            if not self._table.has_any(grant):
                self._retained.pop(grant).cancel()
                self._report(grant)
            elif grant not in self._unreported:  # a report lists the whole slot, so removals share one
                self._unreported.add(grant)
                activation.loop.call_soon(self._report_removals, grant)
        elif grant in self._draining and not self._table.has_any(grant):
            self._draining.discard(grant)
            self._placement.handle(Drained(grant.actor_type, (grant.slot,)))

    def _report_removals(self, grant: HeldGrant) -> None:
        self._unreported.discard(grant)
        if grant in self._retained:
            self._report(grant)
