"""Tests common application patterns on a simulated cluster."""

import asyncio
from datetime import datetime, timedelta
from math import ceil
from typing import Any

import pytest
from pydantic import BaseModel, SecretStr

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster

HOLD_MS = 600_000


class Show(Actor):
    holds = persistent(dict[str, datetime])  # when the hold of each seat expires

    @method
    async def hold(self, seat: str) -> bool:
        if seat in self.holds:
            return False
        self.holds[seat] = self.context.now() + timedelta(milliseconds=HOLD_MS)
        await self.remind_of_first_expiry()
        return True

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.holds = {seat: end for seat, end in self.holds.items() if end > self.context.now()}
        if self.holds:
            await self.remind_of_first_expiry()

    async def remind_of_first_expiry(self) -> None:
        left = min(self.holds.values()) - self.context.now()
        await self.context.remind("expiry", due_ms=max(0, ceil(left / timedelta(milliseconds=1))))


@pytest.mark.slow
async def test_seat_holds_expire_in_order() -> None:
    async with ActorTestCluster(actors=[Show], hosts=2) as cluster:
        show = cluster.client.actor(Show, "hamlet")
        await show.hold("A1")
        await cluster.advance(HOLD_MS // 2)
        await show.hold("A2")
        await cluster.kill(cluster.owner(Show, "hamlet"))
        await cluster.advance(HOLD_MS // 2)
        assert not await show.hold("A2")
        assert await show.hold("A1")
        await cluster.advance(HOLD_MS // 2)
        assert await show.hold("A2")


class Login(BaseModel):
    user: str = ""
    password: SecretStr = SecretStr("")


class Settings(BaseModel):
    port: int = 25
    login: Login = Login()


def merge(old: Any, new: Any) -> Any:
    if not isinstance(new, BaseModel) or type(old) is not type(new):
        return new
    for name in new.model_fields_set:
        setattr(old, name, merge(getattr(old, name), getattr(new, name)))
    return old


class Mailer(Actor):
    settings = persistent(Settings)

    @method
    async def patch(self, changes: Settings) -> Settings:
        merge(self.settings, changes)
        return self.settings


async def test_partial_update_keeps_the_other_fields() -> None:
    async with ActorTestCluster(actors=[Mailer]) as cluster:
        mailer, secret = cluster.client.actor(Mailer, "shop"), SecretStr("secret")
        await mailer.patch(Settings(port=587, login=Login(user="ann")))
        patched = await mailer.patch(Settings(login=Login(password=secret)))
        assert patched == Settings(port=587, login=Login(user="ann", password=secret))


class Player(Actor):
    score = 0

    @method
    async def is_ahead_of(self, other: str) -> bool:
        return self.score > await self.context.actor(Player, other).points()

    @method(interleave=True)
    async def points(self) -> int:
        return self.score


async def test_mutual_calls_do_not_deadlock() -> None:
    async with ActorTestCluster(actors=[Player], hosts=2) as cluster:
        alice, bob = cluster.client.actor(Player, "alice"), cluster.client.actor(Player, "bob")
        assert list(await asyncio.gather(alice.is_ahead_of("bob"), bob.is_ahead_of("alice"))) == [False, False]


class Payment(Actor):
    paid = 0

    @method
    async def pay(self, cents: int) -> None:
        self.paying = asyncio.create_task(self.transfer(cents))
        await asyncio.shield(self.paying)

    async def transfer(self, cents: int) -> None:
        await asyncio.sleep(1)
        Payment.paid += cents


async def test_a_payment_continues_without_its_caller() -> None:
    async with ActorTestCluster(actors=[Payment]) as cluster:
        call = asyncio.create_task(cluster.client.actor(Payment, "1").pay(500))
        await asyncio.sleep(0.5)
        call.cancel()
        await asyncio.sleep(1)
        assert Payment.paid == 500
