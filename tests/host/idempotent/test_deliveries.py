"""Messages and reminders that call idempotent methods."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta

import pytest

from callboard.host import Actor, KeyReusedError, method, persistent
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug

PERIOD = timedelta(minutes=3)
ROUTES = ["message", "message to an idempotent method", "reminder"]
Work = Callable[["Job"], Awaitable[object]]


class Account(Actor):
    paid = persistent(list[int])
    is_broken = False

    @method(idempotent=PERIOD)
    async def pay(self, cents: int) -> None:
        if Account.is_broken:
            raise KeyError("a bug")
        self.paid.append(cents)

    @method(idempotent=PERIOD)
    async def pay_and_hang(self) -> None:
        self.paid.append(1)
        await self.context.save_state()
        await asyncio.sleep(3600)

    @method
    async def call_back(self) -> None:
        await self.context.actor(Job, "job").look("a reentrant call")

    @method(read_only=True)
    async def read(self) -> list[int]:
        return self.paid


class Job(Actor):
    sends_messages = reentrant = True
    done = persistent(int)
    work: Work
    seen: Counter[str]

    async def on_activate(self) -> None:
        await self.look("on_activate")

    @method
    async def look(self, where: str) -> None:
        with suppress(RuntimeError):
            self.context.derive_key("step")
            self.seen[where] += 1

    @method
    async def start(self, route: str) -> None:
        if route == "reminder":
            await self.context.remind("work", due_ms=0)
        else:
            receiver = self.context.send(Job, "job")
            await (receiver.receive() if route == "message" else receiver.receive_once())

    @method
    async def receive(self) -> None:
        self.seen["attempts"] += 1
        await type(self).work(self)
        self.done += 1

    @method(idempotent=PERIOD)
    async def receive_once(self) -> None:
        await self.receive()

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.receive()

    @method(read_only=True)
    async def count(self) -> int:
        return self.done

    def account(self) -> Account:
        return self.context.actor(Account, "ann", idempotency_key=self.context.derive_key("pay"))


class Office(ActorTestCluster):
    def __init__(self, work: Work, hosts: int = 1) -> None:
        super().__init__([Account, Job], hosts=hosts)
        Job.work, Job.seen, Account.is_broken = work, Counter(), False

    async def start(self, route: str) -> None:
        await self.client.actor(Job, "job").start(route)
        await self.advance(0)

    async def read(self) -> tuple[list[int], int]:
        return await self.client.actor(Account, "ann").read(), await self.client.actor(Job, "job").count()


@pytest.mark.parametrize("route", ROUTES)
async def test_derived_key_survives_a_crash(route: str) -> None:
    async def work(job: Job) -> None:
        await job.account().pay(500)
        await asyncio.sleep(1)

    async with Office(work, hosts=2) as office:
        await office.start(route)
        await office.advance(500)
        await office.kill(office.owner(Job, "job"))
        await office.advance(60_000)
        assert (await office.read(), Job.seen["attempts"]) == (([500], 1), 2)


@pytest.mark.parametrize("route", ROUTES)
async def test_each_delivery_has_its_own_key_even_within_a_millisecond(route: str) -> None:
    async def work(job: Job) -> None:
        await job.account().pay(1)
        job.context.deactivate()

    async with Office(work) as office:
        for _ in range(4):
            await office.start(route)
        assert await office.read() == ([1] * 4, 4)


async def test_each_run_of_a_periodic_reminder_has_its_own_key(monkeypatch: pytest.MonkeyPatch) -> None:
    async def set_again(job: Job) -> None:
        await job.context.remind("work", due_ms=10_000, period_ms=10_000)

    async def work(job: Job) -> None:
        await job.account().pay(1)
        if Job.seen["attempts"] % 2:
            job.context.deactivate()
            raise ConnectionError

    monkeypatch.setattr(Job, "on_activate", set_again)
    async with Office(work) as office:
        await office.client.actor(Job, "job").look("a call")
        await office.advance(35_000)
        assert (await office.read(), Job.seen["attempts"]) == (([1] * 3, 3), 6)


async def test_key_survives_a_hook_that_replaces_the_due_reminder(monkeypatch: pytest.MonkeyPatch) -> None:
    async def replace(job: Job) -> None:
        await job.context.remind("work", due_ms=1_000, payload=b"%d" % Job.seen["attempts"])

    async def work(job: Job) -> None:
        await job.account().pay(1)
        if Job.seen["attempts"] == 1:
            job.context.deactivate()
            raise ConnectionError

    monkeypatch.setattr(Job, "on_activate", replace)
    async with Office(work) as office:
        await office.client.actor(Job, "job").look("a call")
        await office.advance(10_000)
        assert await office.read() == ([1], 1)


@pytest.mark.parametrize("route", ROUTES)
async def test_other_turns_do_not_see_the_key(route: str) -> None:
    async def work(job: Job) -> None:
        await job.context.actor(Account, "ann", idempotency_key=None).call_back()
        job.context.start_task(job.look("a background task"))
        job.context.start_timer("timer", lambda: job.look("a timer"), due_ms=0)
        await asyncio.gather(job.look("its own task"))

    async with Office(work) as office:
        await office.start(route)
        await office.advance(100)
        assert Job.seen == {"attempts": 1, "its own task": 1}


@pytest.mark.parametrize("route", ROUTES)
async def test_call_without_a_key_fails_the_test_cluster(route: str) -> None:
    async def work(job: Job) -> None:
        with suppress(RuntimeError):
            await job.context.actor(Account, "ann").pay(1)
        await job.context.actor(Account, "ann", idempotency_key=None).pay(2)

    async def run_test() -> None:
        async with Office(work, hosts=2) as office:
            await office.start(route)
            await office.kill(office.owner(Job, "job"))
            found.append(await office.read())

    found = []
    with pytest.raises(RuntimeError, match=r"would repeat its call to Account\.pay: pass `idempotency_key=`"):
        await run_test()
    assert found == [([2], 1)]


async def test_message_cannot_save_raw_state() -> None:
    class Wallet(Actor):
        sends_messages = True

        async def on_activate(self) -> None:
            await self.context.save_bytes(await self.context.load_bytes() or b"0")

        @method
        async def send(self) -> None:
            await self.context.send(Wallet, "other").add()

        @method
        async def add(self) -> None:
            await self.context.save_bytes(b"5")

        @method
        async def read(self) -> bytes | None:
            return await self.context.load_bytes()

    async def run_test() -> None:
        async with ActorTestCluster([Wallet]) as cluster:
            await cluster.client.actor(Wallet, "ann").send()
            await cluster.advance(5_000)
            found.append(await cluster.client.actor(Wallet, "other").read())
            raise AssertionError("the message has not arrived")

    found = []
    with pytest.raises(RuntimeError, match=r"add cannot call save_bytes .* `persistent\(bytes\)`"):
        await run_test()
    assert found == [b"0"]


async def fail_for_many_periods(route: str, call: Work) -> list[int]:
    async def work(job: Job) -> None:
        await call(job)
        raise ConnectionError

    async with Office(work) as office:
        await office.start(route)
        await office.advance(15 * 60_000)
        return await office.client.actor(Account, "ann").read()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["message", "reminder"])
async def test_turn_that_fails_for_many_periods_pays_once(route: str) -> None:
    assert await fail_for_many_periods(route, lambda job: job.account().pay(1)) == [1]


@pytest.mark.slow
@pytest.mark.catches("receipts_are_not_renewed")
async def test_missing_renewal_is_detected() -> None:
    with inject_bug(BUGS["receipts_are_not_renewed"]):
        assert len(await fail_for_many_periods("reminder", lambda job: job.account().pay(1))) > 1


@pytest.mark.slow
async def test_changed_arguments_and_interrupted_methods_stay_blocked() -> None:
    async def change_arguments(job: Job) -> None:
        with suppress(KeyReusedError):
            await job.account().pay(Job.seen["attempts"])

    assert await fail_for_many_periods("reminder", change_arguments) == [1]
    assert await fail_for_many_periods("reminder", lambda job: job.account().pay_and_hang()) == [1]


@pytest.mark.slow
async def test_exception_is_not_renewed() -> None:
    async with Office(lambda job: job.context.actor(Account, "ann", idempotency_key="not derived").pay(1)) as office:
        Account.is_broken = True
        await office.start("reminder")
        await office.advance(60_000)
        Account.is_broken = False
        await office.advance(60_000)
        assert await office.read() == ([], 0)
        await office.advance(6 * 60_000)
        assert await office.read() == ([1], 1)


@pytest.mark.slow
async def test_key_of_a_client_is_not_renewed() -> None:
    async with Office(Job.receive) as office:
        for _ in range(8):
            await office.client.actor(Account, "ann", idempotency_key="k").pay(1)
            await office.advance(60_000)
        assert await office.read() == ([1, 1], 0)
