"""The library for applications: hosts that run actors, and routers that only call them.

class Cart(Actor):
    @method
    async def add(self, sku: str, quantity: int = 1) -> int: ...

async with Host(listen="127.0.0.1:7301", actors=[Cart]) as host:
    count = await host.client.actor(Cart, "alice").add("sku-1", quantity=2)
"""

from callboard.core.state.slot_records import StoreFloor
from callboard.core.state.versions import Policy
from callboard.host.actor.definition import Actor, DeactivationReason, method
from callboard.host.actor.state import StateError, persistent
from callboard.host.client.client import CallSettings, Client
from callboard.host.common.errors import (
    ActivationFailedError,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    NotServedError,
    OutcomeUnknownError,
    ReentrancyError,
)
from callboard.host.common.limits import ReminderSettings, RuntimeLimits
from callboard.host.host import Host, HostSettings, HostStoppedError, HostTls, Router, Watched, run
from callboard.host.runtime.activation import ActorContext
from callboard.host.runtime.membership import HostRefusedError
from callboard.host.stores.base import (
    ActorKey,
    ActorQuery,
    MemoryStore,
    Reminder,
    ReminderQuery,
    StaleFenceError,
    StateStore,
    Stored,
    StoreError,
    StoreTakenError,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.host.stores.postgres import PostgresStore
from callboard.host.stores.sqlite import SqliteStore
from callboard.host.sync import SyncRouter

__all__ = [
    "ActivationFailedError",
    "Actor",
    "ActorContext",
    "ActorFailedError",
    "ActorKey",
    "ActorQuery",
    "BadCallError",
    "BusyError",
    "CallError",
    "CallSettings",
    "Client",
    "DeactivationReason",
    "Host",
    "HostRefusedError",
    "HostSettings",
    "HostStoppedError",
    "HostTls",
    "MemoryStore",
    "NotServedError",
    "OutcomeUnknownError",
    "Policy",
    "PostgresStore",
    "ReentrancyError",
    "Reminder",
    "ReminderQuery",
    "ReminderSettings",
    "Router",
    "RuntimeLimits",
    "SqliteStore",
    "StaleFenceError",
    "StateError",
    "StateStore",
    "StoreError",
    "StoreFloor",
    "StoreTakenError",
    "StoreUnavailableError",
    "Stored",
    "SyncRouter",
    "VersionConflictError",
    "Watched",
    "method",
    "persistent",
    "run",
]
