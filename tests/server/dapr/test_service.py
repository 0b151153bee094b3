"""Tests the Dapr placement service: orders, status codes, error messages and isolation of bad streams."""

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
from callboard.server.dapr.stream import SidecarStream
from callboard.server.replica import Replica
from callboard.server.sidecar_service import StallWatch
from callboard.transport import StatusError
from callboard.util.permits import Permits
from harness.cluster.processes import DEADLINE_S
from tests.support.replicas import connect_sidecar, make_report, memory_settings, run_replica, until
from tests.support.stalled_client import connect_and_stall


def list_members(replica: Replica, namespace: str = "default") -> list[str]:
    known = replica.state.namespaces.get(namespace)
    return sorted(known.members) if known else []


async def test_a_joining_host_gets_lock_update_unlock_with_its_table() -> None:
    report = make_report("10.0.0.1:50002", "Lamp", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port, report) as dapr:
        update = await dapr.complete_round(report)
        assert update.tables.version == str(update.version)
        assert update.tables.replication_factor == 100
        assert sorted(update.tables.entries) == ["Cart", "Lamp"]
        entry = update.tables.entries["Cart"]
        assert entry.load_map["10.0.0.1:50002"] == placement_pb2.Host(name="10.0.0.1:50002", id="shop")
        assert not entry.hosts, "the table includes virtual nodes"
        assert not entry.sorted_set


async def test_sidecar_recreates_deleted_namespace() -> None:
    idle, busy = make_report("10.0.0.1:50002"), make_report("10.0.0.1:50002", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port, idle) as dapr:
        await dapr.complete_round(idle)
        assert replica.leader_epoch is not None
        await replica.leader_epoch.proposer.propose(DeleteNamespace("default"))
        assert await dapr.read_status() == ("ABORTED", "namespace default was deleted")
        async with connect_sidecar(replica.grpc_port, busy) as again:
            await again.complete_round(busy)
            assert list_members(replica) == ["10.0.0.1:50002"]


BAD_FIRST_MESSAGES = [
    (make_report(id=""), "INVALID_ARGUMENT", "host ID and namespace must be provided"),
    (
        make_report(operation=placement_pb2.LOCK, version=1),
        "INVALID_ARGUMENT",
        "the first message must be a report, not the acknowledgement LOCK",
    ),
    (
        make_report("10.0.0.1:50002", "dapr.internal.default.other.workflow"),
        "PERMISSION_DENIED",
        "entity dapr.internal.default.other.workflow is not allowed for app ID shop in namespace default",
    ),
    (b"\xff\xff\xff", "INVALID_ARGUMENT", "malformed host report: 3 bytes are not a valid Host message"),
]


@pytest.mark.parametrize(("message", "code", "text"), BAD_FIRST_MESSAGES)
async def test_bad_first_message_closes_only_its_stream(
    message: placement_pb2.Host | bytes, code: str, text: str
) -> None:
    good = make_report("10.0.0.7:50002", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port, good) as neighbour:
        before = await neighbour.complete_round(good)
        with capture_logs() as logs:
            async with connect_sidecar(replica.grpc_port) as dapr:
                await dapr.send(message)
                assert await dapr.read_status() == (code, text)
        named = [line["reason"] for line in logs if line["event"] == "rejected a sidecar"]
        assert named == ([] if isinstance(message, bytes) else [text])
        assert [each.reason for each in replica.rejected.list_recent()] == named
        assert list_members(replica) == ["10.0.0.7:50002"]
        assert replica.state.namespaces["default"].version.wire == before.version


async def test_a_message_over_the_limit_is_rejected() -> None:
    settings = evolve(memory_settings(), message_bytes_max=64 * 1024)
    async with run_replica(settings) as replica, connect_sidecar(replica.grpc_port) as dapr:
        await dapr.send(make_report("10.0.0.1:50002", "x" * 70_000))
        code, _ = await dapr.read_status()
        assert code == "RESOURCE_EXHAUSTED"


async def test_a_silent_host_is_disconnected_at_the_round_timeout() -> None:
    # Checks SlowHostIsolation over gRPC. The error message matches that of Dapr's placement service.
    first, silent = make_report("10.0.0.1:50002", "Cart"), make_report("10.0.0.2:50002", "Cart")
    async with (
        run_replica(memory_settings(round_timeout_ms=2000)) as replica,
        connect_sidecar(replica.grpc_port, first) as one,
    ):
        await one.complete_round(first)
        async with connect_sidecar(replica.grpc_port, silent) as two:
            update = await one.complete_round(first)
            assert await two.read_status() == (
                "DEADLINE_EXCEEDED",
                f"dissemination timeout after 2s for version {update.version}",
            )
        await one.complete_round(first)
        await until(lambda: list_members(replica) == ["10.0.0.1:50002"], "the silent host is removed")


async def test_follower_rejects_stream_before_reading() -> None:
    async with run_replica() as replica:
        assert replica.leader_epoch is not None
        replica.epochs.current = None
        async with connect_sidecar(replica.grpc_port) as dapr:
            assert await dapr.read_status() == (
                "FAILED_PRECONDITION",
                "node id=r1 is not a leader. Only the leader can serve requests",
            )


async def test_stopping_ends_streams_and_keeps_members() -> None:
    report = make_report("10.0.0.1:50002", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port, report) as dapr:
        await dapr.complete_round(report)
        await replica.stop()
        assert await dapr.read_status() == ("UNAVAILABLE", "placement server is shutting down")
        assert list_members(replica) == ["10.0.0.1:50002"]


async def test_leader_without_quorum_pushes_no_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader must confirm its quorum before it sends a table to a sidecar, because its table may be stale."""
    # Checks TableMonotonic. A committed batch also confirms the quorum.
    member, caller = make_report("10.0.0.1:50002", "Cart"), make_report("10.0.0.9:50002")

    async def read_barrier(*, timeout_ms: int) -> int:
        raise ReadFailed("no quorum")

    async with run_replica() as replica:
        monkeypatch.setattr(replica.engine, "read_barrier", read_barrier)
        async with connect_sidecar(replica.grpc_port, member) as dapr:
            await dapr.complete_round(member)
            async with connect_sidecar(replica.grpc_port, caller) as reader:
                with pytest.raises(StatusError, match="leadership could not be confirmed: no quorum"):
                    await reader.call.read()


async def test_stream_without_report_times_out() -> None:
    async with (
        run_replica(memory_settings(round_timeout_ms=200)) as replica,
        connect_sidecar(replica.grpc_port) as dapr,
    ):
        assert await dapr.read_status() == ("DEADLINE_EXCEEDED", "no host report within 0.2 s")


async def test_placement_state_matches_dapr_json() -> None:
    report = make_report("10.0.0.1:50002", "Lamp", "Cart", pod="p-0")
    async with run_replica() as replica, ClientSession() as http:
        url = f"http://127.0.0.1:{replica.healthz_port}/placement/state"
        async with http.get(url) as reply:
            assert await reply.json() == {}
        async with connect_sidecar(replica.grpc_port, report) as dapr:
            update = await dapr.complete_round(report)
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
async def test_replica_survives_fuzzed_input() -> None:
    # Sends random bytes and protocol prefixes with garbage to both ports, and corrupt reports on gRPC streams.
    noise = random.Random(20)
    report = make_report("10.0.0.1:50002", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port, report) as dapr:
        before = await dapr.complete_round(report)
        for port in (replica.grpc_port, replica.healthz_port):
            for start in (
                b"",
                b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
                b"GET /placement/state HTTP/1.1\r\n",
                b"\x16\x03\x01",
            ):
                for _ in range(15):
                    await _send_raw(port, start + noise.randbytes(noise.randrange(1, 4000)))
        for _ in range(60):
            mangled = bytearray(make_report("10.0.0.2:50002", "Cart").SerializeToString())
            for _ in range(noise.randrange(1, 6)):
                mangled[noise.randrange(len(mangled))] = noise.randrange(256)
            async with connect_sidecar(replica.grpc_port) as untrusted:
                await untrusted.send(bytes(mangled))
                await untrusted.call.end_writing()
                await untrusted.read_status()
        assert replica.failure() is None
        assert "10.0.0.1:50002" in list_members(replica)
        assert replica.state.namespaces["default"].version.wire >= before.version
        async with ClientSession() as http, http.get(f"http://127.0.0.1:{replica.healthz_port}/healthz") as reply:
            assert reply.status == 200


async def _send_raw(port: int, payload: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(payload)
        writer.write_eof()
        async with asyncio.timeout(DEADLINE_S):
            while await reader.read(65536):
                pass
    except OSError:
        pass  # the server may reset the connection
    finally:
        writer.close()


def get_in_flight_bytes(replica: Replica) -> float:
    return replica.metrics.registry.get_sample_value("callboard_sidecar_window_bytes") or 0


@pytest.mark.slow
async def test_stalled_stream_is_closed_to_free_send_window() -> None:
    """A sidecar that stops reading must not block other sidecars until the round timeout (SlowHostIsolation)."""
    types = tuple(f"{number:0100}" for number in range(250))
    hosts = tuple(SidecarRecord(f"10.1.0.{number}:50002", "shop", types) for number in range(64))
    settings = memory_settings(window_bytes=1, write_stall_ms=300, round_timeout_ms=60_000)
    async with run_replica(settings) as replica:
        assert replica.leader_epoch is not None
        await replica.leader_epoch.proposer.propose(CreateNamespace("default"))
        replica.leader_epoch.runners["default"].close("ABORTED", "it would remove members without streams")
        for host in hosts:
            await replica.leader_epoch.proposer.propose(CommitBatch(replica.leader_epoch.number, "default", (host,)))
        replica.epochs._on_deposed("the members above count as known")
        leader_epoch = await replica.wait_for_leader_epoch()
        stalled = await asyncio.to_thread(
            connect_and_stall, replica.grpc_port, make_report("10.0.0.1:50002").SerializeToString()
        )
        try:
            await until(lambda: get_in_flight_bytes(replica) > 500_000, "the write to the stalled stream blocks")
            other = make_report("10.0.0.2:50002")
            async with connect_sidecar(replica.grpc_port, other) as reader:
                await reader.complete_round(other)
                assert leader_epoch.runners["default"].connected_names() == {"10.0.0.2:50002"}
        finally:
            stalled.close()


@pytest.mark.slow
async def test_an_unexpected_log_error_does_not_stall_a_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unexpected consensus error must start a new epoch, in which sidecars reconnect and are served."""
    report = make_report("10.0.0.1:50002", "Cart")
    async with run_replica() as replica, connect_sidecar(replica.grpc_port) as dapr:
        original, failures = replica.engine.propose, [ZeroDivisionError("a bug")]

        async def propose(command: bytes, *, timeout_ms: int) -> ApplyResult:
            if b"CommitBatch" in command and failures:
                raise failures.pop()
            return await original(command, timeout_ms=timeout_ms)

        monkeypatch.setattr(replica.engine, "propose", propose)
        await dapr.send(report)
        assert (await dapr.read_status())[0] == "FAILED_PRECONDITION"
        await replica.wait_for_leader_epoch()
        async with connect_sidecar(replica.grpc_port, report) as again:
            await again.complete_round(report)
        assert replica.failure() is None


@pytest.mark.virtual_time
@pytest.mark.parametrize("alone_s", [0.5, 1.5, 7.5])
async def test_a_stalled_stream_is_closed_when_others_start_waiting(alone_s: float) -> None:
    window, stream = Permits("bytes", 1), SidecarStream(1, make_report())
    await window.acquire(1)
    StallWatch(stream, window, 1, stall_s=1)
    await asyncio.sleep(alone_s)
    assert not stream.status.done()
    waiting = asyncio.ensure_future(window.acquire(1))
    await asyncio.sleep(1)
    assert stream.status.done()
    waiting.cancel()
    window.release()
