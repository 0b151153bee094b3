"""The record of actor classes: what the hosts of a namespace have declared about each actor type.

A starting host compares its classes with the records, and updates them. Stores do not interpret a record. Writing one
needs no fencing token, because the host has not joined yet.
"""

from typing import Protocol

from callboard.host.stores.base import ActorQuery, ReminderQuery, StateStore


class ClassStore(Protocol):
    """What a `StateStore` needs to keep the record of actor classes."""

    async def load_classes(self, namespace: str) -> dict[str, bytes]:
        """Return the record of each actor type that has one."""

    async def save_class(self, namespace: str, actor_type: str, record: bytes, *, replaces: bytes | None) -> bool:
        """Compare and swap the record of an actor type.

        Args:
            namespace: The namespace.
            actor_type: The actor type name.
            record: The new record.
            replaces: The expected current record, or None if there should be none.

        Returns:
            Whether the record was written. If not, another host has changed it.
        """


async def has_actors(store: StateStore, namespace: str, actor_type: str) -> bool:
    """Return whether any actor of a type has state, entries, reminders or undelivered messages. Raises StoreError."""
    if await store.list_actors(ActorQuery(namespace, actor_type, limit=1)):  # an actor with entries has a state
        return True
    return bool(await store.list_reminders(ReminderQuery(namespace, actor_type, limit=1, with_messages=True)))
