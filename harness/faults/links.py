"""Links: proxies of a real toxiproxy server between the processes of a run, one for each ordered pair (who dials, who
listens).

What the server cannot do: lose single packets, or a dial. Who dials through a silent link is connected, and hears
nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import requests
import toxiproxy.api
from attrs import frozen
from toxiproxy import Proxy, Toxiproxy

from harness.cluster.processes import HOST, PortLease, Process, wait_until
from harness.cluster.programs import find_program

REPLY_S = 1.5
GREETING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000040000000000")
"""The first bytes of every client of gRPC: the server answers with its settings."""

SESSION = requests.Session()
"""Of the client library, which by itself takes errors of the server for success."""
SESSION.hooks["response"] = [lambda response, **_: response.raise_for_status()]
SESSION.trust_env = False  # a proxy for web pages, named by http_proxy, does not know our addresses
toxiproxy.api.requests = SESSION


@frozen(eq=False)
class Link:
    """One ordered pair: `source` dials the address of the proxy and reaches `target`."""

    source: str
    target: str
    proxy: Proxy

    @property
    def address(self) -> str:
        """The address at which `source` dials `target`."""
        return str(self.proxy.listen)

    def refuse(self) -> None:
        """End open connections and refuse new ones."""
        self.proxy.disable()

    def silence(self) -> None:
        """Let nothing through, of open connections and new ones. All of them end when the link is healed, so that none
        goes on with a hole in its data."""
        for stream in ("upstream", "downstream"):
            self.proxy.add_toxic(type="timeout", stream=stream, attributes={"timeout": 0})

    def end_by_resets(self) -> None:
        """Let connections that begin from now on end with a TCP reset, whoever ends them."""
        # The server looks for this toxic when a connection begins. If the toxic acted on them, they would end at once.
        self.proxy.add_toxic(type="reset_peer", toxicity=0.0)

    def end_connections(self) -> None:
        """End open connections. New ones are welcome."""
        self.proxy.disable()
        self.proxy.enable()

    async def call(self, count_bytes: int = 1) -> bytes:
        """Greet the server behind the link, and return so many bytes of its answer; -1: all until the connection ends.
        Raises ConnectionRefusedError, ConnectionResetError, or TimeoutError if they do not come soon."""
        async with asyncio.timeout(REPLY_S):
            reader, writer = await asyncio.open_connection(*self.address.split(":"))
            try:
                writer.write(GREETING)
                return await reader.read(count_bytes)
            finally:
                writer.transport.abort()

    async def is_responsive(self) -> bool:
        """Return whether the server behind the link answers soon."""
        with suppress(OSError):
            return bool(await self.call())
        return False


async def to_each(links: Iterable[Link], act: Callable[[Link], None]) -> None:
    """Do the same to some links, several at once, while the event loop goes on."""
    await asyncio.gather(*(asyncio.to_thread(act, link) for link in links))


async def heal() -> None:
    """Undo everything on every link. All faults of links are in one lane, so that none undoes another."""
    await asyncio.to_thread(Toxiproxy().reset)


@asynccontextmanager
async def run_proxies(
    directory: Path, upstream: Mapping[tuple[str, str], str]
) -> AsyncIterator[dict[tuple[str, str], Link]]:
    """Run a toxiproxy server with a link for each pair of ends, to the address at which the second one listens. A
    process has one such server at a time: the client library keeps its address in a class."""
    toxiproxy = find_program("toxiproxy-server", "run `harness/setup.sh faults`, or put one into PATH")
    lease = PortLease(1 + len(upstream))  # links keep their ports also while they refuse connections
    port = lease.ports.pop()
    command, log = [toxiproxy, "-host", HOST, "-port", str(port)], directory / "toxiproxy.log"
    server = Process("toxiproxy", command, log, {"LOG_LEVEL": "warn"})
    server.start()
    try:
        api = Toxiproxy()
        api.update_api_consumer(HOST, port)
        await wait_until(lambda: server.pid > 0 and api.running(), what="the toxiproxy server's first answer")
        yield {
            ends: Link(*ends, api.create(address, "-to-".join(ends), f"{HOST}:{lease.ports.pop()}"))
            for ends, address in upstream.items()
        }
    finally:
        SESSION.close()
        server.kill()
        lease.release()
