"""Tests relaying of host streams to the leader."""

import asyncio
from typing import Any, cast

import pytest
from attrs import evolve

from callboard.core.hosts.messages import Hello, Renewal
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.versions import Policy
from callboard.protos import convert
from callboard.protos.generated import host_pb2, relays_pb2
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.relay import RELAY, Relay
from callboard.server.hosts.stream import HostSender, RelayedRoute
from callboard.server.settings import HostServiceSettings
from callboard.testing import ActorTestCluster
from callboard.transport import Code, Status, StreamCall
from callboard.transport.grpc_server import STREAMS_PER_CONNECTION_MAX
from callboard.transport.grpc_transport import GrpcTransport
from harness.cluster.processes import open_channel
from tests.support.cart import Cart
from tests.support.replicas import LONG_TIMEOUTS, memory_settings, open_stream, run_replica, until

RECORD = HostRecord("h1", "h1:7301", ("Cart",), process="token")


class FakeLink:
    """A `Link` to a host that discards messages and records the stream's final status."""

    def __init__(self) -> None:
        self.ended: Status | None = None

    def send(self, payload: bytes) -> None: ...

    def repeat_reply(self, number: int) -> None: ...

    def confirm_flush(self) -> None: ...

    def end(self, status: Status) -> None:
        self.ended = status


def make_hello(name: str = "h1") -> relays_pb2.RelayedMessage:
    hello = Hello("carts", Policy.EXCLUSIVE, evolve(RECORD, name=name))
    return relays_pb2.RelayedMessage(message=host_pb2.HostMessage(hello=convert.encode_hello(hello)))


@pytest.mark.slow
async def test_relay_carries_more_host_streams_than_the_grpc_stream_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderRunner, "receive", lambda *_, **__: None)  # open streams without creating members
    count = STREAMS_PER_CONNECTION_MAX + 100
    async with run_replica() as replica:

        def count_streams() -> int:
            runner = replica.epochs.leader_runners().get("carts")
            return 0 if runner is None else runner.stream_count()

        relay = Relay(GrpcTransport().dial(f"127.0.0.1:{replica.grpc_port}", message_bytes=1 << 20))
        used: set[int] = set()
        for _ in range(2):  # the second iteration uses a new gRPC call
            links = [FakeLink() for _ in range(count)]
            numbers = [relay.open(link) for link in links]
            assert used.isdisjoint(numbers), (
                "stream numbers were reused, so a late message could reach the wrong stream"
            )
            used.update(numbers)
            for number, link in zip(numbers, links, strict=True):
                relay.send(number, link, make_hello())
            await until(lambda: count_streams() == count, "the leader has every host stream")
            relay.end(numbers[0], links[0])
            await until(lambda: count_streams() == count - 1, "exactly one stream is closed")
            for number, link in zip(numbers, links, strict=True):
                relay.end(number, link)
            await until(lambda: count_streams() == 0, "all streams are closed")
        number = relay.open(first := FakeLink())
        relay.send(number, first, relays_pb2.RelayedMessage())
        await until(lambda: first.ended is not None, "a stream without a hello is rejected")
        assert first.ended == Status(Code.INVALID_ARGUMENT, "the first relayed message is not a hello")
        await relay.close()


async def test_unchanged_renewal_is_relayed_as_only_its_sequence_number() -> None:
    settings = evolve(memory_settings(), host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS))
    async with run_replica(settings) as replica, open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        stream = await open_stream(channel, RELAY)

        async def send_part(**part: Any) -> None:
            parts = [relays_pb2.Part(stream=1, **part)]
            await stream.write(relays_pb2.Parts(parts=parts).SerializeToString())

        async def renew(renewal: Renewal) -> None:
            message = host_pb2.HostMessage(renewal=convert.encode_renewal(renewal))
            await send_part(message=relays_pb2.RelayedMessage(message=message).SerializeToString())

        await send_part(message=make_hello().SerializeToString())
        welcome = (await read_message(stream, "welcome")).welcome
        first = Renewal(number=1, incarnation=welcome.incarnation, connection=1, epoch=welcome.epoch, version=0)
        await renew(first)
        await read_message(stream, "reply")
        for number in (2, 3):
            await send_part(repeated=number, load=host_pb2.Load(actors=number))
            assert await read_part(stream) == relays_pb2.Part(stream=1, repeated=number)
            assert replica.epochs.leader_runners()["carts"].load(welcome.incarnation) == host_pb2.Load(actors=number)
        stream.close()


async def test_the_leader_ends_a_call_whose_last_stream_the_follower_has_ended() -> None:
    settings = evolve(memory_settings(), host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS))
    async with run_replica(settings) as replica, open_channel(f"127.0.0.1:{replica.grpc_port}") as channel:
        stream = await open_stream(channel, RELAY)
        hello, end = (
            relays_pb2.Parts(parts=[relays_pb2.Part(stream=1, **part)]).SerializeToString()
            for part in ({"message": make_hello().SerializeToString()}, {"code": Code.CANCELLED})
        )
        await stream.write(hello)
        await read_message(stream, "welcome")
        await stream.write(end)
        async with asyncio.timeout(20):  # an open call would delay the replica's shutdown
            while await stream.read() is not None:
                pass
        stream.close()


async def read_part(stream: StreamCall) -> relays_pb2.Part:
    """Read the leader's next message, and return its only part."""
    (part,) = relays_pb2.Parts.FromString(await stream.read() or b"").parts
    return part


async def read_message(stream: StreamCall, kind: str) -> host_pb2.ServerMessage:
    """Read until a message of this kind arrives, and return it."""
    while True:
        for part in relays_pb2.Parts.FromString(await stream.read() or b"").parts:
            message = host_pb2.ServerMessage.FromString(part.message)
            if message.WhichOneof("message") == kind:
                return message


@pytest.mark.slow
async def test_a_relay_redials_a_silent_leader() -> None:
    async with ActorTestCluster(actors=[Cart], hosts=1, replicas=3) as cluster:
        leader = cluster.log.leader or ""
        service = next(each._host_service for name, each in cluster.replicas.items() if name != leader)
        assert service is not None

        async def is_answered() -> bool:
            """Return whether the leader responds to a relayed hello within 2 s. The response is a rejection."""
            to_host, hello = HostSender(cast("Any", None)), host_pb2.Hello(namespace="default")
            route = await service._attach(hello, to_host)
            assert isinstance(route, RelayedRoute)
            route.send(host_pb2.HostMessage(hello=hello), by_relay=False)
            await asyncio.sleep(2)
            route.close()
            return to_host._status.done()

        assert await is_answered()
        connection = cast("Any", service._relay)._channel._connection
        connection.line.drop()  # as after a firewall timeout or a change of the leader's IP address
        connection.server_end.line.drop()
        answered = [await is_answered() for _ in range(10)]
        assert not answered[0]
        assert all(answered[4:])
