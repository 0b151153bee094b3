"""A read-only call creates no actor. What its activation changes waits for a writing call, message or reminder."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import timedelta

import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorKey,
    ActorQuery,
    DeactivationReason,
    entries,
    method,
    persistent,
)
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

MINUTE_MS = 60_000


class Mailer(Actor):
    sent = persistent(int)
    sends_messages = True

    @method
    async def welcome(self) -> None:
        self.sent += 1

    @method(read_only=True)
    async def count(self) -> int:
        return self.sent

    @method
    async def write_to_account(self) -> None:
        await self.context.send(Account, "a").touch()


class Account(Actor):
    events = persistent(list[str])
    notes = entries("notes", int, str)
    sends_messages = True
    idle_timeout_ms = 10_000

    async def on_activate(self) -> None:
        if not self.events:
            self.events.append("opened")
            await self.notes.put(1, "hello")
            await self.context.remind("bill", due_ms=MINUTE_MS)
            await self.context.send(Mailer, "a").welcome()
            self.context.start_timer("warm", lambda: self.events.append("warm"), due_ms=100)
            self.context.start_task(self.remind_later())

    async def remind_later(self) -> None:
        await asyncio.sleep(0.2)
        await self.context.remind("survey", due_ms=2 * MINUTE_MS)

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        self.events.append("closed")

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.events.append(name)

    @method(read_only=True)
    async def read(self) -> list[str]:
        return [*self.events, *(await self.notes.scan()).values(), *(r.name for r in await self.context.reminders())]

    @method(read_only=True)
    async def follow(self) -> AsyncGenerator[list[str]]:
        while True:
            yield self.events
            await self.context.wait_for_change()

    @method
    async def touch(self) -> None:
        """Change nothing."""

    @method(interleave=True)
    async def touch_beside(self) -> None:
        """Change nothing."""

    @method(idempotent=timedelta(hours=1))
    async def touch_once(self) -> None:
        """Change nothing."""

    @method
    async def add(self, event: str) -> None:
        if event:
            self.events.append(event)

    @method
    async def cancel(self) -> None:
        await self.context.delete()


class BatchedAccount(Account):
    batch_turns = True


class PipelinedAccount(Account):
    pipeline_turns = True


async def is_stored(cluster: ActorTestCluster, kind: type[Actor]) -> bool:
    reminders = await list_actor_reminders(cluster.store, ActorKey("default", kind.__name__, "a"), with_messages=True)
    return bool(reminders or await cluster.store.list_actors(ActorQuery("default", kind.__name__)))


async def crash(cluster: ActorTestCluster) -> None:
    await cluster.kill("host-1")
    await cluster.add_host()


@pytest.mark.parametrize("was_deleted", [False, True])
async def test_hooks_timers_and_tasks_store_nothing(was_deleted: bool) -> None:
    async with ActorTestCluster([Account, Mailer]) as cluster:
        account = cluster.client.actor(Account, "a")
        if was_deleted:
            await account.cancel()
        assert await account.read() == ["opened", "hello", "bill"]
        await cluster.advance(500)
        assert await account.read() == ["opened", "warm", "hello", "bill", "survey"]
        await cluster.advance(3 * MINUTE_MS)
        assert not await is_stored(cluster, Account)
        assert await cluster.client.actor(Mailer, "a").count() == was_deleted


@pytest.mark.parametrize("writer", ["touch", "touch_beside", "touch_once", "message"])
async def test_writing_turn_stores_what_has_waited(writer: str) -> None:
    async with ActorTestCluster([Account, Mailer]) as cluster:
        account, mailer = cluster.client.actor(Account, "a", timeout_ms=MINUTE_MS), cluster.client.actor(Mailer, "a")
        await account.read()
        await cluster.advance(500)
        if writer == "message":
            await mailer.write_to_account()
            await cluster.advance(500)
        else:
            await getattr(account, writer)()
        await crash(cluster)
        assert await account.read() == ["opened", "warm", "hello", "bill", "survey"]
        await cluster.advance(3 * MINUTE_MS)
        assert {"bill", "survey"} <= set(await account.read())
        assert await mailer.count() == 1


@pytest.mark.parametrize("kind", [Account, BatchedAccount, PipelinedAccount])
async def test_subscription_outlives_the_first_writes(kind: type[Account]) -> None:
    async with ActorTestCluster([kind, Mailer]) as cluster:
        account = cluster.client.actor(kind, "a", timeout_ms=MINUTE_MS)
        async with aclosing(account.follow()) as results:
            assert await anext(results) == ["opened"]
            await asyncio.gather(*map(account.add, ["", "", "paid", ""]))
            assert await anext(results) == ["opened", "paid"]
        await crash(cluster)
        assert await account.read() == ["opened", "paid", "hello", "bill"]


async def test_changes_that_wait_are_bounded() -> None:
    class Logger(Actor):
        lines = persistent(int)
        log = entries("log", int, str)

        async def on_activate(self) -> None:
            self.context.start_timer("log", self.add_lines, due_ms=100, period_ms=100)

        async def add_lines(self) -> None:
            for _ in range(400):
                self.lines += 1
                await self.log.put(self.lines, "")

        @method(read_only=True)
        async def count(self) -> tuple[int, int]:
            return self.lines, len(await self.log.scan(limit=1000))

    async with ActorTestCluster([Logger]) as cluster:
        logger = cluster.client.actor(Logger, "a")
        await logger.count()
        await cluster.advance(450)
        assert await logger.count() == (800, 800)
        assert not await is_stored(cluster, Logger)


class Counter(Actor):
    activations = persistent(int)

    async def on_activate(self) -> None:
        self.activations += 1
        await self.context.save_state()

    @method(read_only=True)
    async def read(self) -> int:
        return self.activations

    @method
    async def leave(self) -> None:
        self.context.deactivate()


class RawCounter(Actor):
    async def on_activate(self) -> None:
        self.activations = int(await self.context.load_bytes() or 0) + 1
        await self.context.save_bytes(b"%d" % self.activations)

    @method(read_only=True)
    async def read(self) -> int:
        return self.activations

    @method
    async def leave(self) -> None:
        self.context.deactivate()


@pytest.mark.parametrize("kind", [Counter, RawCounter])
async def test_hook_can_save_only_for_a_writing_call_or_a_stored_actor(kind: type[Counter]) -> None:
    async with ActorTestCluster([kind]) as cluster:
        counter = cluster.client.actor(kind, "a", timeout_ms=MINUTE_MS)
        with pytest.raises(ActivationFailedError, match="save in a method without `read_only=True`"):
            await counter.read()
        assert not await is_stored(cluster, kind)
        await counter.leave()
        assert await counter.read() == 2
        await crash(cluster)
        assert await counter.read() == 3


async def test_reminder_stores_what_has_waited() -> None:
    class Alarm(Actor):
        async def on_activate(self) -> None:
            await self.context.remind("later", due_ms=MINUTE_MS)

        async def on_reminder(self, name: str, payload: bytes) -> None:
            pass

        @method
        async def start(self) -> None:
            await self.context.cancel_reminder("later")
            await self.context.remind("soon", due_ms=1_000)
            self.context.deactivate()

        @method(read_only=True)
        async def read(self) -> None:
            """Only activate the actor."""

    async with ActorTestCluster([Alarm]) as cluster:
        alarm, key = cluster.client.actor(Alarm, "a"), ActorKey("default", "Alarm", "a")
        await alarm.start()
        await alarm.read()
        assert [each.name for each in await list_actor_reminders(cluster.store, key)] == ["soon"]
        await cluster.advance(2_000)
        assert [each.name for each in await list_actor_reminders(cluster.store, key)] == ["later"]
