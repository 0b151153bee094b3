"""The hooks cope with a task factory that wraps coroutines, with `anext` as a task, and with results of futures."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, method, persistent
from callboard.testing import ActorTestCluster

type Rows = list[list[str]]


class Sheet(Actor):
    rows = persistent(list[list[str]])
    action: Callable[[Sheet], Awaitable[None]]
    is_adding: asyncio.Event
    activations: int

    async def on_activate(self) -> None:
        Sheet.activations += 1

    @method
    async def act(self) -> None:
        await Sheet.action(self)

    @method
    async def add(self) -> None:
        self.rows.append(["added"])
        Sheet.is_adding.set()
        await asyncio.sleep(1)

    @method
    async def read(self) -> list[list[str]]:
        return self.rows


@pytest.fixture(autouse=True)
def reset_sheet() -> None:
    Sheet.is_adding, Sheet.activations = asyncio.Event(), 0


async def identify[T](value: T) -> T:
    await asyncio.sleep(0)
    return value


def create_traced_task(loop: Any, work: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
    async def trace() -> Any:
        return await work

    return asyncio.Task(trace(), loop=loop, **options)


@pytest.mark.parametrize("is_background", [False, True])
async def test_task_factory_may_await_the_coroutine_of_a_leftover_tasks_child(is_background: bool) -> None:
    results: list[int] = []

    async def run_later() -> None:
        await asyncio.sleep(1)
        results.append(await asyncio.create_task(identify(7)))

    async def start(actor: Sheet) -> None:
        (actor.context.start_task if is_background else asyncio.create_task)(run_later())

    Sheet.action, loop = start, asyncio.get_running_loop()
    async with ActorTestCluster([Sheet]) as cluster:
        loop.set_task_factory(create_traced_task)
        try:
            await cluster.client.actor(Sheet, "a").act()
            await cluster.advance(2000)
        finally:
            loop.set_task_factory(None)
    assert results == [7]


async def write_late(rows: Rows) -> AsyncGenerator[None]:
    await Sheet.is_adding.wait()
    rows.append(["late"])
    yield


ITERATIONS: dict[str, Callable[[Rows], Awaitable[None]]] = {
    "anext": lambda rows: anext(write_late(rows)),
    "anext with a default": lambda rows: anext(write_late(rows), None),
    "wait_for": lambda rows: asyncio.wait_for(anext(write_late(rows)), 60),
}


@pytest.mark.parametrize("way", ITERATIONS)
async def test_late_write_of_a_generator_that_runs_as_a_task_is_not_stored(way: str) -> None:
    tasks = []

    async def start(actor: Sheet) -> None:
        tasks.append(asyncio.ensure_future(ITERATIONS[way](actor.rows)))

    Sheet.action = start
    async with ActorTestCluster([Sheet]) as cluster:
        sheet = cluster.client.actor(Sheet, "a")
        await sheet.act()
        await cluster.advance(10)
        with pytest.raises(ActorFailedError, match="other code has changed the state"):
            await sheet.add()
        assert await sheet.read() == []


async def refuse(rows: Rows) -> None:
    await identify(rows)
    raise KeyError


WAITS: dict[str, Callable[[Rows], Awaitable[object]]] = {
    "task": lambda rows: asyncio.create_task(identify(rows[0])),
    "gather": lambda rows: asyncio.gather(identify(rows), identify(rows[0])),
    "failed task": lambda rows: asyncio.create_task(refuse(rows)),
}


@pytest.mark.parametrize("wait", WAITS)
async def test_exception_keeps_the_activation_if_the_last_awaited_future_refers_to_the_state(wait: str) -> None:
    async def decline(actor: Sheet) -> None:
        with suppress(KeyError):
            await WAITS[wait](actor.rows)
        raise ValueError("declined")

    Sheet.action = decline
    async with ActorTestCluster([Sheet]) as cluster:
        sheet = cluster.client.actor(Sheet, "a")
        await sheet.add()
        with pytest.raises(ActorFailedError, match="declined"):
            await sheet.act()
        assert (await sheet.read(), Sheet.activations) == ([["added"]], 1)
