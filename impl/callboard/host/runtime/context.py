"""The implementation of `ActorContext`, which connects an actor to its state, timers, reminders and client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, TypeVar, Unpack

from attrs import frozen

from callboard.host.actor.base import Actor, ActorContext, DeactivationReason
from callboard.host.actor.state import MARK, PersistentAttribute, StateError
from callboard.host.actor.turn import get_current_turn
from callboard.host.client.client import Client
from callboard.host.common.errors import StoreError, StoreUnavailableError, VersionConflictError
from callboard.host.common.invocation import CallOptions
from callboard.host.runtime.activation import Activation, Delivery
from callboard.host.runtime.admission import Admission
from callboard.host.runtime.executor import TurnExecutor
from callboard.host.runtime.reminders.service import Reminders
from callboard.host.runtime.reminders.times import ReminderTiming
from callboard.host.runtime.store_access import StoreAccess
from callboard.host.runtime.timers import Timers
from callboard.host.stores.base import Finish, Reminder, check_value
from callboard.system import Clock

A = TypeVar("A", bound=Actor)


@frozen
class ContextServices:
    """The collaborators that all contexts of a host share, so that each activation holds a single reference."""

    clock: Clock
    client: Client
    admission: Admission
    executor: TurnExecutor
    access: StoreAccess
    timers: Timers
    reminders: Reminders


class ActivationContext(ActorContext):
    """The context of one activation. `ActorContext` documents the public members."""

    def __init__(self, services: ContextServices, activation: Activation) -> None:
        self._services = services
        self._activation = activation
        self._version = 0
        self._access = asyncio.Lock()
        """Held by each access to the state: two at once would both expect the same version."""
        self._writes_in_doubt = 0
        """How many writes since the last successful one have an unknown outcome. They may still reach the store."""
        self._deletes = False
        """Whether one of these writes deletes the state."""
        if activation.kind.persistent is not None:
            activation.attribute = PersistentAttribute(
                activation.kind.persistent, activation.actor, activation.key, self, activation.has_other_turns
            )

    @property
    def namespace(self) -> str:
        return self._activation.key.namespace

    @property
    def actor_type(self) -> str:
        return self._activation.key.actor_type

    @property
    def actor_id(self) -> str:
        return self._activation.key.actor_id

    @property
    def fence(self) -> int:
        return self._activation.grant.fence

    @property
    def due(self) -> datetime:
        return datetime.fromtimestamp(self._require_delivery("context.due").reminder.due_at_ms / 1000, UTC)

    @property
    def attempt(self) -> int:
        return self._require_delivery("context.attempt").reminder.attempts

    def _require_delivery(self, what: str) -> Delivery:
        delivery = self._activation.delivery
        if delivery is None or get_current_turn() in self._activation.beside:
            raise RuntimeError(f"{what} is only for on_reminder, and {self._activation.key} is not in it")
        return delivery

    def _begin_finish(self) -> Finish:
        # For `finish` of the stores. From here on the application may commit at any moment, until `_resolve_finish`.
        activation, delivery = self._activation, self._require_delivery("finish")
        self._services.access.get_checked_store(activation)
        value = None if activation.attribute is None else activation.attribute.offer()
        if value is not None:
            check_value(activation.key, value)
        if delivery.offered is None or delivery.offered.is_set():
            delivery.offered = asyncio.Event()
        delivery.required = delivery.stored
        present, reminders = delivery.stored or delivery.reminder, self._services.reminders
        following = delivery.successor or reminders.delivery.compute_next(present)
        version = self._version + min(self._writes_in_doubt, 1)  # an interleaving method may be saving
        return Finish(present, following, delivery.required is not None, value, version)

    @property
    def _finishing(self) -> bool:
        # Whether a transaction of the application may be writing the persistent attribute.
        delivery = self._activation.delivery
        return delivery is not None and delivery.is_finishing

    async def _resolve_finish(self) -> None:
        # Find out what the transaction has stored. Interleaving methods leave that to the reminder's own turn.
        delivery = self._activation.delivery
        assert delivery is not None and delivery.offered is not None, "finishing"  # noqa: PT018
        if get_current_turn() in self._activation.beside:
            await delivery.offered.wait()
        else:
            await self._services.reminders.delivery.resolve_finish(self._activation, delivery)

    def now(self) -> datetime:
        return datetime.fromtimestamp(self._services.clock.wall_ms() / 1000, UTC)

    def actor(self, actor_class: type[A], actor_id: str, **options: Unpack[CallOptions]) -> A:
        return self._services.client.actor(actor_class, actor_id, **options)

    def lease_remaining_ms(self) -> int | None:
        return self._services.admission.lease_remaining_ms()

    async def load(self) -> bytes | None:
        self._services.client.check_loop()
        return await self._load(replaces_memory=self._activation.attribute is None)

    async def _load(self, *, replaces_memory: bool = True) -> bytes | None:
        # `replaces_memory`: the actor adopts the loaded state, so its next save may expect the loaded version.
        async with self._access:
            store = self._services.access.get_checked_store(self._activation)
            stored = await self._services.access.run(self._activation, store.load(self._activation.key, self.fence))
            if self._activation.attribute is None and (stored.value or b"").startswith(MARK):
                text = "which this host's class does not declare: only a newer release can use it"
                raise StateError(f"the stored state of {self._activation.key} is a persistent attribute, {text}")
            if replaces_memory:
                self._version, self._writes_in_doubt = stored.version, 0
            return stored.value

    async def save(self, value: bytes) -> None:
        self._services.client.check_loop()
        if self._activation.attribute is not None and not value.startswith(MARK):
            text = f"save would replace the persistent attribute of actor type {self.actor_type}: save_state saves it"
            raise TypeError(text)
        async with self._access:
            key, by_hand = self._activation.key, self._activation.attribute is None
            if by_hand and self._activation.deactivates and self._writes_in_doubt:
                raise StoreError(
                    f"{key}: the last access to its state failed: on_deactivate must not replace what is stored"
                )
            check_value(key, value)
            await self._services.access.run(self._activation, self._write(value))

    async def _write(self, value: bytes) -> None:
        """Replace the stored state. If the outcome of earlier writes is unknown, first read which version they left:
        under this fence only this activation can have written."""
        key, fence = self._activation.key, self.fence
        may_arrive = self._writes_in_doubt if self._in_doubt else 0
        while True:
            store = self._services.access.get_checked_store(self._activation)
            if self._in_doubt:
                stored = await store.load(key, fence)
                if self._deletes and stored.value is None and stored.version != self._version:
                    self._activation.deleted = True
                self._version = stored.version
                store = self._services.access.get_checked_store(self._activation)
            self._writes_in_doubt += 1
            try:
                self._version = await store.save(key, value, expected_version=self._version, fence=fence)
            except StoreUnavailableError:
                raise
            except StoreError as error:
                self._writes_in_doubt -= 1
                if not isinstance(error, VersionConflictError) or not may_arrive:
                    raise
                may_arrive -= 1  # one of the writes in doubt has reached the store just now
            else:
                self._writes_in_doubt = 0
                return

    async def save_state(self) -> None:
        self._services.client.check_loop()
        if self._activation.attribute is None:
            raise TypeError(f"actor type {self.actor_type} has no persistent attribute: `save` stores bytes")
        await self._activation.attribute.save()

    @property
    def _deleted(self) -> bool:  # for the persistent attribute, as `_in_doubt`
        return self._activation.deleted

    @property
    def _in_doubt(self) -> bool:
        # Whether the outcome of a write is unknown, while the fence prevents that anybody else has written since.
        return self._writes_in_doubt > 0 and self.fence > 0

    def _end_outdated(self) -> None:
        # The persistent attribute has changes that cannot be undone, and must never be saved.
        self._activation.outdated = True
        self._services.executor.begin_closing(self._activation, DeactivationReason.STORE)

    async def delete(self) -> None:
        self._services.client.check_loop()
        if not self._activation.activated:
            raise RuntimeError(f"{self._activation.key} cannot be deleted in on_activate: reset its state instead")
        async with self._access:
            store = self._services.access.get_checked_store(self._activation)
            self._writes_in_doubt += 1
            self._deletes = True
            try:
                await self._services.access.run(self._activation, store.delete(self._activation.key, fence=self.fence))
                self._activation.deleted = True
            finally:  # if nobody knows whether the state is deleted, the next activation sees it
                self.deactivate()

    def deactivate(self) -> None:
        self._services.client.check_loop()
        self._services.executor.begin_closing(self._activation, DeactivationReason.REQUESTED)

    def start_timer(self, name: str, callback: Callable[[], Any], *, due_ms: int, period_ms: int | None = None) -> None:
        self._services.client.check_loop()
        self._services.timers.start(self._activation, name, callback, due_ms, period_ms)

    def cancel_timer(self, name: str) -> None:
        self._services.client.check_loop()
        timer = self._activation.timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    async def remind(
        self,
        name: str,
        *,
        due_ms: int | None = None,
        period_ms: int | None = None,
        schedule: str | None = None,
        payload: bytes = b"",
    ) -> None:
        self._services.client.check_loop()
        await self._services.reminders.save(
            self._activation, name, ReminderTiming(due_ms, period_ms, schedule), payload
        )

    async def reminders(self) -> tuple[Reminder, ...]:
        self._services.client.check_loop()
        return await self._services.reminders.list_for(self._activation)

    async def cancel_reminder(self, name: str) -> bool:
        self._services.client.check_loop()
        return await self._services.reminders.cancel(self._activation, name)
