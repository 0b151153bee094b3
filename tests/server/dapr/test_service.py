"""Tests the Dapr placement service: orders, status codes, error messages and isolation of bad streams."""

from __future__ import annotations

import asyncio
import json
import random

import pytest
from aiohttp import ClientSession
from attrs import evolve
from structlog.testing import capture_logs

from callboard.consensus.interface import ApplyResult, ReadFailed
from callboard.core.state.commands import CommitBatch, CreateNamespace, DeleteNamespace
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.service import StallWatch
from callboard.server.dapr.stream import SidecarStream
from callboard.server.replica import Replica
from callboard.transport import StatusError
from callboard.util.permits import Permits
from harness.cluster.processes import DEADLINE_S
from tests.support.replicas import memory_settings, report_of, serving, sidecar, until
from tests.support.stalled_client import connect_and_fall_silent


def members(replica: Replica, namespace: str = "default") -> list[str]:
    known = replica.state.namespaces.get(namespace)
    return sorted(known.members) if known else []


async def test_a_joining_host_gets_lock_update_unlock_with_its_table() -> None:
    report = report_of("10.0.0.1:50002", "Lamp", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port, report) as hand:
        update = await hand.complete_round(report)
        assert update.tables.version == str(update.version)
        assert update.tables.replication_factor == 100
        assert sorted(update.tables.entries) == ["Cart", "Lamp"]
        entry = update.tables.entries["Cart"]
        assert entry.load_map["10.0.0.1:50002"] == placement_pb2.Host(name="10.0.0.1:50002", id="shop")
        assert not entry.hosts, "virtual nodes are never on the wire"
        assert not entry.sorted_set


async def test_sidecars_come_back_to_a_namespace_that_was_deleted() -> None:
    idle, busy = report_of("10.0.0.1:50002"), report_of("10.0.0.1:50002", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port, idle) as hand:
        await hand.complete_round(idle)
        assert replica.leader_epoch is not None
        await replica.leader_epoch.proposer.propose(DeleteNamespace("default"))
        assert await hand.ending() == ("ABORTED", "namespace default was deleted")
        async with sidecar(replica.grpc_port, busy) as again:
            await again.complete_round(busy)
            assert members(replica) == ["10.0.0.1:50002"]


BAD_FIRST_MESSAGES = [
    (report_of(id=""), "INVALID_ARGUMENT", "host ID and namespace must be provided"),
    (
        report_of(operation=placement_pb2.LOCK, version=1),
        "INVALID_ARGUMENT",
        "the first message must be a report, not the acknowledgement LOCK",
    ),
    (
        report_of("10.0.0.1:50002", "dapr.internal.default.other.workflow"),
        "PERMISSION_DENIED",
        "entity dapr.internal.default.other.workflow is not allowed for app ID shop in namespace default",
    ),
    (b"\xff\xff\xff", "INVALID_ARGUMENT", "malformed host report: 3 bytes are not a valid Host message"),
]


@pytest.mark.parametrize(("message", "code", "text"), BAD_FIRST_MESSAGES)
async def test_a_bad_first_message_is_rejected_and_harms_nobody(
    message: placement_pb2.Host | bytes, code: str, text: str
) -> None:
    good = report_of("10.0.0.7:50002", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port, good) as neighbour:
        before = await neighbour.complete_round(good)
        with capture_logs() as logs:
            async with sidecar(replica.grpc_port) as hand:
                await hand.send(message)
                assert await hand.ending() == (code, text)
        named = [line["reason"] for line in logs if line["event"] == "rejected a sidecar"]
        assert named == ([] if isinstance(message, bytes) else [text])
        assert [each.reason for each in replica.rejected.list_recent()] == named
        assert members(replica) == ["10.0.0.7:50002"]
        assert replica.state.namespaces["default"].version.wire == before.version


async def test_a_message_over_the_limit_is_rejected() -> None:
    settings = evolve(memory_settings(), message_bytes_max=64 * 1024)
    async with serving(settings) as replica, sidecar(replica.grpc_port) as hand:
        await hand.send(report_of("10.0.0.1:50002", "x" * 70_000))
        code, _ = await hand.ending()
        assert code == "RESOURCE_EXHAUSTED"


async def test_a_silent_host_is_disconnected_at_the_round_timeout() -> None:
    """SlowHostIsolation on the wire, with upstream's text."""
    first, silent = report_of("10.0.0.1:50002", "Cart"), report_of("10.0.0.2:50002", "Cart")
    async with serving(memory_settings(round_timeout_ms=2000)) as replica, sidecar(replica.grpc_port, first) as one:
        await one.complete_round(first)
        async with sidecar(replica.grpc_port, silent) as two:
            update = await one.complete_round(first)
            assert await two.ending() == (
                "DEADLINE_EXCEEDED",
                f"dissemination timeout after 2s for version {update.version}",
            )
        await one.complete_round(first)
        await until(lambda: members(replica) == ["10.0.0.1:50002"], "the silent host is removed")


async def test_a_replica_that_does_not_lead_rejects_before_reading() -> None:
    async with serving() as replica:
        assert replica.leader_epoch is not None
        replica.epochs.current = None
        async with sidecar(replica.grpc_port) as hand:
            assert await hand.ending() == (
                "FAILED_PRECONDITION",
                "node id=r1 is not a leader. Only the leader can serve requests",
            )


async def test_stopping_ends_streams_and_keeps_members() -> None:
    report = report_of("10.0.0.1:50002", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port, report) as hand:
        await hand.complete_round(report)
        await replica.stop()
        assert await hand.ending() == ("UNAVAILABLE", "placement server is shutting down")
        assert members(replica) == ["10.0.0.1:50002"]


async def test_a_leader_that_no_quorum_confirms_pushes_no_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """TableMonotonic: a deposed leader's table may be old. A batch that commits confirms the leader as well."""
    member, caller = report_of("10.0.0.1:50002", "Cart"), report_of("10.0.0.9:50002")

    async def read_barrier(*, timeout_ms: int) -> int:
        raise ReadFailed("no quorum")

    async with serving() as replica:
        monkeypatch.setattr(replica.engine, "read_barrier", read_barrier)
        async with sidecar(replica.grpc_port, member) as hand:
            await hand.complete_round(member)
            async with sidecar(replica.grpc_port, caller) as reader:
                with pytest.raises(StatusError, match="leadership could not be confirmed: no quorum"):
                    await reader.call.read()


async def test_a_stream_that_never_reports_is_ended() -> None:
    async with serving(memory_settings(round_timeout_ms=200)) as replica, sidecar(replica.grpc_port) as hand:
        assert await hand.ending() == ("DEADLINE_EXCEEDED", "no host report within 0.2 s")


async def test_placement_state_is_upstreams_json() -> None:
    report = report_of("10.0.0.1:50002", "Lamp", "Cart", pod="p-0")
    async with serving() as replica, ClientSession() as http:
        url = f"http://127.0.0.1:{replica.healthz_port}/placement/state"
        async with http.get(url) as reply:
            assert await reply.json() == {}
        async with sidecar(replica.grpc_port, report) as hand:
            update = await hand.complete_round(report)
            async with http.get(url) as reply:
                assert await reply.json() == {
                    "tables": {
                        "default": {
                            "hosts": [
                                {
                                    "name": "10.0.0.1:50002",
                                    "entities": ["Cart", "Lamp"],
                                    "id": "shop",
                                    "pod": "p-0",
                                    "api_level": 20,
                                    "namespace": "default",
                                    "operation": 1,
                                }
                            ],
                            "version": update.version,
                        }
                    }
                }
        replica.epochs.current = None
        async with http.get(url) as reply:
            assert reply.status == 503
            assert "is not a leader" in json.loads(await reply.text())["error"]


@pytest.mark.slow
async def test_fuzzed_bytes_on_both_ports_harm_nobody() -> None:
    """Random bytes, HTTP/2 prefaces followed by garbage, and random protobuf fields on open streams."""
    noise = random.Random(20)
    report = report_of("10.0.0.1:50002", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port, report) as hand:
        before = await hand.complete_round(report)
        for port in (replica.grpc_port, replica.healthz_port):
            for start in (
                b"",
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                b"GET /placement/state HTTP/1.1\r\n",
                b"\x16\x03\x01",
            ):
                for _ in range(15):
                    await _throw(port, start + noise.randbytes(noise.randrange(1, 4000)))
        for _ in range(60):
            mangled = bytearray(report_of("10.0.0.2:50002", "Cart").SerializeToString())
            for _ in range(noise.randrange(1, 6)):
                mangled[noise.randrange(len(mangled))] = noise.randrange(256)
            async with sidecar(replica.grpc_port) as untrusted:
                await untrusted.send(bytes(mangled))
                await untrusted.call.end_writing()
                await untrusted.ending()
        assert replica.failure() is None
        assert "10.0.0.1:50002" in members(replica)
        assert replica.state.namespaces["default"].version.wire >= before.version
        async with ClientSession() as http, http.get(f"http://127.0.0.1:{replica.healthz_port}/healthz") as reply:
            assert reply.status == 200


async def _throw(port: int, payload: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(payload)
        writer.write_eof()
        async with asyncio.timeout(DEADLINE_S):
            while await reader.read(65536):
                pass
    except OSError:
        pass  # being thrown out is a fine answer
    finally:
        writer.close()


def in_flight_bytes(replica: Replica) -> float:
    return replica.metrics.registry.get_sample_value("callboard_sidecar_window_bytes") or 0


async def test_a_stalled_stream_is_closed_when_others_wait_for_the_window() -> None:
    """SlowHostIsolation in bytes: a full window does not hold the others up until the round timeout."""
    types = tuple(f"{number:0100}" for number in range(250))
    hosts = tuple(SidecarRecord(f"10.1.0.{number}:50002", "shop", types) for number in range(64))
    settings = memory_settings(window_bytes=1, write_stall_ms=300, round_timeout_ms=60_000)
    async with serving(settings) as replica:
        assert replica.leader_epoch is not None
        await replica.leader_epoch.proposer.propose(CreateNamespace("default"))
        replica.leader_epoch.runners["default"].close("ABORTED", "it would remove members without streams")
        for host in hosts:
            await replica.leader_epoch.proposer.propose(CommitBatch(replica.leader_epoch.number, "default", (host,)))
        replica.epochs._on_deposed("the members above count as known")
        leader_epoch = await replica.wait_for_leader_epoch()
        deaf = await asyncio.to_thread(
            connect_and_fall_silent, replica.grpc_port, report_of("10.0.0.1:50002").SerializeToString()
        )
        try:
            await until(lambda: in_flight_bytes(replica) > 500_000, "the write to the deaf stream is stuck")
            other = report_of("10.0.0.2:50002")
            async with sidecar(replica.grpc_port, other) as reader:
                await reader.complete_round(other)
                assert leader_epoch.runners["default"].connected_names() == {"10.0.0.2:50002"}
        finally:
            deaf.close()


async def test_an_unexpected_log_error_does_not_stall_a_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new epoch starts, and the sidecar that comes back is served."""
    report = report_of("10.0.0.1:50002", "Cart")
    async with serving() as replica, sidecar(replica.grpc_port) as hand:
        original, failures = replica.engine.propose, [ZeroDivisionError("a bug")]

        async def propose(command: bytes, *, timeout_ms: int) -> ApplyResult:
            if b"CommitBatch" in command and failures:
                raise failures.pop()
            return await original(command, timeout_ms=timeout_ms)

        monkeypatch.setattr(replica.engine, "propose", propose)
        await hand.send(report)
        assert (await hand.ending())[0] == "FAILED_PRECONDITION"
        await replica.wait_for_leader_epoch()
        async with sidecar(replica.grpc_port, report) as again:
            await again.complete_round(report)
        assert replica.failure() is None


@pytest.mark.virtual_time
@pytest.mark.parametrize("alone_s", [0.5, 1.5, 7.5])
async def test_a_stalled_stream_is_closed_when_others_start_waiting(alone_s: float) -> None:
    window, stream = Permits("bytes", 1), SidecarStream(1, report_of())
    await window.acquire(1)
    StallWatch(stream, window, 1, stall_s=1)
    await asyncio.sleep(alone_s)
    assert not stream.status.done()
    waiting = asyncio.ensure_future(window.acquire(1))
    await asyncio.sleep(1)
    assert stream.status.done()
    waiting.cancel()
    window.release()
