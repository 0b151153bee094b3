"""Errors and streamed results agree with the store. tests/properties/reference/ledger.py searches for further cases."""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import cast

import pytest

from callboard.host import (
    Actor,
    CallError,
    MemoryStore,
    MessageLimitError,
    OutcomeUnknownError,
    StateStore,
    entries,
    method,
    persistent,
)
from callboard.testing import ActorTestCluster
from tests.properties.reference.faulty_link import FaultyLink

pytestmark = pytest.mark.virtual_time


class Shop(Actor):
    sends_messages = True
    orders = persistent(int)
    notes = entries("notes", int, int)

    async def on_activate(self) -> None:
        self.changed = asyncio.Event()

    async def apply(self, steps: str) -> None:
        for step in steps.split():
            match step:
                case "order":
                    self.orders += 1
                case "put":
                    await self.notes.put(0, 1)
                case "wake":
                    self.changed.set()
                    self.changed.clear()
                case "send" | "flood":
                    for _ in range(1001 if step == "flood" else 1):
                        await self.context.send(Shop, "other").run("")
                case "sleep":
                    await asyncio.sleep(0.05)
                case "save":
                    await self.context.save_state(resumes=True)
                case "save-and-wait":
                    try:
                        await self.context.save_state(resumes=True)
                    finally:
                        await asyncio.sleep(0.05)
                case "save-in-parallel":
                    await asyncio.gather(self.apply("order save"), self.apply("order send wake save"))
                case "delete":
                    await self.context.delete()
                case _:
                    raise ValueError(step)

    @method
    async def run(self, steps: str) -> None:
        await self.apply(steps)

    @method(interleave=True)
    async def overlap(self, steps: str) -> int:
        await self.apply(steps)
        return self.orders

    @method
    async def forward(self, steps: str) -> None:
        await self.context.send(Shop, "a").run(steps)

    @method(interleave=True)
    async def follow(self, wait_s: float, *, reads_entries: bool = False) -> AsyncGenerator[int]:
        yield 0
        while True:
            await self.changed.wait()
            found = (await self.notes.get(0) or 0) if reads_entries else self.orders
            if wait_s:
                await asyncio.sleep(wait_s)
            yield found


def make_cluster() -> tuple[ActorTestCluster, FaultyLink]:
    link = FaultyLink(MemoryStore())
    link.latency_s = 0.002
    return ActorTestCluster([Shop], store=cast("StateStore", link)), link


async def collect(results: AsyncGenerator[int], seen: list[int | type]) -> None:
    try:
        async with aclosing(results):
            async for each in results:
                seen.append(each)  # noqa: PERF401
    except CallError as error:
        seen.append(type(error))


@pytest.mark.parametrize(
    ("steps", "overlapping", "faults", "cause", "stored"),
    [
        ("order send wake", "", ["rejected"], MessageLimitError, 0),
        ("order send wake save", "", ["rejected"], MessageLimitError, 0),
        ("order wake flood", "", [], MessageLimitError, 0),
        ("order save order send wake", "", ["none", "rejected"], MessageLimitError, 1),
        ("order send wake", "sleep", ["rejected"], MessageLimitError, 0),
        ("order wake sleep order send", "", ["rejected"], MessageLimitError, 0),
        ("order send wake save-and-wait", "", ["rejected"], MessageLimitError, 0),
        ("save-in-parallel", "", ["none", "rejected"], MessageLimitError, 1),
    ],
)
async def test_turn_that_fails_with_the_message_limit_is_not_stored(
    *, steps: str, overlapping: str, faults: list[str], cause: type, stored: int, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, link = make_cluster()
    async with cluster:
        shop = cluster.client.actor(Shop, "a")
        others = asyncio.gather(collect(shop.follow(0), []), return_exceptions=True)
        await cluster.advance(100)
        link.faults = list(faults)
        outcomes = await asyncio.gather(shop.overlap(overlapping), shop.run(steps), return_exceptions=True)
        assert isinstance(outcomes[1], CallError)
        assert type(outcomes[1].__cause__) is cause
        await cluster.advance(100)
        assert await shop.overlap("") == stored
        assert not [each for each in caplog.records if each.exc_info or each.levelno >= logging.ERROR]
        others.cancel()


@pytest.mark.parametrize(
    ("calls", "faults", "expected"),
    [
        (["order wake"], ["rejected"], [0, OutcomeUnknownError]),
        (["order wake"], ["request lost"], [0, OutcomeUnknownError]),
        (["order wake sleep raise"], [], [0, 0]),
        (["put wake sleep raise"], [], [0, 0]),
        (["order wake raise"], [], [0, 0]),
        (["order sleep raise", "wake"], [], [0, 0]),
        (["wake", "order raise"], [], [0, 0]),
        (["wake", "order"], ["rejected"], [0, 0]),
        (["send wake"], ["rejected"], [0, 0]),
    ],
)
async def test_subscription_ends_only_if_a_commit_that_it_may_show_fails(
    calls: list[str], faults: list[str], expected: list[int | type]
) -> None:
    cluster, link = make_cluster()
    async with cluster:
        shop, seen = cluster.client.actor(Shop, "a"), list[int | type]()
        reading = asyncio.ensure_future(collect(shop.follow(1, reads_entries="put" in calls[0]), seen))
        await cluster.advance(100)
        link.faults = list(faults)
        for steps in calls:
            with suppress(CallError):
                await shop.run(steps)
            await cluster.advance(30)
        await cluster.advance(2000)
        assert seen == expected
        reading.cancel()


async def test_message_that_commits_a_deletion_early_deletes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Shop]) as cluster:
        shop = cluster.client.actor(Shop, "a")
        await shop.run("order")
        await cluster.client.actor(Shop, "sender").forward("delete save")
        await cluster.advance(5000)
        assert await shop.overlap("") == 1
        assert "Shop/a.run handles a message" in caplog.text
        await shop.run("delete save")  # a call may do so
        assert await shop.overlap("") == 0
