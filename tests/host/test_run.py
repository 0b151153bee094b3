"""`callboard.host.run` runs a program on the same event loop as its tests."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import uvloop

from callboard.host import run
from callboard.testing import ActorTestCluster
from harness.cluster.processes import DEADLINE_S
from tests.support.cart import Cart
from tests.support.replicas import run_replica

PROGRAM = """
import asyncio, os, signal, sys
from callboard.host import *

class Tool(Actor):
    reminded = persistent(bool)

    @method
    async def use(self) -> str:
        await self.context.remind("soon", due_ms=0)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(asyncio.create_subprocess_exec("echo", "child", stdout=asyncio.subprocess.PIPE))
        return (await task.result().communicate())[0].decode().strip()

    @method(read_only=True)
    async def wait(self) -> str:
        while not self.reminded:
            await self.context.wait_for_change()
        return "reminded"

    async def on_reminder(self, name, payload):
        self.reminded = True

async def main():
    calls = CallSettings(timeout_ms=120_000)
    settings = HostSettings(linger_ms=0, leave_timeout_ms=120_000, calls=calls)
    async with Host(listen="127.0.0.1:0", actors=[Tool], store=MemoryStore(), settings=settings) as host:
        serving = asyncio.create_task(host.serve_until_signal())
        async with Router(calls=calls) as router:
            tool = router.client.actor(Tool, "a")
            print(await tool.use(), await tool.wait())
        os.kill(os.getpid(), int(sys.argv[1]))
        await serving
    print("left")

run(main())
"""


def test_subprocesses_behave_as_under_asyncio() -> None:
    """Under uvloop, these options raise, and a child's standard streams are sockets that it cannot open by name."""

    async def start_child() -> bytes:
        child = await asyncio.create_subprocess_exec(
            "cat", "/dev/stdin", stdin=subprocess.PIPE, stdout=subprocess.PIPE, umask=0o077, process_group=0
        )
        return (await child.communicate(b"text"))[0]

    assert run(start_child()) == b"text"


def test_a_test_cluster_names_the_function_that_can_run_it() -> None:
    async def start_cluster() -> None:
        async with ActorTestCluster([Cart]):
            pass

    run(start_cluster())
    with pytest.raises(TypeError, match=r"use callboard\.testing\.run"):
        uvloop.run(start_cluster())


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(("number", "launcher"), [(signal.SIGINT, ""), (signal.SIGTERM, "-m callboard run --")])
async def test_a_host_starts_children_and_leaves_on_a_signal(number: int, launcher: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    parent = [sys.executable, *launcher.split()] if launcher else []
    async with run_replica() as replica:
        done = await asyncio.to_thread(
            subprocess.run,
            [*parent, sys.executable, "program.py", str(number)],
            cwd=tmp_path,
            env=os.environ | {"CALLBOARD_ADDRESS": f"127.0.0.1:{replica.grpc_port}"},
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
    assert (done.stdout, done.returncode) == ("child reminded\nleft\n", 0), done.stderr
    assert "Traceback" not in done.stderr
