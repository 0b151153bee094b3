"""`python -m harness.benchmarks.state`: the processor time of turns in an actor with a large state.

A chat room has a history of short messages, of one class or another. Its turns read the last message, add one, or
change one. The host is a real one in a test cluster, with a store in memory: a database adds the time to write the
whole state. Times are this process's processor time in ms, the least of several turns.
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
Said = TypeVar("Said")


@dataclass
class DataclassMessage:
    """One message."""

    who: str
    text: str


class StructMessage(msgspec.Struct):
    """One message."""

    who: str
    text: str


class Room(Actor, Generic[Said]):
    """A chat room. A subclass names the class of its messages."""

    said: list[Said] = persistent(list[Said])
    make: Callable[..., Said]

    @method
    async def add(self, count: int) -> None:
        """Append so many messages."""
        self.said.extend(self.make(who="ann", text="x" * 40) for _ in range(count))

    @method
    async def last(self) -> Said:
        """Return the last message."""
        return self.said[-1]

    @method
    async def edit(self) -> None:
        """Change a message in the middle."""
        self.said[len(self.said) // 2] = self.make(who="ann", text=str(time.monotonic()))


async def measure_min_ms(work: Callable[[], Awaitable[object]]) -> str:
    """The least processor time that the work takes."""
    times = []
    for _ in range(TURNS):
        began_s = time.process_time()
        await work()
        times.append(time.process_time() - began_s)
    return f"{1000 * min(times):.1f}"


async def measure_state(kind: Any, messages: int) -> list[str]:
    """The size of the state in MB, and the times of one encoding of it and of each kind of turn."""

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
@click.option("--messages", type=click.IntRange(1, 250_000), default=18_000, show_default=True, help="In the history.")
def main(messages: int) -> None:
    """See the module's description."""
    kinds: dict[str, Any] = {"msgspec Struct": StructMessage, "dataclass": DataclassMessage}
    if importlib.util.find_spec("pydantic"):
        import pydantic

        kinds["pydantic model"] = pydantic.create_model("InModel", who=(str, ...), text=(str, ...))
    rows = [(name, *run(measure_state(kind, messages))) for name, kind in kinds.items()]
    headings = ("messages as", "MB", "one encoding", "read", "append", "change one")
    Console().print(make_terminal_table("Processor time of a turn, in ms", headings, rows))


if __name__ == "__main__":
    main()
