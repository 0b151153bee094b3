"""Accounts that pay each other with durable messages.

The accounts keep no receipts, so a repeated message creates money. Their lists serve only the checker. So does their
statement, which has the latest transfers both as entries and in the state.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from itertools import product, zip_longest
from typing import Any

from callboard.core.state.versions import Policy
from callboard.host import Actor, CallError, entries, method, persistent
from harness.checkers.history import History
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import PlannedError, RecordedWorkload

ACCOUNTS = tuple("abcde")
FAILING_SHARE = 0.02
STATEMENT_LINES = 10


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


class Transfers(RecordedWorkload):
    """Checks `MessagesApplyOnce`, `MessagesArrive` and `EntriesFollowState`."""

    name = "transfers"
    meaning = "messages conserve money and order; entries match the state"
    actors = (Account,)
    policies = (Policy.EXCLUSIVE,)
    think_factor = 8
    required_counts = ("messages",)

    async def step(self, number: int) -> None:
        """Make a payment, and read its receiver's book."""
        random = self.random
        transfers = [f"{number}.{part}" for part in range(random.randint(1, 3))]
        payer, *route = random.choices(ACCOUNTS, k=random.randint(2, 3))
        raises = random.random() < FAILING_SHARE
        with suppress(CallError):
            await self.client.actor(Account, payer).pay(transfers, route, random.randint(1, 100), raises)
            self.note("paid", transfers=transfers)
            await self._read_book(route[0])

    async def _read_book(self, account: str) -> Book:
        book, lines = await self.client.actor(Account, account).read()
        if differing := sorted(lines.items() ^ book.statement.items()):
            self.report("EntriesFollowState", f"the entries and the state of {account} differ in {differing[0][0]!r}")
        return book

    async def finish(self) -> None:
        """Record the books, once no message is under way."""
        books: dict[str, Book] = {}
        async for _ in self.poll():
            with suppress(CallError):
                earlier, books = books, {name: await self._read_book(name) for name in ACCOUNTS}
                sent = sum(len(ids) for book in books.values() for ids in book.sent.values())
                received = sum(len(ids) for book in books.values() for ids in book.received.values())
                if received >= sent and books == earlier:  # one round of reads is no snapshot, but two equal ones are
                    break
        self.note("books", books={name: asdict(book) for name, book in books.items()})

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the messages."""
        return {"messages": sum(len(_list_sent(note.fields["books"])) for note in history.iter_notes("books"))}

    @staticmethod
    def find_violations(history: History, _policy: Policy) -> Iterator[PropertyViolation]:
        """Check that money is conserved, and that each account has received what each other has sent, in that order."""
        acknowledged = {transfer for note in history.iter_notes("paid") for transfer in note.fields["transfers"]}
        for books in (note.fields["books"] for note in history.iter_notes("books")):
            if total := sum(book["cents"] for book in books.values()):
                yield PropertyViolation("MessagesApplyOnce", f"the balances add up to {total} cents instead of 0")
            if missing := acknowledged.difference(_list_sent(books)):
                yield PropertyViolation("MessagesApplyOnce", f"the acknowledged transfer {min(missing)} is in no book")
            for sender, receiver in product(books, repeat=2):
                pairs = zip_longest(
                    books[sender]["sent"].get(receiver, ()), books[receiver]["received"].get(sender, ())
                )
                for number, (sent, received) in enumerate(pairs, 1):
                    if sent != received:
                        text = f"message {number} from {sender} to {receiver}: sent {sent!r}, received {received!r}"
                        yield PropertyViolation("MessagesApplyOnce", text)
                        break


def _list_sent(books: dict[str, Any]) -> list[str]:
    return [transfer for book in books.values() for ids in book["sent"].values() for transfer in ids]
