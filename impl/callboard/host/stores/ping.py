"""Tests a host's link to its state store."""

from callboard.host.stores.base import StateStore


async def ping_store(store: StateStore, namespace: str) -> None:
    """Make one round trip to the store, and raise its error if that fails.

    A store whose accesses can queue behind each other should define `async def ping(self, namespace)`, which bypasses
    the queue. Otherwise overload or a locked row looks like a broken link.
    """
    await getattr(store, "ping", store.get_ownership)(namespace)
