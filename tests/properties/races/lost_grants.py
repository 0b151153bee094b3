"""Suspends each store operation of an actor while the actor moves, the lease expires or the caller gives up."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any

from callboard.host import Actor, CallError, StateError, StoreError, method, persistent
from callboard.testing.virtual_time import advance, settle
from tests.properties.races.one_host import OneHost
from tests.support.races.held import Event
from tests.support.single_host import SETTINGS

OPERATIONS: dict[str, Callable[[Ledger], Awaitable[object]]] = {
    "save": lambda actor: actor.save(),
    "load": lambda actor: actor.context.load_bytes(),
    "delete": lambda actor: actor.context.delete(),
    "remind": lambda actor: actor.context.remind("wake", due_ms=0),
    "cancel_reminder": lambda actor: actor.context.cancel_reminder("later"),
}
CALLERS = ("in_turn", "in_task")
DISRUPTIONS = ("move", "expire_lease", "cancel_callers")


class Ledger(Actor):
    total = persistent(int)

    async def save(self) -> None:
        total = self.total = self.total + 1
        await self.context.save_state(resumes=True)
        OneHost.current.saved = max(OneHost.current.saved, total)

    async def attempt(self, operation: str) -> None:
        OneHost.current.may_be_deleted |= operation == "delete"
        with suppress(CallError, StateError, StoreError, RuntimeError):
            await OPERATIONS[operation](self)

    @method
    async def in_turn(self, operation: str) -> None:
        await self.attempt(operation)

    @method
    async def prepare(self) -> None:
        """Start a task that the runtime does not know, so that only the lease check can stop its operations."""
        await self.context.remind("later", due_ms=10_000_000)
        OneHost.current.workers.append(OneHost.current.start(self.work()))

    async def work(self) -> None:
        while True:
            operation = await OneHost.current.requests.get()
            OneHost.current.workers.append(OneHost.current.start(self.attempt(operation)))

    @method
    async def add(self) -> int:
        self.total += 1
        return self.total

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.attempt("save")


class LostGrants(OneHost):
    """No store access begins after its grant or lease has ended (`OneHost` checks this), and the actor recovers."""

    rule = "SingleActivation"
    actor = Ledger
    held = ("store",)
    pauses_ms = (100,)

    async def begin(self) -> None:
        await super().begin()
        self.saved, self.may_be_deleted = 0, False
        self.requests = asyncio.Queue[str]()
        self.workers: list[asyncio.Task[Any]] = []
        await self.host.actor(Ledger).prepare()
        await settle()
        self.gate.held.add("store")

    def events(self) -> Iterator[Event]:
        for caller, operation in product(CALLERS, OPERATIONS):
            yield caller, operation, partial(getattr(self, caller), operation)
        for name in (*DISRUPTIONS, "restore"):
            yield "placement", name, getattr(self, name)

    def in_turn(self, operation: str) -> None:
        async def call() -> None:
            with suppress(CallError):
                await self.host.actor(Ledger, timeout_ms=500).in_turn(operation)

        self.calls[len(self.calls)] = self.start(call())

    def in_task(self, operation: str) -> None:
        self.requests.put_nowait(operation)

    async def move(self) -> None:
        self.host.take_away()
        await advance(SETTINGS.leave_ms + SETTINGS.tick_ms)

    async def expire_lease(self) -> None:
        self.host.replies = False
        await advance(SETTINGS.lease_ms)

    async def cancel_callers(self) -> None:
        for task in (*self.calls.values(), *self.workers[1:]):
            task.cancel()

    async def restore(self) -> None:
        self.host.replies = True
        self.host.renew()
        await self.move()
        self.host.give()

    async def reuse(self) -> None:
        ledger = self.host.actor(Ledger)
        total = await ledger.add()
        assert total > self.saved or self.may_be_deleted, "an acknowledged save was lost"
        assert total < await ledger.add()

    async def end(self) -> None:
        self.workers[0].cancel()
        await self.restore()
        await super().end()
