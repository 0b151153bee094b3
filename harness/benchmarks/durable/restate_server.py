"""Restate as a contender: one server that syncs its log to disk, and one worker on Restate's Python SDK.

Settings differ from the defaults only where that makes Restate faster here: a partition for each core instead of 24,
no retained journals, granian with uvloop for the worker, and aiohttp instead of the SDK's httpx for the callers.
"""

import os
import ssl
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import override

import aiohttp

from harness.benchmarks.durable.actors import EVENT, Hall
from harness.benchmarks.durable.workloads import ObjectRuntime, Workload
from harness.cluster.processes import HOST, PortLease, Process, wait_until


class Restate(ObjectRuntime):
    """Calls virtual objects through the HTTP ingress at `url`."""

    def __init__(self, session: aiohttp.ClientSession, url: str, processes: dict[str, int]) -> None:
        super().__init__(processes)
        self._session = session
        self._url = url

    @override
    async def _add(self, workload: Workload, key: str, request_id: str) -> None:
        headers = {"idempotency-key": request_id} if request_id else {}
        await self._call(workload, key, "add", headers)

    @override
    async def read(self, workload: Workload, key: str) -> int:
        return await self._call(workload, key, "count", {})

    @override
    async def _read_hall(self) -> Hall:
        async with self._session.post(f"{self._url}/event/{EVENT}/read") as reply:
            return Hall(**await reply.json())

    async def _call(self, workload: Workload, key: str, handler: str, headers: dict[str, str]) -> int:
        url = f"{self._url}/{workload.table}/{workload.actor.__name__}-{key}/{handler}"
        async with self._session.post(url, headers=headers) as reply:
            return int(await reply.read())


async def start_restate(stack: AsyncExitStack, binary: Path, directory: Path) -> Restate:
    """Start the server and the worker, and wait until they serve. Raises ProcessError or TimeoutError."""
    lease = PortLease(4)
    stack.callback(lease.release)
    node_port, ingress_port, admin_port, worker_port = lease.ports
    settings = {
        "BASE_DIR": directory / "restate",
        "DISABLE_TELEMETRY": "true",
        "LOG_FILTER": "warn",
        "DEFAULT_NUM_PARTITIONS": os.cpu_count(),
        "LISTEN_MODE": "tcp",
        "BIND_IP": HOST,
        "ADVERTISED_HOST": HOST,
        "BIND_PORT": node_port,
        "INGRESS__BIND_PORT": ingress_port,
        "ADMIN__BIND_PORT": admin_port,
    }
    environment = {f"RESTATE_{name}": str(value) for name, value in settings.items()}
    if certificates := ssl.get_default_verify_paths().capath:
        environment["SSL_CERT_DIR"] = certificates  # it exits if it finds no CA
    server = Process("restate-server", [str(binary)], directory / "restate-server.log", environment)
    granian = (
        f"-m granian --interface asginl --http 2 --no-ws --loop uvloop --host {HOST} --port {worker_port} "
        f"--factory {__package__}.restate_worker:create_app"
    )
    worker = Process("restate-worker", [sys.executable, *granian.split()], directory / "restate-worker.log")
    for process in (server, worker):
        stack.callback(process.kill)
        process.start()

    # Restate rejects a content type on a call without a body.
    session = aiohttp.ClientSession(raise_for_status=True, skip_auto_headers=["Content-Type"])
    await stack.enter_async_context(session)

    async def accepts(url: str, body: object = None) -> bool:
        _ = server.pid, worker.pid  # raises if one has exited
        headers = {"Content-Type": "application/json"} if body else {}
        try:
            async with session.post(url, json=body, headers=headers):
                return True
        except aiohttp.ClientError:
            return False

    deployments = f"http://{HOST}:{admin_port}/deployments"
    ingress = f"http://{HOST}:{ingress_port}/restate/call"
    await wait_until(lambda: accepts(deployments, {"uri": f"http://{HOST}:{worker_port}"}), what="Restate's worker")
    await wait_until(lambda: accepts(f"{ingress}/counter/ready/count"), what="Restate's ingress")
    return Restate(session, ingress, {"server": server.pid, "worker": worker.pid})
