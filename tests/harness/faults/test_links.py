"""Tests link faults through a real toxiproxy server."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from harness.cluster.processes import HOST
from harness.faults.links import DOWNSTREAM, FOREVER_MS, UPSTREAM, Link, heal, run_proxies

pytestmark = pytest.mark.process


@pytest.fixture
async def link(tmp_path: Path) -> AsyncIterator[Link]:
    """Provide a proxied link to an echo server."""

    async def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError), closing(writer):
            while data := await reader.read(100):
                writer.write(data)

    async with await asyncio.start_server(reply, HOST, 0) as server:
        address = f"{HOST}:{server.sockets[0].getsockname()[1]}"
        async with run_proxies(tmp_path, {("a", "b"): address}) as links:
            yield links["a", "b"]


async def test_a_silent_link_lets_nothing_through_until_it_is_healed(link: Link) -> None:
    reader, writer = await asyncio.open_connection(*link.address.split(":"))
    writer.write(b"1")
    assert await reader.read(1) == b"1"
    link.silence()
    writer.write(b"2")
    assert not await link.is_responsive()
    await heal()
    assert await reader.read() == b"", "a connection that lost data must be closed"
    writer.close()
    assert await link.is_responsive()


async def test_connections_are_refused_until_the_link_is_healed(link: Link) -> None:
    assert await link.is_responsive()
    link.refuse()
    with pytest.raises(ConnectionRefusedError):
        await link.call()
    await heal()
    assert await link.is_responsive()


async def test_link_can_reset_connections_and_accept_new_ones(link: Link) -> None:
    link.end_by_resets()
    reader, writer = await asyncio.open_connection(*link.address.split(":"))
    writer.write(b"1")
    assert await reader.read(1) == b"1"
    link.end_connections()
    with pytest.raises(ConnectionResetError):
        await reader.read(1)
    writer.close()
    assert await link.is_responsive(), "new connections must succeed"


@pytest.mark.parametrize("stream", [UPSTREAM, DOWNSTREAM])
async def test_black_hole_delays_close_until_healed(stream: str, tmp_path: Path) -> None:
    accepted = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    async with (
        await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), HOST, 0) as server,
        run_proxies(tmp_path, {("a", "b"): f"{HOST}:{server.sockets[0].getsockname()[1]}"}) as links,
    ):
        ends = [await asyncio.open_connection(*links["a", "b"].address.split(":")), await accepted.get()]
        (muted_reader, muted), (reader, writer) = ends if stream == UPSTREAM else reversed(ends)
        links["a", "b"].silence([stream])
        writer.write(b"1")
        assert await muted_reader.read(1) == b"1", "the other direction works"
        muted.write(b"2")
        muted.close()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(1), 0.5)
        await heal()
        assert await reader.read() == b""
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "degrade",
    [lambda link: link.delay(FOREVER_MS, 1000), lambda link: link.throttle(1), lambda link: link.slice(3)],
    ids=["latency", "bandwidth", "slicer"],
)
async def test_a_degraded_link_delivers_everything_after_the_heal(link: Link, degrade: Callable[[Link], None]) -> None:
    sent = bytes(range(256)) * 100
    degrade(link)
    reader, writer = await asyncio.open_connection(*link.address.split(":"))
    _, abandoned = await asyncio.open_connection(*link.address.split(":"))
    for each in (writer, abandoned):
        each.write(sent)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.readexactly(len(sent)), 0.3)
    abandoned.transport.abort()
    await heal()
    assert await reader.readexactly(len(sent)) == sent
    writer.close()
