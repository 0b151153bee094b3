"""The tenants example on three uvicorn workers, with uvloop, three replicas, TLS and PostgreSQL."""

import os
import re
import signal
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import asyncpg
import pytest
from attrs import frozen

from callboard.transport.identity import HostIdentity
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, PortLease, Process, wait_until
from tests.examples.loading import EXAMPLES

TENANTS = [f"tenant-{number}" for number in range(30)]
JANITOR = "Janitor/singleton"


@frozen
class Service:
    uvicorn: Process
    http: aiohttp.ClientSession
    database: asyncpg.Connection

    async def wait_for_log(self, pattern: str, count: int = 1) -> None:
        await wait_until(lambda: len(re.findall(pattern, self.uvicorn.log_path.read_text())) >= count, what=pattern)

    async def wait_until_served(self, *, workers: int, without: Collection[int] = ()) -> dict[str, int]:
        """Wait until every key has an owner and every tenant has completed a new job. Return the owners."""
        owners: dict[str, int] = {}
        for name in TENANTS:
            (await self.http.post(f"/tenants/{name}/jobs")).close()

        async def is_served() -> bool:
            nonlocal owners
            owners = await (await self.http.get("/owners")).json()
            pids = set(owners.values())
            waiting = await self.database.fetchval("SELECT count(*) FROM job WHERE done_at IS NULL")
            return len(owners) == len(TENANTS) + 1 and len(pids) == workers and pids.isdisjoint(without) and not waiting

        await wait_until(is_served, what="all keys run")
        return owners


@pytest.fixture
async def service(tmp_path: Path, database_server: PostgresServer) -> AsyncIterator[Service]:
    ca, dsn, lease = CertificateAuthority(), database_server.new_database(), PortLease(1)
    cluster = Cluster(3, directory=tmp_path, flags=["--tls-enabled"])
    for server in cluster.servers:
        tls = ca.write(tmp_path / server.name, replica_identity(server.name))
        server.command += [f"--tls-ca-file={tls.ca}", f"--tls-cert-file={tls.certificate}", f"--tls-key-file={tls.key}"]
    tls = ca.write(tmp_path / "web", HostIdentity("tenants", "web"))
    environment = {
        "DATABASE_URL": dsn,
        "CALLBOARD_ADDRESS": ",".join(cluster.addresses),
        "CALLBOARD_TLS_CA_FILE": str(tls.ca),
        "CALLBOARD_TLS_CERT_FILE": str(tls.certificate),
        "CALLBOARD_TLS_KEY_FILE": str(tls.key),
    }
    command = [sys.executable, "-m", "uvicorn", "tenants:app", f"--app-dir={EXAMPLES / 'tenants'}", "--workers=3"]
    # By default, uvicorn would kill the paused worker before its late write. The timeout must also stay well below
    # that of `wait_until`: if a kill interrupts a health check, uvicorn waits it out before it starts a replacement.
    command += [f"--port={lease.ports[0]}", "--loop=uvloop", "--no-access-log", "--timeout-worker-healthcheck=120"]
    uvicorn = Process("uvicorn", command, tmp_path / "uvicorn.log", environment)
    async with AsyncExitStack() as stack:
        stack.callback(lease.release)
        stack.push_async_callback(cluster.close)
        cluster.start()
        uvicorn.start()
        stack.callback(uvicorn.reap)
        stack.callback(os.killpg, uvicorn.pid, signal.SIGKILL)
        database = await asyncpg.connect(dsn)
        stack.push_async_callback(database.close)
        connector = aiohttp.TCPConnector(force_close=True)  # a kept connection might lead to the paused worker
        http = aiohttp.ClientSession(f"http://{HOST}:{lease.ports[0]}", connector=connector, raise_for_status=True)
        yield Service(uvicorn, await stack.enter_async_context(http), database)


@pytest.mark.slow
@pytest.mark.process
async def test_keys_survive_a_pause_a_rolling_deploy_and_a_kill(service: Service) -> None:
    await service.wait_for_log("Application startup complete", 3)
    owners = await service.wait_until_served(workers=3)

    paused = owners[JANITOR]
    os.kill(paused, signal.SIGSTOP)
    await service.wait_until_served(workers=2, without={paused})
    os.kill(paused, signal.SIGCONT)
    await service.wait_for_log(f"last write of {JANITOR} was rejected: .*fenc")
    owners = await service.wait_until_served(workers=3)
    assert paused in owners.values()

    log_length = len(service.uvicorn.log_path.read_text())
    os.kill(service.uvicorn.pid, signal.SIGHUP)  # replaces one worker after another
    await service.wait_for_log("Application shutdown complete", 3)
    owners = await service.wait_until_served(workers=3, without=set(owners.values()))
    assert not re.findall("was rejected|Traceback", service.uvicorn.log_path.read_text()[log_length:])

    os.kill(owners[JANITOR], signal.SIGKILL)
    await service.wait_for_log("Application startup complete", 7)
    await service.wait_until_served(workers=3, without={owners[JANITOR]})
