"""Actors that every release can run. As a program, it stores them. Arguments: replica address, DSN or SQLite file.

The archives beside this file were written with these classes, so change them only as the guide allows for stored data.
"""

import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import callboard.host
from callboard.host import Actor, Host, PostgresStore, SqliteStore, method, persistent, run

HAS_ENTRIES = hasattr(callboard.host, "entries")
"""Entries and messages came with 1.1.0."""
NAME = "zoë/1"
CENTURY_MS = 36_500 * 86_400_000


@dataclass
class Details:
    text: str = ""
    data: bytes = b""
    amount: Decimal = Decimal(0)
    token: UUID | None = None
    since: datetime | None = None
    scores: dict[str, list[int]] = field(default_factory=dict)


DETAILS = Details(
    "grüße 😀", b"\x00\xff", Decimal("1.50"), UUID(int=7), datetime(2026, 1, 2, tzinfo=UTC), {"a": [2**40]}
)


class Inbox(Actor):
    """The program has no host for this class, so its messages stay in the store."""

    letters = persistent(list[str])

    @method
    async def add(self, letter: str) -> None:
        self.letters.append(letter)

    @method
    async def read(self) -> list[str]:
        return self.letters


class Profile(Actor):
    details = persistent(Details)
    if HAS_ENTRIES:
        sends_messages = True
        by_number = callboard.host.entries("by_number", int, Details)
        by_name = callboard.host.entries("by_name", str, int)

    @method
    async def fill(self) -> None:
        self.details = DETAILS
        await self.context.remind("once", due_ms=CENTURY_MS, payload=b"payload")
        await self.context.remind("yearly", schedule="0 3 1 1 * Europe/Berlin")
        if HAS_ENTRIES:
            for number in (-1, 300):
                await self.by_number.put(number, DETAILS)
            await self.by_name.put("ü", 1)
            for letter in "ab":
                await self.context.send(Inbox, NAME).add(letter)

    @method
    async def read(self) -> tuple[Details, dict[str, bytes], dict[int, Details], int | None]:
        reminders = {each.name: each.payload for each in await self.context.reminders()}
        return self.details, reminders, await self.by_number.scan(), await self.by_name.get("ü")

    async def on_reminder(self, name: str, payload: bytes) -> None:
        pass


class Blob(Actor):
    @method
    async def fill(self) -> None:
        await self.context.save_bytes(b"raw")

    @method
    async def read(self) -> bytes | None:
        return await self.context.load_bytes()


def open_store(place: str) -> PostgresStore | SqliteStore:
    return PostgresStore(place) if "://" in place else SqliteStore(place)


async def fill(cluster: str, place: str) -> None:
    async with Host(name="writer", cluster=cluster, actors=[Profile, Blob], store=open_store(place)) as host:
        await host.client.actor(Profile, NAME).fill()
        await host.client.actor(Blob, NAME).fill()


if __name__ == "__main__":
    run(fill(*sys.argv[1:]))
