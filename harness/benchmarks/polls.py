"""Measure what an agent's two long polls cost, with few and many shards, routers and agents.

One agent is a real process, beside one real replica. Its service, its routers and the other agents run in this process.
The other agents speak the real protocol, but have no service.

"Idle" is the agent's share of a core while nothing moves. "Poll" is the median time of a lease poll that needs no wait.
Then further agents join, one at a time. "Routers" is the median time from such a join until the last router has read
the new owners, and "CPU" is what the join costs the agent.
"""

import asyncio
import itertools
import logging
import statistics
import sys
import time
import zlib
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack

import aiohttp
import click
import msgspec
from attrs import astuple, define, field, frozen
from rich.console import Console

from callboard.core.state.shards import SHARD_TYPE, SHARDS_MAX
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.versions import Policy
from callboard.placement.driver import HostRunner
from callboard.system import System
from callboard.util.portability import raise_descriptor_limit
from harness.benchmarks.hosts import JOIN_CONCURRENCY, share_table_work
from harness.cluster.load_client import LoadTransport
from harness.cluster.no_actors import NoActors
from harness.cluster.processes import CALLBOARD, HOST, Cluster, PortLease, Process, wait_until
from harness.tools.documents import make_terminal_table

NAMESPACE = "bench"
POLLS = 50
JOINS = 5
SETTLE_S = 1.0


@frozen
class Size:
    """The numbers of shards and agents in the namespace, and of routers at the measured agent."""

    shards: int
    agents: int
    routers: int


SIZES = tuple(itertools.starmap(Size, itertools.product((12, SHARDS_MAX), (4, 300), (1, 1000))))


class _Version(msgspec.Struct):
    version: str


@define(eq=False)
class Clients:
    """The measured agent's service and routers."""

    session: aiohttp.ClientSession
    token: str = ""
    holding: list[int] = field(factory=list)
    versions: dict[int, str] = field(factory=dict)
    read_s: float = 0
    """When a router last got a new version."""

    async def poll(self, token: str) -> str:
        """Send one lease poll, and return the reply's token."""
        body = msgspec.json.encode({"token": token, "holding": self.holding})
        async with self.session.post("/v1/lease", data=body, raise_for_status=True) as response:
            reply = msgspec.json.decode(await response.read())
        self.holding = list(map(int, reply["shards"]))
        return str(reply["token"])

    async def serve(self) -> None:
        """Poll forever."""
        while True:
            self.token = await self.poll(self.token)

    async def time_polls(self) -> float:
        """Return the median seconds of a poll that repeats an old token, which the agent answers without waiting."""
        times_s, old = [], self.token
        self.token = await self.poll(old)
        for _ in range(POLLS):
            began_s = time.perf_counter()
            self.token = await self.poll(old)
            times_s.append(time.perf_counter() - began_s)
        return statistics.median(times_s)

    async def route(self, number: int) -> None:
        """Follow the owners forever. Real routers have their own CPUs, so this one decodes only the version."""
        while True:
            after = {"after": self.versions.get(number, "")}
            async with self.session.get("/v1/owners", params=after, auto_decompress=False) as response:
                body = await response.read()
            if response.ok:
                body = zlib.decompressobj(wbits=31).decompress(body, 100)  # the start of a gzip stream
                version = msgspec.json.decode(body[: body.index(b",")] + b"}", type=_Version).version
                if version != self.versions.get(number):
                    self.versions[number], self.read_s = version, time.perf_counter()


async def measure(size: Size, seconds: float) -> list[str]:
    """Return the cells of one row. `seconds` is for how long the agent is left idle."""
    ports, numbers, system = PortLease(1), itertools.count(), System(transport=LoadTransport(Counter()))
    async with AsyncExitStack() as stack:
        stack.callback(ports.release)
        cluster = await stack.enter_async_context(Cluster(1))
        listen = f"{HOST}:{ports.ports[0]}"
        options = ["--namespace", NAMESPACE, "--shards", str(size.shards), "--advertise", "10.0.0.1:7000"]
        options += ["--address", cluster.addresses[0], "--listen", listen]
        agent = Process("agent", [sys.executable, "-m", *CALLBOARD, "agent", *options], cluster.directory / "agent.log")
        agent.start()
        stack.callback(agent.kill)
        await wait_until(lambda: "listening" in agent.log_tail(), what="the agent listens")
        session = aiohttp.ClientSession(f"http://{listen}", connector=aiohttp.TCPConnector(limit=0))
        clients = Clients(await stack.enter_async_context(session))

        async def join() -> HostRunner:
            host, name = NoActors(), f"kv-{next(numbers)}"
            host.runner = HostRunner(
                cluster=cluster.addresses,
                namespace=NAMESPACE,
                policy=Policy.EXCLUSIVE,
                record=HostRecord(name, f"{name}.kv.svc:7000", (SHARD_TYPE,), process="-", shards=size.shards),
                apply_effect=host.apply_effect,
                system=system,
            )
            stack.push_async_callback(host.runner.stop)
            await host.runner.start()
            return host.runner

        async def time_join() -> tuple[float, float]:
            before, began_s, cpu_s = clients.versions[0], time.perf_counter(), agent.cpu_seconds()
            await join()
            await wait_until(lambda: before not in clients.versions.values(), what="all routers have the new owners")
            took_s = clients.read_s - began_s
            await asyncio.sleep(SETTLE_S)
            return took_s, agent.cpu_seconds() - cpu_s

        serving = asyncio.ensure_future(clients.serve())
        stack.callback(lambda: serving.cancel())  # noqa: PLW0108  # the name is rebound below
        await wait_until(lambda: bool(clients.holding), what="the service has shards")
        for batch in itertools.batched(range(size.agents - 1), JOIN_CONCURRENCY, strict=False):
            await asyncio.gather(*(join() for _ in batch))
        for number in range(size.routers):
            stack.callback(asyncio.ensure_future(clients.route(number)).cancel)
        await wait_until(lambda: len(clients.versions) == size.routers, what="all routers have the owners")
        await asyncio.sleep(SETTLE_S)
        cpu_s = agent.cpu_seconds()
        await asyncio.sleep(seconds)
        idle = (agent.cpu_seconds() - cpu_s) / seconds
        serving.cancel()
        poll_s = await clients.time_polls()
        serving = asyncio.ensure_future(clients.serve())
        routers_s, join_cpu_s = zip(*[await time_join() for _ in range(JOINS)], strict=True)
        return [
            *(f"{count:,}" for count in astuple(size)),
            f"{idle:.1%}",
            f"{agent.memory_bytes() / 1e6:.0f}",
            f"{1000 * poll_s:.1f}",
            f"{1000 * statistics.median(routers_s):.0f}",
            f"{1000 * statistics.mean(join_cpu_s):.0f}",
        ]


@click.command(help=__doc__)
@click.option(
    "--size",
    "sizes",
    type=(click.IntRange(1, SHARDS_MAX), click.IntRange(1), click.IntRange(1)),
    multiple=True,
    metavar="SHARDS AGENTS ROUTERS",
    help="A row to measure.  [default: 12 and 16,384 shards, 4 and 300 agents, 1 and 1,000 routers]",
)
@click.option("--seconds", default=20.0, show_default=True, type=click.FloatRange(0.1), help="Length of the idle time.")
def main(sizes: Sequence[tuple[int, int, int]], seconds: float) -> None:
    """Measure, and print the table."""
    logging.getLogger("callboard.placement").setLevel(logging.ERROR)  # every agent would report the same stall
    raise_descriptor_limit()
    rows = []
    for size in list(itertools.starmap(Size, sizes)) or SIZES:
        click.echo(f"{size.shards:,} shards, {size.agents} agents and {size.routers:,} routers", err=True)
        share_table_work()
        rows.append(asyncio.run(measure(size, seconds)))
    headings = ("shards", "agents", "routers", "idle", "MB", "poll, ms", "routers, ms", "CPU, ms")
    Console().print(make_terminal_table("An agent's long polls", headings, rows, words=0))


if __name__ == "__main__":
    main()
