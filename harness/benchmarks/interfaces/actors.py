"""The actors that the rows call. As a program, this is the remote host, with an echo server for the baselines."""

import asyncio
import itertools
import random
import sys
from collections.abc import AsyncGenerator, Callable
from dataclasses import make_dataclass
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import msgspec
import pydantic

from callboard.host import Actor, CallSettings, Host, HostSettings, HostTls, SqliteStore, entries, method, persistent
from harness.benchmarks.interfaces.baselines import serve_echo
from harness.cluster.processes import HOST

SETTINGS = HostSettings(calls=CallSettings(timeout_ms=120_000))
"""A busy machine must not shed calls."""
SIZES = {"100B": 1, "10kB": 100, "1MB": 10_000}
"""The number of lines for each size."""
_FIELDS: Any = [("sku", str), ("title", str), ("quantity", int), ("cents", int)]


class TupleLine(NamedTuple):
    """The only kind of line that is immutable."""

    sku: str
    title: str
    quantity: int
    cents: int


LINES: dict[str, Any] = {
    "struct": msgspec.defstruct("StructLine", _FIELDS),
    "dataclass": make_dataclass("DataclassLine", _FIELDS),
    "pydantic": pydantic.create_model("ModelLine", **dict[str, Any](_FIELDS)),
    "dict": dict[str, Any],
    "tuple": TupleLine,
}


def make_line(kind: str) -> Any:
    """Return a line of about 100 bytes. It is random, because PostgreSQL compresses large values."""
    return LINES[kind](sku=random.randbytes(5).hex(), title=random.randbytes(28).hex(), quantity=1, cents=1999)


@cache
def get_lines(kind: str, size: str) -> list[Any]:
    """Return a value of one of the `SIZES`."""
    return [make_line(kind) for _ in range(SIZES[size])]


class Countdown:
    """Lets a row wait for work that has no caller."""

    def __init__(self, count: int) -> None:
        self._left, self.done = count, asyncio.Event()

    def count(self) -> None:
        """Record one piece of that work."""
        self._left -= 1
        if self._left == 0:
            self.done.set()


class Echo(Actor):
    """Has no state."""

    @method
    async def echo(self, value: bytes) -> bytes:
        """Return the argument."""
        return value


class Carrier[Item](Actor):
    """Takes and returns lines."""

    kind: ClassVar[str]

    @method
    async def take(self, lines: list[Item]) -> None:
        """Ignore the lines."""

    @method
    async def give(self, size: str) -> list[Item]:
        """Return lines."""
        return get_lines(self.kind, size)


class Holder[Lines](Actor):
    """Has lines as its state."""

    kind: ClassVar[str]
    mailbox_max = 2000
    lines: Any = persistent(Lines)  # type: ignore[misc]

    @method
    async def fill(self, size: str) -> None:
        """Replace all lines."""
        self.lines = type(self.lines)(make_line(self.kind) for _ in range(SIZES[size]))

    @method
    async def read(self) -> int:
        """Change nothing."""
        return len(self.lines)

    @method
    async def write(self) -> None:
        """Replace one line."""
        self.lines[len(self.lines) // 2] = make_line(self.kind)

    @method
    async def leave(self) -> None:
        """Make the next call activate the actor again."""
        self.context.deactivate()

    @method
    async def stream(self, count: int) -> AsyncGenerator[int]:
        """Yield this many results."""
        for _ in range(count):
            yield len(self.lines)

    @method(interleave=True)
    async def follow(self) -> AsyncGenerator[int]:
        """Yield after each change."""
        while True:
            yield len(self.lines)
            await self.context.wait_for_change()

    @method(interleave=True)
    async def follow_changes(self) -> AsyncGenerator[int]:
        """Yield another number after each change, because a watcher skips a result that repeats."""
        for number in itertools.count():
            yield number + len(self.lines)
            await self.context.wait_for_change()


class Worker(Actor):
    """Uses entries, reminders and messages."""

    sends_messages = True
    count = persistent(int)
    history = entries("history", int, str)
    countdown: ClassVar[Countdown] = Countdown(0)

    @method
    async def add(self) -> None:
        """Change the state."""
        self.count += 1
        self.countdown.count()

    @method(idempotent=timedelta(minutes=1))
    async def add_once(self) -> None:
        """Change the state, with a receipt."""
        self.count += 1

    @method
    async def put(self, count: int) -> None:
        """Append entries."""
        for _ in range(count):
            self.count += 1
            await self.history.put(self.count, "x" * 100)

    @method
    async def get(self) -> str | None:
        """Read one entry."""
        return await self.history.get(1)

    @method
    async def scan(self, count: int) -> int:
        """Read the last entries."""
        return len(await self.history.scan(limit=count, reverse=True))

    @method
    async def delete(self) -> None:
        """Delete the actor."""
        await self.context.delete()

    @method
    async def remind(self, count: int) -> None:
        """Set reminders that are due."""
        for _ in range(count):
            await self.context.remind(random.randbytes(6).hex(), due_ms=0)

    async def on_reminder(self, name: str, payload: bytes) -> None:  # noqa: ARG002
        """Change the state."""
        await self.add()

    @method
    async def tell(self, count: int, receivers: int, *, sends: bool) -> None:
        """Change the state, and have other actors change theirs, by messages or by calls."""
        self.count += 1
        refer: Callable[[type[Worker], str], Worker] = self.context.send if sends else self.context.actor
        for number in range(count):
            await refer(Worker, f"receiver-{number % receivers}").add()

    @method
    async def schedule(self, count: int, delay: timedelta | None) -> None:
        """Change the state, and send messages to a receiver of this actor's own."""
        self.count += 1
        for _ in range(count):
            await self.context.send(Worker, f"after-{self.context.actor_id}", due=delay).add()


def _specialize(base: Any, argument: Any, name: str) -> Any:
    class OfKind(base[argument]):  # type: ignore[misc]
        type_name, kind = f"{base.__name__}-{name}", name

    return OfKind


CARRIERS = {name: _specialize(Carrier, line, name) for name, line in LINES.items()}
HOLDERS = {
    name: _specialize(Holder, tuple[line, ...] if name == "tuple" else list[line], name)  # type: ignore[valid-type]
    for name, line in LINES.items()
}
ACTORS: list[type[Actor]] = [Echo, Worker, *CARRIERS.values(), *HOLDERS.values()]


async def serve(cluster: str, store: str, echo_port: str, *tls_files: str) -> None:
    """Run a host in the namespace `remote`."""
    tls = HostTls(*map(Path, tls_files)) if tls_files else None
    async with (
        await serve_echo(int(echo_port), tls),
        Host(
            listen=f"{HOST}:0", cluster=cluster, namespace="remote", name="remote", tls=tls,
            actors=ACTORS, store=SqliteStore(store), settings=SETTINGS,
        ) as host,
    ):  # fmt: skip
        await host.serve_until_signal()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
