"""Tests that a starting replica waits for its dependencies and reports the wait."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import ClientError, ClientSession
from attrs import evolve
from structlog.testing import capture_logs

from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import Peer
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.server import startup
from callboard.server.dapr.sentry import SentryIdentity
from callboard.server.settings import ServerSettings
from callboard.server.startup import start_when_possible
from callboard.transport.grpc_transport import GrpcTransport
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import HOST, PortLease
from tests.support.replicas import memory_settings, until
from tests.support.sentry import Sentry, serving


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "RETRY_S", 0.01)


@pytest.fixture
def ports() -> Iterator[list[int]]:
    """Ports that nobody else uses."""
    lease = PortLease(3)
    yield lease.ports
    lease.release()


async def probe(port: int, path: str) -> tuple[int, str]:
    """What an orchestrator's probe gets; 0 without a connection."""
    try:
        async with ClientSession() as http, http.get(f"http://{HOST}:{port}{path}") as reply:
            return reply.status, await reply.text()
    except ClientError:
        return 0, ""


@asynccontextmanager
async def waits(settings: ServerSettings, reason: str, sentry: SentryIdentity | None = None) -> AsyncIterator[None]:
    """The replica cannot start for this reason, which the test mends: then it starts by itself."""

    def said() -> int:
        return sum(reason in str(line.get("reason")) for line in logs)

    with capture_logs() as logs:
        starting = asyncio.ensure_future(start_when_possible(settings, sentry))
        try:
            await until(lambda: said() > 0, "it says what it waits for")
            yield
            await (await starting).stop()
            assert said() == 1
        finally:
            starting.cancel()
            await asyncio.wait([starting])


async def test_a_replica_waits_for_the_trust_anchors_and_for_sentry(tmp_path: Path, ports: list[int]) -> None:
    """As in a new installation of Dapr, where Sentry writes the anchors after all pods have started."""
    async with serving(tmp_path, Sentry(CertificateAuthority())) as settings:
        late = settings.anchors.rename(tmp_path / "late")
        sentry = SentryIdentity(settings, GrpcTransport())
        wanted = evolve(memory_settings(), sentry=settings, healthz_port=ports[0])
        async with waits(wanted, "cannot read the certificate authority file", sentry):
            await until(lambda: replies(ports[0]), "it is alive")
            status, text = await probe(ports[0], "/readyz")
            assert (status, text.startswith("cannot start yet: Sentry at ")) == (503, True)
            late.rename(settings.anchors)
        await sentry.close()


async def test_a_replica_waits_for_its_certificate(tmp_path: Path) -> None:
    files = CertificateAuthority().write(tmp_path, "a", "localhost")
    key = files.key.read_bytes()
    files.key.write_bytes(key[:100])
    async with waits(evolve(memory_settings(), tls=files), "not a matching PEM pair"):
        files.key.write_bytes(key)


@pytest.mark.parametrize("use", ["--port", "--healthz-port", "--metrics-port", "links between replicas"])
async def test_a_replica_waits_for_ports_that_its_predecessor_still_has(
    use: str, tmp_path: Path, ports: list[int]
) -> None:
    peers = tuple(Peer(f"r{number}", HOST, port) for number, port in enumerate(ports, start=1))
    engine = PysyncobjSettings(peers=peers, data_dir=tmp_path, listen_port=ports[0])
    settings = {
        "--port": evolve(memory_settings(), port=ports[0]),
        "--healthz-port": evolve(memory_settings(), healthz_port=ports[0]),
        "--metrics-port": evolve(memory_settings(), metrics_enabled=True, metrics_port=ports[0]),
        "links between replicas": evolve(memory_settings(), engine=engine),
    }[use]
    with socket.create_server((HOST, ports[0])) as predecessor:
        async with waits(settings, f"{use}: cannot listen on {HOST}:{ports[0]}: Address already in use"):
            predecessor.close()


async def test_a_replica_that_waits_for_etcd_is_alive_and_can_be_stopped(tmp_path: Path, ports: list[int]) -> None:
    engine = EtcdSettings(data_dir=tmp_path, endpoints=f"{HOST}:{ports[1]}")
    settings = evolve(memory_settings(), engine=engine, healthz_port=ports[0])
    starting = asyncio.ensure_future(start_when_possible(settings, None))
    await until(lambda: replies(ports[0]), "it is alive")
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert not await replies(ports[0])


async def replies(port: int) -> bool:
    """Whether an orchestrator lets the process live."""
    return await probe(port, "/healthz") == (200, "ok\n")
