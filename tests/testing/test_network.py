"""Tests simulated network faults. tests/transport/test_contract.py covers the general transport contract."""

import asyncio
from random import Random

import pytest

from callboard.testing.network import WINDOW_BYTES, Network
from callboard.testing.virtual_time import START_S, Process
from callboard.transport import OK, Channel, Code, Server, ServerCall, ServerLimits, Service, Status, StatusError

pytestmark = pytest.mark.virtual_time

HOUR_S = 3600
LIMITS = ServerLimits(message_bytes=1000)


@pytest.fixture
def network() -> Network:
    return Network(Random(1), latency_ms=(1, 1))


async def echo(message: bytes, _call: ServerCall) -> bytes:
    return message


async def echo_all(call: ServerCall) -> Status:
    while (message := await call.read()) is not None:
        await call.write(message)
    return OK


async def serve(network: Network, node: str, port: int = 80, limits: ServerLimits = LIMITS) -> Server:
    services = [Service("S", {"Echo": echo}, {"EchoAll": echo_all})]
    server = network.transport(node).bind(node, port, services, limits, flag="--port")
    await server.start()
    return server


def dial(network: Network, client: str, server: str) -> Channel:
    return network.transport(client).dial(f"{server}:80", message_bytes=1000)


async def call(channel: Channel, message: bytes = b"", timeout_ms: int = 60_000) -> bytes:
    return await channel.unary("/S/Echo", message, timeout_ms=timeout_ms)


def now_s() -> float:
    return asyncio.get_running_loop().time() - START_S


# -- latency -------------------------------------------------------------------------------------------------------


async def test_a_message_takes_the_latency_of_its_link(network: Network) -> None:
    await serve(network, "r1")
    near, far = dial(network, "h1", "r1"), dial(network, "h2", "r1")
    network.set_latency("r1", "h2", (100, 100))
    taken_s = []
    for channel in near, far:
        await call(channel)  # connects
        began_s = now_s()
        await call(channel)
        taken_s.append(round(now_s() - began_s, 6))
    network.set_latency("h2", "r1", (5, 5))
    began_s = now_s()
    await call(far)
    assert [*taken_s, round(now_s() - began_s, 6)] == [0.002, 0.2, 0.01]


async def test_no_message_overtakes_another() -> None:
    network = Network(Random(1), latency_ms=(1, 1000))
    await serve(network, "r1")
    stream = dial(network, "h1", "r1").stream("/S/EchoAll")
    sent = [bytes([number]) for number in range(50)]
    for message in sent:
        await stream.write(message)
    assert [await stream.read() for _ in sent] == sent


# -- resets and failures -------------------------------------------------------------------------------------------


async def test_a_partitioned_peer_does_not_notice_a_process_exit(network: Network) -> None:
    await serve(network, "r1")
    stream = dial(network, "h1", "r1").stream("/S/EchoAll")
    await stream.write(b"1")
    assert await stream.read() == b"1"
    network.cut("h1", "r1")
    network.fail("r1")
    reading = asyncio.ensure_future(stream.read())
    await asyncio.sleep(HOUR_S)
    assert not reading.done()
    network.heal_all()
    with pytest.raises(StatusError) as ended:
        await reading
    assert ended.value.code == Code.UNAVAILABLE


# -- processes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("frozen", ["r1", "h1"])
async def test_messages_to_a_frozen_process_are_queued(network: Network, frozen: str) -> None:
    processes = {"r1": Process("r1"), "h1": Process("h1")}
    await processes["r1"].start(serve(network, "r1", limits=ServerLimits(1000, keepalive_ms=10 * HOUR_S * 1000)))
    replies = []

    async def ask() -> None:
        stream = dial(network, "h1", "r1").stream("/S/EchoAll")
        for message in b"1", b"2":
            await stream.write(message)
        replies.extend([(await stream.read(), now_s()), (await stream.read(), now_s())])

    asking = processes["h1"].start(ask())
    await asyncio.sleep(0.0025)  # connected, and the messages are in flight
    processes[frozen].freeze()
    await asyncio.sleep(HOUR_S)
    assert not replies
    processes[frozen].thaw()
    await asking
    assert [reply for reply, _ in replies] == [b"1", b"2"]
    assert all(HOUR_S < when_s < HOUR_S + 1 for _, when_s in replies)


async def test_a_writer_waits_each_time_that_its_reader_pauses(network: Network) -> None:
    written = 0

    async def write_forever(call: ServerCall) -> Status:
        nonlocal written
        while True:
            await call.write(bytes(1000))
            written += 1

    server = network.transport("a").bind("a", 80, [Service("S", streams={"Say": write_forever})], LIMITS, flag="--port")
    await server.start()
    stream = dial(network, "client", "a").stream("/S/Say")
    for read in range(1, 401):
        await stream.read()
        if read % 100 == 0:
            await asyncio.sleep(1)
            assert written <= read + WINDOW_BYTES / 1000
    stream.close()
    await server.stop(0)
