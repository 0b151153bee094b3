"""The transfer workload of simulated and live runs: accounts that pay each other with durable messages.

The accounts keep no receipts, so a repeated message creates money. Their lists serve only `checkers.transfers`.
So does their statement, which has the latest transfers both as entries and in the state.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from random import Random
from typing import Any

from callboard.host import Actor, CallError, Client, entries, method, persistent

ACCOUNTS = tuple("abcde")
FAILING_SHARE = 0.02
STATEMENT_LINES = 10


class PlannedError(Exception):
    """Raised on a caller's request, after messages that must not be stored."""


@dataclass
class Book:
    """An account's balance, which starts at 0, and the ids of its transfers by the other account."""

    cents: int = 0
    sent: dict[str, list[str]] = field(default_factory=dict)
    received: dict[str, list[str]] = field(default_factory=dict)
    statement: dict[str, int] = field(default_factory=dict)
    """The latest changes of the balance, oldest first."""


class Account(Actor):
    """Pays and receives money."""

    sends_messages = True
    book = persistent(Book)
    statement = entries("statement", str, int)

    async def _add(self, line: str, cents: int) -> None:
        self.book.cents += cents
        self.book.statement[line] = cents
        await self.statement.put(line, cents)
        for old in list(self.book.statement)[:-STATEMENT_LINES]:
            del self.book.statement[old]
            await self.statement.delete(old)

    @method
    async def pay(self, transfers: list[str], route: list[str], cents: int, raises: bool) -> None:
        """Send `cents` once for each id in `transfers`. Each account of `route` forwards it to the next."""
        receiver, *rest = route
        for transfer in transfers:
            await self._add(f"sent {transfer}", -cents)
            self.book.sent.setdefault(receiver, []).append(transfer)
            await self.context.send(Account, receiver).credit(self.context.actor_id, transfer, rest, cents)
        if raises:
            raise PlannedError

    @method
    async def credit(self, sender: str, transfer: str, route: list[str], cents: int) -> None:
        """Receive a transfer."""
        await self._add(f"received {transfer}", cents)
        self.book.received.setdefault(sender, []).append(transfer)
        if route:
            await self.pay([f"{transfer}, forwarded"], route, cents, raises=False)

    @method(interleave=True)
    async def read(self) -> tuple[Book, dict[str, int]]:
        """Return the book, and the statement's entries. This commits the changes of any turn that it overlaps."""
        lines = await self.statement.scan()
        return self.book, lines


async def read_book(client: Client, account: str, note: Callable[..., None]) -> Book:
    """Return an account's book. Write a note `statement` if its entries differ from it."""
    book, lines = await client.actor(Account, account).read()
    if differing := sorted(lines.items() ^ book.statement.items()):
        note("statement", account=account, line=differing[0][0])
    return book


async def transfer_while(wanted: Callable[[], bool], client: Client, random: Random, note: Callable[..., None]) -> None:
    """Make random payments and reads. Write a note `paid` for each acknowledged payment."""
    while wanted():
        transfers = [random.randbytes(6).hex() for _ in range(random.randint(1, 3))]
        payer, *route = random.choices(ACCOUNTS, k=random.randint(2, 3))
        raises = random.random() < FAILING_SHARE
        with suppress(CallError):
            await client.actor(Account, payer).pay(transfers, route, random.randint(1, 100), raises)
            note("paid", transfers=transfers)
            await read_book(client, route[0], note)
        await asyncio.sleep(random.uniform(0.05, 0.6))


async def read_final_books(client: Client, timeout_s: float, note: Callable[..., None]) -> dict[str, Any]:
    """Return the books by account, once no message is under way or after `timeout_s`."""
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    books: dict[str, Book] = {}
    while loop.time() < deadline_s:
        earlier = books
        with suppress(CallError):
            books = {name: await read_book(client, name, note) for name in ACCOUNTS}
            sent = sum(len(ids) for book in books.values() for ids in book.sent.values())
            received = sum(len(ids) for book in books.values() for ids in book.received.values())
            if received >= sent and books == earlier:  # one round of reads is not a snapshot, but two equal ones are
                break
        await asyncio.sleep(0.5)
    return {name: asdict(book) for name, book in books.items()}
