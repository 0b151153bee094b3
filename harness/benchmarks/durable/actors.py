"""The benchmark's actors, and their host process. Arguments: cluster address, namespace, DSN or SQLite file."""

from __future__ import annotations

import asyncio
import random
import sys
from dataclasses import dataclass, field
from pathlib import Path

from callboard.host import Actor, Host, PostgresStore, SqliteStore, method, persistent, run


@dataclass
class Line:
    """A line item in a basket."""

    sku: str
    title: str
    quantity: int
    cents: int


@dataclass
class Basket:
    """About 2 KB when encoded. Random titles keep the database from compressing it."""

    lines: list[Line] = field(default_factory=list)

    def add(self) -> int:
        """Add one item and return the total quantity."""
        if not self.lines:
            self.lines = [Line(f"sku-{number:06}", random.randbytes(20).hex(), 0, 1999) for number in range(25)]
        random.choice(self.lines).quantity += 1
        return self.count()

    def count(self) -> int:
        """Return the total quantity."""
        return sum(line.quantity for line in self.lines)


class Echo(Actor):
    """An actor without state, which shows the cost of a call itself."""

    @method
    async def echo(self, value: int) -> int:
        """Return the argument."""
        return value

    @method
    async def pause(self, value: int) -> int:
        """Suspend once, and return the argument."""
        await asyncio.sleep(0)
        return value


class Counter(Actor):
    """A durable counter."""

    value = persistent(int)

    @method
    async def add(self) -> int:
        """Increment and return the value."""
        self.value += 1
        return self.value


class HotCounter(Counter):
    """A counter whose queued calls share a commit."""

    batch_turns = True


class Cart(Actor):
    """A durable shopping cart."""

    basket = persistent(Basket)

    @method
    async def add(self) -> int:
        """Add one item and return the total quantity."""
        return self.basket.add()

    @method
    async def count(self) -> int:
        """Return the total quantity."""
        return self.basket.count()


async def serve(cluster: str, namespace: str, database: str) -> None:
    """Run a host with default settings."""
    store = PostgresStore(database) if database.startswith("postgresql:") else SqliteStore(Path(database))
    actors = [Echo, Counter, HotCounter, Cart]
    async with Host(listen="127.0.0.1:0", cluster=cluster, namespace=namespace, actors=actors, store=store) as host:
        print("serving", flush=True)
        await host.serve_until_signal()


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
