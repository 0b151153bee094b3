"""Tests turns that are cancelled by a deadline, by their host or by their own code."""

import asyncio

import pytest

from callboard.host import Actor, ActorFailedError, OutcomeUnknownError, method, persistent
from callboard.host.runtime.turns.deadlines import OVERDUE_MS
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance
from tests.support.mail import Mail
from tests.support.single_host import SingleHost
from tests.support.worker import Restless


class Lock(Actor):
    held = persistent(bool)

    @method
    async def set(self, held: bool) -> None:
        self.held = held

    @method
    async def is_held(self) -> bool:
        return self.held


class Job(Actor):
    @method
    async def run(self) -> None:
        lock = self.context.actor(Lock, "l")
        await lock.set(held=True)
        try:
            await asyncio.sleep(3600)
        finally:
            await lock.set(held=False)


@pytest.mark.slow
async def test_a_cancelled_turn_can_call_others_to_clean_up() -> None:
    async with ActorTestCluster(actors=[Lock, Job], hosts=2) as cluster:
        with pytest.raises(OutcomeUnknownError):
            await cluster.client.actor(Job, "j", timeout_ms=1000).run()
        assert not await cluster.client.actor(Lock, "l").is_held()


async def test_a_turn_that_cancels_itself_has_failed(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        with pytest.raises(ActorFailedError, match="CancelledError: code in the actor cancelled") as failed:
            await cluster.client.actor(Mail, "a").fetch(gives_up=True)
    assert "asyncio.sleep(3600)" in failed.value.traceback
    assert [each.message.partition(":")[0] for each in caplog.records] == ["an actor raised an exception"]


@pytest.mark.parametrize(("fault", "cause"), [("isolate", "could not renew its lease"), ("stop", "is stopping")])
async def test_a_turn_that_its_host_cancels_reports_why(fault: str, cause: str) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        call = asyncio.ensure_future(cluster.client.actor(Mail, "a", timeout_ms=60_000).fetch())
        await cluster.advance(1)
        await getattr(cluster, fault)("host-1")
        with pytest.raises(OutcomeUnknownError, match=f"fetch was cancelled: its host {cause}$"):
            await call


@pytest.mark.virtual_time
@pytest.mark.parametrize("cancelled_ms", [950, 999, 1000, 1001])
async def test_caller_and_deadline_cancel_turn_only_once(cancelled_ms: int) -> None:
    host = SingleHost(Restless)
    host.give()
    call = await host.begin(host.actor(Restless, timeout_ms=1000).hang())
    asyncio.get_running_loop().call_later(cancelled_ms / 1000, call.cancel)
    await asyncio.gather(call, return_exceptions=True)
    assert await host.actor(Restless).report() == ["cleaned up"]


@pytest.mark.virtual_time
async def test_hanging_cleanup_is_cancelled_again() -> None:
    host = SingleHost(Restless)
    host.give()
    with pytest.raises(OutcomeUnknownError):
        await host.actor(Restless, timeout_ms=1000).hang(3600)
    await advance(OVERDUE_MS)
    assert await host.actor(Restless).report() == []
