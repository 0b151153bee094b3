"""Pages through the states or entries of an actor type, or what one actor stores.

A page of states or entries is one query, whatever the number of its actors. Only its size bounds a scan's memory.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import islice
from typing import Protocol, cast

from attrs import evolve, frozen

from callboard.host.stores.base import ActorKey, ActorQuery, EntryStore, Reminder, ReminderQuery, StateStore, Stored
from callboard.host.stores.checks import check_key
from callboard.host.stores.entries import EntryKeys, EntryRange
from callboard.host.stores.rows.receipts import RESERVED_END, RESERVED_FIRST

PAGE_SIZE = 500
"""The most states or entries in a page."""
PAGE_BYTES = 1024 * 1024
"""A page also ends with the value that brings its values to this size."""

type StateRow = tuple[str, int, bytes]
"""An actor's id, version and state."""
type EntryRow = tuple[str, bytes, bytes]
"""An actor's id, and the key and value of one of its entries."""


@frozen
class EntryQuery:
    """Selects one page of the entries with `first <= key < end`, by ascending id and key.

    Attributes:
        namespace: The namespace to search.
        actor_type: The actor type name.
        ids: The actors, in ascending order.
        first: The first key of a map.
        end: The key that follows those of the map.
        resumed: Replaces `first` for the first actor, whose earlier entries were on the previous page.
        limit: The most entries in the page.
    """

    namespace: str
    actor_type: str
    ids: Sequence[str]
    first: bytes
    end: bytes
    resumed: bytes
    limit: int

    def list_starts(self) -> list[tuple[str, bytes]]:
        """Return each id with the first key to read."""
        return [(each, self.first if number else self.resumed) for number, each in enumerate(self.ids)]


class ScanStore(Protocol):
    """What a `StateStore` needs for scans. Pages end as in `take_page`. Fencing tokens are not checked."""

    async def list_states(self, query: ActorQuery) -> list[StateRow]:
        """Return one page of the actors that have state, by ascending id."""

    async def list_entries(self, query: EntryQuery) -> list[EntryRow]:
        """Return one page of entries."""


def take_page[Row: (StateRow, EntryRow)](rows: Iterable[Row], limit: int) -> list[Row]:
    """Return the first rows, until there are `limit` of them or their values have `PAGE_BYTES`."""
    page, size = [], 0
    for row in islice(rows, limit):
        page.append(row)
        if (size := size + len(row[2])) >= PAGE_BYTES:
            break
    return page


def _is_last(page: Sequence[StateRow | EntryRow]) -> bool:
    return len(page) < PAGE_SIZE and sum(len(row[2]) for row in page) < PAGE_BYTES


def _require_scans(store: StateStore) -> ScanStore:
    if not (hasattr(store, "list_states") and hasattr(store, "list_entries")):
        text = f"state store {type(store).__name__} cannot be scanned without list_states and list_entries"
        raise TypeError(f"{text}: implement them as documented in {__name__}.ScanStore")
    return cast("ScanStore", store)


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
    while True:
        page = await _require_scans(store).list_states(ActorQuery(namespace, actor_type, after, PAGE_SIZE))
        for actor_id, version, value in page:
            yield actor_id, Stored(value, version)
        if _is_last(page):
            return
        after = page[-1][0]


async def scan_map(
    store: StateStore, namespace: str, actor_type: str, keys: EntryKeys, *, after: str = ""
) -> AsyncIterator[list[EntryRow]]:
    """Like `scan_states`, for pages of the entries of one map, by ascending id and key."""
    while True:
        ids = await store.list_actors(ActorQuery(namespace, actor_type, after, PAGE_SIZE))  # entries imply a state
        query = EntryQuery(namespace, actor_type, ids, keys.first, keys.end, keys.first, PAGE_SIZE)
        while page := await _require_scans(store).list_entries(query):
            yield page
            if _is_last(page):
                break
            actor_id, key, _ = page[-1]
            query = evolve(query, ids=ids[ids.index(actor_id) :], resumed=key + b"\0")
        if len(ids) < PAGE_SIZE:
            return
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


async def find_unused_version(store: StateStore, key: ActorKey, fence: int) -> int | None:
    """Return an actor's version if it stores nothing, as `forget_unused` requires; else None. Raises StoreError."""
    stored = await store.load(key, fence)
    if stored.value is not None or await list_actor_reminders(store, key, with_messages=True):
        return None
    if hasattr(store, "peek_entries"):  # without a state, an actor has only reserved entries
        _, reserved = await cast("EntryStore", store).peek_entries(key, EntryRange(RESERVED_FIRST, RESERVED_END, 1))
        if reserved:
            return None
    return stored.version
