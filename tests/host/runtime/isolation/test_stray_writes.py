"""A task's late write is caught however the task was made, and so is that of a failed method's thread or callback."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any
from unittest.mock import create_autospec

import anyio
import pytest

from callboard.host import Actor, ActorFailedError, MemoryStore, method, persistent
from callboard.host.actor.state import Persistent
from callboard.testing import ActorTestCluster
from tests.support.replicas import make_host, run_replica

SOURCE = """
async def write(rows, gate):
    await asyncio.sleep(0)
    await asyncio.sleep(0.001)
    await gate.wait()
    rows.append("late")

async def supervise(work):
    await work

async def consume(queue, gate):
    await gate.wait()
    queue.get_nowait().append("late")

async def serve(gate):
    await gate.wait()
    for _ in range(100):
        await asyncio.sleep(0)
"""


def load(directory: str) -> dict[str, Any]:
    module: dict[str, Any] = {"__name__": "helpers", "asyncio": asyncio}
    exec(compile(SOURCE, f"{directory}/helpers.py", "exec"), module)  # noqa: S102
    return module


CHECKED_OUT, INSTALLED = load("src"), load("site-packages")
type Work = Coroutine[Any, Any, None]


def start_eagerly(work: Work) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(work, eager_start=True)


def start_from_a_leftover(work: Work) -> asyncio.Task[None]:
    async def relay() -> None:
        await Table.is_adding.wait()
        await asyncio.create_task(work)

    return asyncio.create_task(relay())


STARTERS: dict[str, Callable[[Work], asyncio.Task[None]]] = {
    "create_task": asyncio.create_task,
    "eager_start": start_eagerly,
    "eager factory": asyncio.create_task,
    "Task": asyncio.Task,
    "a library's wrapper": lambda work: asyncio.create_task(INSTALLED["supervise"](work)),
    "another task": start_from_a_leftover,
}


class Table(Actor):
    rows = persistent(list[str])
    action: Callable[[Table], Any]
    is_adding: asyncio.Event
    activations: int

    async def on_activate(self) -> None:
        Table.activations += 1
        self.queue: asyncio.Queue[list[str]] = asyncio.Queue()

    @method
    async def act(self, raises: bool = False) -> None:
        self.started = Table.action(self)
        if raises:
            raise ValueError("declined")

    @method
    async def act_and_wait(self) -> None:
        await Table.action(self)

    @method
    async def enqueue(self) -> None:
        self.queue.put_nowait(self.rows)

    @method
    async def add(self) -> None:
        self.rows.append("added")
        Table.is_adding.set()
        if isinstance(started := getattr(self, "started", None), asyncio.Task):
            await asyncio.wait([started])

    @method
    async def read(self) -> list[str]:
        return self.rows


@pytest.fixture(autouse=True)
def reset_table() -> None:
    Table.is_adding, Table.activations = asyncio.Event(), 0


@asynccontextmanager
async def open_table(*, is_eager: bool) -> AsyncIterator[Table]:
    """Serve a table on virtual time, or under uvloop, which has none, on a real host."""
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        if isinstance(loop, asyncio.BaseEventLoop):
            client = (await stack.enter_async_context(ActorTestCluster([Table]))).client
        else:
            replica = await stack.enter_async_context(run_replica())
            client = (await stack.enter_async_context(make_host(replica, "a", Table, store=MemoryStore()))).client
        loop.set_task_factory(asyncio.eager_task_factory if is_eager else None)
        stack.callback(loop.set_task_factory, None)
        yield client.actor(Table, "a")
    assert "call_soon" not in vars(loop)


@pytest.mark.also_on_uvloop
@pytest.mark.parametrize("helpers", [CHECKED_OUT, INSTALLED], ids=["checked out", "installed"])
@pytest.mark.parametrize("starter", STARTERS)
@pytest.mark.slow
async def test_late_write_of_a_task_is_not_stored_with_another_method(
    starter: str, helpers: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    Table.action = lambda actor: STARTERS[starter](helpers["write"](actor.rows, Table.is_adding))
    async with open_table(is_eager=starter == "eager factory") as table:
        await table.act()
        with pytest.raises(ActorFailedError, match="other code has changed the state"):
            await table.add()
        assert await table.read() == []
    assert "cancelling a background task" in caplog.text


async def test_installed_task_that_reads_the_actors_queue_is_watched() -> None:
    Table.action = lambda actor: asyncio.create_task(INSTALLED["consume"](actor.queue, Table.is_adding))
    async with open_table(is_eager=False) as table:
        await table.act()
        await table.enqueue()
        with pytest.raises(ActorFailedError, match="other code has changed the state"):
            await table.add()


@pytest.mark.also_on_uvloop
@pytest.mark.parametrize("starter", ["create_task", "eager_start", "eager factory", "Task"])
async def test_task_may_write_while_its_method_waits_for_it(starter: str) -> None:
    Table.is_adding.set()
    Table.action = lambda actor: STARTERS[starter](CHECKED_OUT["write"](actor.rows, Table.is_adding))
    async with open_table(is_eager=starter == "eager factory") as table:
        await table.act_and_wait()
        assert await table.read() == ["late"]


async def test_task_group_of_anyio_starts_lazily_under_an_eager_factory() -> None:
    async def append(actor: Table) -> None:
        actor.rows.append("child")

    async def run_group(actor: Table) -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(append, actor)
            actor.rows.append("parent")

    Table.action = run_group
    async with open_table(is_eager=True) as table:
        await table.act_and_wait()
        assert await table.read() == ["parent", "child"]


@pytest.mark.parametrize("starter", ["create_task", "Task"])
async def test_library_task_that_cannot_reach_the_state_costs_no_encodings(
    starter: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Table.action = lambda _: STARTERS[starter](INSTALLED["serve"](Table.is_adding))
    async with ActorTestCluster([Table]) as cluster:
        table, pack = cluster.client.actor(Table, "a"), create_autospec(Persistent.pack, side_effect=Persistent.pack)
        await table.act()
        monkeypatch.setattr(Persistent, "pack", pack)
        await table.add()
        assert pack.call_count == 1


class IndexedTable(Table):
    async def on_activate(self) -> None:
        await super().on_activate()
        self.index = {"all": self.rows}


@pytest.mark.parametrize("kind", [Table, IndexedTable])
@pytest.mark.parametrize("way", ["thread", "to_thread", "callback"])
async def test_late_write_for_a_failed_method_is_not_stored(way: str, kind: type[Table]) -> None:
    may_write, has_written = threading.Event(), threading.Event()
    due = asyncio.get_running_loop().create_future()

    def write(rows: list[str], *_: object) -> None:
        may_write.wait()
        rows.append("late")
        has_written.set()

    async def leak(actor: Table) -> None:
        if way == "thread":
            threading.Thread(target=write, args=(actor.rows,)).start()
        elif way == "to_thread":
            actor.started = asyncio.create_task(asyncio.to_thread(write, actor.rows))
        else:
            due.add_done_callback(partial(write, actor.rows))
        await asyncio.sleep(0)
        raise ValueError("declined")

    async def let_write(actor: Table) -> None:
        actor.rows.append("added")
        may_write.set()
        due.set_result(None)
        await asyncio.to_thread(has_written.wait)

    async with ActorTestCluster([kind]) as cluster:
        table = cluster.client.actor(kind, "a")
        for Table.action in leak, let_write:
            with suppress(ActorFailedError):
                await table.act_and_wait()
        assert await table.read() == ["added"]


async def iterate(rows: list[str]) -> None:
    for _ in rows:
        await asyncio.Event().wait()


KEEPERS: dict[str, Callable[[Table], Awaitable[None] | None]] = {
    "a queue": lambda actor: actor.queue.put_nowait(actor.rows),
    "a timer": lambda actor: actor.context.start_timer("t", partial(iterate, actor.rows), due_ms=3_600_000),
    "a task": lambda actor: actor.context.start_task(iterate(actor.rows)),
}


@pytest.mark.parametrize("keeper", KEEPERS)
async def test_exception_keeps_the_activation_if_only_its_own_code_refers_to_the_state(keeper: str) -> None:
    async with ActorTestCluster([IndexedTable]) as cluster:
        table = cluster.client.actor(IndexedTable, "a")
        await table.add()
        Table.action = KEEPERS[keeper]
        await table.act()
        Table.action = lambda actor: actor.rows[0]
        with pytest.raises(ActorFailedError, match="declined"):
            await table.act(raises=True)
        assert (await table.read(), Table.activations) == (["added"], 1)
