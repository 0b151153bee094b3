"""Tests what a client logs while it retries a call."""

import asyncio

import pytest

from callboard.host import Host, MemoryStore, NotServedError, Router
from callboard.testing import ActorTestCluster
from tests.support.mail import Mail


class Unhosted(Mail):
    """An actor type that no host serves."""


async def test_unservable_call_is_logged_once_before_deadline(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        router = Router(cluster="nowhere:1", system=cluster._simulated.make_system("router"))
        host = Host(
            listen="a:1",
            cluster="nowhere:1",
            actors=[Mail],
            store=MemoryStore(),
            system=cluster._simulated.make_system("a"),
        )
        for client, cause in (
            (cluster.client, "no host serves actor type Unhosted in namespace default: its hosts serve Mail"),
            (router.client, "has not started its host or router: use `async with`"),
            (host.client, "has not started its host or router: use `async with`"),
        ):
            caplog.clear()
            calls = [asyncio.ensure_future(client.actor(Unhosted, name).whose()) for name in "ab"]
            await cluster.advance(2000)
            assert cause in caplog.text
            for call in calls:
                with pytest.raises(NotServedError, match=cause):
                    await call
            assert len(caplog.records) == 1
