"""A method and its reentrant calls take turns at writing, and none stores a part of another."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, ClassVar

import pytest

from callboard.host import Actor, ActorFailedError, entries, method, persistent
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time

REMEDY = "call save_state before the call that comes back"


class Box(Actor):
    reentrant = True
    items = persistent(list[str])
    notes = entries("notes", int, str)
    script: ClassVar[Callable[[Box], Awaitable[None]]]

    @property
    def itself(self) -> Box:
        return self.context.actor(Box, "a")

    @method
    async def run(self) -> None:
        await Box.script(self)

    @method
    async def add(self, item: str, before_s: float = 0, after_s: float = 0) -> None:
        await asyncio.sleep(before_s)
        self.items.append(item)
        await asyncio.sleep(after_s)
        if item == "bad":
            raise ValueError(item)

    @method
    async def read(self, before_s: float = 0) -> list[str]:
        await asyncio.sleep(before_s)
        return self.items


async def play(script: Callable[[Box], Awaitable[None]]) -> tuple[str, list[str]]:
    """Return the error of a method that runs the script, and what is stored afterwards."""
    Box.script, error = script, ""
    async with ActorTestCluster([Box], hosts=2) as cluster:
        box = cluster.client.actor(Box, "a")
        try:
            await box.run()
        except ActorFailedError as failed:
            error = str(failed)
        await cluster.move(Box, "a")
        return error, await box.read()


async def test_method_and_its_reentrant_call_write_in_turn() -> None:
    async def script(box: Box) -> None:
        items = box.items
        items.append("before")
        await box.context.save_state()
        await box.itself.add("inner")
        items.append("after")

    assert await play(script) == ("", ["before", "inner", "after"])


async def test_branches_overlap_while_none_has_unsaved_changes() -> None:
    async def script(box: Box) -> None:
        *_, seen = await asyncio.gather(box.itself.add("b", 2), box.itself.add("a", 1), box.itself.read(3))
        box.items.append(f"saw {len(seen)}")

    assert await play(script) == ("", ["a", "b", "saw 2"])


@pytest.mark.slow
@pytest.mark.parametrize("change", [lambda box: box.add("half"), lambda box: box.notes.put(1, "half")])
async def test_reentrant_call_cannot_use_the_state_of_a_method_with_unsaved_changes(change: Any) -> None:
    async def script(box: Box) -> None:
        await change(box)
        await box.itself.add("inner")

    error, stored = await play(script)
    assert REMEDY in error
    assert stored == []


async def test_failed_reentrant_call_rolls_back_only_itself() -> None:
    async def script(box: Box) -> None:
        with suppress(ActorFailedError):
            await box.itself.add("bad")
        box.items.append("outer")

    assert await play(script) == ("", ["outer"])


async def test_method_fails_if_it_holds_objects_that_its_reentrant_call_has_rolled_back() -> None:
    async def script(box: Box) -> None:
        items = box.items
        with suppress(ActorFailedError):
            await box.itself.add("bad")
        items.append("would be lost")

    error, stored = await play(script)
    assert "a rollback has replaced objects" in error
    assert stored == []


@pytest.mark.slow
@pytest.mark.parametrize("in_child", [False, True])
@pytest.mark.parametrize(
    "inner", [lambda box: box.read(1), lambda box: box.add("inner", 0, 1)], ids=["reads", "writes"]
)
async def test_reentrant_call_does_not_store_what_the_method_writes_through_a_variable(
    inner: Any, in_child: bool
) -> None:
    async def add_half(items: list[str]) -> None:
        await asyncio.sleep(0.5)
        items.append("half")

    async def script(box: Box) -> None:
        adding = add_half(box.items)
        call = asyncio.ensure_future(inner(box.itself))
        await (asyncio.ensure_future(adding) if in_child else adding)
        await asyncio.gather(call, return_exceptions=True)
        raise ValueError

    assert (await play(script))[1] == []
