"""Tests that a workload fails if one of its methods or handlers has never worked."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from callboard.host import Actor, CallError, OutcomeUnknownError, method, persistent
from callboard.testing import Workload, check_workload
from callboard.testing.outcomes import Outcomes


class Wallet(Actor):
    sends_messages = True
    cents = persistent(int)

    @method
    async def add(self, how: str) -> None:
        self.cents += 1
        if how == "on_reminder":
            await self.context.remind("expire", due_ms=50)
        elif how == "receive":
            await self.context.send(Wallet, "b").receive()
        elif self.cents % 2 and how == "sometimes":
            await self.context.save_state()
            raise PermissionError

    @method
    async def receive(self) -> None:
        raise KeyError

    @method(idempotent=timedelta(hours=1))
    async def overdraw(self) -> None:
        raise KeyError

    async def on_reminder(self, name: str, payload: bytes) -> None:
        raise KeyError


def make_workload(how: str, *expected: str) -> type[Workload]:
    class Payments(Workload):
        actors, may_always_raise = (Wallet,), expected

        async def step(self, number: int) -> None:
            with suppress(CallError):
                await self.client.actor(Wallet, "a").add(how)
                if how == "overdraw":
                    await self.client.actor(Wallet, "a").overdraw()

        async def check(self) -> None:
            pass

    return Payments


@pytest.mark.parametrize("name", ["overdraw", "receive", "on_reminder"])
async def test_a_method_that_always_raises_fails_the_run_unless_that_is_expected(name: str) -> None:
    with pytest.raises(AssertionError, match=f"every run of Wallet.{name} raised, first with KeyError"):
        await check_workload(make_workload(name), duration_ms=1000)
    await check_workload(make_workload(name, f"Wallet.{name}"), duration_ms=1000)


async def test_a_method_that_sometimes_raises_passes() -> None:
    assert await check_workload(make_workload("sometimes"), duration_ms=1000)


def test_faults_and_cancellations_neither_accuse_nor_excuse_a_method() -> None:
    outcomes, wrapped = Outcomes(), ValueError()
    wrapped.__context__ = OutcomeUnknownError("lost")
    for error in (wrapped, asyncio.CancelledError(), ExceptionGroup("calls", [wrapped, wrapped])):
        outcomes.observe("Wallet", "add", error)
    outcomes.check(())
    outcomes.observe("Wallet", "add", ExceptionGroup("calls", [wrapped, KeyError()]))
    with pytest.raises(AssertionError, match=r"Wallet\.add"):
        outcomes.check(())
