"""Tests the limit on concurrent writes to sidecars."""

import asyncio

import pytest

from callboard.core.dapr.events import Phase
from callboard.server.dapr.stream import WRITE_PATIENCE_S, WRITING_MAX, OrderWindow, SidecarStream
from callboard.server.dapr.tables import OutgoingOrder
from callboard.transport import grpc_server
from harness.cluster.processes import DEADLINE_S
from harness.dapr.fleet import Fleet
from tests.support.replicas import make_report, memory_settings, run_replica


@pytest.mark.slow
async def test_round_writes_to_few_sidecars_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    write = grpc_server._ServerCall.write
    writing = peak = 0

    async def count_write(call: grpc_server._ServerCall, message: bytes) -> None:
        nonlocal writing, peak
        writing += 1
        peak = max(peak, writing)
        await write(call, message)
        writing -= 1

    monkeypatch.setattr(grpc_server._ServerCall, "write", count_write)
    monkeypatch.setattr("callboard.server.dapr.stream.WRITE_PATIENCE_S", DEADLINE_S)
    async with run_replica(memory_settings(round_timeout_ms=60_000)) as replica:
        fleet = Fleet([f"127.0.0.1:{replica.grpc_port}"], lambda _number: ("Cart",))
        try:
            fleet.join(range(5 * WRITING_MAX))
            await fleet.wait_for_agreement(DEADLINE_S)
        finally:
            fleet.close()
    assert peak <= 2 * WRITING_MAX  # an acknowledgement can overtake the end of its write
    assert fleet.locked_s > 0
    assert not fleet.dropped


@pytest.mark.virtual_time
async def test_sidecars_that_do_not_read_delay_others_only_briefly() -> None:
    window = OrderWindow()
    *stalled, healthy = (SidecarStream(number, make_report()) for number in range(2 * WRITING_MAX + 1))
    for stream in stalled:
        window.send(stream, OutgoingOrder(Phase.UPDATE, 1, b""))
    for phase in Phase:
        window.send(healthy, OutgoingOrder(phase, 1, b""))
    async with asyncio.timeout(3 * WRITE_PATIENCE_S):
        assert [(await healthy.next_order()).operation for _ in Phase] == list(Phase)
