"""Tests that an immutable state is not encoded to detect changes, and that no write is lost to this."""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Any, ClassVar, NamedTuple
from unittest.mock import patch

import pytest

from callboard.host import Actor, ActorFailedError, method, persistent
from callboard.host.actor.state import Persistent
from callboard.host.serialization.immutable import is_immutable
from callboard.testing import ActorTestCluster


class Line(NamedTuple):
    sku: str
    count: int


class OpenLine(Line):
    """Its objects have a `__dict__`."""


@dataclass(frozen=True)
class Frozen:
    count: int


class Zone(tzinfo):
    def utcoffset(self, _: datetime | None) -> timedelta:
        return timedelta(0)

    dst = tzname = NotImplemented


LINES = tuple(Line(f"sku-{number}", number) for number in range(100))


class Catalog(Actor):
    lines = persistent(tuple[Line, ...])

    @method
    async def replace(self, lines: tuple[Line, ...], *, fails: bool = False) -> None:
        self.lines = lines
        if fails:
            raise ValueError("on purpose")

    @method
    async def count(self) -> int:
        return len(self.lines)

    @method(interleave=True)
    async def peek(self) -> int:
        return len(self.lines)

    @method
    async def shrink_and_grow(self) -> AsyncIterator[int]:
        whole = self.lines
        self.lines = whole[:50]
        yield len(self.lines)
        self.lines = whole

    @method
    async def leave(self) -> None:
        self.context.deactivate()


async def test_reads_encode_nothing() -> None:
    async with ActorTestCluster([Catalog]) as cluster:
        catalog = cluster.client.actor(Catalog, "a")
        await catalog.replace(LINES)
        await catalog.count()
        with patch.object(Persistent, "pack", autospec=True, side_effect=Persistent.pack) as pack:
            assert [await catalog.count(), await catalog.peek(), await catalog.count()] == [100] * 3
        assert pack.call_count == 0


async def test_assignments_are_stored_or_rolled_back() -> None:
    async with ActorTestCluster([Catalog]) as cluster:
        catalog = cluster.client.actor(Catalog, "a")

        async def expect(count: int) -> None:
            assert await catalog.count() == count
            await catalog.leave()
            assert await catalog.count() == count

        await catalog.replace(LINES)
        await expect(100)
        assert [each async for each in catalog.shrink_and_grow()] == [50]
        await expect(100)
        with pytest.raises(ActorFailedError, match="on purpose"):
            await catalog.replace(LINES[:70], fails=True)
        await expect(100)
        await catalog.replace(LINES[:60])
        await expect(60)


@pytest.mark.parametrize(
    ("kind", "make", "change"),
    [
        (tuple[Frozen, ...], lambda: Frozen(0), lambda item: object.__setattr__(item, "count", 1)),
        (tuple[list[int], ...], lambda: [0, 0, 0], lambda item: item.append(1)),
    ],
)
async def test_write_inside_a_tuple_is_stored(kind: Any, make: Callable[[], Any], change: Callable[[Any], Any]) -> None:
    class Shelf(Actor):
        items: Any = persistent(kind)
        steps: ClassVar[list[Callable[[Any], Any]]] = [
            lambda shelf: setattr(shelf, "items", tuple(make() for _ in range(100))),
            lambda _: None,
            lambda shelf: change(shelf.items[7]),
            lambda shelf: shelf.context.deactivate(),
            lambda _: None,
        ]

        @method
        async def step(self, number: int) -> bool:
            self.steps[number](self)
            return bool(self.items[7] != make())

    async with ActorTestCluster([Shelf]) as cluster:
        changed = [await cluster.client.actor(Shelf, "a").step(number) for number in range(5)]
    assert changed == [False, False, True, True, True]


def test_only_the_classes_of_a_value_decide() -> None:
    constants = (None, 1.5, b"a", Decimal(1), date.min, datetime(2001, 2, 3, tzinfo=UTC), frozenset(LINES))
    assert is_immutable((constants, LINES))
    for part in ([], {}, set(), bytearray(), Frozen(1), OpenLine("a", 1), datetime(2001, 2, 3, tzinfo=Zone())):
        assert not is_immutable((constants, (1, part))), part
