"""Real hosts of 2.0.0 and of this release exchange messages to pipelined receivers, during an upgrade."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from callboard.host import CallError, Client, Router
from harness.cluster.processes import Cluster, Process, wait_until
from tests.support import pipelined_host
from tests.support.earlier_release import released, version
from tests.support.pipelined_host import Inbox, Outbox

__all__ = ["released", "version"]
pytestmark = [pytest.mark.slow, pytest.mark.process]
BATCH = 40
"""How many messages each pair gets at a time. That is enough for followers."""


def find_actors(client: Client, actor_type: str, prefix: str = "") -> dict[str, str]:
    """Return the id of one actor of each host, by the host's name."""
    names = (f"{prefix} {number}" for number in range(100))
    return {owner.name: name for name in names if (owner := client.owner(actor_type, name))}


async def await_hosts(client: Client, *names: str) -> None:
    def is_done() -> bool:
        return find_actors(client, "Inbox").keys() == find_actors(client, "Outbox").keys() == set(names)

    await wait_until(is_done, what=f"{names} own the actors")


@asynccontextmanager
async def exchanging(client: Client, prefix: str) -> AsyncIterator[None]:
    """Have a sender on each host send to a receiver on each host, from before the block until after it."""
    inboxes, outboxes = (list(find_actors(client, each, prefix).values()) for each in ("Inbox", "Outbox"))
    delivered, last = 0, sys.maxsize

    async def deliver_batch() -> bool:
        """Return whether the next batch has arrived. Repeating this sends nothing twice."""
        with suppress(CallError):
            for name in outboxes:
                await client.actor(Outbox, name).send(inboxes, delivered + BATCH)
            found = [await client.actor(Inbox, name).read() for name in inboxes]
            counts = [each.get(name, 0) for each in found for name in outboxes]
            assert min(counts) >= delivered, "a message was lost, repeated or reordered"
            return set(counts) == {delivered + BATCH}
        return False

    async def keep_sending() -> None:
        nonlocal delivered
        while delivered < last:
            await wait_until(deliver_batch, what="a batch arrives")
            delivered += BATCH

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(keep_sending())
        await wait_until(lambda: delivered > 0, what="messages arrive")
        yield
        last = delivered + 2 * BATCH


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
@pytest.mark.parametrize("version", ["2.0.0"], indirect=True)
async def test_mixed_releases_lose_repeat_and_reorder_no_message(
    kind: str, released: dict[str, str], request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    place = tmp_path / "state.db" if kind == "sqlite" else request.getfixturevalue("database_server").new_database()
    async with AsyncExitStack() as stack:
        addresses = ",".join((await stack.enter_async_context(Cluster(replicas=1, environment=released))).addresses)
        client = (await stack.enter_async_context(Router(cluster=addresses))).client
        command = [sys.executable, "-m", pipelined_host.__name__]
        first, second = (
            Process(name, [*command, name, addresses, str(place)], tmp_path / name, released)
            for name in ("first", "second")
        )
        for host in (second, first):
            stack.callback(host.kill)
            host.start()
            await await_hosts(client, "second", host.name)
        # The first step migrates the store under the old host. The second moves the receivers of followers to that one.
        for step, (host, other) in enumerate([(first, second), (first, second), (second, first)]):
            async with exchanging(client, f"step {step}"):
                await host.stop()
                await await_hosts(client, other.name)
                host.environment = {}
                host.start()
                await await_hosts(client, "first", "second")
