"""Tests that the usual mistakes with `watch`, `resubscribe` and `SyncRouter.stream` are reported."""

from typing import Any, cast

import pytest

from callboard.host import Actor, SyncRouter, method, persistent, resubscribe
from callboard.testing import ActorTestCluster


class Hall(Actor):
    free = persistent(int)

    @method(read_only=True)
    async def count(self) -> int:
        return self.free


async def test_resubscribe_rejects_a_call_that_does_not_stream() -> None:
    async with ActorTestCluster([Hall]) as cluster:
        with pytest.raises(TypeError, match=r"resubscribe needs .* `yield`: got .*Hall\.count"):
            await anext(resubscribe(cast("Any", cluster.client.actor(Hall, "gala").count)))


def test_stream_rejects_a_call_that_does_not_stream() -> None:
    router = SyncRouter(cluster="127.0.0.1:22499")  # never started, so it connects to nothing
    with pytest.raises(TypeError, match=r"stream needs .* `yield`: got .*Hall\.count"):
        next(router.stream(cast("Any", router.actor(Hall, "gala").count())))
