"""Tests that only an actor's own code decides whether a hook, timer or reminder has ever worked."""

from collections import Counter
from contextlib import suppress
from datetime import timedelta

import pytest

from callboard.host import Actor, ActorFailedError, DeactivationReason, method, persistent
from callboard.host.runtime.activations.failures import RUN_OBSERVER
from callboard.testing import ActorTestCluster
from callboard.testing.outcomes import Outcomes


@pytest.mark.parametrize("hook", ["__init__", "on_activate", "on_deactivate"])
async def test_a_hook_that_raises_once_is_not_accused(hook: str) -> None:
    runs, outcomes = Counter[str](), Outcomes()

    def run(name: str) -> None:
        runs[name] += 1
        if name == hook and runs[name] == 1:
            raise KeyError

    class Door(Actor):
        idle_timeout_ms = 1000

        def __init__(self) -> None:
            run("__init__")

        async def on_activate(self) -> None:
            run("on_activate")

        async def on_deactivate(self, reason: DeactivationReason) -> None:
            run("on_deactivate")

        @method(interleave=True)
        async def knock(self) -> None:
            pass

    with RUN_OBSERVER.set(outcomes.observe):
        async with ActorTestCluster([Door], hosts=1) as cluster:
            for _ in range(3):
                with suppress(ActorFailedError):
                    await cluster.client.actor(Door, "a").knock()
                await cluster.advance(5000)
    assert runs[hook] > 1
    outcomes.check(())


class Clock(Actor):
    idle_timeout_ms = 4000
    ticks = persistent(int)

    @method(idempotent=timedelta(minutes=1))
    async def start_timer(self) -> None:
        self.context.start_timer("tick", self.fail, due_ms=0)

    @method
    async def remind(self) -> None:
        await self.context.remind("tick", due_ms=100)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.fail()

    def fail(self) -> None:
        raise KeyError


async def test_a_sweep_of_receipts_does_not_excuse_the_timers() -> None:
    outcomes = Outcomes()
    with RUN_OBSERVER.set(outcomes.observe):
        async with ActorTestCluster([Clock], hosts=1) as cluster:
            await cluster.client.actor(Clock, "a").start_timer()
            await cluster.advance(10_000)
    with pytest.raises(AssertionError, match=r"every run of Clock\.timer raised"):
        outcomes.check(())


async def test_a_delivery_that_the_store_prevents_does_not_excuse_the_handler_on_a_restarted_host() -> None:
    outcomes = Outcomes()
    with RUN_OBSERVER.set(outcomes.observe):
        async with ActorTestCluster([Clock], hosts=1) as cluster:
            [host] = cluster.hosts
            await cluster.kill(host)
            await cluster.add_host(host)
            await cluster.client.actor(Clock, "a").remind()
            await cluster.cut_store(host)
            await cluster.advance(40_000)
            await cluster.heal_store()
            await cluster.advance(60_000)
    with pytest.raises(AssertionError, match=r"every run of Clock\.on_reminder raised"):
        outcomes.check(())


async def test_timers_and_reminders_that_work_are_recorded() -> None:
    class Bell(Actor):
        @method
        async def set(self) -> None:
            self.context.start_timer("ring", lambda: None, due_ms=0)
            await self.context.remind("ring", due_ms=0)

        async def on_reminder(self, name: str, payload: bytes) -> None:
            pass

    outcomes = Outcomes()
    with RUN_OBSERVER.set(outcomes.observe):
        async with ActorTestCluster([Bell], hosts=1) as cluster:
            await cluster.client.actor(Bell, "a").set()
            await cluster.advance(1000)
    assert {"Bell.timer", "Bell.on_reminder"} <= outcomes.returned
