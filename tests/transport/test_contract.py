"""The contract that callers of every `Transport` rely on."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtensionOID

from callboard.testing import network
from callboard.transport import (
    OK,
    Channel,
    Code,
    Reason,
    ServerCall,
    ServerLimits,
    Service,
    Status,
    StatusError,
    StreamCall,
    StreamMethod,
    UnaryMethod,
    grpc_client,
)
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ANY_REPLICA, HostIdentity, ReplicaIdentity
from callboard.transport.listener import AddressError
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching
from tests.support.transports import LONG_TIMEOUT_MS, WORLDS, GrpcWorld, World, run_server, wait_for_echo

MESSAGE_BYTES = 1_000_000
LIMITS = ServerLimits(message_bytes=MESSAGE_BYTES)
CLOSED_ADDRESS = "127.0.0.1:1"
MOVED = Status(Code.UNAVAILABLE, "moved", Reason.MOVED, ("new:1",))


@pytest.fixture(params=WORLDS, ids=lambda world: str(world.__name__))
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    world: World = request.param()
    yield world
    await world.close()


@asynccontextmanager
async def serving(
    world: World,
    *,
    unary: Mapping[str, UnaryMethod] | None = None,
    streams: Mapping[str, StreamMethod] | None = None,
    limits: ServerLimits = LIMITS,
) -> AsyncIterator[Channel]:
    """Start a server with these methods as service S, and yield a channel to it."""
    async with run_server(Service("S", unary or {}, streams or {}), transport=world.server, limits=limits) as server:
        channel = world.client.dial(await world.address(server), message_bytes=MESSAGE_BYTES)
        yield channel
        await channel.close()


async def echo(message: bytes, _call: ServerCall) -> bytes:
    return message


class Endless:
    """A method that runs until it is cancelled."""

    def __init__(self) -> None:
        self.started = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def run(self) -> None:
        self.started.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise

    async def unary(self, _message: bytes, _call: ServerCall) -> bytes:
        await self.run()
        return b""

    async def stream(self, _call: ServerCall) -> Status:
        await self.run()
        return OK


# -- unary calls ---------------------------------------------------------------------------------------------------


async def test_a_unary_call_returns_its_response(world: World) -> None:
    async with serving(world, unary={"Echo": echo}) as channel:
        assert await channel.unary("/S/Echo", b"1", timeout_ms=LONG_TIMEOUT_MS) == b"1"
        assert await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS) == b""


async def test_a_method_ends_a_call_with_a_status(world: World) -> None:
    async def reject(_message: bytes, _call: ServerCall) -> bytes:
        raise StatusError(Code.NOT_FOUND, "no such thing")

    async with serving(world, unary={"Refuse": reject}) as channel:
        with pytest.raises(StatusError) as rejected:
            await channel.unary("/S/Refuse", b"", timeout_ms=LONG_TIMEOUT_MS)
    assert (rejected.value.status, rejected.value.sent) == (Status(Code.NOT_FOUND, "no such thing"), True)


@pytest.mark.parametrize("method", ["/S/Other", "/Other/Echo"])
async def test_an_unknown_method_is_unimplemented(world: World, method: str) -> None:
    async with serving(world, unary={"Echo": echo}) as channel:
        with pytest.raises(StatusError) as rejected:
            await channel.unary(method, b"", timeout_ms=LONG_TIMEOUT_MS)
        stream = channel.stream(method)
        with pytest.raises(StatusError) as rejected_stream:
            await stream.read()
        stream.close()
    assert rejected.value.status == rejected_stream.value.status == Status(Code.UNIMPLEMENTED, "Method not found!")


async def test_handler_exception_is_logged_and_returns_status_unknown(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(_message: bytes, _call: ServerCall) -> bytes:
        raise ValueError("five is right out")

    async with serving(world, unary={"Fail": fail}) as channel:
        with pytest.raises(StatusError, match="five is right out") as failed:
            await channel.unary("/S/Fail", b"", timeout_ms=LONG_TIMEOUT_MS)
    assert failed.value.code == Code.UNKNOWN
    [record] = [each for each in caplog.records if each.levelno >= logging.ERROR]
    assert "/S/Fail" in record.getMessage()
    assert record.exc_info is not None


async def test_cancelled_method_ends_its_call(world: World) -> None:
    async def give_up(_message: bytes, _call: ServerCall) -> bytes:
        raise asyncio.CancelledError

    async def give_up_stream(_call: ServerCall) -> Status:
        raise asyncio.CancelledError

    async with serving(world, unary={"GiveUp": give_up}, streams={"GiveUpStream": give_up_stream}) as channel:
        with pytest.raises(StatusError) as ended:
            await channel.unary("/S/GiveUp", b"", timeout_ms=LONG_TIMEOUT_MS)
        stream = channel.stream("/S/GiveUpStream")
        with pytest.raises(StatusError) as ended_stream:
            await stream.read()
        stream.close()
    assert ended.value.status == ended_stream.value.status == Status(Code.CANCELLED, "the method was cancelled")


async def test_a_call_that_takes_too_long_ends_on_both_sides(world: World) -> None:
    endless = Endless()
    async with serving(world, unary={"Endless": endless.unary}) as channel:
        while not endless.started.is_set():  # on a busy machine, the call may time out before the method starts
            with pytest.raises(StatusError) as ended:
                await channel.unary("/S/Endless", b"", timeout_ms=200)
        assert (ended.value.code, ended.value.sent) == (Code.DEADLINE_EXCEEDED, True)
        await endless.cancelled.wait()


async def test_client_cancellation_reaches_server(world: World) -> None:
    endless = Endless()

    async with serving(world, unary={"Endless": endless.unary}) as channel:

        async def wait() -> None:
            await channel.unary("/S/Endless", b"", timeout_ms=LONG_TIMEOUT_MS)

        waiting = asyncio.ensure_future(wait())
        await endless.started.wait()
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await endless.cancelled.wait()


# -- streams -------------------------------------------------------------------------------------------------------


async def test_stream_preserves_message_order(world: World) -> None:
    async def echo_all(call: ServerCall) -> Status:
        while (message := await call.read()) is not None:
            await call.write(message)
        await call.write(b"end")
        return OK

    sent = [str(number).encode() for number in range(100)]
    async with serving(world, streams={"EchoAll": echo_all}) as channel:
        stream = channel.stream("/S/EchoAll")
        for message in sent:
            await stream.write(message)
        await stream.end_writing()
        assert [await stream.read() for _ in range(103)] == [*sent, b"end", None, None]
        stream.close()


async def send_two_messages(call: ServerCall) -> Status:
    await call.write(b"1")
    await call.write(b"2")
    return Status(Code.ABORTED, "enough")


async def test_finished_stream_raises_its_status_on_every_read_and_write(world: World) -> None:
    async with serving(world, streams={"Serve": send_two_messages}) as channel:
        stream = channel.stream("/S/Serve")
        assert [await stream.read(), await stream.read()] == [b"1", b"2"]
        for again in stream.read, stream.read, lambda: stream.write(b""):
            with pytest.raises(StatusError) as ended:
                await again()
            assert ended.value.status == Status(Code.ABORTED, "enough")
        stream.close()


async def write_until_ended(stream: StreamCall) -> Status:
    try:
        while True:
            await stream.write(b"")
            await asyncio.sleep(0)
    except StatusError as error:
        return error.status


async def read_until_ended(stream: StreamCall) -> tuple[list[bytes], Status]:
    messages = []
    try:
        while (message := await stream.read()) is not None:
            messages.append(message)
    except StatusError as error:
        return messages, error.status
    return messages, OK


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["concurrent", "later"])
@pytest.mark.parametrize("messages", [[], [b"1", b"", b"3"]], ids=len)
@pytest.mark.parametrize("status", [OK, MOVED], ids=lambda each: each.code)
async def test_failed_write_preserves_messages_and_status(
    world: World, status: Status, messages: list[bytes], reader: str
) -> None:
    """A client that writes as the call ends must still get the server's last messages, and any redirect."""

    async def serve(call: ServerCall) -> Status:
        for message in messages:
            await call.write(message)
        return status

    async with serving(world, streams={"Serve": serve}) as channel:
        for _ in range(20):  # the write races with the status
            with closing(channel.stream("/S/Serve")) as stream:
                writing = asyncio.ensure_future(write_until_ended(stream))
                if reader == "later":
                    await writing
                assert await read_until_ended(stream) == (messages, status)
                assert await writing == status


@pytest.mark.parametrize("status", [OK, MOVED], ids=lambda each: each.code)
async def test_status_arrives_even_if_the_last_write_is_cancelled(world: World, status: Status) -> None:
    # The stream's only write is cancelled after 0 to 9 event loop iterations.
    turns = iter(range(10))

    async def serve(call: ServerCall) -> Status:
        writing = asyncio.ensure_future(call.write(b""))
        for _ in range(next(turns)):
            await asyncio.sleep(0)
        writing.cancel()
        return status

    async with serving(world, streams={"Serve": serve}) as channel:
        for _ in range(10):
            stream = channel.stream("/S/Serve")
            async with asyncio.timeout(20):
                _, ended = await read_until_ended(stream)
            stream.close()
            assert ended == status


async def test_a_closed_stream_ends_on_both_sides(world: World) -> None:
    read, endless = list[bytes | None](), Endless()

    async def serve(call: ServerCall) -> Status:
        await call.write(b"")
        read.append(await call.read())
        await endless.run()
        return OK

    async with serving(world, streams={"Serve": serve}) as channel:
        stream = channel.stream("/S/Serve")
        await stream.read()
        reading = asyncio.ensure_future(stream.read())
        await asyncio.sleep(0)
        stream.close()
        stream.close()
        with pytest.raises(StatusError) as ended:
            await reading
        assert ended.value.code == Code.CANCELLED
        with pytest.raises(StatusError) as ended:
            await stream.read()
        assert ended.value.code == Code.CANCELLED
        await endless.cancelled.wait()
    assert read == [None]


async def test_a_cancelled_read_ends_the_call(world: World) -> None:
    endless = Endless()
    async with serving(world, streams={"Endless": endless.stream}) as channel:
        stream = channel.stream("/S/Endless")
        reading = asyncio.ensure_future(stream.read())
        await endless.started.wait()
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        with pytest.raises(StatusError) as ended:
            await stream.read()
        assert ended.value.code == Code.CANCELLED
        await endless.cancelled.wait()
        stream.close()


@pytest.mark.parametrize("status", [OK, MOVED], ids=lambda each: each.code)
async def test_a_cancellation_survives_the_end_of_the_call(world: World, status: Status) -> None:
    """Otherwise a loop that reconnects would continue, and its owner would wait for it forever."""

    async def serve(_call: ServerCall) -> Status:
        served.set()
        return status

    async with serving(world, streams={"Serve": serve}) as channel:
        for iterations in range(12):
            served, stream = asyncio.Event(), channel.stream("/S/Serve")
            reading = asyncio.ensure_future(stream.read())
            await served.wait()
            for _ in range(iterations):
                time.sleep(0.001)  # noqa: ASYNC251  # gRPC's threads advance the call between two iterations
                await asyncio.sleep(0)
            was_running = reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
            stream.close()
            assert reading.cancelled() == was_running, iterations


async def test_a_server_cannot_write_to_a_client_that_left(world: World) -> None:
    errors = asyncio.Queue[StatusError]()

    async def serve(call: ServerCall) -> Status:
        async def write() -> None:
            try:
                while True:
                    await call.write(b"")
                    await asyncio.sleep(0)
            except StatusError as error:
                errors.put_nowait(error)

        await asyncio.shield(write())
        return OK

    async with serving(world, streams={"Serve": serve}) as channel:
        stream = channel.stream("/S/Serve")
        await stream.read()
        stream.close()
        assert (await errors.get()).code == Code.CANCELLED


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["client", "server"])
async def test_a_writer_waits_for_a_slow_reader(world: World, writer: str) -> None:
    message, count, written, reads = bytes(100_000), 300, list[int](), asyncio.Event()

    async def serve(call: ServerCall) -> Status:
        if writer == "server":
            for number in range(count):
                await call.write(message)
                written.append(number)
        else:
            await reads.wait()
            for _ in range(count):
                assert await call.read() == message
        return OK

    async with serving(world, streams={"Serve": serve}) as channel:
        stream = channel.stream("/S/Serve")

        async def write() -> None:
            for number in range(count):
                await stream.write(message)
                written.append(number)

        writing = asyncio.ensure_future(write() if writer == "client" else asyncio.sleep(0))
        await asyncio.sleep(0.2)  # long enough for a writer without backpressure to finish
        assert len(written) < count
        reads.set()
        if writer == "server":
            for _ in range(count):
                assert await stream.read() == message
        assert await stream.read() is None
        await writing
        stream.close()
    assert len(written) == count


@pytest.mark.parametrize("too_large", ["question", "answer"])
async def test_a_message_above_the_limit_ends_its_call(world: World, too_large: str) -> None:
    size = MESSAGE_BYTES + 1

    async def reply(_message: bytes, _call: ServerCall) -> bytes:
        return bytes(size)

    async def reply_stream(call: ServerCall) -> Status:
        await call.read()
        await call.write(bytes(size))
        return OK

    question = bytes(size if too_large == "question" else 1)
    async with serving(world, unary={"Answer": reply}, streams={"AnswerStream": reply_stream}) as channel:
        with pytest.raises(StatusError, match=f"larger than max .{size} vs. {MESSAGE_BYTES}") as ended:
            await channel.unary("/S/Answer", question, timeout_ms=LONG_TIMEOUT_MS)
        assert ended.value.code == Code.RESOURCE_EXHAUSTED
        stream = channel.stream("/S/AnswerStream")
        with suppress(StatusError):
            await stream.write(question)
        with pytest.raises(StatusError, match=f"larger than max .{size} vs. {MESSAGE_BYTES}") as ended:
            await stream.read()
        assert ended.value.code == Code.RESOURCE_EXHAUSTED
        stream.close()


# -- connections ---------------------------------------------------------------------------------------------------


async def test_calls_without_a_server_are_definitely_not_sent(world: World) -> None:
    channel = world.client.dial(CLOSED_ADDRESS, message_bytes=MESSAGE_BYTES)
    stream = channel.stream("/S/Echo")
    errors = []
    for attempt in (
        stream.read,
        lambda: stream.write(b""),
        lambda: channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS),
    ):
        with pytest.raises(StatusError) as failed:
            await attempt()
        errors.append((failed.value.code, failed.value.sent))
    assert errors == [(Code.UNAVAILABLE, False)] * 3
    stream.close()
    await channel.close()


async def test_calls_wait_for_a_server_that_has_not_started(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "CONNECT_MS", 100)
    monkeypatch.setattr(grpc_client, "CONNECT_MS", 100)

    async def greet(call: ServerCall) -> Status:
        await call.write(b"hello")
        return OK

    server = world.server.bind("127.0.0.1", 0, [Service("S", {"Echo": echo}, {"Greet": greet})], LIMITS, flag="--port")
    channel = world.client.dial(await world.address(server), message_bytes=MESSAGE_BYTES)
    with pytest.raises(StatusError, match="timed out connecting") as failed:
        await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
    assert (failed.value.code, failed.value.sent) == (Code.UNAVAILABLE, False)
    stream = channel.stream("/S/Greet")
    reading = asyncio.ensure_future(stream.read())
    await server.start()
    assert await reading == b"hello"
    stream.close()
    assert await channel.unary("/S/Echo", b"1", timeout_ms=LONG_TIMEOUT_MS) == b"1"
    await channel.close()
    await server.stop(0)


async def test_client_reconnects_after_server_restart(world: World) -> None:
    services = [Service("S", {"Echo": echo})]
    server = world.server.bind("127.0.0.1", 0, services, LIMITS, flag="--port")
    await server.start()
    channel = world.client.dial(await world.address(server), message_bytes=MESSAGE_BYTES)
    await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
    await server.stop(0)
    with pytest.raises(StatusError):
        await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
    server = world.server.bind("127.0.0.1", server.port, services, LIMITS, flag="--port")
    await server.start()
    await wait_for_echo(channel)
    await channel.close()
    await server.stop(0)


async def test_a_broken_connection_ends_its_calls_and_is_replaced(world: World) -> None:
    endless = Endless()
    async with serving(world, unary={"Echo": echo}, streams={"Endless": endless.stream}) as channel:
        stream = channel.stream("/S/Endless")
        await endless.started.wait()
        world.reset()
        with pytest.raises(StatusError) as ended:
            await stream.read()
        assert (ended.value.code, ended.value.sent) == (Code.UNAVAILABLE, True)
        await endless.cancelled.wait()
        stream.close()
        await wait_for_echo(channel)


async def test_a_partition_delays_messages(world: World) -> None:
    async def echo_all(call: ServerCall) -> Status:
        while (message := await call.read()) is not None:
            await call.write(message)
        return OK

    async with serving(world, unary={"Echo": echo}, streams={"EchoAll": echo_all}) as channel:
        stream = channel.stream("/S/EchoAll")
        await stream.write(b"1")
        assert await stream.read() == b"1"
        world.cut()
        await stream.write(b"2")
        await stream.write(b"3")
        with pytest.raises(StatusError) as late:
            await channel.unary("/S/Echo", b"", timeout_ms=200)
        assert (late.value.code, late.value.sent) == (Code.DEADLINE_EXCEEDED, True)
        world.heal()
        assert [await stream.read(), await stream.read()] == [b"2", b"3"]
        stream.close()


async def test_a_server_ends_the_calls_of_an_unresponsive_client(world: World) -> None:
    endless = Endless()
    limits = ServerLimits(MESSAGE_BYTES, keepalive_ms=1000, keepalive_timeout_ms=1000)
    async with serving(world, streams={"Endless": endless.stream}, limits=limits) as channel:
        stream = channel.stream("/S/Endless")
        await endless.started.wait()
        world.cut()
        async with asyncio.timeout(30):  # gRPC itself waits for a minute
            await endless.cancelled.wait()
        world.heal()
        with pytest.raises(StatusError) as ended:
            await stream.read()
        assert ended.value.status == Status(Code.UNAVAILABLE, "ping timeout")
        stream.close()


async def test_a_server_refuses_connections_above_its_limit(world: World) -> None:
    service, limits = Service("S", {"Echo": echo}), ServerLimits(MESSAGE_BYTES, connections=1)
    async with run_server(service, transport=world.server, limits=limits) as server:
        address = await world.address(server)
        first, second = (world.client.dial(address, message_bytes=MESSAGE_BYTES) for _ in range(2))
        await first.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
        with pytest.raises(StatusError) as rejected:
            await second.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
        assert (rejected.value.code, rejected.value.sent) == (Code.UNAVAILABLE, False)
        await first.close()
        await second.close()


async def test_a_client_has_a_limit_of_open_calls(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "CALLS_MAX", 2)
    monkeypatch.setattr(grpc_client, "STREAMS_PER_CONNECTION", 1)
    monkeypatch.setattr(grpc_client, "CONNECTIONS_MAX", 2)
    async with serving(world, unary={"Echo": echo}, streams={"Endless": Endless().stream}) as channel:
        streams = [channel.stream("/S/Endless") for _ in range(2)]
        with pytest.raises(StatusError) as rejected:
            channel.stream("/S/Endless")
        with pytest.raises(StatusError) as rejected_unary:
            await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
        for error in rejected.value, rejected_unary.value:
            text = "2 calls or streams are open already"
            assert (error.status, error.sent) == (Status(Code.RESOURCE_EXHAUSTED, text), False)
        streams.pop().close()
        assert await channel.unary("/S/Echo", b"1", timeout_ms=LONG_TIMEOUT_MS) == b"1"
        streams.pop().close()


async def test_a_closed_channel_ends_its_calls_and_rejects_new_ones(world: World) -> None:
    endless = Endless()
    async with serving(world, unary={"Echo": echo, "Endless": endless.unary}) as channel:
        call = asyncio.ensure_future(channel.unary("/S/Endless", b"", timeout_ms=LONG_TIMEOUT_MS))
        await endless.started.wait()
        await channel.close()
        with pytest.raises(StatusError) as ended:
            await call
        assert ended.value.code == Code.CANCELLED
        await endless.cancelled.wait()
        with pytest.raises(StatusError) as rejected:
            await channel.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
        with pytest.raises(StatusError) as rejected_stream:
            channel.stream("/S/Echo")
        for error in rejected.value, rejected_stream.value:
            assert (error.code, error.sent) == (Code.CANCELLED, False)


async def test_channel_close_waits_for_running_calls(world: World) -> None:
    started, finish = asyncio.Event(), asyncio.Event()

    async def work(_message: bytes, _call: ServerCall) -> bytes:
        started.set()
        await finish.wait()
        return b"done"

    async with serving(world, unary={"Work": work}) as channel:
        call = asyncio.ensure_future(channel.unary("/S/Work", b"", timeout_ms=LONG_TIMEOUT_MS))
        await started.wait()
        closing = asyncio.ensure_future(channel.close(LONG_TIMEOUT_MS))
        await asyncio.sleep(0)
        finish.set()
        assert await call == b"done"
        await closing


# -- servers -------------------------------------------------------------------------------------------------------


async def test_graceful_stop_drains_calls(world: World) -> None:
    started, finish = asyncio.Event(), asyncio.Event()

    async def work(_message: bytes, _call: ServerCall) -> bytes:
        started.set()
        await finish.wait()
        return b"done"

    services = [Service("S", {"Work": work, "Echo": echo})]
    server = world.server.bind("127.0.0.1", 0, services, LIMITS, flag="--port")
    await server.start()
    address = await world.address(server)
    channel = world.client.dial(address, message_bytes=MESSAGE_BYTES)
    call = asyncio.ensure_future(channel.unary("/S/Work", b"", timeout_ms=LONG_TIMEOUT_MS))
    await started.wait()
    stopping = asyncio.ensure_future(server.stop(LONG_TIMEOUT_MS))
    rejected = None
    while rejected is None or rejected.sent:  # the server may still accept one more call
        newcomer = world.client.dial(address, message_bytes=MESSAGE_BYTES)
        try:
            await newcomer.unary("/S/Echo", b"", timeout_ms=LONG_TIMEOUT_MS)
        except StatusError as error:
            rejected = error
        await newcomer.close()
    assert rejected.code == Code.UNAVAILABLE
    finish.set()
    assert await call == b"done"
    await stopping
    await server.stop(0)
    await channel.close()


async def test_stop_cancels_calls_after_grace_period(world: World) -> None:
    endless = Endless()
    async with run_server(Service("S", {"Endless": endless.unary}), transport=world.server) as server:
        channel = world.client.dial(await world.address(server), message_bytes=MESSAGE_BYTES)
        call = asyncio.ensure_future(channel.unary("/S/Endless", b"", timeout_ms=LONG_TIMEOUT_MS))
        await endless.started.wait()
        await server.stop(10)
        with pytest.raises(StatusError) as ended:
            await call
        assert ended.value.status == Status(Code.UNAVAILABLE, "Cancelling all calls")
        await endless.cancelled.wait()
        await channel.close()


async def test_an_address_has_one_server_at_a_time(world: World) -> None:
    first = world.server.bind("127.0.0.1", 0, [], LIMITS, flag="--port")
    text = f"^--port: cannot listen on 127.0.0.1:{first.port}: Address already in use$"
    with pytest.raises(AddressError, match=text):
        world.server.bind("127.0.0.1", first.port, [], LIMITS, flag="--port")
    await first.stop(0)
    second = world.server.bind("127.0.0.1", first.port, [], LIMITS, flag="--port")
    assert second.port == first.port
    await second.stop(0)


async def identify_peer(_message: bytes, call: ServerCall) -> bytes:
    return str(call.peer).encode()


@pytest.mark.slow
async def test_both_sides_see_the_peer_identity(world: World, tmp_path: Path) -> None:
    """A server accepts only the roles that each service allows, and a client only the server that it expects."""
    await check_identities(world, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("bug", [catching("services_accept_any_identity"), catching("tls_verifies_address_only")])
async def test_a_side_that_skips_the_identity_check_is_caught(bug: str, tmp_path: Path) -> None:
    world = GrpcWorld()
    with inject_bug(BUGS[bug]), pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        await check_identities(world, tmp_path)
    await world.close()


async def check_identities(world: World, tmp_path: Path) -> None:
    ca, host, served_host = CertificateAuthority(), HostIdentity("shop", "b"), HostIdentity("shop", "A.1")
    server_files, client_files = (ca.write(tmp_path / each.name, each, "127.0.0.1") for each in (served_host, host))
    services = [
        Service("S", {"Who": identify_peer}, callers=(HostIdentity,)),
        Service("S", {"Else": identify_peer}, callers=(ReplicaIdentity,)),
    ]
    servers, clients = CertificateReloader(server_files), CertificateReloader(client_files)
    async with run_server(*services, transport=world.certified("server", served_host), certificates=servers) as server:
        address, client = await world.address(server), world.certified("client", host)
        channel = client.dial(address, message_bytes=MESSAGE_BYTES, certificates=clients, expects=served_host)
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == b"host shop/b"
        with pytest.raises(StatusError, match="identifies host shop/b; required role: replica") as rejected:
            await channel.unary("/S/Else", b"", timeout_ms=LONG_TIMEOUT_MS)
        assert rejected.value.code == Code.PERMISSION_DENIED
        await channel.close()
        for expected in (ANY_REPLICA, HostIdentity("shop", "a.1"), HostIdentity("shop.A", "1")):
            channel = client.dial(address, message_bytes=MESSAGE_BYTES, certificates=clients, expects=expected)
            await _assert_cannot_connect(channel)
        await _assert_cannot_connect(world.client.dial(address, message_bytes=MESSAGE_BYTES))


@pytest.mark.slow
async def test_intermediate_cas_are_accepted(tmp_path: Path) -> None:
    """Certificates from an intermediate CA must be accepted, because Dapr and many corporate PKIs issue them."""
    root_ca, host = CertificateAuthority(), HostIdentity("shop", "b")
    intermediate = CertificateAuthority(issuer=root_ca)
    servers, clients = (
        CertificateReloader(intermediate.write(tmp_path / name, each))
        for name, each in (("r1", replica_identity("r1")), ("b", host))
    )
    service = Service("S", {"Who": identify_peer}, callers=(HostIdentity,))
    async with run_server(service, certificates=servers) as server:
        address = f"127.0.0.1:{server.port}"
        channel = GrpcTransport().dial(address, message_bytes=MESSAGE_BYTES, certificates=clients)
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == b"host shop/b"
        await channel.close()


async def test_the_ca_of_a_cluster_need_not_be_a_root(tmp_path: Path) -> None:
    root = CertificateAuthority()
    ours, theirs = CertificateAuthority(issuer=root), CertificateAuthority(issuer=root)

    def certificates(
        name: str, ca: CertificateAuthority, identity: HostIdentity | ReplicaIdentity
    ) -> CertificateReloader:
        files = ca.write(tmp_path / name, identity)
        files.ca.write_bytes(ours.own_pem)
        return CertificateReloader(files)

    service, host = Service("S", {"Who": identify_peer}, callers=(HostIdentity,)), HostIdentity("shop", "b")
    async with run_server(service, certificates=certificates("r1", ours, replica_identity("r1"))) as server:
        dial = partial(GrpcTransport().dial, f"127.0.0.1:{server.port}", message_bytes=MESSAGE_BYTES)
        channel = dial(certificates=certificates("b", ours, host))
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == b"host shop/b"
        await channel.close()
        await _assert_cannot_connect(dial(certificates=certificates("eve", theirs, host)))


class _Unreadable(CertificateAuthority):
    """A CA whose certificates have a malformed extension that OpenSSL ignores."""

    def _builder(self, *args: Any, **kwargs: Any) -> x509.CertificateBuilder:
        nonsense = x509.UnrecognizedExtension(ExtensionOID.AUTHORITY_INFORMATION_ACCESS, b"nonsense")
        return super()._builder(*args, **kwargs).add_extension(nonsense, critical=False)


async def test_servers_with_an_unverifiable_identity_are_not_called(tmp_path: Path) -> None:
    """An unparsable certificate and an invalid host name both raise StatusError."""
    certificates = CertificateReloader(_Unreadable().write(tmp_path, replica_identity("r1")))
    async with run_server(Service("S", {"Who": identify_peer}), certificates=certificates) as server:
        for address, reason in (
            (f"127.0.0.1:{server.port}", "its certificate has an extension that cannot be read"),
            ("a..b:1", "invalid host name"),
        ):
            channel = GrpcTransport().dial(address, message_bytes=MESSAGE_BYTES, certificates=certificates)
            with pytest.raises(StatusError, match=reason):
                await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS)
            await _assert_cannot_connect(channel)


async def _assert_cannot_connect(channel: Channel) -> None:
    with pytest.raises(StatusError) as rejected:
        await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS)
    assert (rejected.value.code, rejected.value.sent) == (Code.UNAVAILABLE, False)
    await channel.close()


async def test_a_client_without_a_certificate_has_no_identity(world: World) -> None:
    async with serving(world, unary={"Who": identify_peer}) as channel:
        assert await channel.unary("/S/Who", b"", timeout_ms=LONG_TIMEOUT_MS) == b"None"
