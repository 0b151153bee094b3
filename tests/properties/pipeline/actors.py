"""A pipelined actor whose methods follow drawn steps, the actors that send to it, and one that it sends to.

Its attribute lists each method that has taken effect, and mirrors its entries, reminders and messages. So every read
can be compared with the attribute, and every reply shows which state it has come from.
"""

import asyncio
import zlib
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random
from typing import ClassVar

from callboard.host import Actor, entries, method, persistent
from callboard.host.execution.scope import get_own_scope

KEYS = 12
STEPS = ["get", "get", "get", "put", "put", "delete", "scan", "send", "remind", "cancel", "sleep"]

type Step = tuple[str, int]


@dataclass
class Run:
    """What the actors, the store and the callers of one seed share."""

    actor_id: str
    random: Random
    violations: list[tuple[str, str]] = field(default_factory=list)
    """Each has the name of a property, and a description."""
    counts: Counter[str] = field(default_factory=Counter)
    failures: Counter[str] = field(default_factory=Counter)
    """How often the method with each name has raised."""

    def draw_steps(self, kinds: list[str]) -> list[Step]:
        chosen = self.random.choices(kinds, k=self.random.randint(0, 3))
        return [(kind, self.random.randrange(3 if kind in {"remind", "cancel"} else KEYS)) for kind in chosen]


@dataclass
class Book:
    log: list[str] = field(default_factory=list)
    mirror: dict[int, str] = field(default_factory=dict)
    """What the entries must be."""
    armed: dict[str, str] = field(default_factory=dict)
    """The payloads of the reminders that must still fire."""
    sent: int = 0


def describe(log: list[str]) -> str:
    return f"{len(log)}:{zlib.crc32(' '.join(log).encode())}"


class Hot(Actor):
    pipeline_turns = sends_messages = True
    book = persistent(Book)
    rows = entries("rows", int, str)
    run: ClassVar[Run]

    def expect(self, rule: str, found: object, wanted: object) -> None:
        # A method that has been rolled back may see anything, because it can no longer reply or store.
        if found != wanted and not (self.context._transaction.committer.is_broken or get_own_scope().failed):
            self.run.violations.append((rule, f"a method found {found!r:.150} instead of {wanted!r:.150}"))

    async def act(self, name: str, steps: list[Step]) -> str:
        for kind, key in steps:
            await self.use_entries(name, kind, key)
            await self.use_the_rest(name, kind, key)
        self.book.log.append(name)
        return describe(self.book.log)

    async def use_entries(self, name: str, kind: str, key: int) -> None:
        match kind:
            case "get":
                self.expect("EntriesFollowState", await self.rows.get(key), self.book.mirror.get(key))
            case "scan":
                page = list((await self.rows.scan(after=key, limit=3)).items())
                self.expect("EntriesFollowState", page, sorted(e for e in self.book.mirror.items() if e[0] > key)[:3])
            case "put":
                await self.rows.put(key, name)
                self.book.mirror[key] = name
            case "delete":
                await self.rows.delete(key)
                self.book.mirror.pop(key, None)

    async def use_the_rest(self, name: str, kind: str, key: int) -> None:
        match kind:
            case "send":
                await self.context.send(Sink, self.run.actor_id).take(self.book.sent)
                self.book.sent += 1
            case "remind":
                await self.context.remind(str(key), due_ms=self.run.random.choice([0, 0, 5, 30]), payload=name.encode())
                self.book.armed[str(key)] = name
            case "cancel":
                await self.context.cancel_reminder(str(key))
                self.book.armed.pop(str(key), None)
            case "flood":  # the second such turn exceeds the limit of 100, which only the store checks
                for number in range(60):
                    await self.context.remind(f"far {name} {number}", due_ms=10**9)
            case "sleep":
                await asyncio.sleep(key / 4000)
            case "raise" | "stumble" if kind == "raise" or self.run.failures[name] < 2:
                self.run.failures[name] += 1
                shown = describe(self.book.log)
                self.book.log.append("rolled back")
                raise ValueError(shown)

    @method(idempotent=timedelta(hours=1))
    async def keyed(self, name: str, steps: list[Step]) -> str:
        return await self.act(name, steps)

    @method
    async def plain(self, name: str, steps: list[Step]) -> str:
        return await self.act(name, steps)

    @method
    async def take(self, name: str, steps: list[Step]) -> None:
        await self.act(name, steps)

    @method(interleave=True)
    async def peek(self, key: int) -> str:
        if key % 2:
            self.expect("EntriesFollowState", await self.rows.get(key), self.book.mirror.get(key))
        else:
            self.expect("EntriesFollowState", await self.rows.scan(), self.book.mirror)
        return describe(self.book.log)

    @method
    async def read(self) -> tuple[Book, dict[int, str]]:
        return self.book, await self.rows.scan()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.expect("RemindersApplyOnce", payload.decode(), self.book.armed.pop(name, None))
        await self.act(f"reminder/{name}/{payload.decode()}", self.run.draw_steps(["get", "put", "send", "sleep"]))


class Sink(Actor):
    pipeline_turns = True
    numbers = persistent(list[int])

    @method
    async def take(self, number: int) -> None:
        self.numbers.append(number)

    @method
    async def read(self) -> list[int]:
        return self.numbers


class Sender(Actor):
    sends_messages = True
    sent = persistent(int)

    @method
    async def send(self, name: str, count: int) -> int:
        run = Hot.run
        for _ in range(count):
            steps = run.draw_steps([*STEPS, "stumble"] if run.random.random() < 0.15 else STEPS)
            await self.context.send(Hot, run.actor_id).take(f"message/{name}/{self.sent}", steps)
            self.sent += 1
        return self.sent
