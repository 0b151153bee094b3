"""Tests actor references."""

import copy
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import msgspec
import pytest

from callboard.host import Actor, BadCallError, method
from callboard.testing import ActorTestCluster


class Odd(Actor):
    @method
    async def both(self, called: int, method: int) -> int:
        return called + method

    @method
    async def _call(self, number: Annotated[int, msgspec.Meta(ge=1)]) -> int:
        return number


@dataclass
class Order:
    item: Any


async def test_proxy_can_be_copied_and_does_not_shadow_actor_names() -> None:
    """An actor proxy must work after being copied, and allow a method named `_call` or a parameter named `method`."""
    async with ActorTestCluster(actors=[Odd]) as cluster:
        odd = cluster.client.actor(Odd, "a")
        assert await odd.both(called=1, method=2) == 3
        for same in (copy.copy(odd), asdict(Order(odd))["item"]):
            assert await same._call(2) == 2
        with pytest.raises(BadCallError, match=r"argument number of Odd\._call: Expected `int` >= 1"):
            await odd._call(0)
        with pytest.raises(BadCallError, match="timeout_ms: '5' is not an integer"):
            cluster.client.actor(Odd, "a", timeout_ms="5")  # type: ignore[arg-type]
        with pytest.raises(BadCallError, match="timeout_ms: None is not an integer: every call has a timeout"):
            cluster.client.actor(Odd, "a", timeout_ms=None)  # type: ignore[arg-type]
