"""Follows the tutorial on shards, and tests the counter's lease clients against a scripted agent.

tests/faults/test_smoke.py runs the three counters together under faults.
"""

import asyncio
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from attrs import Factory, define

from harness.cluster.agents import COUNTER, ServiceProcess
from harness.cluster.processes import DEADLINE_S, HOST, PortLease, Process, kill_all, wait_until
from harness.cluster.programs import find_program, suggest_package
from harness.tools.docs import GUIDE

pytestmark = [pytest.mark.slow, pytest.mark.process]
FENCE = str(2**63 - 1)


@pytest.fixture
def started() -> Iterator[tuple[list[int], list[Process]]]:
    lease, processes = PortLease(6), list[Process]()
    yield lease.ports, processes
    kill_all(processes)
    lease.release()


async def run_shell(line: str) -> str:
    process = await asyncio.create_subprocess_shell(line, stdout=asyncio.subprocess.PIPE)
    return (await process.communicate())[0].decode()


async def run_until_answered(line: str) -> str:
    """Repeat a request until it reaches the owner. A service's list of owners can lag behind the leases."""
    outputs = list[str]()

    async def is_answered() -> bool:
        outputs.append(await run_shell(line))
        return outputs[-1].startswith("{")

    await wait_until(is_answered, what=f"{line} reaches the owner")
    return outputs[-1]


async def test_tutorial_works_as_printed(started: tuple[list[int], list[Process]], tmp_path: Path) -> None:
    (ports, processes), page = started, (GUIDE / "first-shards.md").read_text()
    curl = find_program("curl", suggest_package("curl"))
    for quoted, port in zip((7001, 7002, 7003, 7100), ports, strict=False):
        page = page.replace(f":{quoted}", f":{port}")
    page = page.replace("\ncallboard dev\n", f"\ncallboard dev --port {ports[4]} --console-port {ports[5]}\n")
    environment = {"PATH": str(Path(sys.executable).parent), "XDG_STATE_HOME": str(tmp_path)}
    environment |= {"CALLBOARD_ADDRESS": f"{HOST}:{ports[4]}", "STORE_ADDRESS": f"{HOST}:{ports[3]}"}
    shutil.copytree(COUNTER, tmp_path / "counter")
    _installation, *blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    for number, line in enumerate("".join(blocks).splitlines()):
        command = ["/usr/bin/env", f"--chdir={tmp_path / 'counter'}", *shlex.split(line)]
        processes.append(Process(line, command, tmp_path / f"{number}.log", environment))
        processes[-1].start()

    async def wait_for_even_shares(services: int) -> list[int]:
        """Take the time that a reader would, and return the ports of the services."""
        serving: list[int] = []

        async def are_even() -> bool:
            probes = (f"{curl} -sf --noproxy '*' '{HOST}:{port}/probe/[0-11]'" for port in ports[:3])
            counts = [len((await run_shell(each)).split()) for each in probes]
            serving[:] = [port for port, count in zip(ports, counts, strict=False) if count == 12 // services]
            return len(serving) == services

        await wait_until(are_even, what=f"{services} services share the shards")
        return serving

    actual: dict[str, str] = {}  # for each fence and process id on the page
    serving = await wait_for_even_shares(3)
    for line, quoted in re.findall(r"^\$ (.*)\n((?:(?!\$ |```).*\n)*)", page, re.MULTILINE):
        local = re.sub(r"(?<=kill -9 )\d+|(?<=fence=)\d+", lambda found: actual[found[0]], line)
        if ports[2] not in serving:  # "ask a service that still runs"
            local = local.replace(f":{ports[2]}/", f":{serving[0]}/")
        local = local.replace("curl", f"{curl} -s --noproxy '*'")
        if quoted.startswith("{"):
            expected, reply = json.loads(quoted), json.loads(await run_until_answered(local))
            for name in ("fence", "pid"):
                value = str(reply.pop(name))
                assert actual.setdefault(str(expected.pop(name)), value) == value
            assert reply == expected
        else:
            assert (await run_shell(local)).strip() == quoted.strip()
        if line.startswith("kill"):
            serving = await wait_for_even_shares(2)
    assert len(set(actual.values())) == len(actual) == 4, "the second owner has another fence and process id"


@define
class ScriptedAgent:
    """Lets a test answer each poll, and probe the service."""

    http: aiohttp.ClientSession
    service: Process
    port: int
    polls: asyncio.Queue[tuple[dict[str, Any], asyncio.Future[web.Response]]] = Factory(asyncio.Queue)

    async def serve(self, request: web.Request) -> web.Response:
        reply = asyncio.get_running_loop().create_future()
        self.polls.put_nowait((await request.json(), reply))
        return await reply

    async def answer(self, shards: dict[int, str], *, valid_ms: int = 600_000, status: int = 200) -> dict[str, Any]:
        """Answer a poll, wait until the service has read the reply, and return its next poll."""
        while (reply := (await asyncio.wait_for(self.polls.get(), DEADLINE_S))[1]).cancelled():
            pass  # on a busy machine, the service has given up on this poll
        body = {"token": f"t{status}", "shards": shards, "release": {}, "valid_ms": valid_ms, "left": False}
        reply.set_result(web.json_response(body, status=status))
        self.polls.put_nowait(following := await asyncio.wait_for(self.polls.get(), DEADLINE_S))
        return following[0]

    async def probe(self, path: str) -> str:
        async with self.http.get(f"http://{HOST}:{self.port}/probe/{path}") as response:
            return (await response.text()).strip() if response.ok else ""


@pytest.fixture(params=["python counter.py", "go run .", "node counter.mjs"])
async def agent(
    request: pytest.FixtureRequest, started: tuple[list[int], list[Process]], tmp_path: Path
) -> AsyncIterator[ScriptedAgent]:
    (ports, processes), (name, *words) = started, request.param.split()
    program = sys.executable if name == "python" else find_program(name, "install its latest release")
    environment = os.environ | {"CALLBOARD_AGENT": f"http://{HOST}:{ports[0]}", "PORT": str(ports[1])}
    command = ["/usr/bin/env", f"--chdir={COUNTER}", program, *words]
    processes.append(service := ServiceProcess(name, command, tmp_path / "log", environment))
    async with aiohttp.ClientSession() as http:
        scripted, application = ScriptedAgent(http, service, ports[1]), web.Application()
        application.router.add_post("/v1/lease", scripted.serve)
        runner = web.AppRunner(application, shutdown_timeout=0.01, handler_cancellation=True)
        await runner.setup()
        await web.TCPSite(runner, HOST, ports[0]).start()
        service.start()
        yield scripted
        service.kill()
        await runner.cleanup()


async def test_lease_client_follows_the_contract(agent: ScriptedAgent) -> None:
    assert await agent.answer({3: FENCE}) == {"token": "t200", "holding": [3], "leaving": False}
    assert [await agent.probe(shard) for shard in "34"] == [FENCE, ""]

    assert await agent.answer({}, status=503) == {"token": "t200", "holding": [3], "leaving": False}
    assert await agent.probe("3") == FENCE, "an error changes nothing"

    await agent.answer({3: FENCE}, valid_ms=0)
    assert await agent.probe("3") == "", "the deadline has passed"

    async def holds_during_a_request() -> bool:
        await agent.answer({3: FENCE})
        running = asyncio.ensure_future(agent.probe("3?hold_ms=1000"))
        await asyncio.sleep(0.1)
        holding = (await agent.answer({}))["holding"]
        assert await agent.probe("3") == "", "no new request starts"
        return await running == FENCE and holding == [3]  # on a busy machine, the request can miss the release

    await wait_until(holds_during_a_request, deadline_s=30, what="a shard is held while its request runs")

    async def has_released() -> bool:
        return (await agent.answer({}))["holding"] == []

    await wait_until(has_released, what="the shard is released after its request")
