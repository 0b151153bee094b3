"""The shards in the archives from 4.0.0 on: their number, their owners' history, a loan and their fences."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from operator import itemgetter
from pathlib import Path
from typing import Any

import aiohttp

from harness.cluster.agents import NAMESPACE, AgentProcess
from harness.cluster.processes import HOST, PortLease, ServerProcess, run_command, wait_until

SHARDS = 4


@asynccontextmanager
async def hold_shards(replica: ServerProcess, name: str) -> AsyncIterator[tuple[AgentProcess, dict[str, str]]]:
    """Run an agent and poll it. Yields it with the fence of each shard that it has, and kills it afterwards."""

    async def poll() -> None:
        token = ""
        async with aiohttp.ClientSession(f"http://{listen}", raise_for_status=True) as session:
            while True:
                with suppress(aiohttp.ClientError):
                    async with session.post("/v1/lease", json={"token": token, "holding": [*map(int, fences)]}) as sent:
                        reply = await sent.json()
                    token = reply["token"]
                    fences.clear()
                    fences.update(reply["shards"])
                await asyncio.sleep(0.05)

    lease, fences = PortLease(1), dict[str, str]()
    listen = f"{HOST}:{lease.ports[0]}"
    options = {"shards": SHARDS, "advertise": f"{name}:7000", "listen": listen, "address": replica.address}
    agent = AgentProcess(name, replica.log_path.parent, options, {})
    agent.start()
    polling = asyncio.create_task(poll())
    try:
        yield agent, fences
    finally:
        polling.cancel()
        await asyncio.wait([polling])
        agent.kill()
        lease.release()


async def list_owners(replica: ServerProcess) -> dict[str, Any]:
    options = (f"--namespace={NAMESPACE}", f"--address={replica.address}", "--output=json")
    listed = await run_command("owners", "--history", *options)
    assert listed.returncode == 0, listed.stderr
    return json.loads(listed.stdout)


@asynccontextmanager
async def lend_shards(replica: ServerProcess, record: Path) -> AsyncIterator[None]:
    """Let two agents share the shards. After the body, one leaves, and the other dies as a member.

    The last fences and the history go to `record`, for the checks below.
    """
    async with hold_shards(replica, "stays") as (_, first), hold_shards(replica, "leaves") as (leaving, second):
        await wait_until(lambda: len(first) == len(second) == SHARDS // 2, what="the agents share the shards")
        yield
        await leaving.stop()
        await wait_until(lambda: len(first) == SHARDS, what="one agent has all shards")
    text = json.dumps({"fences": first, "owners": await list_owners(replica)}, indent=0)
    await asyncio.to_thread(record.write_text, text)


async def check_history(replica: ServerProcess, record: dict[str, Any]) -> None:
    """The history may have grown meanwhile, because the last owner's agent does not return."""
    describe = itemgetter("id", "host", "fence", "since_s", "cause", "former_host")
    stored = set(map(describe, record["owners"]["owners"]))
    assert len(stored) > SHARDS
    assert stored <= set(map(describe, (await list_owners(replica))["owners"]))


async def check_fences_rise(replica: ServerProcess, record: dict[str, Any]) -> None:
    async with hold_shards(replica, "later") as (_, fences):
        await wait_until(lambda: len(fences) == SHARDS, what="a new agent has all shards")
        assert all(int(fences[shard]) > int(fence) for shard, fence in record["fences"].items()), fences
