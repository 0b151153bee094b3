"""Tests rare paths of a commit, on which a mistake would lose state or a reminder."""

import asyncio
from contextlib import suppress

import pytest

from callboard.host import Actor, ActorFailedError, Commit, MemoryStore, StoreUnavailableError, method, persistent
from callboard.host.common.errors import VersionConflictError
from callboard.testing import ActorTestCluster
from tests.support.store_faults import Cart, StoreFault

pytestmark = pytest.mark.virtual_time


class Alarm(Actor):
    events = persistent(list[str])

    @method
    async def record(self, event: str) -> None:
        self.events.append(event)

    @method(interleave=True)
    async def schedule_beside(self, name: str, after_s: float = 0) -> None:
        await self.schedule(name, after_s=after_s)

    @method
    async def read(self) -> list[str]:
        return self.events

    @method
    async def schedule(self, name: str, before_s: float = 0, after_s: float = 0) -> None:
        await asyncio.sleep(before_s)
        await self.context.remind(name, due_ms=1000)
        await asyncio.sleep(after_s)

    @method
    async def schedule_in_task(self, name: str) -> None:
        self.context.start_task(self.schedule(name, before_s=0.1))

    @method
    async def cancel(self, name: str) -> None:
        await self.context.cancel_reminder(name)

    @method
    async def delete(self, before_s: float) -> None:
        await asyncio.sleep(before_s)
        await self.context.delete()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.events.append(name)
        if self.events == ["snooze"]:
            await self.schedule(name, after_s=0.8)


class DelayingStore(MemoryStore):
    """Times out on the first commit. If `races` is set, applies that commit just before the second one."""

    def __init__(self, *, races: bool) -> None:
        super().__init__()
        self.races = races
        self.delayed: Commit | None = None

    async def commit(self, commit: Commit) -> int:
        if self.delayed is None:
            self.delayed = commit
            raise StoreUnavailableError("timed out")
        if self.races:
            self.races = False
            await super().commit(self.delayed)
        return await super().commit(commit)


@pytest.mark.parametrize("races", [False, True])
async def test_timed_out_commit_cannot_take_effect_after_the_next_turn(races: bool) -> None:
    store = DelayingStore(races=races)
    async with ActorTestCluster([Alarm], store=store) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        with pytest.raises(ActorFailedError, match="timed out"):
            await alarm.record("late")
        assert await alarm.read() == (["late"] if races else [])
        assert store.delayed is not None
        with pytest.raises(VersionConflictError):
            await store.commit(store.delayed)


async def test_reminder_set_by_background_task_is_delivered() -> None:
    async with ActorTestCluster([Alarm]) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        await alarm.schedule_in_task("ring")
        await cluster.advance(1500)
        assert await alarm.read() == ["ring"]


async def test_reminder_fires_after_failed_cancellation() -> None:
    async with ActorTestCluster([Alarm], store=StoreFault("works", "fails")) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        await alarm.schedule("ring")
        with pytest.raises(ActorFailedError, match="no connection"):
            await alarm.cancel("ring")
        await cluster.advance(1500)
        assert await alarm.read() == ["ring"]


async def test_overlapping_commit_keeps_rescheduled_reminder() -> None:
    async with ActorTestCluster([Alarm]) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        await alarm.schedule("snooze")
        await cluster.advance(1400)
        await alarm.schedule_beside("overlap")
        await cluster.advance(2000)
        assert await alarm.read() == ["snooze", "snooze", "overlap"]


async def test_turn_that_sets_reminder_fails_if_actor_is_deleted_meanwhile() -> None:
    async with ActorTestCluster([Alarm]) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        with pytest.raises(ActorFailedError, match="deleted by another turn"):
            await asyncio.gather(alarm.schedule_beside("ring", after_s=0.4), alarm.delete(0.2))


async def test_save_cannot_replace_unloaded_state() -> None:
    class Blind(Actor):
        @method
        async def save(self, value: bytes) -> None:
            await self.context.save_bytes(value)

    async with ActorTestCluster([Blind], hosts=2) as cluster:
        await cluster.client.actor(Blind, "a").save(b"first")
        await cluster.move(Blind, "a")
        with pytest.raises(ActorFailedError, match="has not loaded"):
            await cluster.client.actor(Blind, "a").save(b"second")


@pytest.mark.parametrize(
    ("save", "reminder", "outcome"),
    [
        ("works", "works", "saved 2"),
        ("works", "fails", "BrokenActivationError"),
        ("fails", "works", "BrokenActivationError"),
    ],
)
async def test_on_deactivate_can_save_only_if_every_commit_was_answered(save: str, reminder: str, outcome: str) -> None:
    class Reminding(Cart):
        @method
        async def add_twice(self) -> None:
            await self.add_and_hide_errors()
            await self.add_without_saving()

    Cart.ends = []
    async with ActorTestCluster([Reminding], hosts=2, store=StoreFault(save, reminder)) as cluster:
        with suppress(ActorFailedError):
            await cluster.client.actor(Reminding, "a").add_twice()
        await cluster.move(Reminding, "a")
    assert [each.partition(": ")[2] for each in Cart.ends] == [outcome]
