"""Tests the size limits of the admin service."""

import pytest

from callboard.protos.generated import admin_pb2
from callboard.server.admin import service as admin_service
from callboard.server.admin.service import SERVICE
from callboard.testing import ActorTestCluster
from callboard.transport import Channel, Code, Status
from tests.support.cart import Cart
from tests.support.endless import Endless
from tests.support.replicas import open_stream, read_status


def dial_as_operator(cluster: ActorTestCluster) -> Channel:
    return cluster.network.transport("operator").dial(f"{cluster.log.leader}:50005", message_bytes=1 << 20)


@pytest.mark.virtual_time
async def test_admin_replies_and_backup_uploads_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_service, "HANDOFF_MAX", 1)
    monkeypatch.setattr(admin_service, "RESTORE_BYTES_MAX", 5)
    async with ActorTestCluster([Cart, Endless], hosts=3) as cluster:
        for name in list(cluster.hosts):
            await cluster.kill(name)
        await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace="default", host="host-1"))
        await cluster.advance(1000)
        channel = dial_as_operator(cluster)
        reply = admin_pb2.HandoffReply.FromString(await channel.unary(f"/{SERVICE}/Handoff", b"", timeout_ms=1000))
        assert (len(reply.waiting), len(reply.silent)) == (1, 1)
        assert reply.left_out >= 2
        chunk = admin_pb2.RestoreChunk(content=b"abc").SerializeToString()
        status = await read_status(await open_stream(channel, f"/{SERVICE}/Restore", chunk, chunk))
        assert status == Status(Code.INVALID_ARGUMENT, "the backup has more than 5 bytes")
        await channel.close()
