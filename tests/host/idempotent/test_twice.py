"""One rule for code that can run twice: its calls need keys, and a message or reminder saves only if it resumes."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from datetime import timedelta

import pytest

from callboard.host import Actor, method, persistent
from callboard.host.client import refusals
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

DELIVERIES = ["message", "reminder"]
READS = ["read_only", "read_only_stream"]
REPEATED = [*DELIVERIES, "idempotent", *READS]
NEEDS_KEY = r"may run again, and would repeat its call to Account\.pay: pass `idempotency_key=`"

type Work = Callable[[RawJob], Awaitable[object]]


class Account(Actor):
    paid = persistent(int)

    @method
    async def pay(self) -> None:
        self.paid += 1

    @method(read_only=True)
    async def read(self) -> int:
        return self.paid

    @method(read_only=True)
    async def list_prices(self) -> AsyncGenerator[int]:
        yield 500


class RawJob(Actor):
    sends_messages = True
    work: Work
    hook: Work | None

    async def on_activate(self) -> None:
        if (hook := RawJob.hook) is not None and self.context.actor_id == "job":
            await hook(self)

    @method
    async def start(self, route: str) -> None:
        await (self.context.remind("work", due_ms=0) if route == "reminder" else self.send())

    async def send(self) -> None:
        await self.context.send(type(self), "job").plain()

    @method
    async def plain(self) -> None:
        with suppress(RuntimeError):
            await RawJob.work(self)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.plain()

    async def pay(self, wait_s: float = 0) -> None:
        await asyncio.sleep(wait_s)
        with suppress(RuntimeError):
            await self.context.actor(Account, "ann").pay()

    async def leave_task(self) -> None:
        self.leftover = asyncio.create_task(self.pay(1))

    async def start_task(self) -> None:
        self.context.start_task(self.pay())


class Job(RawJob):
    steps = persistent(int)

    @method(idempotent=timedelta(hours=1))
    async def idempotent(self) -> None:
        await self.plain()

    @method(read_only=True)
    async def read_only(self) -> None:
        await self.plain()

    @method(read_only=True)
    async def read_only_stream(self) -> AsyncGenerator[None]:
        yield await self.plain()


class Trial:
    """Runs some work by one route, and keeps what has happened even if the cluster ends with a refusal."""

    paid: int
    problems: list[str]

    async def run(self, route: str, work: Work, kind: type[RawJob] = Job, hook: Work | None = None) -> None:
        RawJob.work, RawJob.hook = work, hook
        async with ActorTestCluster([Account, kind]) as cluster:
            if route in DELIVERIES:
                await cluster.client.actor(kind, "sender").start(route)
            elif route == "read_only_stream":
                assert [each async for each in cluster.client.actor(Job, "job").read_only_stream()]
            else:
                await getattr(cluster.client.actor(kind, "job"), route)()
            await cluster.advance(10_000)
            self.paid = await cluster.client.actor(Account, "ann").read()
            self.problems = cluster.hosts["host-1"]._runtime.describe_problems()


@pytest.mark.parametrize("route", REPEATED)
@pytest.mark.parametrize("work", [RawJob.pay, RawJob.leave_task])
async def test_call_without_a_key_is_refused_and_reported(route: str, work: Work) -> None:
    trial = Trial()
    with pytest.raises(RuntimeError, match=NEEDS_KEY):
        await trial.run(route, work)
    [problem] = trial.problems
    assert (trial.paid, problem.startswith("Job."), "with None if a repeat is harmless" in problem) == (0, True, True)
    assert len(problem) < 400  # doctor shortens longer ones, and the remedy comes last


@pytest.mark.parametrize("route", READS)
@pytest.mark.parametrize("work", [RawJob.pay, RawJob.leave_task, RawJob.start_task])
async def test_background_task_of_a_read_follows_its_rule(route: str, work: Work) -> None:
    async def start(job: RawJob) -> None:
        job.context.start_task(work(job))

    trial = Trial()
    with pytest.raises(RuntimeError, match=rf"Job/job\.{route} {NEEDS_KEY}"):
        await trial.run(route, start)
    assert (trial.paid, len(trial.problems)) == (0, 1)


@pytest.mark.parametrize("route", [*DELIVERIES, "idempotent"])
async def test_background_task_that_waits_for_a_commit_needs_no_key(route: str) -> None:
    await (trial := Trial()).run(route, RawJob.start_task)
    assert (trial.paid, trial.problems) == (1, [])


@pytest.mark.parametrize("route", REPEATED)
async def test_waived_calls_and_reads_need_no_key(route: str) -> None:
    async def work(job: RawJob) -> None:
        account = job.context.actor(Account, "ann")
        assert ([each async for each in account.list_prices()], await account.read()) == ([500], 0)
        await job.context.actor(Account, "ann", idempotency_key=None).pay()
        job.context.start_task(job.context.actor(Account, "ann", idempotency_key=None).pay())

    await (trial := Trial()).run(route, work)
    assert (trial.paid, trial.problems) == (2, [])


async def test_plain_methods_timers_and_the_hook_before_a_message_need_no_key() -> None:
    async def start_timer(job: RawJob) -> None:
        job.context.start_timer("pay", job.pay, due_ms=0)

    await (trial := Trial()).run("message", start_timer, hook=RawJob.leave_task)
    assert trial.paid == 2
    await trial.run("plain", RawJob.leave_task)
    assert trial.paid == 1


@pytest.mark.parametrize("route", DELIVERIES)
async def test_delivery_saves_early_only_if_it_resumes(route: str) -> None:
    async def resume(job: Job) -> None:
        while job.steps < 3:
            job.steps += 1
            await job.context.save_state(resumes=True)
            saved.append(job.steps)
            raise ConnectionError

    with pytest.raises(RuntimeError, match=r"what save_state has stored would then count twice: .*`resumes=True`"):
        await Trial().run(route, lambda job: job.context.save_state())
    saved: list[int] = []
    await Trial().run(route, resume)
    assert saved == [1, 2, 3]


@pytest.mark.parametrize("route", ["plain", "idempotent"])
async def test_calls_save_early_without_resuming(route: str) -> None:
    await (trial := Trial()).run(route, lambda job: job.context.save_state())
    assert trial.problems == []


async def test_only_a_reminder_that_resumes_saves_raw_state() -> None:
    await Trial().run("reminder", lambda job: job.context.save_bytes(b"", resumes=True), RawJob)
    with pytest.raises(RuntimeError, match=r"what save_bytes has stored would then count twice: .*`resumes=True`"):
        await Trial().run("reminder", lambda job: job.context.save_bytes(b""), RawJob)
    with pytest.raises(RuntimeError, match="cannot call save_bytes for a message"):
        await Trial().run("message", lambda job: job.context.save_bytes(b"", resumes=True), RawJob)


async def test_reports_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(job: RawJob) -> None:
        await job.pay()
        await job.context.save_state()

    monkeypatch.setattr(refusals, "REFUSALS_MAX", 1)
    trial = Trial()
    with pytest.raises(RuntimeError, match=NEEDS_KEY):
        await trial.run("message", work)
    assert ["save_state" in each for each in trial.problems] == [True]
