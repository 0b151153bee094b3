"""Refusing an argument takes little more memory than the one encoding that measures it."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from callboard.host import Actor, BadCallError, method
from callboard.testing import ActorTestCluster
from tests.support.caps import run_under_caps

SIZE = 200_000_000
"""The cap on memory has no room for three copies."""


@dataclass
class Page:
    text: str


class Archive(Actor):
    @method
    async def add(self, pages: list[Page]) -> None: ...

    @method
    async def scan(self, pages: list[Page]) -> AsyncIterator[int]:
        yield len(pages)


async def send_oversized_argument(name):
    pages = [Page("x" * 100_000)] * (SIZE // 100_000)
    async with ActorTestCluster([Archive], slot_bits=4) as cluster:
        archive = cluster.client.actor(Archive, "a")
        with pytest.raises(BadCallError, match="the limit is 1048576"):
            await (archive.add(pages) if name == "add" else anext(archive.scan(pages)))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["add", "scan"])
def test_an_oversized_argument_is_not_copied_for_checks(name):
    run_under_caps(send_oversized_argument, name)
