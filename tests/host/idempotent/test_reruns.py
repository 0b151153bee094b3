"""A stored exception does not stall the message or reminder that it has failed (tla/stores/RetriedTurns.tla)."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from copy import copy
from datetime import timedelta

import pytest

from callboard.host import Actor, ActorFailedError, RetryLaterError, method, persistent
from callboard.host.common.invocation import Invocation
from callboard.host.runtime.calls.dispatcher import Dispatcher
from callboard.host.runtime.transactions import reruns
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug

pytestmark = pytest.mark.virtual_time

PERIOD = timedelta(minutes=5)

type Work = Callable[[Billing], Awaitable[object]]


class Card(Actor):
    charged = persistent(int)
    outages: int
    wait_s: float
    """How long the provider takes, unless it is down."""
    keys: list[str]
    """For each run, the key that it would pass to the provider."""

    @method(idempotent=PERIOD)
    async def charge(self, *, saves: bool = False) -> None:
        self.keys.append(self.context.derive_key("provider"))
        self.charged += 1
        if saves:
            await self.context.save_state()
        if len(self.keys) <= Card.outages:
            raise ConnectionError
        await asyncio.sleep(Card.wait_s)

    @method(read_only=True)
    async def read(self) -> int:
        return self.charged


class Shop(Actor):
    sales = persistent(int)

    @method(idempotent=PERIOD)
    async def sell(self, *, declines: bool = False, card: str = "ann") -> None:
        try:
            await self.context.actor(Card, card, idempotency_key=self.context.derive_key("card")).charge()
        except ActorFailedError as error:
            if declines:
                raise RetryLaterError from error
            raise


class Billing(Actor):
    sends_messages = True
    bills = persistent(int)
    work: Work
    attempts: int

    @method
    async def start(self, route: str) -> None:
        if route == "reminder":
            await self.context.remind("bill", due_ms=0)
        else:
            await self.context.send(Billing, self.context.actor_id).bill()

    @method
    async def bill(self) -> None:
        Billing.attempts += 1
        await Billing.work(self)
        self.bills += 1

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.bill()

    @method(read_only=True)
    async def read(self) -> int:
        return self.bills

    def refer[A: Actor](self, kind: type[A]) -> A:
        return self.context.actor(kind, "ann", idempotency_key=self.context.derive_key("step"))


class Office(ActorTestCluster):
    def __init__(self, work: Work, outages: int = 2, hosts: int = 1) -> None:
        super().__init__([Billing, Card, Shop], hosts=hosts)
        Billing.work, Billing.attempts, Card.outages, Card.keys, Card.wait_s = work, 0, outages, [], 0

    async def bill(self, route: str = "message", wait_ms: int = 30_000) -> tuple[int, int]:
        """Return the charges and the bills that were stored."""
        await self.client.actor(Billing, "main").start(route)
        await self.advance(wait_ms)
        return await self.count()

    async def count(self) -> tuple[int, int]:
        return await self.client.actor(Card, "ann").read(), await self.client.actor(Billing, "main").read()


async def charge(billing: Billing) -> None:
    await billing.refer(Card).charge()


async def charge_in_group(billing: Billing) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(charge(billing))


async def charge_and_wrap(billing: Billing) -> None:
    try:
        await charge(billing)
    except ActorFailedError as error:
        raise RetryLaterError from error


async def charge_and_leave(billing: Billing) -> None:
    billing.context.deactivate()
    await charge(billing)


async def sell(billing: Billing) -> None:
    await billing.refer(Shop).sell()


async def sell_later(billing: Billing) -> None:
    await billing.refer(Shop).sell(declines=True)


@pytest.mark.parametrize("route", ["message", "reminder"])
@pytest.mark.parametrize("work", [charge, charge_in_group, charge_and_wrap, charge_and_leave, sell, sell_later])
@pytest.mark.slow
async def test_each_attempt_runs_the_call_again_with_the_same_key(route: str, work: Work) -> None:
    async with Office(work, hosts=2) as office:
        assert (await office.bill(route), Billing.attempts) == ((1, 1), 3)
        assert Card.keys == [Card.keys[0]] * 3


@pytest.mark.parametrize("is_nested", [False, True])
async def test_stored_exception_does_not_cancel_the_other_reruns_of_its_group_forever(is_nested: bool) -> None:
    async def work(billing: Billing) -> None:
        async with asyncio.TaskGroup() as group:
            for step in "abc":
                key = billing.context.derive_key(step)
                shop, card = (billing.context.actor(kind, step, idempotency_key=key) for kind in (Shop, Card))
                group.create_task(shop.sell(card=step) if is_nested else card.charge())

    async with Office(work, outages=3) as office:
        Card.wait_s = 0.2
        await office.delay_store_responses(5)
        assert await office.bill() == (0, 1)
        assert [await office.client.actor(Card, step).read() for step in "abc"] == [1, 1, 1]


@pytest.mark.slow
async def test_group_of_any_size_recovers_from_an_outage() -> None:
    async def work(billing: Billing) -> None:
        key = billing.context.derive_key("step")
        calls = [billing.context.actor(Card, str(each), idempotency_key=key).charge() for each in range(40)]
        if Billing.attempts == 1:  # each exception is stored, and fails the attempt
            raise ExceptionGroup("declined", await asyncio.gather(*calls, return_exceptions=True))
        async with asyncio.TaskGroup() as group:  # a stored exception would cancel all reruns
            for call in calls:
                group.create_task(call)

    async with Office(work, outages=40) as office:
        Card.wait_s = 0.2
        assert (await office.bill(wait_ms=5_000), Billing.attempts) == ((0, 1), 2)


async def test_crash_costs_only_an_attempt() -> None:
    async with Office(sell, outages=1, hosts=2) as office:
        assert await office.bill(wait_ms=100) == (0, 0)
        await office.kill(office.owner(Billing, "main"))
        await office.advance(120_000)
        assert await office.count() == (1, 1)


async def test_method_that_has_saved_is_not_run_again() -> None:
    async with Office(lambda billing: billing.refer(Card).charge(saves=True)) as office:
        assert (await office.bill(), len(Card.keys)) == ((1, 0), 1)


async def test_key_that_is_not_derived_keeps_its_exception() -> None:
    async with Office(lambda billing: billing.context.actor(Card, "ann", idempotency_key="17").charge()) as office:
        assert (await office.bill(), len(Card.keys)) == ((0, 0), 1)


async def test_caught_exception_remains_the_answer() -> None:
    async def work(billing: Billing) -> None:
        try:
            await charge(billing)
        except ActorFailedError:
            if Billing.attempts < 3:
                raise KeyError("another failure, while it handles that one")  # noqa: B904

    async with Office(work, outages=1) as office:
        assert (await office.bill(), len(Card.keys)) == ((0, 1), 1)


@pytest.mark.parametrize("declines", [False, True])
async def test_direct_caller_keeps_its_exception(declines: bool) -> None:
    async with Office(charge, outages=1) as office:
        for _ in range(3):
            with pytest.raises(ActorFailedError):
                await office.client.actor(Shop, "ann", idempotency_key="17").sell(declines=declines)
        assert len(Card.keys) == 1


async def deliver_late(monkeypatch: pytest.MonkeyPatch) -> tuple[int, int]:
    """Hold back the second attempt's call, until the third has caught the first one's exception and committed."""

    async def call(dispatcher: Dispatcher, invocation: Invocation) -> bytes:
        if invocation.ticket and not late:
            late.append((dispatcher, copy(invocation)))
            raise KeyError("the attempt ends, while its call is still on its way")
        invocation.ticket = b""  # as after a move
        return await original(dispatcher, invocation)

    async def work(billing: Billing) -> None:
        with suppress(*[ActorFailedError] * (Billing.attempts == 3)):
            await charge(billing)

    original, late = Dispatcher.call, []
    monkeypatch.setattr(Dispatcher, "call", call)
    async with Office(work, outages=1) as office:
        assert await office.bill(wait_ms=5_000) == (0, 1)
        [(dispatcher, invocation)] = late
        await original(dispatcher, invocation)
        return await office.count()


async def test_late_call_does_not_take_back_a_caught_exception(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await deliver_late(monkeypatch) == (0, 1)


@pytest.mark.catches("repeats_keep_the_ticket")
async def test_ticket_that_stays_valid_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    with inject_bug(BUGS["repeats_keep_the_ticket"]):
        assert await deliver_late(monkeypatch) == (1, 1)


@pytest.mark.slow
async def test_result_outlives_the_expiry_of_the_exception_that_it_replaces() -> None:
    async def work(billing: Billing) -> None:
        await charge(billing)
        raise RetryLaterError

    async with Office(work, outages=1) as office:
        assert await office.bill(wait_ms=15 * 60_000) == (1, 0)


async def test_tickets_beyond_the_limit_wait_for_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reruns, "WAITING_MAX", 1)
    async with Office(charge, outages=3) as office:
        for name in "ab":
            await office.client.actor(Billing, name).start("message")
        await office.advance(100)
        assert len(office.hosts["host-1"]._runtime._transactions.reruns._waiting) == 1
        assert await office.bill(wait_ms=120_000) == (3, 1)
