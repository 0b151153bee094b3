"""Tests the activation and deactivation hooks."""

import asyncio
from typing import ClassVar

import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorKey,
    Commit,
    DeactivationReason,
    MemoryStore,
    NotServedError,
    ReentrancyError,
    Stored,
    method,
    persistent,
)
from callboard.host.common.invocation import Invocation
from callboard.host.runtime.turns import lifecycle
from callboard.host.runtime.turns.lifecycle import HOOK_MS
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance
from tests.support.mail import Mail, language, tenant
from tests.support.single_host import SingleHost, assert_failed_with
from tests.support.worker import Worker, make_host, unblock


class Asks(Actor):
    async def on_activate(self) -> None:
        await self.context.actor(Replies, "b").reply(self.context.actor_id)

    @method(interleave=True)
    async def name(self) -> str:
        return "a"


class Replies(Actor):
    @method
    async def reply(self, whom: str) -> str:
        return await self.context.actor(Asks, whom).name()


class Deregistration(Actor):
    """An actor that calls itself in `on_deactivate`."""

    errors: ClassVar[list[str]] = []

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        try:
            await self.context.actor(Deregistration, self.context.actor_id).end()
        except ReentrancyError as error:
            Deregistration.errors.append(str(error))

    @method
    async def begin(self) -> None: ...

    @method
    async def end(self) -> None:
        self.context.deactivate()


async def test_an_activation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Asks, Replies]) as cluster:
        with pytest.raises(ActivationFailedError, match="call cycle: on_activate of"):
            await cluster.client.actor(Asks, "a").name()


@pytest.mark.slow
async def test_a_deactivation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Deregistration], hosts=2) as cluster:
        await cluster.client.actor(Deregistration, "a").end()
        await cluster.client.actor(Deregistration, "b").begin()
        await cluster.move(Deregistration, "b")
        await cluster.advance(1000)
    assert len(Deregistration.errors) == 2


async def test_turn_starts_with_activation_context_variables() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        for name in ("acme", "acme", "other", "acme"):
            assert await cluster.hosts["host-1"].client.actor(Mail, name).whose() == f"{name} de"
        assert (tenant.get(), language.get()) == ("none", "none")


@pytest.mark.slow
async def test_a_hook_that_takes_too_long_is_reported() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        with pytest.raises(ActivationFailedError, match=r"hangs\.on_activate was still running after 600000 ms"):
            await cluster.client.actor(Mail, "hangs", timeout_ms=700_000).whose()


async def test_a_reminder_does_not_mistake_deactivation_for_a_move() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        await cluster.client.actor(Mail, "a").retire()
        await cluster.advance(1)
        assert await cluster.client.actor(Mail, "a").was_woken()


class SlowStore(MemoryStore):
    """Serves 20 accesses per second, in order of arrival."""

    def __init__(self) -> None:
        super().__init__()
        self._queue = asyncio.Lock()

    async def load(self, key: ActorKey, fence: int) -> Stored:
        async with self._queue:
            await asyncio.sleep(0.05)
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        async with self._queue:
            await asyncio.sleep(0.05)
        return await super().commit(commit)


class Tally(Actor):
    count = persistent(int)

    @method
    async def add(self) -> None:
        self.count += 1


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.parametrize("loads_max", [10, 300])
async def test_activation_burst_uses_store_capacity(loads_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "LOADS_MAX", loads_max)
    async with ActorTestCluster(actors=[Tally], hosts=1, store=SlowStore()) as cluster:
        calls = (cluster.client.actor(Tally, str(number)).add() for number in range(300))
        assert (await asyncio.gather(*calls, return_exceptions=True)).count(None) >= 75
        await cluster.client.actor(Tally, "later", timeout_ms=3_000).add()  # no abandoned load delays this call


class Open(Worker):
    """An actor with an interleaving method."""

    @method(interleave=True)
    async def hold(self, door: str) -> None:
        await self._block_on(door)

    @method
    async def leave(self) -> None:
        self.context.deactivate()


class Stuck(Actor):
    """An actor whose first activation hangs in `on_activate`, and whose later ones hang in `on_deactivate`."""

    begun: ClassVar[list[int]] = []

    @method
    async def leave(self) -> int:
        self.context.deactivate()
        return len(self.begun)

    async def on_activate(self) -> None:
        self.begun.append(1)
        if len(self.begun) == 1:
            await asyncio.Event().wait()

    async def on_deactivate(self, _reason: DeactivationReason) -> None:
        await asyncio.Event().wait()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_activation_and_deactivation_hooks_time_out(caplog: pytest.LogCaptureFixture) -> None:
    Stuck.begun.clear()
    host = make_host(Stuck)
    for activations, hook in ((2, "on_activate"), (3, "on_deactivate")):
        begun = await host.begin(host.actor(Stuck, timeout_ms=500).leave())
        await advance(500)
        assert_failed_with(begun, NotServedError, "")
        waiting = await host.begin(host.actor(Stuck, timeout_ms=500).leave())
        await advance(500)
        why = ": it was waiting for its state" if hook == "on_activate" else f", most recently default/Stuck/a.{hook}"
        assert_failed_with(waiting, NotServedError, f"the deadline{why}")
        await advance(HOOK_MS)
        assert await host.actor(Stuck).leave() == activations
        assert "TimeoutError" in caplog.text
        caplog.clear()


@pytest.mark.virtual_time
async def test_call_during_deactivation_waits_for_next_activation() -> None:
    host = make_host(Open)
    await host.begin(host.actor(Open).hold("one"))
    await host.actor(Open).leave()
    waiting = await host.begin(host.actor(Open).quick())
    assert not waiting.done()
    await unblock("one")
    assert waiting.result() == "quick"
    assert host._invoker.stats.retried == 0


@pytest.mark.virtual_time
async def test_calls_in_on_activate_ignore_caller_deadline() -> None:
    class Catalog(Actor):
        @method
        async def load(self) -> None:
            await asyncio.sleep(2)

    class Shop(Actor):
        async def on_activate(self) -> None:
            await self.context.actor(Catalog, "c").load()

        @method
        async def look(self) -> None: ...

    async with ActorTestCluster(actors=[Catalog, Shop]) as cluster:
        shop = cluster.client.actor(Shop, "s", timeout_ms=500)
        with pytest.raises(NotServedError):
            await shop.look()
        await cluster.advance(2000)
        await shop.look()


@pytest.mark.virtual_time
async def test_interleaving_call_does_not_reactivate_endlessly() -> None:
    activations = iter(range(100))

    class Brief(Actor):
        async def on_activate(self) -> None:
            next(activations)
            self.context.deactivate()

        @method(interleave=True)
        async def look(self) -> None: ...

    host = SingleHost(Brief)
    host.give()
    with pytest.raises(NotServedError, match="on_activate has called deactivate"):
        await host.actor(Brief).look()


@pytest.mark.virtual_time
@pytest.mark.virtual_time
async def test_rejection_names_deactivation_reason() -> None:
    class Sleeper(Actor):
        @method
        async def sleep(self) -> None:
            await asyncio.sleep(0.1)

    host = SingleHost(Sleeper)
    host.give()
    arguments = host._kinds["Sleeper"].methods["sleep"].encode_arguments((), {})
    call = Invocation("Sleeper", "a", "sleep", arguments, host.clock.now_ms() + 5000)
    running, waiting = [await host.begin(host._runtime.dispatcher.call(call)) for _ in range(2)]
    host.take_away()
    await running
    assert str(waiting.exception()).endswith("is being deactivated: moved")
