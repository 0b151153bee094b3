"""Each turn is a task of its own, and timing its steps changes nothing that its code relies on."""

import asyncio
import gc
import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, Commit, MemoryStore, OutcomeUnknownError, method, persistent
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import Processor, compute

pytestmark = pytest.mark.virtual_time

USER: ContextVar[str] = ContextVar("user", default="nobody")


class Probe(Actor):
    count = persistent(int)

    @method
    async def look(self, work_ms: int = 0) -> tuple[bool, str]:
        """Return whether the turn has a task of its own, and the context variable that it inherited."""
        compute(work_ms)
        inherited = USER.get()
        USER.set("an earlier turn")
        task = asyncio.current_task()
        assert task is not None
        is_own = task.get_name() != "used"
        task.set_name("used")
        return is_own, inherited

    @method
    async def add(self, exits: bool = False) -> int:
        self.count += 1
        if exits:
            raise GeneratorExit
        return self.count

    @method
    async def hold(self) -> None:
        await asyncio.sleep(0.01)


class HangingStore(MemoryStore):
    hangs = False

    async def commit(self, commit: Commit) -> int:
        assert asyncio.current_task() is not None, "timeouts need a task"
        if self.hangs:
            await asyncio.Event().wait()
        return await super().commit(commit)


@pytest.mark.parametrize("is_local", [True, False])
@pytest.mark.parametrize("queue", ["none", "mailbox", "admission"])
async def test_turn_does_not_inherit_caller_context(queue: str, is_local: bool) -> None:
    async with ActorTestCluster([Probe]) as cluster:
        client = cluster.hosts["host-1"].client if is_local else cluster.client
        probes = [client.actor(Probe, str(number)) for number in range(3)]
        await asyncio.gather(*(each.add() for each in probes))
        USER.set("the caller")
        first = probes[0].hold() if queue == "mailbox" else probes[0].add()
        work_ms = 50 if queue == "admission" else 0
        _, *seen = await asyncio.gather(first, *(each.look(work_ms) for each in 2 * probes))
        assert seen == [(True, "nobody")] * 6
        assert USER.get() == "the caller"


async def test_call_creates_one_task_and_few_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    created: list[str] = []

    def count(name: str) -> None:
        original = getattr(asyncio.get_running_loop(), name)

        def counted(*arguments: Any, **named: Any) -> Any:
            created.append(name)
            return original(*arguments, **named)

        monkeypatch.setattr(asyncio.get_running_loop(), name, counted)

    async with ActorTestCluster([Probe]) as cluster:
        probe = cluster.client.actor(Probe, "a")
        await probe.add()
        count("create_task")
        count("call_at")
        for call in (probe.look, probe.hold):
            created.clear()
            for _ in range(20):
                await call()
            assert created.count("create_task") // 20 == 1
            assert created.count("call_at") < 10


async def test_commit_is_cancelled_at_the_deadline() -> None:
    async with ActorTestCluster([Probe], store=(store := HangingStore())) as cluster:
        probe = cluster.client.actor(Probe, "a", timeout_ms=3000)
        await probe.add()
        store.hangs = True
        with pytest.raises(OutcomeUnknownError):
            await probe.add()
        store.hangs = False
        assert await probe.add() == 2


async def test_turn_that_raises_generator_exit_is_rolled_back() -> None:
    async with ActorTestCluster([Probe]) as cluster:
        probe = cluster.client.actor(Probe, "a")
        await probe.add()
        with pytest.raises(ActorFailedError, match="GeneratorExit"):
            await probe.add(exits=True)
        assert await probe.add() == 2


async def test_turns_work_with_wrapping_task_factory() -> None:
    """Turns must work if the task factory wraps each coroutine, as error reporters such as Sentry do."""

    def create_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
        async def wrapper() -> Any:
            return await work

        return asyncio.Task(wrapper(), loop=loop, **options)

    async with ActorTestCluster([Probe, Parent]) as cluster:
        probe = cluster.client.actor(Probe, "a")
        await probe.add()
        await cluster.client.actor(Parent, "a").delegate("gather")
        asyncio.get_running_loop().set_task_factory(create_task)
        assert await probe.add() == 2
        assert await cluster.client.actor(Parent, "a").delegate("gather") == WORK_MS
        assert asyncio.get_running_loop().get_task_factory() is create_task
        asyncio.get_running_loop().set_task_factory(None)


async def test_eager_task_factory_is_visible_inside_a_turn() -> None:
    """`get_task_factory()` must return an eager factory in a turn, because anyio's task groups need to detect it."""
    eager = asyncio.eager_task_factory

    class Observer(Actor):
        @method
        async def sees_factory(self) -> bool:
            await asyncio.sleep(0)
            return getattr(asyncio.get_running_loop().get_task_factory(), "__code__", None) is eager.__code__

    async with ActorTestCluster([Observer]) as cluster:
        asyncio.get_running_loop().set_task_factory(eager)
        seen = await cluster.client.actor(Observer, "a").sees_factory()
        asyncio.get_running_loop().set_task_factory(None)
    assert seen


async def test_child_task_is_closed_without_event_loop() -> None:
    """Closing the coroutine of a turn's child task must work without an event loop, as during garbage collection."""
    tasks: list[asyncio.Task[Any]] = []

    class Starter(Actor):
        @method
        async def start(self) -> None:
            tasks.append(asyncio.create_task(asyncio.Event().wait()))
            await asyncio.sleep(0.01)

    async with ActorTestCluster([Starter]) as cluster:
        await cluster.client.actor(Starter, "a").start()
        loop, work = asyncio.get_running_loop(), tasks[0].get_coro()
        assert work is not None
        asyncio._set_running_loop(None)
        try:
            work.close()
        finally:
            asyncio._set_running_loop(loop)
            tasks[0].cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def check_stacks() -> None:
    async def list_awaiting(work: Any) -> list[str]:
        await asyncio.sleep(0.01)
        names = []
        while hasattr(work, "cr_await"):  # as in `asyncio.capture_call_graph`
            names.append(work.cr_code.co_name)
            work = work.cr_await
        return names

    parent = asyncio.current_task()
    assert parent is not None
    child = asyncio.create_task(list_awaiting(parent.get_coro()))
    await asyncio.sleep(0)
    assert [frame.f_code.co_name for frame in child.get_stack()] == ["list_awaiting"]
    assert __file__ in repr(child)
    assert "check_stacks" in await child


async def check_cancelled_child_is_freed() -> None:
    event = asyncio.Event()
    reference, child = weakref.ref(event), asyncio.create_task(event.wait())
    gc.disable()
    try:
        await asyncio.sleep(0)
        child.cancel()
        del event, child
        await asyncio.sleep(0.01)
        assert reference() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("check", [check_stacks, check_cancelled_child_is_freed])
async def test_turn_behaves_like_a_plain_task(check: Callable[[], Awaitable[None]]) -> None:
    class Checker(Actor):
        @method
        async def run(self) -> None:
            await check()

    await check()
    async with ActorTestCluster([Checker]) as cluster:
        await cluster.client.actor(Checker, "a").run()


WORK_MS = 50


async def calculate() -> int:
    compute(WORK_MS)
    return WORK_MS


async def gather() -> int:
    return (await asyncio.gather(calculate()))[0]


async def use_task_group() -> int:
    async with asyncio.TaskGroup() as group:
        task = group.create_task(gather())
    return task.result()


async def cancel_first() -> int:
    asyncio.ensure_future(calculate()).cancel()
    return await asyncio.wait_for(calculate(), 60)


WAYS: dict[str, Callable[[], Awaitable[int]]] = {each.__name__: each for each in (gather, use_task_group, cancel_first)}


class Parent(Actor):
    @method
    async def delegate(self, way: str) -> int:
        return await WAYS[way]()


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
async def test_cpu_bound_child_tasks_do_not_expire_lease(way: str) -> None:
    async with ActorTestCluster([Parent]) as cluster:
        cluster.processes["host-1"].processor = Processor(0)
        calls = (cluster.client.actor(Parent, str(number), timeout_ms=20_000).delegate(way) for number in range(160))
        assert set(await asyncio.gather(*calls)) == {WORK_MS}
        assert not cluster.hosts["host-1"]._runtime.stats.deactivations
