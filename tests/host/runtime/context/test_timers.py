"""Tests an actor's timers."""

import asyncio
from collections.abc import AsyncGenerator
from unittest.mock import Mock

import pytest

from callboard.host import Actor, DeactivationReason, method, persistent
from callboard.host.runtime.context.timers import Timers
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance, compute
from tests.support.single_host import SETTINGS, SingleHost
from tests.support.worker import LATE_MS, Restless, Worker, make_host, unblock


@pytest.mark.virtual_time
async def test_an_actor_has_a_bounded_number_of_timers() -> None:
    timers, activation = Timers(Mock(), 2), Mock(timers={}, closing=None, loop=asyncio.get_running_loop())
    for name in "aba":
        timers.start(activation, name, Mock(), 1000, None)
    with pytest.raises(ValueError, match="has 2 timers, the most allowed"):
        timers.start(activation, "c", Mock(), 1000, None)
    for timer in activation.timers.values():
        timer.cancel()


@pytest.mark.virtual_time
async def test_timer_callbacks_run_as_turns() -> None:
    host = make_host()
    await host.actor(Worker).tick_every(100)
    await advance(250)
    assert Worker.log == ["tick"] * 2
    running = await host.begin(host.actor(Worker).work("one"))
    await advance(500)
    assert Worker.log == ["tick"] * 2, "a timer fired within another turn"
    await unblock("one")
    assert running.result() == "one"
    assert Worker.log == ["tick"] * 3, "missed ticks were not coalesced"
    await host.actor(Worker).stop_ticking()
    await advance(1000)
    assert Worker.log == ["tick"] * 3
    await host.actor(Worker).tick_every(100)
    host.take_away()
    await advance(1000)
    assert Worker.log == [*["tick"] * 3, "moved begins", "moved"]


@pytest.mark.virtual_time
async def test_timer_replaced_when_due_does_not_fire() -> None:
    host = make_host()
    await host.actor(Worker).tick_every(100)
    await host.begin(host.actor(Worker).put_off_ticks(50, 1000))
    compute(100)  # blocks the loop until both the sleep and the timer are due
    await advance(500)
    assert Worker.log == []
    await advance(600)
    assert Worker.log == ["tick"]


@pytest.mark.virtual_time
async def test_timers_do_not_fire_when_lease_is_about_to_expire() -> None:
    host = make_host()
    await host.actor(Worker).tick_every(SETTINGS.lease_ms - SETTINGS.margin_ms - 1)
    host.replies = False
    await advance(LATE_MS)
    assert Worker.log == [], "a timer fired too close to the end of the lease"


@pytest.mark.virtual_time
async def test_one_shot_timer_survives_late_renewal() -> None:
    ticks: list[object] = []

    class Ticker(Actor):
        @method
        async def tick(self) -> None:
            ticks.append(self)
            self.context.start_timer("tick", self.tick, due_ms=100)

    async with ActorTestCluster(actors=[Ticker]) as cluster:
        await cluster.client.actor(Ticker, "a").tick()
        await cluster.isolate(host := cluster.owner(Ticker, "a"))
        await cluster.advance(4500)
        await cluster.rejoin(host)
        await cluster.advance(5000)
        before = len(ticks)
        await cluster.advance(1000)
        assert len(ticks) == before + 10


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("timers", ["a", "ab"])
async def test_busy_timers_do_not_prevent_idle_deactivation(timers: str, caplog: pytest.LogCaptureFixture) -> None:
    ends: list[DeactivationReason] = []

    class Poller(Actor):
        idle_timeout_ms = 60_000

        @method
        async def start(self) -> None:
            await asyncio.sleep(9)  # the idle time counts from the end of a call
            for name in timers:
                self.context.start_timer(name, lambda: asyncio.gather(asyncio.sleep(7)), due_ms=0, period_ms=1)

        async def on_deactivate(self, reason: DeactivationReason) -> None:
            ends.append(reason)

    async with ActorTestCluster(actors=[Poller]) as cluster:
        await cluster.client.actor(Poller, "a").start()
        await cluster.advance(59_000)
        await cluster.advance(3_000)
        assert not ends, "the actor was deactivated before the timer's awaitable completed"
        await cluster.advance(6_000)
        assert ends == [DeactivationReason.IDLE]
        assert "timer" not in caplog.text


@pytest.mark.virtual_time
async def test_a_timer_that_hangs_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    class Poller(Actor):
        async def poll(self) -> None:
            while True:  # noqa: ASYNC110
                await asyncio.sleep(1)

        @method
        async def start(self) -> None:
            self.context.start_timer("poll", self.poll, due_ms=0)

    host = SingleHost(Poller)
    host.give()
    await host.actor(Poller).start()
    await advance(60_000)
    (logged,) = caplog.messages
    assert "a slow timer callback" in logged
    assert "Poller/a.timer 'poll'" in logged


@pytest.mark.virtual_time
@pytest.mark.parametrize("cancels", [False, True])
async def test_replaced_or_cancelled_timer_is_removed_from_mailbox(cancels: bool) -> None:
    host = SingleHost(Restless)
    host.give()
    await host.begin(host.actor(Restless).start_timers(cancels))
    await advance(500)
    assert await host.actor(Restless).report() == ["tick"]


class Bell(Actor):
    rings = 0

    def ring(self) -> None:
        self.rings += 1

    @method(interleave=True)
    async def press(self) -> int:
        for _ in range(2):
            self.context.start_timer("ring", self.ring, due_ms=0)
        await asyncio.sleep(1)
        return self.rings

    @method(interleave=True)
    async def listen(self) -> AsyncGenerator[int]:
        self.context.start_timer("ring", self.ring, due_ms=0)
        await asyncio.sleep(1)
        yield self.rings


class StoredBell(Bell):
    rings = persistent(int)


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", [Bell, StoredBell])
async def test_timer_of_an_interleaving_method_fires_while_it_runs(kind: type[Bell]) -> None:
    async with ActorTestCluster([kind]) as cluster:
        assert await cluster.client.actor(kind, "a").press() == 1


@pytest.mark.virtual_time
async def test_timer_of_a_subscription_waits_for_no_result() -> None:
    async with ActorTestCluster([StoredBell]) as cluster:
        assert [each async for each in cluster.client.actor(StoredBell, "a").listen()] == [1]
