"""Tests that a starting replica waits for its dependencies and reports the wait."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import ClientError, ClientSession
from attrs import evolve
from structlog.testing import capture_logs

from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineStatus, Leadership, Peer
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.server import health, startup
from callboard.server.dapr.sentry import SentryIdentity
from callboard.server.settings import ServerSettings
from callboard.server.startup import start_when_possible
from callboard.transport.grpc_transport import GrpcTransport
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import HOST, PortLease
from tests.support.replicas import memory_settings, until
from tests.support.sentry import Sentry, run_sentry


@pytest.fixture(autouse=True)
def shorten_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup, "RETRY_S", 0.01)


@pytest.fixture
def ports() -> Iterator[list[int]]:
    """Reserve three unused ports."""
    lease = PortLease(3)
    yield lease.ports
    lease.release()


async def probe(port: int, path: str) -> tuple[int, str]:
    """Return the status and body of a health probe, or status 0 if the connection fails."""
    try:
        async with ClientSession() as http, http.get(f"http://{HOST}:{port}{path}") as reply:
            return reply.status, await reply.text()
    except ClientError:
        return 0, ""


@asynccontextmanager
async def expect_delayed_start(
    settings: ServerSettings, reason: str, sentry: SentryIdentity | None = None
) -> AsyncIterator[None]:
    """Check that a replica logs `reason` once and waits, and that it starts after the block removes the cause."""

    def count_log_lines() -> int:
        return sum(reason in str(line.get("reason")) for line in logs)

    with capture_logs() as logs:
        starting = asyncio.ensure_future(start_when_possible(settings, sentry))
        try:
            await until(lambda: count_log_lines() > 0, "the replica logs why it is waiting")
            yield
            await (await starting).stop()
            assert count_log_lines() == 1
        finally:
            starting.cancel()
            await asyncio.wait([starting])


@pytest.mark.slow
async def test_replica_waits_for_sentry_trust_anchors(tmp_path: Path, ports: list[int]) -> None:
    """A replica must wait for missing CA certificates, because a new Dapr Sentry writes them after all pods start."""
    async with run_sentry(tmp_path, Sentry(CertificateAuthority())) as settings:
        late = settings.anchors.rename(tmp_path / "late")
        sentry = SentryIdentity(settings, GrpcTransport())
        server_settings = evolve(memory_settings(), sentry=settings, healthz_port=ports[0])
        async with expect_delayed_start(server_settings, "cannot read the certificate authority file", sentry):
            await until(lambda: is_live(ports[0]), "the liveness probe succeeds")
            status, text = await probe(ports[0], "/readyz")
            assert (status, text.startswith("cannot start yet: Sentry at ")) == (503, True)
            late.rename(settings.anchors)
        await sentry.close()


@pytest.mark.slow
async def test_a_replica_waits_for_its_certificate(tmp_path: Path) -> None:
    files = CertificateAuthority().write(tmp_path, "a", "localhost")
    key = files.key.read_bytes()
    files.key.write_bytes(key[:100])
    async with expect_delayed_start(evolve(memory_settings(), tls=files), "not a matching PEM pair"):
        files.key.write_bytes(key)


@pytest.mark.parametrize("use", ["--port", "--healthz-port", "--metrics-port", "links between replicas"])
async def test_replica_waits_for_port_in_use(use: str, tmp_path: Path, ports: list[int]) -> None:
    peers = tuple(Peer(f"r{number}", HOST, port) for number, port in enumerate(ports, start=1))
    engine = PysyncobjSettings(peers=peers, data_dir=tmp_path, listen_port=ports[0])
    settings = {
        "--port": evolve(memory_settings(), port=ports[0]),
        "--healthz-port": evolve(memory_settings(), healthz_port=ports[0]),
        "--metrics-port": evolve(memory_settings(), metrics_enabled=True, metrics_port=ports[0]),
        "links between replicas": evolve(memory_settings(), engine=engine),
    }[use]
    with socket.create_server((HOST, ports[0])) as predecessor:
        async with expect_delayed_start(settings, f"{use}: cannot listen on {HOST}:{ports[0]}: Address already in use"):
            predecessor.close()


async def test_replica_waiting_for_etcd_is_live_and_stoppable(tmp_path: Path, ports: list[int]) -> None:
    engine = EtcdSettings(data_dir=tmp_path, endpoints=f"{HOST}:{ports[1]}")
    settings = evolve(memory_settings(), engine=engine, healthz_port=ports[0])
    starting = asyncio.ensure_future(start_when_possible(settings, None))
    await until(lambda: is_live(ports[0]), "the liveness probe succeeds")
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    assert not await is_live(ports[0])


async def is_live(port: int) -> bool:
    """Return whether the liveness probe succeeds."""
    return await probe(port, "/healthz") == (200, "ok\n")


@pytest.mark.parametrize(
    ("connected", "text"),
    [
        ((), "2 of 3 replicas must be running; no link to b, c"),
        (("b",), "an election, or a link to the leader; no link to c"),
        (("b", "c"), "an election"),
    ],
)
def test_leaderless_replica_explains_wait(connected: tuple[str, ...], text: str) -> None:
    settings = ServerSettings(replica_id="a", engine=PysyncobjSettings(peers=tuple(Peer(n, n, 1) for n in "abc")))
    status = EngineStatus("", "a", Leadership(None, 1, is_local=False), 0, 0, durable=True, peers_connected=connected)
    assert health.explain_missing_leader(settings, status) == text


def test_sentry_does_not_replace_peer_link_certificate() -> None:
    own, certified = Mock(), Mock()
    settings = ServerSettings(sentry=Mock(), engine=PysyncobjSettings(tls=own)).with_certificates(certified)
    assert (settings.tls, settings.engine.tls) == (certified, own)
