"""The reminder operations of actors: save, list and cancel."""

from __future__ import annotations

import asyncio
from operator import attrgetter

from callboard.host.actor.turn import get_current_turn
from callboard.host.common.limits import ReminderSettings
from callboard.host.common.logs import TurnWarnings
from callboard.host.runtime.activation import Activation
from callboard.host.runtime.admission import Placement
from callboard.host.runtime.dispatcher import Dispatcher
from callboard.host.runtime.executor import TurnExecutor
from callboard.host.runtime.reminders.delivery import ReminderDelivery
from callboard.host.runtime.reminders.queue import QueueEntry, ReminderQueue, ScanWindow
from callboard.host.runtime.reminders.scanner import ReminderScanner
from callboard.host.runtime.reminders.times import ReminderTiming, compute_first_ms
from callboard.host.runtime.steady_clock import SteadyClock
from callboard.host.runtime.store_access import StoreAccess
from callboard.host.stores.base import Reminder, StateStore, check_reminder, check_reminder_name, list_actor_reminders
from callboard.system import System


class Reminders:
    """Writes reminders to the store and keeps the queue consistent. `types`: the actor types that have reminders."""

    def __init__(
        self,
        *,
        namespace: str,
        types: frozenset[str],
        system: System,
        store: StateStore,
        settings: ReminderSettings,
        placement: Placement,
        dispatcher: Dispatcher,
        executor: TurnExecutor,
        access: StoreAccess,
        warnings: TurnWarnings,
    ) -> None:
        self._types = types
        self._system = system
        self._access = access
        self._clock = SteadyClock(system.clock, self._on_clock_jump)
        window = ScanWindow(self._clock)
        self._queue = ReminderQueue(self._clock, window, self._on_due)
        self.delivery = ReminderDelivery(
            system=system,
            settings=settings,
            clock=self._clock,
            queue=self._queue,
            dispatcher=dispatcher,
            executor=executor,
            access=access,
            warnings=warnings,
        )
        self.scanner = ReminderScanner(
            namespace=namespace,
            types=types,
            store=store,
            settings=settings,
            placement=placement,
            clock=self._clock,
            window=window,
            queue=self._queue,
            delivery=self.delivery,
        )

    def _on_clock_jump(self) -> None:
        self.scanner.restart()

    def _on_due(self) -> None:
        self.delivery.deliver_ready()

    async def save(self, activation: Activation, name: str, times: ReminderTiming, payload: bytes) -> None:
        key = activation.key
        if key.actor_type not in self._types:
            raise TypeError(f"actor type {key.actor_type} has no on_reminder: nobody would hear reminder {name!r}")
        now_ms = self._clock.wall_ms()
        try:
            due_ms = compute_first_ms(times, now_ms)
        except ValueError as error:
            raise ValueError(f"reminder {name!r} of {key}: {error}") from None
        if isinstance(name, str):  # a member of an enum becomes a plain str, as it does in a database
            name = str.__str__(name)
        reminder = Reminder(
            key, name, due_ms, times.period_ms, payload, self._system.generate_token(), times.schedule, set_ms=now_ms
        )
        check_reminder(reminder)
        if await self._is_already_scheduled(activation, reminder) or await self._defer_replacement(
            activation, reminder
        ):
            return
        store = self._access.get_checked_store(activation)
        place = (key.actor_type, key.actor_id, name)
        before = self._queue.entries.get(place)
        try:
            await self._access.run(activation, store.save_reminder(reminder, fence=activation.grant.fence))
        except BaseException:  # the store may have the new reminder or the one before it: look at both times
            self._queue.schedule(place, activation.slot, due_ms)
            raise
        self._drop(activation, name, before)
        self._queue.schedule(place, activation.slot, due_ms)

    async def _is_already_scheduled(self, activation: Activation, reminder: Reminder) -> bool:
        """Whether `on_activate` sets a repeating reminder that the store has already. To replace that reminder would
        put it off at each activation, also at the activation for its own delivery."""
        if activation.activated or (reminder.period_ms is None and reminder.schedule is None):
            return False
        stored, plan = (
            await self.delivery.load(activation, reminder.name),
            attrgetter("period_ms", "schedule", "payload"),
        )
        return stored is not None and plan(stored) == plan(reminder)

    async def _defer_replacement(self, activation: Activation, reminder: Reminder) -> bool:
        """Keep a reminder for the end of the delivery, if the handler sets its own reminder anew before it has
        committed its work. Returns whether the reminder was kept.

        Other turns and background tasks write at once: if the handler fails, nobody repeats their `remind`."""
        delivery = activation.delivery
        if delivery is None or delivery.reminder.name != reminder.name or get_current_turn() is not activation.running:
            _mark_replaced(activation, reminder.name)
            return False
        self._access.get_checked_store(activation)  # raises as it would for a write
        if delivery.offered is not None:
            await self.delivery.invalidate_finish(activation, delivery)
        is_open = delivery.stored is not None and (delivery.offered is None or delivery.rolled_back)
        delivery.successor = reminder if is_open else None
        return is_open

    async def list_for(self, activation: Activation) -> tuple[Reminder, ...]:
        stored = await list_actor_reminders(self._access.get_checked_store(activation), activation.key)
        successor = activation.delivery and activation.delivery.stored and activation.delivery.successor
        return tuple(successor if successor and each.name == successor.name else each for each in stored)

    async def cancel(self, activation: Activation, name: str) -> bool:
        check_reminder_name(name)
        key = activation.key
        store = self._access.get_checked_store(activation)
        _mark_replaced(activation, name)
        place = (key.actor_type, key.actor_id, name)
        before = self._queue.entries.get(place)
        deleting = store.delete_reminder(key, name, fence=activation.grant.fence)
        existed = await self._access.run(activation, deleting)
        self._drop(activation, name, before)
        return existed

    def _drop(self, activation: Activation, name: str, before: QueueEntry | None) -> None:
        """Cancel the planned delivery of a reminder that the store has deleted or replaced, even if a turn prepares it.
        `before`: the plan when that write began. A newer plan stays, because it may belong to a later write."""
        self._queue.discard(before)
        if activation.preparing == name:
            activation.preparing = None

    async def close(self) -> None:
        """Deliver nothing any more. Idempotent."""
        self._clock.close()
        self._queue.close()
        tasks = [*self.delivery.close(), *self.scanner.close()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _mark_replaced(activation: Activation, name: str) -> None:
    """If the reminder of this name is being delivered, note that the store may not have it any more. Its
    successor stays, because the write may fail: else the new token keeps the successor out of the store."""
    delivery = activation.delivery
    if delivery is not None and delivery.reminder.name == name:
        delivery.stored = None
