"""Tests that an actor reloads state that may differ from the store. Also covers background calls and turn logs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, CallError, method
from callboard.testing import ActorTestCluster, settle
from callboard.testing.virtual_time import compute
from tests.support.store_faults import Cart, StoreFault


async def add_repeatedly(cluster: ActorTestCluster, calls: int) -> list[int | str]:
    """Call `add` repeatedly, and return each call's result or the type of its exception."""
    found: list[int | str] = []
    for _ in range(calls):
        try:
            found.append(await cluster.client.actor(Cart, "a").add())
        except ActorFailedError as error:
            found.append(error.error_type)
    return found


@pytest.fixture(autouse=True)
def reset_deactivations() -> None:
    Cart.ends = []


async def test_lost_commit_response_fails_only_one_call() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("answer lost")) as cluster:
        assert await add_repeatedly(cluster, 3) == ["StoreUnavailableError", 2, 3]
        assert Cart.ends == ["store: StoreError"], "on_deactivate must run, but its save must be rejected"


async def test_changes_of_failed_calls_are_not_written_later() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", "fails", "fails", "fails")) as cluster:
        assert await add_repeatedly(cluster, 5) == [1, *["StoreUnavailableError"] * 3, 2]


@pytest.mark.parametrize("last_error", ["fails", "answer lost", "hangs"])
async def test_state_is_reloaded_after_swallowed_store_error(last_error: str) -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", last_error)) as cluster:
        cart = cluster.client.actor(Cart, "a")
        assert await cart.add() == 1
        assert await cart.add_and_hide_errors() == -1
        assert await cart.add() == (2 if last_error == "fails" else 3)


async def test_on_deactivate_can_save_after_failed_reminder() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("fails")) as cluster:
        with pytest.raises(ActorFailedError, match="StoreUnavailableError"):
            await cluster.client.actor(Cart, "a").add_without_saving()
        await settle()
        assert Cart.ends == ["store: saved 1"]
        assert await cluster.client.actor(Cart, "a").add() == 2


# -- background tasks and logs ---------------------------------------------------------------------------


async def test_background_task_is_independent_of_its_turn() -> None:
    """After the turn ends, the task's calls inherit neither the turn's deadline nor its call chain."""
    notes: list[str] = []
    item: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    class Audit(Actor):
        @method
        async def note(self) -> str:
            return "noted"

    class Feed(Actor):
        async def on_activate(self) -> None:
            self.task = asyncio.create_task(self.follow())

        async def follow(self) -> None:
            await item
            for call in (cluster.client.actor(Audit, "x").note, cluster.client.actor(Feed, "f").hello):
                try:
                    notes.append(await call())
                except CallError as error:
                    notes.append(repr(error))

        @method
        async def hello(self) -> str:
            return "hi"

    async with ActorTestCluster(actors=[Audit, Feed]) as cluster:
        await cluster.client.actor(Feed, "f").hello()
        await cluster.advance(11_000)
        item.set_result(None)
        await cluster.advance(10)
        assert notes == ["noted", "hi"]


async def test_a_turn_that_holds_the_event_loop_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    class Busy(Actor):
        @method
        async def crunch(self, duration_ms: int) -> str:
            await asyncio.sleep(0)
            compute(duration_ms)
            await asyncio.sleep(0)
            return "done"

    async with ActorTestCluster(actors=[Busy]) as cluster:
        assert await cluster.client.actor(Busy, "a").crunch(499) == "done"
        assert caplog.records == []
        assert await cluster.client.actor(Busy, "b").crunch(500) == "done"
        text = "a turn held the event loop and blocked its host; move blocking work to asyncio.to_thread"
        assert [record.getMessage() for record in caplog.records] == [f"{text}: turn='test/Busy/b.crunch' ms=500"]


def find_log_entries(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [caplog.handler.format(record) for record in caplog.records if text in record.getMessage()]


async def test_actor_exception_is_logged_once_with_traceback(caplog: pytest.LogCaptureFixture) -> None:
    class Fails(Actor):
        @method
        async def fail(self) -> None:
            raise KeyError("no such thing")

        @method
        async def fail_later(self) -> None:
            self.context.start_timer("t", self.fail, due_ms=10)

        @method
        async def forget_the_function(self) -> None:
            self.context.start_timer("t", "fail", due_ms=10)  # type: ignore[arg-type]

    async with ActorTestCluster(actors=[Fails]) as cluster:
        calls: list[Callable[[], Any]] = [cluster.client.actor(Fails, f"a{n}").fail for n in range(70)]
        for call in calls:
            with pytest.raises(ActorFailedError, match="KeyError: 'no such thing'"):
                await call()
        entries = find_log_entries(caplog, "an actor raised")
        assert len(entries) == 60
        assert "test/Fails/a0.fail" in entries[0]
        assert 'raise KeyError("no such thing")\n' in entries[0], "the log entry has no readable traceback"
        await cluster.advance(60_000)
        assert len(find_log_entries(caplog, "left_out=10")) == 1
        with pytest.raises(ActorFailedError, match="TypeError: timer 't' of test/Fails/a: 'fail' is not callable"):
            await cluster.client.actor(Fails, "a").forget_the_function()
        caplog.clear()
        await cluster.client.actor(Fails, "a").fail_later()
        await cluster.advance(10)
        (entry,) = caplog.records
        assert "test/Fails/a.timer 't'" in entry.getMessage()
