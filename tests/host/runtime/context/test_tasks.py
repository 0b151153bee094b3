"""A background task begins once its turn is stored, and a reader that waits for a change sees only stored ones."""

import asyncio
import uuid
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

import pytest

from callboard.host import Actor, ActorFailedError, CallError, entries, method, persistent
from callboard.host.runtime.context import task_failures, tasks
from callboard.testing import ActorTestCluster, Workload, check_workload

pytestmark = pytest.mark.virtual_time

REMEDY = "call `save_state` before you wait"
mails: list[object] = []


@pytest.fixture(autouse=True)
def clear_mails() -> None:
    mails.clear()


class Agent(Actor):
    sends_messages = True
    number = persistent(int)
    log = entries("log", int, int)

    async def mail(self) -> None:
        mails.append(self.number)

    async def mail_changes(self) -> None:
        while True:
            await self.context.wait_for_change()
            mails.append((self.number, max(await self.log.scan(), default=0)))

    @method
    async def begin(self, wait_s: float, *, fails: bool = False) -> None:
        self.number += 1
        self.context.start_task(self.mail())
        await asyncio.sleep(wait_s)
        if fails:
            raise ValueError

    @method
    async def begin_and_return(self) -> None:
        self.number += 1
        self.context.start_task(self.mail())

    @method(interleave=True)
    async def begin_beside(self) -> None:
        self.context.start_task(self.mail())
        await asyncio.sleep(1)
        raise ValueError

    @method
    async def begin_during_save(self) -> None:
        async def start() -> None:
            self.number += 1
            self.context.start_task(self.mail())

        self.number += 1
        await asyncio.gather(self.context.save_state(), start())
        await asyncio.sleep(1)
        raise ValueError

    @method(read_only=True)
    async def begin_for_read(self) -> None:
        await self.context.start_task(self.pass_on(self.number))

    async def pass_on(self, number: int) -> None:
        mails.append(number)

    @method
    async def add(self) -> None:
        self.number += 1
        await self.log.put(self.number, 0)

    @method
    async def observe(self) -> None:
        self.context.start_task(self.mail_changes())

    @method
    async def wait(self, how: str, *, saves: bool) -> None:
        self.number += 1
        done = asyncio.Event()
        task = self.context.start_task(self.set(done))
        if saves:
            await self.context.save_state()
        match how:
            case "await":
                await task
            case "later":
                await asyncio.sleep(3)
                await asyncio.gather(task)
            case "ignore":
                await asyncio.wait([task], timeout=1)
            case "event":
                await done.wait()

    async def set(self, done: asyncio.Event) -> None:
        done.set()

    @method(read_only=True)
    async def read(self) -> int:
        return self.number

    @method(read_only=True)
    async def follow(self) -> AsyncGenerator[int]:
        while True:
            await self.context.wait_for_change()
            yield self.number


class PipelinedAgent(Agent):
    pipeline_turns = True


class BatchedAgent(Agent):
    batch_turns = True


@pytest.mark.parametrize("kind", [Agent, PipelinedAgent])
@pytest.mark.parametrize("wait_s", [0, 0.2])
async def test_task_begins_after_the_commit(kind: type[Agent], wait_s: float) -> None:
    async with ActorTestCluster([kind]) as cluster:
        agent = cluster.client.actor(kind, "a")
        await agent.read()
        await cluster.delay_store_responses(500)
        call = asyncio.create_task(agent.begin(wait_s))
        await cluster.advance(450)
        assert mails == []
        await call
        await cluster.advance(0)
        assert mails == [1]


@pytest.mark.parametrize("kind", [Agent, PipelinedAgent, BatchedAgent])
@pytest.mark.parametrize("is_stored", [False, True])
async def test_tasks_of_a_burst_begin_only_if_their_turns_are_stored(kind: type[Agent], is_stored: bool) -> None:
    async with ActorTestCluster([kind]) as cluster:
        agent = cluster.client.actor(kind, "a")
        await agent.read()
        await (cluster.delay_store_responses(100) if is_stored else cluster.cut_store())
        await asyncio.gather(*(agent.begin_and_return() for _ in range(5)), return_exceptions=True)
        await cluster.advance(1_000)
        assert len(mails) == 5 * is_stored


@pytest.mark.parametrize("name", ["begin", "begin_beside", "begin_during_save"])
async def test_task_of_a_failed_turn_never_begins(name: str) -> None:
    async with ActorTestCluster([Agent]) as cluster:
        agent = cluster.client.actor(Agent, "a")
        await cluster.delay_store_responses(100)
        with pytest.raises(ActorFailedError):
            await (agent.begin(1, fails=True) if name == "begin" else getattr(agent, name)())
        await cluster.advance(1_000)
        assert mails == []


async def test_task_does_not_begin_on_the_next_pipelined_turn() -> None:
    async with ActorTestCluster([PipelinedAgent]) as cluster:
        agent = cluster.client.actor(PipelinedAgent, "a")
        await agent.read()
        await cluster.delay_store_responses(500)
        first = asyncio.create_task(agent.begin_and_return())
        await cluster.advance(250)
        second = asyncio.create_task(agent.add())
        await cluster.advance(350)
        assert (mails, second.done()) == ([1], False)
        await asyncio.gather(first, second)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_task_of_a_read_waits_for_what_that_has_seen(is_stored: bool) -> None:
    async with ActorTestCluster([Agent]) as cluster:
        agent = cluster.client.actor(Agent, "a")
        await agent.read()
        await (cluster.delay_store_responses(500) if is_stored else cluster.cut_store())
        calls = asyncio.gather(agent.add(), agent.begin_for_read(), return_exceptions=True)
        await cluster.advance(250)
        assert 1 not in mails
        await calls
        assert (1 in mails) == is_stored


async def test_task_of_on_activate_sees_a_generated_default_that_is_stored() -> None:
    @dataclass
    class Profile:
        code: uuid.UUID = field(default_factory=uuid.uuid4)

    class Team(Actor):
        profile = persistent(Profile)

        async def on_activate(self) -> None:
            self.context.start_task(self.invite())

        async def invite(self) -> None:
            mails.append(self.profile.code)

        @method
        async def fail(self) -> None:
            self.context.deactivate()
            await asyncio.sleep(1)
            raise ValueError

    async with ActorTestCluster([Team]) as cluster:
        for _ in range(2):
            with suppress(ActorFailedError):
                await cluster.client.actor(Team, "a").fail()
        assert mails == [mails[0]] * 2


@pytest.mark.parametrize("how", ["await", "later", "ignore", "event"])
async def test_turn_that_waits_for_its_task_fails_with_a_remedy_that_works(how: str) -> None:
    async with ActorTestCluster([Agent]) as cluster:
        agent = cluster.client.actor(Agent, "a")
        with pytest.raises(CallError, match=REMEDY):
            await agent.wait(how, saves=False)
        assert await agent.read() == 0
        await agent.wait(how, saves=True)


async def test_hook_that_holds_up_its_task_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    class Assistant(Actor):
        async def on_activate(self) -> None:
            self.context.start_task(asyncio.sleep(0))
            await asyncio.sleep(15)

        @method
        async def ask(self) -> None:
            pass

    async with ActorTestCluster([Assistant]) as cluster:
        with pytest.raises(CallError, match=REMEDY):
            await cluster.client.actor(Assistant, "a").ask()
        await cluster.advance(10_000)
    assert caplog.text.count(REMEDY) == 1


class Job(Actor):
    """Its timer or reminder starts a task, and waits for an event that the task or a caller sets."""

    is_done = persistent(bool)

    async def on_activate(self) -> None:
        self.approved = asyncio.Event()

    @method
    async def plan(self, route: str) -> None:
        if route == "timer":
            self.context.start_timer("work", self.work, due_ms=0)
        else:
            await self.context.remind("work", due_ms=0)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.work()

    async def work(self) -> None:
        self.context.start_task(self.approve())
        await self.approved.wait()
        self.is_done = True

    @method(interleave=True)
    async def approve(self) -> None:
        self.approved.set()

    @method
    async def check(self) -> bool:
        return self.is_done


@pytest.mark.parametrize("route", ["timer", "reminder"])
async def test_turn_without_a_deadline_that_holds_up_its_task_is_reported(
    route: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not fail, because until `approve` arrives, it cannot be told from one that waits for its task."""
    monkeypatch.setattr(tasks, "REPORTED_AFTER_MS", 30_000, raising=False)
    async with ActorTestCluster([Job]) as cluster:
        job, runtime = cluster.client.actor(Job, "a"), cluster.hosts["host-1"]._runtime
        await job.plan(route)
        await cluster.advance(100)
        errors = await asyncio.gather(job.check(), job.check(), return_exceptions=True)  # one is shed, and one expires
        assert [REMEDY in str(each) for each in errors] == [True, True]
        assert runtime.describe_problems() == []
        await cluster.advance(25_000)
        [problem] = runtime.describe_problems()
        assert (problem.startswith(f"Job/a.{route} 'work'"), REMEDY in problem) == (True, True)
        await job.approve()
        assert await job.check()
        assert runtime.describe_problems() == []


@pytest.mark.parametrize("kind", [Agent, PipelinedAgent])
async def test_woken_task_sees_only_stored_changes_and_misses_none(kind: type[Agent]) -> None:
    async def add() -> None:
        await agent.add()
        stored.append(len(stored) + 1)

    stored: list[int] = [0]
    async with ActorTestCluster([kind]) as cluster:
        agent, calls = cluster.client.actor(kind, "a"), []
        await agent.observe()
        await cluster.delay_store_responses(100)
        for _ in range(20):  # a pipelined actor has a commit in flight all this time
            calls.append(asyncio.create_task(add()))
            await cluster.advance(70)
            assert all(number < len(stored) for each in mails for number in each)
        assert len(mails) > 2
        await asyncio.gather(*calls)
        await cluster.advance(1_000)
        assert mails[-1] == (20, 20)


async def test_woken_task_does_not_see_a_change_that_is_lost() -> None:
    async with ActorTestCluster([Agent]) as cluster:
        agent = cluster.client.actor(Agent, "a")
        await agent.observe()
        await cluster.cut_store()
        with pytest.raises(CallError):
            await agent.add()
        assert not any(number for each in mails for number in each)


async def test_subscription_that_waits_first_begins_with_the_present_state() -> None:
    async with ActorTestCluster([Agent]) as cluster:
        agent = cluster.client.actor(Agent, "a")
        await agent.add()
        async with aclosing(agent.follow()) as results:
            assert await anext(results) == 1
            await agent.add()
            assert await anext(results) == 2


class Chat(Actor):
    @method
    async def ask(self, *, fails: bool) -> None:
        self.context.start_task(self.answer(fails=fails))

    async def answer(self, *, fails: bool) -> None:
        if fails:
            raise KeyError("a bug")


@pytest.mark.parametrize(
    ("runs", "named"),
    [
        ("A A a A A", None),
        ("A b A b A b", "Chat/a has failed 3 times in a row, last with KeyError: 'a bug'"),
        ("A B C", "actor type Chat has failed 3 times"),
    ],
)
async def test_task_that_keeps_failing_is_counted_and_named(runs: str, named: str | None) -> None:
    async with ActorTestCluster([Chat]) as cluster:
        for each in runs.split():
            await cluster.client.actor(Chat, each.lower()).ask(fails=each.isupper())
            await cluster.advance(10)
        runtime = cluster.hosts["host-1"]._runtime
        assert runtime.stats.types["Chat"].methods["task"].failed == sum(map(str.isupper, runs))
        assert [f"task answer of {named}" in each for each in runtime.describe_problems()] == [True] * bool(named)
        await cluster.advance(task_failures.REPORTED_MS)
        assert runtime.describe_problems() == []


async def test_failures_of_tasks_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_failures, "STREAKS_MAX", 3)
    async with ActorTestCluster([Chat]) as cluster:
        for number in range(5):
            await cluster.client.actor(Chat, str(number)).ask(fails=True)
        await cluster.advance(10)
        assert len(cluster.hosts["host-1"]._runtime._tasks.failures._streaks) == 3


@pytest.mark.slow
async def test_task_that_always_raises_fails_a_workload() -> None:
    class Asking(Workload):
        actors = (Chat,)

        async def step(self, number: int) -> None:
            await self.retry(lambda: self.client.actor(Chat, "a").ask(fails=True))
            await asyncio.sleep(1)

        async def check(self) -> None:
            pass

    with pytest.raises(AssertionError, match=r"every run of Chat\.task answer raised, first with KeyError"):
        await check_workload(Asking, duration_ms=2_000)
