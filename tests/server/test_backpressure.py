"""Tests the limits on the queues of a replica's streams and relays."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock, patch

import pytest

from callboard.core.dapr.events import Phase
from callboard.core.state.slot_records import HandoffSettings
from callboard.protos.generated import relays_pb2
from callboard.server.dapr.stream import WAITING_ORDERS_MAX, SidecarStream
from callboard.server.dapr.tables import OutgoingOrder
from callboard.server.hosts import relay
from callboard.server.hosts.stream import HostStream, LeaderContact
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance, settle
from callboard.transport import Code, ServerCall, Status
from callboard.util.notifier import ChangeNotifier
from tests.support.cart import Cart
from tests.support.replicas import make_report


@pytest.mark.virtual_time
async def test_stream_closes_when_send_queue_overflows() -> None:
    blocked = SimpleNamespace(write=lambda _: asyncio.Future())
    sidecar, host = (
        SidecarStream(1, make_report()),
        HostStream(cast("ServerCall", blocked), 3, LeaderContact(), ChangeNotifier(), directory=Mock()),
    )
    streams: list[tuple[int, Callable[[], None], asyncio.Future[Status]]] = [
        (WAITING_ORDERS_MAX, lambda: sidecar.send(OutgoingOrder(Phase.LOCK, 1, b"")), sidecar.status),
        (1 + 3, lambda: host.deliver(b""), host._ended),  # one more message is being written
    ]
    for limit, send, status in streams:
        for _ in range(limit + 1):
            assert not status.done()
            send()
        assert status.result().code is Code.RESOURCE_EXHAUSTED
    await host._outbox.close()


@pytest.mark.virtual_time
async def test_relay_batching_delay_and_queue_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "WAITING_BYTES", 3 * relay.PART_BYTES)
    writer, written, reads = relay._Writer(), list[int](), asyncio.Event()

    async def write(message: bytes) -> None:
        written.append(len(relays_pb2.Parts.FromString(message).parts))
        await reads.wait()

    ended = asyncio.ensure_future(relay.wait_first_status(writer.run(write), writer.full()))
    reads.set()
    for waits_s in ((0.04, 0.02, 0.04), (0.02, 0.04, 0.04), (0.04, 0.04, 0.02)):
        for within_s in waits_s:
            writer.post(relays_pb2.Part(), within_s=within_s)
        await advance(19)
        assert written == []
        await advance(2)
        assert written.pop() == 3
    reads.clear()
    for _ in range(5):
        assert not ended.done(), "messages that were already written count towards the limit"
        writer.post(relays_pb2.Part())
        await settle()
    assert ended.result().code is Code.UNAVAILABLE
    writer.close()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_relay_batches_unchanged_renewals() -> None:
    async with ActorTestCluster([Cart], hosts=3, replicas=3, handoff=HandoffSettings(tick_ms=100)) as cluster:
        with patch.object(relay._Writer, "post", autospec=True, side_effect=relay._Writer.post) as post:
            await cluster.advance(5000)
    renewals = [each for each in post.call_args_list if each.args[1].HasField("load")]
    assert {each.kwargs["within_s"] for each in renewals} == {0.04}
