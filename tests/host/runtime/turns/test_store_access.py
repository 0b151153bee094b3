"""Tests turns while the state store is slow or unavailable."""

from __future__ import annotations

import asyncio

import pytest

from callboard.host import ActivationFailedError, Actor, ActorFailedError, StoreUnavailableError, method, persistent
from callboard.testing import ActorTestCluster


class Tally(Actor):
    count = persistent(int)

    @method
    async def add(self, number: int) -> int:
        self.count += number
        return self.count


async def test_store_outage_is_logged_once(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log attributes the failed turns to the store, not to the actors."""

    async def raise_unavailable(*_: object, **__: object) -> None:
        raise StoreUnavailableError("no database")

    async with ActorTestCluster(actors=[Tally], hosts=1) as cluster:
        reader, writer, new = (cluster.client.actor(Tally, name) for name in ("reader", "writer", "new"))
        await asyncio.gather(reader.add(1), writer.add(1))
        with monkeypatch.context() as patched:
            patched.setattr(cluster.store, "load", raise_unavailable)
            patched.setattr(cluster.store, "commit", raise_unavailable)
            for number in (1, 0, 0):  # after a failed save no method begins until the outcome is known
                with pytest.raises(ActorFailedError, match="StoreUnavailableError: no database") as failed:
                    await writer.add(number)
                assert failed.value.definite == (number == 0)
                with pytest.raises(ActivationFailedError, match="StoreUnavailableError: no database"):
                    await new.add(1)
                assert await reader.add(0) == 1
                await cluster.advance(2_000)
        assert await writer.add(0) == 1
    (line,) = caplog.messages
    assert (
        line == "turns fail because the state store is unavailable: turn='default/Tally/writer.add' error='no database'"
    )
