"""Tests what `./placement` serves to other machines without TLS.

The test runs in a network namespace of its own, whose only interface has several addresses. A connection to one of them
comes from that same address.
"""

import os
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from callboard.cli.main import load_command
from callboard.cli.serve import build_settings
from callboard.server.replica import Replica
from callboard.transport import Code, StatusError
from harness.cluster.processes import ADMIN, DEADLINE_S, open_channel
from tests.support.replicas import METHOD as SIDECARS
from tests.support.replicas import make_report, until

PEER, STRANGER = "198.51.100.1", "198.51.100.9"
INSIDE = "CALLBOARD_TEST_IN_NAMESPACE"
STATUS = f"{ADMIN}Status"
FOR_CLIENTS = (STATUS, f"{ADMIN}MarkHost", f"{ADMIN}Backup", "/callboard.host.v1.Placement/Session")
FOR_PEERS = ("/callboard.console.v1.Console/Ask", "/callboard.relays.v1.Relays/Relay")
UPKEEP = ("/callboard.relays.v1.Probes/Probe", "/callboard.relays.v1.Upgrade/Report")


def run_in_namespace(test: str) -> None:
    ip = shutil.which("ip", path=f"{os.environ['PATH']}:/usr/sbin")
    if not ip or not shutil.which("unshare") or subprocess.run(["unshare", "-rn", "true"], check=False).returncode:
        pytest.skip("needs ip, unshare, and root or user namespaces")
    shell = f'{ip} link set lo up && {ip} addr add {PEER} dev lo && {ip} addr add {STRANGER} dev lo && exec "$@"'
    command = ["unshare", "-rn", "sh", "-c", shell, "sh", sys.executable, "-m", "pytest", "-pno:cacheprovider", test]
    result = subprocess.run(
        command, env=os.environ | {INSIDE: "1"}, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


async def start(stack: AsyncExitStack, program: str, number: int, flags: str) -> Replica:
    line = f"-port {7000 + number} -healthz-port {8080 + number} -metrics-port {9090 + number} {flags}"
    with load_command("serve").make_context(program, line.split()) as context:
        replica = Replica(build_settings(context, context.params))
    await replica.start()
    stack.push_async_callback(replica.stop)
    return replica


async def list_admitted(host: str, replica: Replica) -> set[str]:
    """Return the methods that the replica lets a client at `host` call."""
    admitted = set()
    async with open_channel(f"{host}:{replica.grpc_port}") as channel:
        for method in (SIDECARS, *FOR_CLIENTS, *FOR_PEERS, *UPKEEP):
            request = make_report().SerializeToString() if method == SIDECARS else b"\xff"
            stream = channel.stream(method)
            try:
                await stream.write(request)
                await stream.end_writing()
                await stream.read()
            except StatusError as error:
                assert error.code is not Code.UNIMPLEMENTED, method  # noqa: PT017
                if error.code is Code.PERMISSION_DENIED:
                    continue
            finally:
                stream.close()
            admitted.add(method)
    return admitted


async def fetch(host: str, port: int, path: str) -> tuple[int, str]:
    origin = f"http://{host}:{port}"
    method = "POST" if path.startswith("/console/") else "GET"
    async with aiohttp.request(method, origin + path, json={}, headers={"Origin": origin}) as response:
        return response.status, await response.text()


@pytest.mark.slow
async def test_dapr_program_serves_other_machines_only_what_dapr_does(tmp_path: Path) -> None:
    if INSIDE not in os.environ:
        run_in_namespace(f"{__file__}::test_dapr_program_serves_other_machines_only_what_dapr_does")
        return
    everything = {SIDECARS, *FOR_CLIENTS, *FOR_PEERS, *UPKEEP}
    async with AsyncExitStack() as stack:
        for number, flags in enumerate(("", "-listen-address 0.0.0.0", "-healthz-listen-address 0.0.0.0")):
            alone = await start(stack, "./placement", number, f"-engine memory {flags}")
            await until(lambda: alone.explain_not_ready() is None, "the replica is ready")  # noqa: B023
            assert await list_admitted(STRANGER, alone) == {SIDECARS}
            assert await list_admitted("127.0.0.1", alone) == everything
            for path in ("/healthz", "/readyz", "/metrics"):
                assert (await fetch(STRANGER, alone.healthz_port, path))[0] == 200
            assert (await fetch(STRANGER, alone.metrics_port, "/"))[0] == 200
            for path in ("/", "/console/state"):
                assert (await fetch("127.0.0.1", alone.healthz_port, path))[0] == 200
                status, text = await fetch(STRANGER, alone.healthz_port, path)
                assert (status, "callboard serve --listen-address 0.0.0.0" in text) == (403, True)

        chosen = await start(stack, "serve", 3, "-engine memory -listen-address 0.0.0.0")
        await until(chosen.leads, "the replica leads")
        assert await list_admitted(STRANGER, chosen) == everything
        assert (await fetch(STRANGER, chosen.healthz_port, "/console/state"))[0] == 200

        flags = "-raft-allow-plaintext -initial-cluster " + ",".join(f"r{n}={PEER}:{8200 + n}" for n in (4, 5, 6))
        group = [await start(stack, "./placement", n, f"{flags} -id r{n} -data-dir {tmp_path}/r{n}") for n in (4, 5, 6)]
        await until(lambda: not any(each.explain_not_ready() for each in group), "the replicas are ready")
        assert await list_admitted(STRANGER, group[0]) == {SIDECARS, *UPKEEP}
        assert await list_admitted(PEER, group[0]) == {SIDECARS, *UPKEEP, *FOR_PEERS}
