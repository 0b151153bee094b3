"""Checks, after a store scenario, that a reused actor id keeps its data when unused rows are cleaned up."""

from collections.abc import Iterable

from attrs import evolve

from callboard.host import ActorKey, Commit, PostgresStore, Reminder, SqliteStore, StateStore
from callboard.host.stores.base import ReminderChange
from callboard.host.stores.scan import list_actor_reminders

WRITES = ("delete", "save", "remind")


async def check_reuse(store: StateStore, key: ActorKey, writes: Iterable[str]) -> None:
    """Apply `writes`, then require that cleanup keeps a live actor's state, version and reminders."""
    stored, reminders = await store.load(key, 0), set(await list_actor_reminders(store, key))
    value, version, reminder = stored.value, stored.version, Reminder(key, "again", 1, None, b"", "token")
    ownership = await store.get_ownership(key.namespace)
    fence = ownership.fence | 0xFFFF_FFFF if ownership.owner else 0  # the generation's highest token
    for write in writes:
        commit = Commit(key, expected_version=version, fence=fence)
        if write == "delete":
            commit, value, reminders = evolve(commit, delete=True), None, set()
        elif write == "save":
            commit, value = evolve(commit, value=b"again"), b"again"
        else:
            commit = evolve(commit, reminders=(ReminderChange(reminder.name, reminder),))
            reminders.add(reminder)
        version = await store.commit(commit)
    if isinstance(store, SqliteStore | PostgresStore):
        await store.forget_unused(key.namespace, after_ms=0)
    stored = await store.load(key, 0)
    assert (stored.value, set(await list_actor_reminders(store, key))) == (value, reminders), f"{key} lost data"
    assert stored.version == version or (value is None and not reminders), f"{key} lost its version"
