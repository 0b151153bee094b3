"""A popular actor under `pipeline_turns`, its senders, and a store whose accesses take time."""

import asyncio
from collections.abc import Callable
from datetime import timedelta
from typing import ClassVar

from callboard.host import Actor, ActorKey, Commit, MemoryStore, Reminder, ReminderQuery, entries, method, persistent
from callboard.host.stores.entries import EntryRange
from callboard.testing.virtual_time import call_outside, current_process

EVENT = ActorKey("default", "Event", "hot")


class Event(Actor):
    """Lists the names of its calls and messages. Some words in a name make the method misbehave."""

    pipeline_turns = sends_messages = True
    names = persistent(list[str])
    seats = entries("seats", int, str)
    runs: ClassVar[list[str]] = []

    @method
    async def add(self, name: str) -> None:
        self.runs.append(name)
        self.names.append(name)
        if "slow" in name:
            await asyncio.sleep(0.5)
        if "fails once" in name and self.runs.count(name) == 1:
            raise ValueError(name)
        if "floods" in name:  # only the store checks the limit of 100 across turns
            for number in range(60):
                await self.context.remind(f"{name} {number}", due_ms=10**9)
        if "crashes" in name and (process := current_process()):
            call_outside(asyncio.get_running_loop().call_soon, process.kill)
            await asyncio.sleep(60)

    @method(idempotent=timedelta(hours=1))
    async def add_once(self, name: str) -> int:
        await self.add(name)
        await self.seats.put(0, (await self.seats.get(0) or "") + "x")
        return len(self.names)

    @method
    async def put(self, seat: int, holder: str) -> None:
        await self.seats.put(seat, holder)

    @method
    async def get(self, seat: int) -> str | None:
        return await self.seats.get(seat)

    @method(interleave=True)
    async def look(self, seat: int) -> str | None:
        return await self.seats.get(seat)

    @method
    async def read(self) -> list[str]:
        return self.names

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


class Cart(Actor):
    sends_messages = True

    @method
    async def send(self, names: list[str]) -> None:
        for name in names:
            await self.context.send(Event, EVENT.actor_id).add(name)


class DistantStore(MemoryStore):
    """Takes 100 ms before it applies a commit of the event, and `read_s` after it has read entries."""

    def __init__(self) -> None:
        super().__init__()
        Event.runs.clear()
        self.commits: list[Commit] = []
        self.before_commit: Callable[[Commit], None] = lambda _: None
        self.read_s = 0.01
        self.reads = self.reading = self.reading_max = 0

    async def commit(self, commit: Commit) -> int:
        if commit.key == EVENT:
            self.commits.append(commit)
            await asyncio.sleep(0.1)
            self.before_commit(commit)
        return await super().commit(commit)

    async def peek_entries(self, key: ActorKey, wanted: EntryRange) -> tuple[int, dict[bytes, bytes]]:
        found = await super().peek_entries(key, wanted)
        self.reads += 1
        self.reading += 1
        self.reading_max = max(self.reading_max, self.reading)
        try:
            await asyncio.sleep(self.read_s)
        finally:
            self.reading -= 1
        return found

    async def list_messages(self) -> tuple[Reminder, ...]:
        return await self.list_reminders(ReminderQuery("default", "Cart", with_messages=True))
