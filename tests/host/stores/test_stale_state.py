"""Tests that an activation whose state may differ from the store ends after its turn, forcing a reload."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, CallError, method
from callboard.testing import ActorTestCluster, settle
from callboard.testing.virtual_time import compute
from tests.support.store_faults import Cart, StoreFault


async def added(cluster: ActorTestCluster, calls: int) -> list[int | str]:
    """Return the results of these calls, or the type of the actor's exception."""
    found: list[int | str] = []
    for _ in range(calls):
        try:
            found.append(await cluster.client.actor(Cart, "a").add())
        except ActorFailedError as error:
            found.append(error.error_type)
    return found


@pytest.fixture(autouse=True)
def fresh() -> None:
    Cart.ends = []


async def test_a_write_whose_answer_was_lost_costs_one_call() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("answer lost")) as cluster:
        assert await added(cluster, 3) == ["StoreUnavailableError", 2, 3]
        assert Cart.ends == ["store: StoreError"], "the actor may clean up, but not replace what is stored"


async def test_changes_of_failed_calls_are_not_written_later() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", "fails", "fails", "fails")) as cluster:
        assert await added(cluster, 5) == [1, *["StoreUnavailableError"] * 3, 2]


@pytest.mark.parametrize("last_error", ["fails", "answer lost", "hangs"])
async def test_state_is_reloaded_even_if_the_actor_swallows_the_error(last_error: str) -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("works", last_error)) as cluster:
        cart = cluster.client.actor(Cart, "a")
        assert await cart.add() == 1
        assert await cart.add_and_hide_errors() == -1
        assert await cart.add() == (2 if last_error == "fails" else 3)


async def test_unsaved_state_is_saved_at_the_end_if_only_a_reminder_failed() -> None:
    async with ActorTestCluster(actors=[Cart], store=StoreFault("fails")) as cluster:
        with pytest.raises(ActorFailedError, match="StoreUnavailableError"):
            await cluster.client.actor(Cart, "a").add_without_saving()
        await settle()
        assert Cart.ends == ["store: saved 1"]
        assert await cluster.client.actor(Cart, "a").add() == 2


# -- what a turn leaves behind ---------------------------------------------------------------------------


async def test_a_background_task_has_no_part_in_the_turn_that_started_it() -> None:
    """Its calls have deadlines and chains of their own once that turn is over."""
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
        assert [record.getMessage() for record in caplog.records] == [f"{text}: turn='default/Busy/b.crunch' ms=500"]


def logged(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [caplog.handler.format(record) for record in caplog.records if text in record.getMessage()]


async def test_exceptions_of_actors_are_logged_once_with_their_traceback(caplog: pytest.LogCaptureFixture) -> None:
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
        entries = logged(caplog, "an actor raised")
        assert len(entries) == 60
        assert "default/Fails/a0.fail" in entries[0]
        assert 'raise KeyError("no such thing")\n' in entries[0], "no traceback that can be read"
        await cluster.advance(60_000)
        assert len(logged(caplog, "left_out=10")) == 1
        with pytest.raises(ActorFailedError, match="TypeError: timer 't' of default/Fails/a: 'fail' is not callable"):
            await cluster.client.actor(Fails, "a").forget_the_function()
        caplog.clear()
        await cluster.client.actor(Fails, "a").fail_later()
        await cluster.advance(10)
        (entry,) = caplog.records
        assert "default/Fails/a.timer 't'" in entry.getMessage()
