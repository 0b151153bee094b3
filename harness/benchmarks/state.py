"""Measure the cost of turns in an actor with a long history of messages.

First, the history is the persistent attribute, in a real host with an in-memory store. A database would add the time to
write the whole state. These are CPU times, each the minimum over several turns.

Then the history is in entries, in PostgreSQL and SQLite with fsync. These are the median durations of calls, which
alternate between a short history and a long one.
"""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Generic, TypeVar

import click
import msgspec
from rich.console import Console

from callboard.host import Actor, Host, PostgresStore, SqliteStore, StateStore, entries, method, persistent
from callboard.host.serialization.encoding import encode
from callboard.testing import ActorTestCluster, run
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, run_benchmark
from harness.tools.documents import make_terminal_table

TURNS = 15
CALLS = 200
SHORT = 100
"""The number of entries in the short history."""
Entry = TypeVar("Entry")


@dataclass
class DataclassMessage:
    """One message."""

    who: str
    text: str


class StructMessage(msgspec.Struct):
    """One message."""

    who: str
    text: str


class Room(Actor, Generic[Entry]):
    """A chat room. A subclass names the class of its messages."""

    messages: list[Entry] = persistent(list[Entry])
    make: Callable[..., Entry]

    @method
    async def add(self, count: int) -> None:
        """Append `count` messages."""
        self.messages.extend(self.make(who="ann", text="x" * 40) for _ in range(count))

    @method
    async def last(self) -> Entry:
        """Return the last message."""
        return self.messages[-1]

    @method
    async def edit(self) -> None:
        """Change a message in the middle."""
        self.messages[len(self.messages) // 2] = self.make(who="ann", text=str(time.monotonic()))


class RoomInEntries(Actor):
    """A chat room that keeps each message in an entry."""

    length = persistent(int)
    messages = entries("messages", int, DataclassMessage)

    @method
    async def add(self, count: int) -> None:
        """Append `count` messages."""
        for _ in range(count):
            self.length += 1
            await self.messages.put(self.length, DataclassMessage(who="ann", text="x" * 40))

    @method
    async def read_latest(self) -> list[DataclassMessage]:
        """Return the last 20 messages."""
        return list((await self.messages.scan(limit=20, reverse=True)).values())

    @method
    async def close(self) -> None:
        """Delete the room."""
        await self.context.delete()


async def measure_min_ms(work: Callable[[], Awaitable[object]]) -> str:
    """Return the minimum CPU time of `work` over `TURNS` runs."""
    times = []
    for _ in range(TURNS):
        began_s = time.process_time()
        await work()
        times.append(time.process_time() - began_s)
    return f"{1000 * min(times):.1f}"


async def measure_state(kind: Any, messages: int) -> list[str]:
    """Return the state size in MB, its encoding time, and the time of each kind of turn."""

    class OfKind(Room[kind]):
        make = kind

    history = [kind(who="ann", text="x" * 40) for _ in range(messages)]

    async def encode_once() -> None:
        encode(history)

    async with ActorTestCluster(actors=[OfKind]) as cluster:
        room = cluster.client.actor(OfKind, "a")
        await room.add(messages)
        times = [await measure_min_ms(work) for work in (encode_once, room.last, lambda: room.add(1), room.edit)]
    return [f"{len(encode(history)) / 1e6:.1f}", *times]


async def measure_ms(call: Awaitable[object]) -> float:
    """Return how long a call takes."""
    began_s = time.perf_counter()
    await call
    return 1000 * (time.perf_counter() - began_s)


async def measure_rooms(cluster: Cluster, name: str, store: StateStore, size: int) -> list[list[str]]:
    """Return a row for the short history, and one for that with `size` entries."""
    async with Host(
        listen=f"{HOST}:0", cluster=cluster.addresses[0], namespace=name.lower(), actors=[RoomInEntries], store=store
    ) as host:
        sizes = (SHORT, size)
        rooms = [host.client.actor(RoomInEntries, actor_id) for actor_id in ("short", "long")]
        for room, count in zip(rooms, sizes, strict=True):
            for done in range(0, count, 1000):
                await room.add(min(1000, count - done))
        reads = [[await measure_ms(room.read_latest()) for room in rooms] for _ in range(CALLS)]
        appends = [[await measure_ms(room.add(1)) for room in rooms] for _ in range(CALLS)]
        deletions = [[await measure_ms(room.close()) for room in rooms]]
    return [
        [name, f"{count:,}", *(f"{median(each[index] for each in times):.2f}" for times in (reads, appends, deletions))]
        for index, count in enumerate(sizes)
    ]


async def measure_entries(directory: Path, size: int) -> list[list[str]]:
    """Return the rows of both stores."""
    with PostgresServer(durable=True) as server:
        async with Cluster(1, directory=directory / "replicas") as cluster:
            rows = await measure_rooms(cluster, "PostgreSQL", PostgresStore(server.dsn("postgres")), size)
            return rows + await measure_rooms(cluster, "SQLite", SqliteStore(directory / "state.db"), size)


@click.command(help=__doc__)
@click.option("--messages", type=click.IntRange(1, 250_000), default=18_000, show_default=True, help="History length.")
@click.option("--entries", "size", type=click.IntRange(1), default=100_000, show_default=True, help="Entry count.")
def main(messages: int, size: int) -> None:
    """Run the benchmark and print the results."""
    kinds: dict[str, Any] = {"msgspec Struct": StructMessage, "dataclass": DataclassMessage}
    if importlib.util.find_spec("pydantic"):
        import pydantic

        kinds["pydantic model"] = pydantic.create_model("InModel", who=(str, ...), text=(str, ...))
    rows = [(name, *run(measure_state(kind, messages))) for name, kind in kinds.items()]
    headings = ("messages as", "MB", "one encoding", "read", "append", "change one")
    Console().print(make_terminal_table("CPU time per turn, in ms", headings, rows))
    click.echo(f"Storing {size:,} entries twice", err=True)
    calls = run_benchmark(lambda directory: measure_entries(directory, size))
    columns = ("store", "entries", "read last 20", "append", "delete the actor")
    Console().print(make_terminal_table("Duration of a call with entries, in ms", columns, calls))


if __name__ == "__main__":
    main()
