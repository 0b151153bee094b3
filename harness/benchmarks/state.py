"""Measure the CPU time of turns in an actor with a large state.

A chat room actor reads, appends or edits one message in a long history. It runs in a real host with an in-memory store;
a database would add the time to write the whole state. Times are the minimum over several turns.
"""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import click
import msgspec
from rich.console import Console

from callboard.host import Actor, method, persistent
from callboard.host.serialization.encoding import encode
from callboard.testing import ActorTestCluster, run
from harness.tools.documents import make_terminal_table

TURNS = 15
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


@click.command(help=__doc__)
@click.option("--messages", type=click.IntRange(1, 250_000), default=18_000, show_default=True, help="History length.")
def main(messages: int) -> None:
    """Run the benchmark and print the results."""
    kinds: dict[str, Any] = {"msgspec Struct": StructMessage, "dataclass": DataclassMessage}
    if importlib.util.find_spec("pydantic"):
        import pydantic

        kinds["pydantic model"] = pydantic.create_model("InModel", who=(str, ...), text=(str, ...))
    rows = [(name, *run(measure_state(kind, messages))) for name, kind in kinds.items()]
    headings = ("messages as", "MB", "one encoding", "read", "append", "change one")
    Console().print(make_terminal_table("CPU time per turn, in ms", headings, rows))


if __name__ == "__main__":
    main()
