"""Tests the explanation of handshakes that fail because Dapr accepts only hybrid key exchanges."""

import asyncio
import ssl
from pathlib import Path

import pytest
from attrs import evolve

from callboard.server.dapr.sentry import SentryError, SentryIdentity
from callboard.server.settings import SentrySettings
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import OperatorIdentity, SidecarIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from tests.support.doctor import wait_for_findings
from tests.support.replicas import memory_settings, run_replica
from tests.support.sentry import SENTRY

pytestmark = pytest.mark.skipif(ssl.OPENSSL_VERSION_INFO < (3, 5), reason="Dapr's side needs OpenSSL 3.5")

HYBRID, CLASSICAL = "X25519MLKEM768", "x25519:secp256r1"


def imitate_old_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give callboard's contexts the groups of OpenSSL 3.0."""
    current = CertificateReloader.current

    def restrict(self: CertificateReloader) -> object:
        certificates = current(self)
        for context in (certificates.requires, certificates.client):
            context.set_groups(CLASSICAL)
        return certificates

    monkeypatch.setattr(CertificateReloader, "current", restrict)


async def fail_handshake(port: int, context: ssl.SSLContext) -> None:
    context.check_hostname = False
    context.set_groups(HYBRID)
    with pytest.raises(ssl.SSLError):
        await asyncio.open_connection("127.0.0.1", port, ssl=context)


@pytest.mark.slow
async def test_the_log_and_doctor_name_the_needed_openssl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    ca = CertificateAuthority()
    sidecar = ca.context(tmp_path / "sidecar", SidecarIdentity("cluster.local", "default", "shop"))
    operator = ca.write(tmp_path / "ada", OperatorIdentity("ada"))
    flags = f"--tls-ca-file={operator.ca}", f"--tls-cert-file={operator.certificate}", f"--tls-key-file={operator.key}"
    imitate_old_openssl(monkeypatch)
    async with run_replica(evolve(memory_settings(), tls=ca.write(tmp_path / "r1", replica_identity("r1")))) as replica:
        for _ in range(3):
            await fail_handshake(replica.grpc_port, sidecar)
        assert "OpenSSL 3.5 or newer" in caplog.text
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 1, r"Dapr 1\.19\.4.*OpenSSL 3\.5", flags=flags)


async def test_a_failed_handshake_with_sentry_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = CertificateAuthority().write(tmp_path, SENTRY)
    context = CertificateReloader(files).current().asks
    context.set_groups(HYBRID)
    imitate_old_openssl(monkeypatch)

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Send the alert, which asyncio's own TLS would not."""
        arrived, leaving = ssl.MemoryBIO(), ssl.MemoryBIO()
        arrived.write(header := await reader.readexactly(5))
        arrived.write(await reader.readexactly(int.from_bytes(header[3:])))
        with pytest.raises(ssl.SSLError):
            context.wrap_bio(arrived, leaving, server_side=True).do_handshake()
        writer.write(leaving.read())
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        identity = SentryIdentity(SentrySettings("127.0.0.1", port, files.ca), GrpcTransport())
        with pytest.raises(SentryError, match=r"OpenSSL 3\.5 or newer"):
            await identity.open()
        await identity.close()
