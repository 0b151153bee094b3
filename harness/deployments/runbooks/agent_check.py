"""Starts an agent against the rehearsal's cluster, before and after that has the feature level for shards."""

import asyncio
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from callboard.core.state.feature_levels import SHARDS_LEVEL
from harness.cluster.processes import CALLBOARD, HOST, PortLease, Process, ProcessError, wait_until

NAMESPACE = "kv"
SHARDS = 5
REMEDY = f"--feature-level {SHARDS_LEVEL}"


async def expect_refusal(addresses: Sequence[str], directory: Path) -> None:
    """Raise ProcessError unless an agent exits without a shard, and names the remedy."""
    async with _run_agent(addresses, directory / "refused-agent.log") as (agent, held):
        code = await agent.wait_exit()
        if not code or held or REMEDY not in " ".join(agent.log_path.read_text().split()):
            raise ProcessError(f"the agent should fail and name {REMEDY}, but exited with {code}\n{agent.log_tail()}")


async def expect_shards(addresses: Sequence[str], directory: Path) -> None:
    """Raise ProcessError or TimeoutError unless an agent's service gets all shards, and the agent then leaves."""
    async with _run_agent(addresses, directory / "agent.log") as (agent, held):
        await wait_until(lambda: bool(agent.pid) and len(held) == SHARDS, what="the agent lends all shards")
        if code := await agent.stop():
            raise ProcessError(f"the agent exited with {code}\n{agent.log_tail()}")


@asynccontextmanager
async def _run_agent(addresses: Sequence[str], log_path: Path) -> AsyncIterator[tuple[Process, set[str]]]:
    """Yield an agent, and the shards of the service that polls it."""
    lease, held = PortLease(2), set[str]()
    listen, advertise = (f"{HOST}:{port}" for port in lease.ports)
    flags = (f"--namespace={NAMESPACE}", f"--shards={SHARDS}", f"--listen={listen}", f"--advertise={advertise}")
    command = (sys.executable, "-m", *CALLBOARD, "agent", *flags)
    agent = Process("agent", command, log_path, {"CALLBOARD_ADDRESS": ",".join(addresses)})
    polling = asyncio.ensure_future(_poll(f"http://{listen}/v1/lease", held))
    try:
        agent.start()
        yield agent, held
    finally:
        polling.cancel()
        agent.kill()
        lease.release()
        await asyncio.wait([polling])


async def _poll(url: str, held: set[str]) -> None:
    request: dict[str, Any] = {"token": "", "holding": []}
    while True:
        with suppress(aiohttp.ClientError):  # the agent is not ready yet
            async with aiohttp.request("POST", url, json=request, raise_for_status=True) as response:
                reply = await response.json()
            held.clear()
            held.update(reply["shards"])
            request = {"token": reply["token"], "holding": sorted(map(int, held))}
        await asyncio.sleep(0.1)
