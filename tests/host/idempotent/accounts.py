"""An actor with idempotent and read-only methods, and a store that counts and fails its operations."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from typing import Any

from callboard.host import Actor, ActorKey, Commit, MemoryStore, StoreUnavailableError, entries, method, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE

HOUR = timedelta(hours=1)
RUNS = Counter[str]()
"""By actor id for `add`, and by script for the methods that run one."""
SCRIPTS: dict[str, Callable[[Any], Awaitable[Any]]] = {}


class DeclinedError(Exception):
    pass


class Store(MemoryStore):
    """Replies to a commit `delay_s` after applying it. Each commit takes one of `fates`."""

    def __init__(self, delay_s: float = 1) -> None:
        super().__init__()
        self.delay_s, self.commits, self.reads, self.is_down = delay_s, 0, 0, False
        self.fates: list[str] = []

    async def commit(self, commit: Commit) -> int:
        fate = self.fates.pop(0) if self.fates else None
        if fate == "lose request" or self.is_down:
            raise StoreUnavailableError("no response")
        version = await super().commit(commit)
        self.commits += 1
        await asyncio.sleep(self.delay_s)
        if fate == "lose reply":
            raise StoreUnavailableError("no response")
        return version

    async def read_entries(self, *arguments: Any) -> dict[bytes, bytes]:
        self.reads += 1
        if self.is_down:
            raise StoreUnavailableError("no response")
        return await super().read_entries(*arguments)

    def count_rows(self) -> int:
        return sum(map(len, self._entries.values()))

    async def has_state(self, actor_id: str = "a") -> bool:
        return (await self.load(ActorKey(NAMESPACE, "Account", actor_id), 0)).value is not None


class Account(Actor):
    sends_messages = True
    cents = persistent(int)
    notes = entries("notes", str, int)

    @method(idempotent=HOUR)
    async def add(self, cents: int, wait_s: float = 0) -> int:
        RUNS[self.context.actor_id] += 1
        self.cents += cents
        if wait_s:
            await asyncio.sleep(wait_s)
        if self.cents < 0:
            raise DeclinedError(self.cents)
        return self.cents

    @method(idempotent=HOUR)
    async def tag(self, tags: set[str], extra: dict[int, str]) -> int:
        self.cents += 1
        return self.cents

    @method(idempotent=HOUR)
    async def run(self, script: str) -> str:
        RUNS[script] += 1
        self.cents += 1
        return await SCRIPTS[script](self) or ""

    @method(read_only=True)
    async def peek(self, script: str = "") -> int:
        if script:
            RUNS[script] += 1
            await SCRIPTS[script](self)
        return self.cents

    @method
    async def plain_add(self, cents: int) -> None:
        self.cents += cents

    @method
    async def get(self) -> int:
        return self.cents

    @method
    async def erase(self) -> None:
        await self.context.delete()

    @method(read_only=True)
    async def follow(self) -> AsyncIterator[int]:
        while True:
            yield self.cents
            await asyncio.sleep(0.1)

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


def script(function: Callable[[Any], Awaitable[Any]]) -> str:
    """Register a function for `Account.run` or `Account.peek`, and replace it by its name."""
    SCRIPTS[function.__name__] = function
    return function.__name__


class Bank(ActorTestCluster):
    store: Store

    def account(self, key: str | None = None, actor_id: str = "a", **options: Any) -> Account:
        return self.client.actor(Account, actor_id, idempotency_key=key, **options)

    async def kill_owner(self) -> None:
        await self.kill(self.owner(Account, "a"))
