"""Pages through the states of an actor type, or the reminders of an actor, in any `StateStore`."""

import asyncio
from collections.abc import AsyncIterator

from attrs import evolve

from callboard.host.stores.base import ActorKey, ActorQuery, Reminder, ReminderQuery, StateStore, Stored
from callboard.host.stores.checks import check_key

PAGE_SIZE = 32
"""How many states a scan loads together, and so holds in memory."""


async def scan_states(
    store: StateStore, namespace: str, actor_type: str, *, after: str = ""
) -> AsyncIterator[tuple[str, Stored]]:
    """Iterate over the actors that have state, by ascending id, without activating or fencing any.

    Each state was committed, but the scan is not a snapshot: it may miss an actor that is created meanwhile.

    Args:
        store: An open store.
        namespace: The namespace to search.
        actor_type: The actor type name.
        after: Begin after this id.

    Yields:
        An actor's id and its state, whose value is not None.

    Raises:
        StoreError: The store operation failed.
    """
    while ids := await store.list_actors(ActorQuery(namespace, actor_type, after, PAGE_SIZE)):
        states = await asyncio.gather(*(store.load(ActorKey(namespace, actor_type, each), 0) for each in ids))
        for actor_id, stored in zip(ids, states, strict=True):
            if stored.value is not None:  # otherwise it was deleted since the listing
                yield actor_id, stored
        after = ids[-1]


async def list_actor_reminders(
    store: StateStore, key: ActorKey, *, with_messages: bool = False
) -> tuple[Reminder, ...]:
    """Return all of an actor's reminders. Raises StoreError."""
    check_key(key)
    found: list[Reminder] = []
    after = (key.position, key.actor_id, "")
    query = ReminderQuery(key.namespace, key.actor_type, key.position, 1, after=after, with_messages=with_messages)
    while True:
        page = await store.list_reminders(query)
        found += [reminder for reminder in page if reminder.key == key]
        if len(page) < query.limit or page[-1].key != key:
            return tuple(found)
        query = evolve(query, after=page[-1].place)
