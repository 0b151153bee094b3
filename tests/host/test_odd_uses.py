"""Tests valid but uncommon ways to use actors."""

from __future__ import annotations

import asyncio
import copy
import signal
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Annotated, Any, ClassVar

import msgspec
import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    BadCallError,
    DeactivationReason,
    OutcomeUnknownError,
    ReentrancyError,
    StoreError,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster
from callboard.util.signals import REPEATED_S, on_signal


class Lock(Actor):
    held = persistent(bool)

    @method
    async def set(self, held: bool) -> None:
        self.held = held

    @method
    async def is_held(self) -> bool:
        return self.held


class Job(Actor):
    @method
    async def run(self) -> None:
        lock = self.context.actor(Lock, "l")
        await lock.set(held=True)
        try:
            await asyncio.sleep(3600)
        finally:
            await lock.set(held=False)


class Odd(Actor):
    @method
    async def both(self, called: int, method: int) -> int:
        return called + method

    @method
    async def _call(self, number: Annotated[int, msgspec.Meta(ge=1)]) -> int:
        return number


class Feed(Actor):
    """Goes on in the background, also when its activation has ended."""

    count = persistent(int)

    async def on_activate(self) -> None:
        self.news = asyncio.create_task(self.follow())

    async def follow(self) -> None:
        while True:
            await asyncio.sleep(1)
            self.count += 1
            await self.context.save_state()

    @method
    async def end(self) -> None:
        ended.append(self.news)
        self.context.deactivate()


ended: list[asyncio.Task[None]] = []


class Asks(Actor):
    async def on_activate(self) -> None:
        await self.context.actor(Replies, "b").reply(self.context.actor_id)

    @method(interleave=True)
    async def name(self) -> str:
        return "a"


class Replies(Actor):
    @method
    async def reply(self, whom: str) -> str:
        return await self.context.actor(Asks, whom).name()


class Deregistration(Actor):
    """Calls itself in its last turn."""

    errors: ClassVar[list[str]] = []

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        try:
            await self.context.actor(Deregistration, self.context.actor_id).end()
        except ReentrancyError as error:
            Deregistration.errors.append(str(error))

    @method
    async def begin(self) -> None: ...

    @method
    async def end(self) -> None:
        self.context.deactivate()


@dataclass
class Order:
    item: Any


async def test_a_cancelled_turn_can_call_others_to_clean_up() -> None:
    async with ActorTestCluster(actors=[Lock, Job], hosts=2) as cluster:
        with pytest.raises(OutcomeUnknownError):
            await cluster.client.actor(Job, "j", timeout_ms=1000).run()
        assert not await cluster.client.actor(Lock, "l").is_held()


async def test_names_and_copies_of_references() -> None:
    async with ActorTestCluster(actors=[Odd]) as cluster:
        odd = cluster.client.actor(Odd, "a")
        assert await odd.both(called=1, method=2) == 3
        for same in (copy.copy(odd), asdict(Order(odd))["item"]):
            assert await same._call(2) == 2
        with pytest.raises(BadCallError, match=r"argument number of Odd\._call: Expected `int` >= 1"):
            await odd._call(0)
        with pytest.raises(BadCallError, match="timeout_ms: '5' is not an integer"):
            cluster.client.actor(Odd, "a", timeout_ms="5")  # type: ignore[arg-type]


async def test_tasks_of_an_ended_activation_write_nothing() -> None:
    async with ActorTestCluster(actors=[Feed]) as cluster:
        await cluster.client.actor(Feed, "a").end()
        await cluster.advance(10_000)
        with pytest.raises(StoreError, match="this activation has ended"):
            await ended.pop()


async def test_an_activation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Asks, Replies]) as cluster:
        with pytest.raises(ActivationFailedError, match="call cycle: on_activate of"):
            await cluster.client.actor(Asks, "a").name()


async def test_a_deactivation_deadlock_fails_immediately() -> None:
    async with ActorTestCluster(actors=[Deregistration], hosts=2) as cluster:
        await cluster.client.actor(Deregistration, "a").end()
        await cluster.client.actor(Deregistration, "b").begin()
        await cluster.move(Deregistration, "b")
        await cluster.advance(1000)
    assert len(Deregistration.errors) == 2


async def test_all_hosts_of_a_program_hear_a_signal_once_though_a_launcher_passes_it_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop, now, handlers, heard = asyncio.get_running_loop(), [0.0], dict[int, Callable[[], None]](), list[float]()
    monkeypatch.setattr(loop, "add_signal_handler", handlers.__setitem__)
    on_signal(signal.SIGINT, lambda: heard.append(now[0]))
    on_signal(signal.SIGINT, lambda: heard.append(-now[0]))
    with monkeypatch.context() as clock:
        clock.setattr(loop, "time", lambda: now[0])
        for now[0] in (5.0, 5.0 + REPEATED_S / 2, 6.0 + REPEATED_S):
            handlers[signal.SIGINT]()
    assert heard == [5.0, -5.0, 6.0 + REPEATED_S, -6.0 - REPEATED_S]


@dataclass
class Offer:
    """A state whose validator refuses later what it has accepted, as one that reads the clock does."""

    price: int = 0
    rejected: ClassVar[int | None] = None

    def __post_init__(self) -> None:
        if self.price == self.rejected:
            raise ValueError("the offer has expired")


class Seller(Actor):
    offer = persistent(Offer)

    @method
    async def add(self, amount: int, fails: bool = False) -> int:
        self.offer.price += amount
        if fails:
            raise KeyError(amount)
        return self.offer.price


async def test_changes_that_cannot_be_undone_end_with_the_activation(monkeypatch: pytest.MonkeyPatch) -> None:
    async with ActorTestCluster([Seller], hosts=1) as cluster:
        seller = cluster.client.actor(Seller, "a")
        await seller.add(5)
        monkeypatch.setattr(Offer, "rejected", 5)
        with pytest.raises(ActorFailedError, match="the offer has expired"):
            await seller.add(1, fails=True)
        monkeypatch.setattr(Offer, "rejected", None)
        assert await seller.add(0) == 5


@pytest.mark.parametrize("hosts", [2, 3])
async def test_each_move_takes_an_actor_to_another_host(hosts: int) -> None:
    async with ActorTestCluster([Lock], hosts=hosts) as cluster:
        for name in "fffaaabc":
            assert cluster.owner(Lock, name) != await cluster.move(Lock, name)
