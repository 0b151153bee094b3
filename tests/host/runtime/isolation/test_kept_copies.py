"""No write through a reader's outdated copy is lost in silence, and leftovers that cannot write end nothing."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import pytest

from callboard.host import Actor, ActorFailedError, OutcomeUnknownError, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

REMEDY = "make it in a method without `interleave=True`"


@dataclass
class Seat:
    visits: int = 0


def visit(seat: Seat) -> None:
    seat.visits += 1


class Table(Actor):
    seats = persistent(list[Seat])

    async def on_activate(self) -> None:
        self.changed = asyncio.Event()

    @method
    async def add(self) -> None:
        self.seats.append(Seat())
        self.changed.set()
        self.changed.clear()

    @method
    async def visit_slowly(self, fails: bool = False) -> None:
        seat = self.seats[0]
        await asyncio.sleep(1)
        visit(seat)
        if fails:
            raise ValueError

    @method
    async def refuse(self) -> None:
        seat = self.seats[0]
        raise ValueError(seat.visits)

    @method
    async def stream(self) -> AsyncGenerator[Seat]:
        for seat in self.seats:
            yield seat
            await asyncio.sleep(1)

    @method(interleave=True)
    async def visit_after_changes(self) -> None:
        seat = self.seats[0]
        while len(self.seats) < 4:
            await self.context.wait_for_change()
        visit(seat)

    @method
    async def start_visitor(self) -> None:
        self.context.start_task(self.visit_after_changes())

    @method(interleave=True)
    async def sit(self, leaves_by: str) -> AsyncGenerator[int]:
        seat = self.seats[0]
        try:
            while True:
                yield len(self.seats)
                await self.changed.wait()
        finally:
            if leaves_by == "timer":
                self.context.start_timer("left", partial(visit, seat), due_ms=0)
            elif leaves_by == "key":
                self.context.start_timer("left", lambda: visit(self.seats[0]), due_ms=0)
            elif leaves_by:
                visit(seat if leaves_by == "variable" else self.seats[0])


async def add_seats(cluster: ActorTestCluster, table: Table, count: int) -> None:
    for _ in range(count):
        await cluster.advance(100)
        await table.add()
    await cluster.advance(100)


async def test_method_that_writes_to_an_outdated_copy_fails() -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        visiting = asyncio.ensure_future(table.visit_after_changes())
        await add_seats(cluster, table, 3)
        with pytest.raises(ActorFailedError, match=REMEDY):
            await visiting


async def test_task_that_writes_to_an_outdated_copy_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        await table.start_visitor()
        await add_seats(cluster, table, 3)
    assert REMEDY in caplog.text


@pytest.mark.parametrize(
    ("leaves_by", "logged"), [("variable", REMEDY), ("attribute", REMEDY), ("timer", "pass the callback a key")]
)
async def test_departure_that_is_not_stored_is_logged(
    leaves_by: str, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        async with aclosing(table.sit(leaves_by)) as counts:
            await anext(counts)
            await add_seats(cluster, table, 4)
        await cluster.advance(100)
    assert logged in caplog.text


async def test_timer_stores_a_departure(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        async with aclosing(table.sit("key")) as counts:
            await anext(counts)
        await cluster.advance(100)
        assert [seat async for seat in table.stream()] == [Seat(visits=1)]
    assert "ERROR" not in caplog.text


async def test_subscription_that_joins_before_a_method_changes_anything_has_missed_nothing() -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        visiting = asyncio.ensure_future(table.visit_slowly())
        await cluster.advance(500)
        async with aclosing(table.sit("")) as counts:
            assert await anext(counts) == 1
            await visiting
            await cluster.advance(5_000)
            await table.add()
            assert await anext(counts) == 2


@pytest.mark.parametrize("then", ["raises", "times out"])
@pytest.mark.parametrize("earlier", ["logged failure", "closed stream"])
async def test_frames_of_an_earlier_failure_do_not_end_the_activation(
    earlier: str, then: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Table]) as cluster:
        table = cluster.client.actor(Table, "a")
        await table.add()
        if earlier == "closed stream":
            async with aclosing(table.stream()) as seats:
                await anext(seats)
        else:
            with suppress(ActorFailedError):
                await table.refuse()
        with pytest.raises((ActorFailedError, OutcomeUnknownError)):
            await cluster.client.actor(Table, "a", timeout_ms=5_000 if then == "raises" else 500).visit_slowly(True)
        await cluster.advance(100)
    assert "reactivating" not in caplog.text


async def test_task_outlives_the_failure_of_a_method_that_raises_its_exception() -> None:
    class Relay(Actor):
        @method
        async def fail(self) -> None:
            await self.failed

        @method
        async def is_working(self) -> bool:
            self.proceed.set()
            return await self.worker

        async def on_activate(self) -> None:
            self.failed, self.proceed = asyncio.get_running_loop().create_future(), asyncio.Event()
            self.worker = self.context.start_task(self.work())

        async def work(self) -> bool:
            try:
                int("one")
            except ValueError as error:  # its traceback has this frame, which is only suspended
                self.failed.set_exception(error)
            return await self.proceed.wait()

    async with ActorTestCluster([Relay]) as cluster:
        relay = cluster.client.actor(Relay, "a")
        with pytest.raises(ActorFailedError):
            await relay.fail()
        assert await relay.is_working()


async def test_host_starts_its_own_timer_in_an_actor_with_readers() -> None:
    class Keyed(Table):
        @method(idempotent=timedelta(hours=1))
        async def count(self) -> int:
            return len(self.seats)

    async with ActorTestCluster([Keyed]) as cluster:
        table = cluster.client.actor(Keyed, "a")
        await table.add()
        async with aclosing(table.sit("")) as counts:
            assert await anext(counts) == await table.count()
