"""Tests the limits on the console's history and cache."""

import json

import pytest

from callboard.protos.generated import admin_pb2
from callboard.server.console import history
from callboard.server.console import service as console
from callboard.testing import ActorTestCluster
from tests.support.cart import Cart


@pytest.mark.virtual_time
async def test_console_history_and_view_cache_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "CHANGES_KEPT", 2)
    monkeypatch.setattr(console, "VIEWS_KEPT", 2)
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        service = cluster.replicas["replica-1"]._console
        assert service is not None

        async def list_changes(actor_type: str) -> list[str]:
            reply = await service.ask("state", json.dumps({"actor_type": actor_type}).encode(), operator="ada")
            return [each["text"] for each in json.loads(reply)["history"]]

        before = [await list_changes(actor_type) for actor_type in "abc"]
        for weight in (7, 8, 9):
            await cluster.operate(
                "MarkHost", admin_pb2.MarkHostRequest(namespace="default", host="host-1", weight=weight)
            )
        newest = ["host-1 has weight 9", "host-1 has weight 8"]
        assert [await list_changes(actor_type) for actor_type in "abc"] == [*before[:2], newest]
        await cluster.advance(console.VIEW_MS)
        assert await list_changes("a") == newest
