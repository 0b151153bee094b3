"""A failed turn changes nothing, even later, and background work ends with its activation."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

from callboard.host import Actor, ActorFailedError, DeactivationReason, ReminderQuery, StoreError, method, persistent
from callboard.testing import ActorTestCluster


class Booking(Actor):
    events = persistent(list[str])
    script: ClassVar[Callable[[Booking], Any]]
    log: ClassVar[list[str]]

    @method
    async def play(self, fails: bool) -> None:
        if asyncio.iscoroutine(result := Booking.script(self)):
            await result
        if fails:
            raise ConnectionError("planned")

    @method
    async def read(self) -> list[str]:
        return self.events

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.events.append(name)
        if name == "forever":
            await stay_connected()

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        self.log.append("deactivated")


async def stay_connected() -> None:
    Booking.log.append("connected")
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.01)
        Booking.log.append("closed")


@pytest.fixture
async def cluster() -> AsyncIterator[ActorTestCluster]:
    Booking.log = []
    async with ActorTestCluster([Booking], hosts=2) as cluster:
        yield cluster


async def play(cluster: ActorTestCluster, script: Callable[[Booking], Any], *, fails: bool = False) -> None:
    Booking.script = script
    with pytest.raises(ActorFailedError, match="planned") if fails else nullcontext():
        await cluster.client.actor(Booking, "a").play(fails)


async def read(cluster: ActorTestCluster) -> list[str]:
    return await cluster.client.actor(Booking, "a").read()


def start_timer(actor: Booking, name: str, due_ms: int) -> None:
    actor.context.start_timer(name, lambda: actor.events.append(name), due_ms=due_ms)


CHANGES: dict[str, Callable[[Booking], Any]] = {
    "append": lambda actor: actor.events.append("wrong"),
    "assign": lambda actor: setattr(actor, "events", ["wrong"]),
    "remind": lambda actor: actor.context.remind("wrong", due_ms=1),
    "postpone reminder": lambda actor: actor.context.remind("expire", due_ms=100_000),
    "cancel reminder": lambda actor: actor.context.cancel_reminder("expire"),
    "delete": lambda actor: actor.context.delete(),
    "start timer": lambda actor: start_timer(actor, "wrong", 1),
    "postpone timer": lambda actor: start_timer(actor, "tick", 100_000),
    "cancel timer": lambda actor: actor.context.cancel_timer("tick"),
}


@pytest.mark.slow
@pytest.mark.parametrize("source", ["turn", "task", "empty context"])
@pytest.mark.parametrize("change", CHANGES)
async def test_a_failed_turn_changes_nothing(cluster: ActorTestCluster, change: str, source: str) -> None:
    tasks = []

    async def change_later(actor: Booking) -> None:
        await asyncio.sleep(0.1)
        await CHANGES[change](actor)

    async def spawn(actor: Booking) -> None:
        tasks.append(asyncio.create_task(change_later(actor), context=Context() if source == "empty context" else None))

    await play(cluster, lambda actor: actor.context.remind("expire", due_ms=2000))
    await play(cluster, lambda actor: start_timer(actor, "tick", 1000))
    if source != "turn":
        await play(cluster, spawn, fails=True)
        with pytest.raises(RuntimeError, match="no turn of this actor" if source == "empty context" else "failed"):
            await tasks[0]
    else:
        await play(cluster, CHANGES[change], fails=True)
    await cluster.advance(3000)
    assert await read(cluster) == ["tick", "expire"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cancelled", "raises", "returns", "plain executor", "held reference"])
async def test_a_thread_cannot_overwrite_a_later_turn(cluster: ActorTestCluster, how: str) -> None:
    started, proceed, threads = asyncio.Event(), threading.Event(), list[asyncio.Future[None]]()

    def overwrite(actor: Booking, held: list[str]) -> None:
        proceed.wait(60)
        if how == "held reference":
            held.clear()
        actor.events = ["stale"]

    async def start(actor: Booking) -> None:
        if how == "plain executor":
            threads.append(asyncio.get_running_loop().run_in_executor(None, overwrite, actor, actor.events))
        else:
            threads.append(asyncio.create_task(asyncio.to_thread(overwrite, actor, actor.events)))
        started.set()
        if how == "cancelled":
            await asyncio.Event().wait()

    call = asyncio.create_task(play(cluster, start, fails=how != "returns"))
    await started.wait()
    if how == "cancelled":
        call.cancel()
    await asyncio.wait([call])
    await play(cluster, lambda actor: actor.events.append("acknowledged"))
    proceed.set()
    (outcome,) = await asyncio.gather(*threads, return_exceptions=True)
    assert await read(cluster) == ["acknowledged"]
    assert isinstance(outcome, RuntimeError)


async def test_external_callback_can_call_actor(cluster: ActorTestCluster) -> None:
    actors = list[Booking]()
    await play(cluster, actors.append)
    with pytest.raises(RuntimeError, match="call a method"):
        actors[0].events.append("wrong")
    assert await actors[0].context.actor(Booking, "a").read() == []


async def test_a_background_task_cannot_commit_half_a_turn(cluster: ActorTestCluster) -> None:
    halfway, tasks = asyncio.Event(), list[asyncio.Task[None]]()

    async def flush(actor: Booking) -> None:
        await halfway.wait()
        await actor.context.save_state()

    async def transfer(actor: Booking) -> None:
        actor.events.append("debit")
        halfway.set()
        await asyncio.wait(tasks)

    await play(cluster, lambda actor: tasks.append(actor.context.start_task(flush(actor))))
    await play(cluster, transfer, fails=True)
    assert await read(cluster) == []
    with pytest.raises(RuntimeError, match="can call save_state only in a turn"):
        tasks[0].result()


async def test_a_thread_may_use_the_state_during_its_turn(cluster: ActorTestCluster) -> None:
    await play(cluster, lambda actor: asyncio.to_thread(lambda: actor.events.append("booked")))
    assert await read(cluster) == ["booked"]


@pytest.mark.slow
async def test_on_activate_work_survives_failed_first_call(
    cluster: ActorTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(actor: Booking) -> None:
        await asyncio.sleep(1)
        await actor.context.remind("task", due_ms=0)

    async def on_activate(actor: Booking) -> None:
        start_timer(actor, "timer", 500)
        actor.context.start_task(work(actor))

    monkeypatch.setattr(Booking, "on_activate", on_activate)
    await play(cluster, lambda _: None, fails=True)
    await cluster.advance(2000)
    assert await read(cluster) == ["timer", "task"]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["deactivate", "move", "stop", "lease loss"])
async def test_a_background_task_ends_with_its_activation(cluster: ActorTestCluster, end: str) -> None:
    async def start(actor: Booking) -> None:
        actor.context.start_task(stay_connected())
        await asyncio.sleep(1)

    await play(cluster, start)
    assert Booking.log == ["connected"]
    if end == "deactivate":
        await play(cluster, lambda actor: actor.context.deactivate())
    elif end == "move":
        await cluster.move(Booking, "a")
    else:
        await (cluster.stop if end == "stop" else cluster.isolate)(cluster.owner(Booking, "a"))
    await cluster.advance(6500)
    assert Booking.log == ["connected", "closed", *["deactivated"] * (end != "lease loss")]


@pytest.mark.slow
async def test_background_tasks_are_bounded_and_failures_logged(
    cluster: ActorTestCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def crash() -> None:
        raise KeyError("lost")

    await play(cluster, lambda actor: actor.context.start_task(crash()))
    await cluster.advance(1)
    assert caplog.text.count("default/Booking/a.task crash") == 1
    with pytest.raises(ActorFailedError, match="has 1000 tasks, the most allowed"):
        await play(cluster, lambda actor: [actor.context.start_task(asyncio.sleep(1)) for _ in range(1001)])


@pytest.mark.slow
async def test_long_turn_is_notified_of_move(cluster: ActorTestCluster) -> None:
    async def work(actor: Booking) -> None:
        actor.events.append(str(actor.context.leaving))
        await actor.context.wait_until_leaving()
        actor.events.append(str(actor.context.leaving))
        await actor.context.remind("resume", due_ms=0)

    call = asyncio.create_task(play(cluster, work))
    await cluster.advance(1000)
    await cluster.stop(cluster.owner(Booking, "a"))
    await call
    await cluster.advance(1000)
    assert await read(cluster) == ["False", "True", "resume"]


@pytest.mark.slow
async def test_deploys_do_not_count_as_crashed_reminder_deliveries(cluster: ActorTestCluster) -> None:
    await play(cluster, lambda actor: actor.context.remind("forever", due_ms=0))
    for deploys in range(4):
        await cluster.advance(10_000)
        assert Booking.log.count("connected") == deploys + 1
        (stored,) = await cluster.store.list_reminders(ReminderQuery("default", "Booking"))
        assert stored.unfinished == 1, "only the running attempt may count as unfinished"
        owner = cluster.owner(Booking, "a")
        await cluster.add_host()
        await cluster.stop(owner)
    await cluster.stop(cluster.owner(Booking, "a"))


class Feed(Actor):
    """An actor with a plain asyncio task that keeps running after deactivation."""

    count = persistent(int)

    async def on_activate(self) -> None:
        self.news = asyncio.create_task(self.follow())

    async def follow(self) -> None:
        while True:
            await asyncio.sleep(1)
            await self.context.remind("late", due_ms=10**9)

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def end(self) -> None:
        ended.append(self.news)
        self.context.deactivate()


ended: list[asyncio.Task[None]] = []


async def test_tasks_of_an_ended_activation_write_nothing() -> None:
    async with ActorTestCluster(actors=[Feed]) as cluster:
        await cluster.client.actor(Feed, "a").end()
        await cluster.advance(10_000)
        with pytest.raises(StoreError, match="this activation has ended"):
            await ended.pop()


@dataclass
class Offer:
    """A state whose validator can reject a value that it accepted earlier, like a validator that reads the clock."""

    price: int = 0
    rejected: ClassVar[int | None] = None

    def __post_init__(self) -> None:
        if self.price == self.rejected:
            raise ValueError("the offer has expired")


class Seller(Actor):
    offer = persistent(Offer)

    @method
    async def add(self, amount: int, fails: bool = False) -> int:
        self.offer.price += amount
        if fails:
            raise KeyError(amount)
        return self.offer.price


async def test_failed_rollback_deactivates_actor(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Seller], hosts=1) as cluster:
        seller = cluster.client.actor(Seller, "a")
        await seller.add(5)
        monkeypatch.setattr(Offer, "rejected", 5)
        with pytest.raises(ActorFailedError, match="the offer has expired"):
            await seller.add(1, fails=True)
        monkeypatch.setattr(Offer, "rejected", None)
        assert await seller.add(0) == 5
