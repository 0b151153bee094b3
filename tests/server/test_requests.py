"""Tests that invalid or missing requests return a one-line error and log nothing."""

import asyncio
import logging
from typing import Any

import pytest

from callboard.core.state.records import ReplicatedState
from callboard.host import Actor
from callboard.protos.generated import admin_pb2
from callboard.server.admin import service
from callboard.testing import ActorTestCluster
from callboard.transport import FIRST_MESSAGE_MS, Code, Service, StatusError, StreamMethod
from harness.cluster.processes import open_channel
from tests.support.replicas import run_replica

ADMIN = "/callboard.admin.v1.Admin/"
LONG = "x" * 1_000_000


@pytest.mark.parametrize(
    ("method", "request_bytes", "text"),
    [
        (f"{ADMIN}Lookup", b"\xff\xff", "malformed message: not a valid LookupRequest"),
        (f"{ADMIN}Backup", b"\xff\xff", "malformed message"),
        (f"{ADMIN}Restore", b"\xff\xff", "malformed message"),
        ("/callboard.host.v1.Placement/Watch", b"\xff\xff", "malformed message"),
        (
            f"{ADMIN}RemoveHost",
            admin_pb2.RemoveHostRequest(host=LONG).SerializeToString(),
            "host has 1000000 characters; the limit is 255",
        ),
        (
            f"{ADMIN}CreateNamespace",
            admin_pb2.CreateNamespaceRequest(name="n", policy="later").SerializeToString(),
            "policy 'later' is not one of barrier, eventual, exclusive",
        ),
        (
            f"{ADMIN}MarkHost",
            admin_pb2.MarkHostRequest(labels={"zone": LONG}).SerializeToString(),
            "labels has 1000000 characters; the limit is 255",
        ),
        (
            f"{ADMIN}MarkHost",
            admin_pb2.MarkHostRequest(labels={str(number): "" for number in range(33)}).SerializeToString(),
            "labels has 33 entries; the limit is 32",
        ),
        (
            f"{ADMIN}Lookup",
            admin_pb2.LookupRequest(namespace="n", actor_type=LONG, actor_id="a").SerializeToString(),
            "actor_type has 1000000 characters; the limit is 255",
        ),
    ],
)
async def test_bad_requests_are_rejected_without_logging_a_traceback(
    method: str, request_bytes: bytes, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_replica() as replica, open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        # On the wire, a unary call is identical to a stream of one message.
        with caplog.at_level(logging.DEBUG), pytest.raises(StatusError, match=text) as error:
            await channel.unary(method, request_bytes, timeout_ms=20_000)
    assert error.value.code == Code.INVALID_ARGUMENT
    assert not [record for record in caplog.records if record.exc_info]


class Lamp(Actor):
    """An empty actor type, because a host needs at least one."""


class SilentCall:
    """A call whose client never sends a message."""

    peer = None

    async def read(self) -> bytes | None:
        return await asyncio.Future()

    async def write(self, message: bytes) -> None:
        raise AssertionError("the server responded without a request")


@pytest.mark.virtual_time
async def test_streams_time_out_without_first_message(monkeypatch: pytest.MonkeyPatch) -> None:
    methods: dict[str, StreamMethod] = {}
    make = Service.__init__

    def record_methods(service: Service, *arguments: Any, **options: Any) -> None:
        make(service, *arguments, **options)
        methods.update(service.streams)

    monkeypatch.setattr(Service, "__init__", record_methods)
    async with ActorTestCluster(actors=[Lamp], replicas=1, hosts=1):
        assert methods.keys() >= {"Restore", "Relay", "Exchange", "ReportDaprStatus"}, (
            "stream methods of replicas or hosts are missing"
        )
        calls = {name: asyncio.ensure_future(method(SilentCall())) for name, method in methods.items()}
        await asyncio.wait(calls.values(), timeout=2 * FIRST_MESSAGE_MS / 1000)
        assert [name for name, call in calls.items() if call.cancel()] == []
        for call in calls.values():
            with pytest.raises(StatusError, match="DEADLINE_EXCEEDED"):
                call.result()


async def test_status_caches_state_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Status requests must reuse the digest of an unchanged state, because computing it encodes the whole state."""
    digested = []

    def record_digest(state: ReplicatedState) -> str:
        digested.append(state.applied_index)
        return "digest"

    monkeypatch.setattr(service, "digest", record_digest)
    async with run_replica() as replica, open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        for _ in range(5):
            reply = admin_pb2.StatusReply.FromString(await channel.unary(f"{ADMIN}Status", b"", timeout_ms=20_000))
            assert reply.state_digest == "digest"
    assert sorted(set(digested)) == digested
