"""Refusing an argument takes little more memory than the one encoding that measures it."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from callboard.host import Actor, BadCallError, method
from callboard.testing import ActorTestCluster

SIZE = 8 << 20


@dataclass
class Page:
    text: str


class Archive(Actor):
    @method
    async def add(self, pages: list[Page]) -> None: ...

    @method
    async def scan(self, pages: list[Page]) -> AsyncIterator[int]:
        yield len(pages)


@pytest.mark.slow
@pytest.mark.parametrize("call", [lambda it, pages: it.add(pages), lambda it, pages: anext(it.scan(pages))])
async def test_an_oversized_argument_is_not_copied_for_checks(call):
    pages = [Page("x" * 1024)] * (SIZE // 1024)
    async with ActorTestCluster([Archive], slot_bits=4) as cluster:
        tracemalloc.start()
        try:
            with pytest.raises(BadCallError, match="the limit is 1048576"):
                await call(cluster.client.actor(Archive, "a"), pages)
            assert tracemalloc.get_traced_memory()[1] < 2 * SIZE
        finally:
            tracemalloc.stop()
