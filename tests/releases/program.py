"""The actors in the archives. As a program, it stores them. Arguments: replica address, DSN or SQLite file.

The archives beside this file were written with these classes, so change them only as the guide allows for stored data.
"""

import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import msgspec
from pydantic import BaseModel

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    Host,
    PostgresStore,
    SqliteStore,
    entries,
    method,
    persistent,
    run,
)
from callboard.host.stores.rows.delayed import scan_delayed
from callboard.host.stores.rows.reminder_errors import get_error
from callboard.host.stores.scan import list_actor_reminders
from harness.cluster.processes import wait_until

NAME = "zoë/1"
DUE = "2026-01-02T03:04:05+05:30"
CENTURY_MS = 36_500 * 86_400_000
COURIER = ActorKey("default", "Dispatch", NAME)
POSTED = [str(number) for number in range(102)]
"""In the archives, 100 of these delayed messages are sent, one is parked behind them, and the last is scheduled."""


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
    sends_messages = True  # entries and messages are in the archives from 1.1.0 on
    by_number = entries("by_number", int, Details)
    by_name = entries("by_name", str, int)

    @method
    async def fill(self) -> None:
        self.details = DETAILS
        await self.context.remind("once", due_ms=CENTURY_MS, payload=b"payload")
        await self.context.remind("yearly", schedule="0 3 1 1 * Europe/Berlin")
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


class Line(BaseModel):
    count: int = 1
    note: str = ""


@dataclass
class Basket:
    lines: list[Line] = field(default_factory=list)
    latest: Line | None = None
    due: datetime | None = None


class Order(Actor):
    """In the archives from 2.0.0 on: receipts, a shared object, an unset field and a UTC offset."""

    basket = persistent(Basket)

    @method(idempotent=timedelta(milliseconds=CENTURY_MS))
    async def add(self, count: int, tags: set[str]) -> int:
        if count < 0:
            raise ValueError(f"declined after {len(self.basket.lines)} lines")
        self.basket.lines.append(line := Line(count=count))
        self.basket.latest, self.basket.due = line, datetime.fromisoformat(DUE)
        return len(self.basket.lines)

    @method
    async def describe(self) -> tuple[int, bool, set[str], str]:
        lines, latest, due = self.basket.lines, self.basket.latest, self.basket.due
        return len(lines), latest is lines[-1], latest.model_fields_set, due.isoformat()


async def add_with_keys(host: Host) -> tuple[int, str]:
    """Make two calls with keys, and return their answers."""
    added = await host.client.actor(Order, NAME, idempotency_key="added").add(2, {"a", "b"})
    try:
        await host.client.actor(Order, NAME, idempotency_key="declined").add(-1, set())
    except ActorFailedError as error:
        return added, error.text
    raise AssertionError("the call was not declined")


class Letter(msgspec.Struct, tag="letter"):
    grams: int = 20


class Parcel(msgspec.Struct, tag="parcel"):
    grams: int = 500


class Courier(Actor):
    """In the archives from 3.0.0 on: delayed messages, a failing reminder, and a receipt with a second digest.

    The record of this class has its name, and the tags of a parameter and of a result.
    """

    type_name = COURIER.actor_type
    sends_messages = True
    reminder_key = persistent(str)
    is_failing = False

    @method
    async def fill(self) -> None:
        for letter in POSTED[:-1]:
            await self.context.send(Inbox, "posted", due=timedelta(milliseconds=1)).add(letter)
        await self.context.send(Inbox, "posted", due=timedelta(seconds=20)).add(POSTED[-1])
        await self.context.send(Courier, NAME, due=timedelta(milliseconds=CENTURY_MS)).carry(Parcel())
        await self.context.remind("failing", due_ms=0)

    @method
    async def carry(self, item: Letter | Parcel) -> None:
        raise AssertionError(f"{item} is not due")

    @method(idempotent=timedelta(milliseconds=CENTURY_MS))
    async def pack(self, letter: Letter) -> Letter | Parcel:
        assert self.is_failing, "the receipt answers a repeat"
        return Parcel(letter.grams)

    @method
    async def read(self) -> str:
        return self.reminder_key

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.reminder_key = self.context.derive_key("step")
        if self.is_failing:
            raise ValueError(self.reminder_key)


async def pack_with_key(host: Host) -> Letter | Parcel:
    return await host.client.actor(Courier, NAME, idempotency_key="packed").pack(Letter())


async def read_error(store: PostgresStore | SqliteStore) -> str:
    """Return the last error of the courier's reminder."""
    (reminder,) = await list_actor_reminders(store, COURIER)
    return get_error(reminder)


async def count_delayed(store: PostgresStore | SqliteStore) -> int:
    return len([each async for each in scan_delayed(store, COURIER)])


def open_store(place: str) -> PostgresStore | SqliteStore:
    return PostgresStore(place) if "://" in place else SqliteStore(place)


async def fill(cluster: str, place: str) -> None:
    async def is_filled() -> bool:
        return bool(await read_error(store)) and await count_delayed(store) == 3

    store, Courier.is_failing = open_store(place), True
    async with Host(name="writer", cluster=cluster, actors=[Profile, Blob, Order, Courier], store=store) as host:
        await host.client.actor(Profile, NAME).fill()
        await host.client.actor(Blob, NAME).fill()
        await add_with_keys(host)
        await host.client.actor(Order, NAME).add(3, set())
        await pack_with_key(host)
        await host.client.actor(Courier, NAME).fill()
        await wait_until(is_filled, what="the reminder has failed, and a message is parked")


if __name__ == "__main__":
    run(fill(*sys.argv[1:]))
