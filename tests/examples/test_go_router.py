"""Tests the Go router, which shares no code with callboard and so verifies spec/protocol.md independently."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from callboard.host import Router
from harness.cluster.hosts import demo_host
from harness.cluster.processes import DEADLINE_S, REPOSITORY, Cluster, PortLease, kill_all, wait_until
from harness.cluster.programs import find_program
from harness.demo.host import NAMESPACE

pytestmark = pytest.mark.slow

SOURCE = "impl/examples/go-router"
ACTORS = [f"actor-{number}" for number in range(28)] + ["zoë", "名前"]


def build_and_test(directory: Path) -> Path:
    """Follow the example's README in a copy, check the vectors, and return the binary."""
    go = find_program("go", "install Go 1.27 or newer")
    for path in (SOURCE, "spec/protos"):
        shutil.copytree(REPOSITORY / path, directory / path, ignore=shutil.ignore_patterns("gen", "go-router"))
    shutil.copy(REPOSITORY / "spec/vectors.json", directory / "spec")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    for command in (["generate"], ["test", "-vet=off"], ["build"]):  # vet would also analyze gRPC and all that it uses
        subprocess.run([go, *command], cwd=directory / SOURCE, env=environment | {"CGO_ENABLED": "0"}, check=True)
    return directory / SOURCE / "go-router"


class Caller:
    """Increments counters through the Go router, and checks that each call runs exactly once."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.counts: dict[str, int] = defaultdict(int)

    async def call(self, actor_id: str, added: str = "t", **key: str) -> dict[str, Any]:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        call = {"type": "Counter", "id": actor_id, "method": "add", "arguments": {"token": added}, **key}
        self.process.stdin.write(json.dumps(call).encode() + b"\n")
        reply: dict[str, Any] = json.loads(await self.process.stdout.readline())
        return reply

    async def add(self, actor_id: str, **key: str) -> dict[str, Any]:
        reply = await self.call(actor_id, **key)
        self.counts[actor_id] += 1
        assert reply.get("result") == self.counts[actor_id], reply
        return reply

    async def call_until_settled(self, reference: Router, hosts: int) -> None:
        """Keep calling until the router has the newest table, and sends every call straight to its owner."""

        async def is_settled() -> bool:
            replies = [await self.add(each) for each in ACTORS]
            view = reference._watch.view
            if view is None or len(view.hosts) != hosts:
                return False
            owners = [reference.client.owner("Counter", each) for each in ACTORS]
            expected = [(owner and owner.name, 1, view.version) for owner in owners]
            return len(set(owners)) == hosts and expected == [(r["host"], r["attempts"], r["version"]) for r in replies]

        await wait_until(is_settled, what=f"calls reach each of {hosts} hosts at the first attempt")


async def call_through_join_and_crash(binary: Path, directory: Path) -> None:
    async with AsyncExitStack() as stack:
        # With a long lease, a busy machine cannot make the outcome of a call unknown.
        timeouts = ["--lease=2m", "--failure-timeout=3m"]
        cluster = await stack.enter_async_context(Cluster(3, directory=directory, flags=timeouts))
        lease = PortLease(3)
        stack.callback(lease.release)
        addresses = ",".join(cluster.addresses)
        hosts = [demo_host(f"host-{n}", port, addresses, directory) for n, port in enumerate(lease.ports, 1)]
        stack.callback(kill_all, hosts)
        hosts[0].start()
        reference = await stack.enter_async_context(Router(cluster=addresses, namespace=NAMESPACE))
        await wait_until(lambda: reference._watch.view is not None, what="the namespace exists")

        # The router dials the first address, so the crash breaks its watch.
        leader = await cluster.leader()
        leader_first = ",".join(sorted(cluster.addresses, key=lambda each: each != leader.address))
        flags = ["-cluster", leader_first, "-namespace", NAMESPACE, "-timeout", f"{DEADLINE_S}s"]
        process = await asyncio.create_subprocess_exec(binary, *flags, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        stack.push_async_callback(process.communicate)
        assert process.stdin is not None
        stack.callback(process.stdin.close)
        caller = Caller(process)
        await caller.call_until_settled(reference, hosts=1)
        answers = {each: (await caller.add(each, key="k"))["result"] for each in ACTORS}

        hosts[1].start()
        await caller.call_until_settled(reference, hosts=2)

        (await cluster.leader()).kill()  # an election may have happened since the router started
        hosts[2].start()  # only a new leader can announce this host
        await caller.call_until_settled(reference, hosts=3)

        # Most actors have moved since they answered the key.
        assert {each: (await caller.call(each, key="k"))["result"] for each in ACTORS} == answers
        assert "other arguments" in (await caller.call(ACTORS[0], "another token", key="k"))["error"]
    assert process.returncode == 0


async def test_go_router_calls_actors_through_host_joins_and_leader_crash(tmp_path: Path) -> None:
    binary = await asyncio.to_thread(build_and_test, tmp_path / "source")
    await call_through_join_and_crash(binary, tmp_path)
