"""A read-only call stores no actor, and sees only what is stored or constant."""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any

import pydantic
import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    ActorKey,
    ActorQuery,
    DeactivationReason,
    NoSuchActorError,
    entries,
    method,
    persistent,
)
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

MINUTE_MS = 60_000

type Hook = Callable[[Any], Awaitable[object]]


async def do_nothing(_actor: object = None) -> None:
    pass


class Stateless(Actor):
    sends_messages = True
    hook: Hook = do_nothing
    activations = ticks = 0

    async def on_activate(self) -> None:
        Stateless.activations += 1
        await type(self).hook(self)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        pass

    async def tick(self) -> None:
        self.ticks += 1

    @method
    async def touch(self) -> None:
        """Change nothing."""

    @method
    async def receive(self) -> None:
        """Change nothing, even in a subclass."""

    @method(read_only=True)
    async def read(self) -> int:
        return self.ticks


class Raw(Stateless):
    async def on_activate(self) -> None:
        await self.context.load_bytes()
        await super().on_activate()

    @method
    async def touch(self) -> None:
        await self.context.save_bytes(b"")

    @method
    async def cancel(self) -> None:
        await self.context.delete()


@dataclass
class Profile:
    events: list[str] = field(default_factory=list)


class Account(Stateless):
    profile = persistent(Profile)
    notes = entries("notes", int, str)

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        self.profile.events.append("closed")

    @method
    async def cancel(self) -> None:
        await self.context.delete()

    @method
    async def leave(self) -> None:
        self.context.deactivate()

    @method(read_only=True)
    async def follow(self) -> AsyncGenerator[list[str]]:
        while True:
            yield self.profile.events
            await self.context.wait_for_change()


async def change(actor: Account) -> None:
    actor.profile.events.append("opened")


async def start_timer(actor: Stateless) -> None:
    actor.context.start_timer("tick", actor.tick, due_ms=10)


async def start_task(actor: Stateless) -> None:
    actor.context.start_task(actor.tick())


async def await_task(actor: Stateless) -> None:
    task = actor.context.start_task(actor.tick())
    await actor.context.save_state()
    await task


async def save_and_go_on(actor: Stateless) -> None:
    with suppress(NoSuchActorError):
        await (actor.context.save_state() if isinstance(actor, Account) else actor.context.save_bytes(b"code"))


STORING: dict[str, Hook] = {
    "reminder": lambda actor: actor.context.remind("bill", due_ms=MINUTE_MS),
    "message": lambda actor: actor.context.send(type(actor), "a").receive(),
    "save": save_and_go_on,
}
STARTING: dict[str, Hook] = {"timer": start_timer, "task": start_task, "awaited task": await_task}
HOOKS = STORING | STARTING | {"change": change, "entry": lambda actor: actor.notes.put(1, "hello")}


@pytest.fixture(autouse=True)
def reset_hook() -> None:
    Stateless.hook, Stateless.activations = do_nothing, 0


async def is_stored(cluster: ActorTestCluster, kind: type[Actor]) -> bool:
    reminders = await list_actor_reminders(cluster.store, ActorKey("default", kind.__name__, "a"), with_messages=True)
    return bool(reminders or await cluster.store.list_actors(ActorQuery("default", kind.__name__)))


@pytest.mark.parametrize(
    ("kind", "hook"),
    [
        *((Account, each) for each in HOOKS),
        *((Raw, each) for each in STORING | STARTING),
        *((Stateless, each) for each in STORING),
    ],
)
async def test_read_is_refused_if_on_activate_would_store_or_start_something(kind: type[Stateless], hook: str) -> None:
    Stateless.hook = HOOKS[hook]
    async with ActorTestCluster([kind]) as cluster:
        actor = cluster.client.actor(kind, "a")
        with pytest.raises(NoSuchActorError, match="first store it with a method without `read_only=True`"):
            await actor.read()
        await cluster.advance(1_000)
        assert not await is_stored(cluster, kind)
        assert not any(cluster.hosts["host-1"]._runtime.stats.failed_calls.values())
        await actor.touch()
        await actor.read()


LEFTOVERS = STARTING | {
    "call": lambda actor: actor.context.actor(type(actor), "a").touch(),
    "reminder": STORING["reminder"],
}


@pytest.mark.parametrize("kind", [Account, Raw])
@pytest.mark.parametrize("work", ["call", "reminder", "timer", "task"])
@pytest.mark.parametrize("wait_s", [0, 1])
async def test_asyncio_task_of_on_activate_acts_only_for_a_writer(kind: type[Account], work: str, wait_s: int) -> None:
    async def act(actor: Stateless) -> None:
        if wait_s:
            await asyncio.sleep(wait_s)
        await LEFTOVERS[work](actor)

    async def leave_task(actor: Stateless) -> None:
        tasks.append(asyncio.create_task(act(actor)))

    Stateless.hook, tasks = leave_task, []
    async with ActorTestCluster([kind]) as cluster:
        actor = cluster.client.actor(kind, "a")
        with suppress(NoSuchActorError):
            await actor.read()
        await cluster.advance(2_000)
        assert not await is_stored(cluster, kind)
        await actor.touch()  # it must get an activation whose task has not failed
        await cluster.advance(2_000)
        assert [isinstance(each.exception(), NoSuchActorError) for each in tasks] == [True, False]


@pytest.mark.parametrize("is_stored_first", [False, True])
async def test_asyncio_task_of_a_read_goes_on_once_the_actor_is_stored(is_stored_first: bool) -> None:
    async def act(actor: Stateless) -> None:
        await actor.context.actor(Account, "a").read()
        await actor.context.actor(Account, "b").touch()
        await asyncio.sleep(1)
        await actor.context.actor(Account, "a").touch()

    async def leave_task(actor: Stateless) -> None:
        if actor.context.actor_id == "a":
            tasks.append(asyncio.create_task(act(actor)))

    async with ActorTestCluster([Account]) as cluster:
        account = cluster.client.actor(Account, "a")
        if is_stored_first:
            await account.leave()
            await cluster.advance(100)
        Stateless.hook, tasks = leave_task, []
        await account.read()
        await cluster.advance(100)
        if not is_stored_first:
            await account.touch()
        assert await asyncio.gather(*tasks) == [None]


@pytest.mark.parametrize("kind", [Account, Raw])
async def test_hook_runs_for_a_read_until_the_actor_is_deleted(kind: type[Account]) -> None:
    Stateless.hook = start_task
    async with ActorTestCluster([kind]) as cluster:
        actor = cluster.client.actor(kind, "a", timeout_ms=MINUTE_MS)
        await actor.touch()
        await cluster.kill("host-1")
        await cluster.add_host()
        await actor.read()
        assert await actor.read() == 1
        await actor.cancel()
        with pytest.raises(NoSuchActorError):
            await actor.read()


@pytest.mark.parametrize("hook", STARTING)
async def test_class_without_stored_state_starts_timers_and_tasks(hook: str) -> None:
    Stateless.hook = HOOKS[hook]
    async with ActorTestCluster([Stateless]) as cluster:
        await cluster.cut_store()
        actor = cluster.client.actor(Stateless, "a")
        await actor.read()
        await cluster.advance(100)
        assert await actor.read() == 1


async def test_timer_of_a_read_saves_no_raw_state() -> None:
    async def save_soon(actor: Stateless) -> None:
        actor.context.start_timer("save", lambda: actor.context.save_bytes(b"1"), due_ms=10, period_ms=1_000)

    Stateless.hook = save_soon
    async with ActorTestCluster([Stateless]) as cluster:
        actor = cluster.client.actor(Stateless, "a")
        await actor.read()
        await cluster.advance(500)
        assert not await is_stored(cluster, Stateless)
        await actor.touch()
        await cluster.advance(1_000)
        assert await is_stored(cluster, Stateless)


@pytest.mark.parametrize("kind", [Account, Raw])
async def test_hook_that_asks_whether_the_actor_exists_serves_reads(kind: type[Account]) -> None:
    async def ask(actor: Stateless) -> None:
        answers.append(actor.context.exists)
        if actor.context.exists:
            await start_timer(actor)

    Stateless.hook, answers = ask, []
    async with ActorTestCluster([kind]) as cluster:
        actor = cluster.client.actor(kind, "a", timeout_ms=MINUTE_MS)
        await actor.read()
        await actor.touch()
        await cluster.kill("host-1")
        await cluster.add_host()
        await actor.cancel()
        await actor.read()
        assert answers == [False, True, False]


async def test_class_that_has_not_loaded_cannot_say_whether_it_exists() -> None:
    Stateless.hook = lambda actor: do_nothing(actor.context.exists)
    async with ActorTestCluster([Stateless]) as cluster:
        with pytest.raises(ActivationFailedError, match="call load_bytes first"):
            await cluster.client.actor(Stateless, "a").touch()


async def test_on_deactivate_stores_an_actor_only_after_a_writer() -> None:
    async with ActorTestCluster([Account]) as cluster:
        account = cluster.client.actor(Account, "a")
        await account.read()
        await cluster.advance(15 * MINUTE_MS)
        assert not await is_stored(cluster, Account)
        await account.read()
        await account.leave()
        await cluster.advance(0)
        async with aclosing(account.follow()) as results:
            assert await anext(results) == ["closed"]


async def test_concurrent_reads_share_a_refusal_that_a_writer_does_not_get() -> None:
    async def change_slowly(actor: Account) -> None:
        await change(actor)
        await asyncio.sleep(0.1)

    Stateless.hook = change_slowly
    async with ActorTestCluster([Account]) as cluster:
        account = cluster.client.actor(Account, "a")
        reads = asyncio.gather(*(account.read() for _ in range(20)), return_exceptions=True)
        await cluster.advance(50)
        await account.touch()
        assert ({type(each) for each in await reads}, Stateless.activations) == ({NoSuchActorError}, 2)


async def test_refusal_of_a_nested_read_is_a_failure_of_the_hook() -> None:
    class Shop(Actor):
        async def on_activate(self) -> None:
            await self.context.actor(Account, "a").read()

        @method(read_only=True)
        async def read(self) -> None:
            pass

    Stateless.hook = change
    async with ActorTestCluster([Account, Shop]) as cluster:
        with pytest.raises(ActivationFailedError, match="NoSuchActorError"):
            await cluster.client.actor(Shop, "a").read()


async def test_watch_waits_for_the_actor_before_its_creation_and_after_its_deletion() -> None:
    async def read() -> None:
        async for events in cluster.client.watch(Account, "a").follow():
            seen.append(events)  # noqa: PERF401  # the test looks meanwhile

    async def number(actor: Account) -> None:
        actor.profile.events.append(str(len(seen)))

    Stateless.hook, seen = number, []
    async with ActorTestCluster([Account]) as cluster:
        account, reader = cluster.client.actor(Account, "a"), asyncio.create_task(read())
        for _ in range(2):
            await cluster.advance(10_000)
            assert not await is_stored(cluster, Account)
            await account.touch()
            await cluster.advance(3_000)
            await account.cancel()
        assert seen == [["0"], ["1"]]
        reader.cancel()
        await asyncio.wait([reader])


@dataclass
class Invitation:
    code: uuid.UUID = field(default_factory=uuid.uuid4)


@dataclass
class Nested:
    invitation: Invitation = field(default_factory=Invitation)


class Dated(pydantic.BaseModel):
    day: date = pydantic.Field(default_factory=lambda: datetime.now(UTC).date())


@pytest.mark.parametrize("state", [Invitation, Nested, Dated])
async def test_generated_default_is_shown_only_once_it_is_stored(state: type) -> None:
    class Team(Actor):
        profile = persistent(state)

        @method
        async def found(self, *, fails: bool) -> None:
            if fails:
                raise ValueError

        @method(read_only=True)
        async def read(self) -> str:
            return repr(self.profile)

    async with ActorTestCluster([Team]) as cluster:
        team = cluster.client.actor(Team, "a", timeout_ms=MINUTE_MS)
        with pytest.raises(ActorFailedError):
            await team.found(fails=True)
        with pytest.raises(NoSuchActorError, match=r"the default of `\w+` is generated"):
            await team.read()
        await team.found(fails=False)
        shown = await team.read()
        await cluster.kill("host-1")
        await cluster.add_host()
        assert await team.read() == shown
