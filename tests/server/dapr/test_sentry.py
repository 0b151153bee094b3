"""Tests obtaining certificates from a fake Sentry that serves the same RPC over TLS with an Ed25519 key."""

import asyncio
import shutil
import socket
import ssl
from contextlib import nullcontext
from pathlib import Path

import pytest
from attrs import evolve

from callboard.protos.generated.console_pb2 import Question
from callboard.server.dapr import sentry
from callboard.server.dapr.generated.sentry_pb2 import SignCertificateRequest
from callboard.server.dapr.sentry import SentryError, SentryIdentity
from callboard.server.health import inspect_certificates
from callboard.server.settings import SentrySettings
from callboard.transport import ServerCall, Service, StatusError
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ReplicaIdentity
from callboard.transport.tls import CertificateReloader
from callboard.transport.tunnels import Tunnels
from harness.cluster.certificates import CertificateAuthority
from tests.support import replicas
from tests.support.doctor import wait_for_findings
from tests.support.replicas import memory_settings, until
from tests.support.sentry import PLACEMENT, SENTRY, TOKEN, Sentry, run_sentry
from tests.support.transports import run_server


async def describe_peer(_message: bytes, call: ServerCall) -> bytes:
    return str(call.peer).encode()


FOR_REPLICAS = Service("S", {"Who": describe_peer}, callers=(ReplicaIdentity,))


async def test_a_replica_is_certified_as_the_placement_service(tmp_path: Path) -> None:
    service = Sentry(CertificateAuthority())
    async with run_sentry(tmp_path, service) as settings:
        identity = SentryIdentity(settings, GrpcTransport())
        files = await identity.open()
        assert CertificateReloader(files).current().certificate.count(b"PRIVATE KEY") == 2
        assert files.certificate.stat().st_mode & 0o077 == 0, "other users can read the key"
        await identity.close()
        assert not files.certificate.exists()
    (asked,) = service.asked
    assert (asked.id, asked.namespace, asked.trust_domain) == ("dapr-placement", "dapr-system", "cluster.local")
    assert asked.token_validator == SignCertificateRequest.TokenValidator.KUBERNETES


@pytest.mark.slow
async def test_a_certificate_is_renewed_before_it_expires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sentry, "RETRY_S", 0.01)
    monkeypatch.setattr(sentry, "RENEWED_AFTER", 0.0)
    service = Sentry(CertificateAuthority())
    async with run_sentry(tmp_path, service) as settings:
        identity = SentryIdentity(settings, GrpcTransport())
        files = await identity.open()
        certificates = [files.certificate.read_bytes()]
        await until(lambda: files.certificate.read_bytes() not in certificates, "the certificate is replaced")

        service.spoil = lambda reply: setattr(reply, "workload_certificate", b"nonsense")
        certificates.append(files.certificate.read_bytes())
        asked = len(service.asked)
        await until(lambda: len(service.asked) > asked + 2, "the request is retried after an invalid response")
        certificates.append(files.certificate.read_bytes())
        assert CertificateReloader(files).current().certificate == certificates[-1], (
            "the last valid certificate was not kept"
        )
        # The next renewal is the last: if `close` cancelled one as it connects, a socket could stay open.
        monkeypatch.setattr(sentry, "RENEWED_AFTER", 0.5)
        service.spoil = lambda _reply: None
        await until(lambda: files.certificate.read_bytes() not in certificates, "the certificate is replaced again")
        await identity.close()


async def test_deleted_certificate_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sentry, "RETRY_S", 0.01)
    async with run_sentry(tmp_path, Sentry(CertificateAuthority())) as settings:
        identity = SentryIdentity(settings, GrpcTransport())
        files = await identity.open()
        shutil.rmtree(files.certificate.parent)
        await until(files.certificate.exists, "the certificate is replaced")
        await identity.close()


@pytest.mark.slow
async def test_renewals_reread_token_and_anchors(tmp_path: Path) -> None:
    service = Sentry(CertificateAuthority())
    async with run_sentry(tmp_path, service) as settings:
        identity = SentryIdentity(settings, GrpcTransport())
        files = await identity.open()
        for token in ("second", "third"):
            service.token, former = token, files.certificate.read_bytes()
            with pytest.raises(SentryError, match="the token is not valid"):
                await identity._renew()
            (tmp_path / "token").write_text(f"{token}\n")
            await identity._renew()
            assert files.certificate.read_bytes() != former
        settings.anchors.write_bytes(CertificateAuthority().certificate_pem)
        with pytest.raises(SentryError, match="issuer certificate"):
            await identity._renew()
        await identity.close()


async def get_sentry_error(settings: SentrySettings) -> str:
    """Check that the certificate request fails, and return the error message."""
    identity = SentryIdentity(settings, GrpcTransport())
    with pytest.raises(SentryError) as rejected:
        await identity.open()
    await identity.close()
    assert not identity.files.certificate.parent.exists()
    return str(rejected.value)


async def test_a_failed_certificate_request_reports_the_cause(tmp_path: Path) -> None:
    service = Sentry(CertificateAuthority())
    async with run_sentry(tmp_path, service) as settings:
        service.spoil = lambda reply: setattr(reply, "workload_certificate", b"nonsense")
        assert "not a matching PEM pair" in await get_sentry_error(settings)
        service.spoil = lambda reply: reply.Clear()
        assert await get_sentry_error(settings) == (
            f"Sentry at {settings.address} did not issue a certificate: its certificate has expired already"
        )
        (tmp_path / "token").write_text("another")
        assert (
            f"Sentry at {settings.address} did not issue a certificate: PERMISSION_DENIED: the"
            in await get_sentry_error(settings)
        )
        (tmp_path / "token").write_bytes(b"\xff")
        assert "can't decode" in await get_sentry_error(settings)
        (tmp_path / "token").write_bytes(b"x" * (2**20 + 1))
        assert f"larger than the limit of 1,048,576 bytes: '{settings.token}'" in await get_sentry_error(settings)
        (tmp_path / "token").unlink()
        assert "No such file or directory: " in await get_sentry_error(settings)
        (tmp_path / "token").write_text(TOKEN)
        anchors = CertificateAuthority().write(tmp_path / "stranger", "x").ca
        assert "issuer certificate (it names " in await get_sentry_error(evolve(settings, anchors=anchors))
        anchors.unlink()
        assert f"cannot read the certificate authority file {anchors}" in await get_sentry_error(
            evolve(settings, anchors=anchors)
        )


async def test_a_silent_sentry_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sentry, "REPLY_MS", 100)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        anchors = CertificateAuthority().write(tmp_path, "x").ca
        settings = SentrySettings("127.0.0.1", silent.getsockname()[1], anchors)
        assert (await get_sentry_error(settings)).endswith("did not issue a certificate: no response")


async def test_dropped_connection_raises_sentry_error(tmp_path: Path) -> None:
    """A dropped connection must raise `SentryError`, because other exceptions permanently stop certificate renewal."""
    # Sentry drops connections when it restarts.

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.transport.abort()

    files = CertificateAuthority().write(tmp_path, SENTRY)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    async with await asyncio.start_server(hang_up, "127.0.0.1", 0, ssl=context) as server:
        port = server.sockets[0].getsockname()[1]
        settings = SentrySettings("127.0.0.1", port, files.ca, "cluster.local", "dapr-system")
        assert "did not issue a certificate: this port belongs to another TLS service" in await get_sentry_error(
            settings
        )


async def test_only_sentry_itself_gets_the_token(tmp_path: Path) -> None:
    service = Sentry(CertificateAuthority())
    async with run_sentry(tmp_path, service, name="spiffe://cluster.local/ns/default/shop") as settings:
        reason = r"its certificate identifies spiffe://cluster\.local/ns/default/shop, not"
        with pytest.raises(SentryError, match=reason):
            await SentryIdentity(settings, GrpcTransport()).open()
    assert service.asked == []


@pytest.mark.parametrize(
    ("server", "client", "rejection"),
    [
        (PLACEMENT, PLACEMENT, ""),
        (PLACEMENT.replace("dapr-system", "shop"), PLACEMENT, "UNAVAILABLE: its certificate identifies"),
        (SENTRY, SENTRY, "not a replica"),
    ],
)
async def test_sentry_certified_replicas_accept_only_each_other(
    server: str, client: str, rejection: str, tmp_path: Path
) -> None:
    ca, tasks = CertificateAuthority(), asyncio.all_tasks()
    async with run_server(FOR_REPLICAS, certificates=CertificateReloader(ca.write(tmp_path / "a", server))) as port:
        own = CertificateReloader(ca.write(tmp_path / "b", client))
        channel = GrpcTransport().dial(f"127.0.0.1:{port.port}", message_bytes=1000, certificates=own)
        with pytest.raises(StatusError, match=rejection) if rejection else nullcontext():
            assert await channel.unary("/S/Who", b"", timeout_ms=60_000) == b"a replica"
        await channel.close()
    await until(lambda: asyncio.all_tasks() <= tasks, "no task is left")


@pytest.mark.parametrize(("part", "other"), [("dapr-system", "shop"), ("dapr-placement", "shop"), ("local", "far")])
async def test_a_sidecar_cannot_impersonate_a_replica(part: str, other: str, tmp_path: Path) -> None:
    ca, tunnels = CertificateAuthority(), Tunnels()
    own = CertificateReloader(ca.write(tmp_path / "a", PLACEMENT))
    sidecar = CertificateReloader(ca.write(tmp_path / "b", PLACEMENT.replace(part, other))).current()
    async with run_server(FOR_REPLICAS, certificates=own) as server:
        address = await tunnels.open("127.0.0.1", server.port, sidecar.client, own.identity())
        channel = GrpcTransport().dial(address, message_bytes=1000)
        with pytest.raises(StatusError, match=r"PERMISSION_DENIED.*required role: replica"):
            await channel.unary("/S/Who", b"", timeout_ms=60_000)
        await channel.close()
        await tunnels.close()
    assert not await asyncio.to_thread(Path(address.removeprefix("unix:")).exists)


@pytest.mark.slow
async def test_sentry_certificate_grants_no_operator_access(tmp_path: Path) -> None:
    """A certificate from Dapr's Sentry must be valid for a replica, but must not authorize admin commands."""
    # The memory engine has no links between replicas, and the certificate must be valid nevertheless.
    files = CertificateAuthority().write(tmp_path, PLACEMENT)
    settings = evolve(memory_settings(), sentry=SentrySettings("sentry", 1, files.ca, "cluster.local", "dapr-system"))
    async with replicas.run_replica(settings.with_certificates(files)) as replica:
        assert [list(each.problems) for each in inspect_certificates(replica.settings, replica.system.clock)] == [[]]
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 3, r"from Dapr's Sentry.*Keep the certificate")
    async with replicas.run_replica(evolve(memory_settings(), tls=files)) as replica:  # without the Sentry settings
        await replica.wait_for_leader_epoch()
        own = CertificateReloader(files)
        channel = GrpcTransport().dial(f"127.0.0.1:{replica.grpc_port}", message_bytes=1000, certificates=own)
        question = Question(method="RemoveHost", request=b"{}", operator="mallory").SerializeToString()
        with pytest.raises(StatusError, match="RemoveHost is for operators"):
            await channel.unary("/callboard.console.v1.Console/Ask", question, timeout_ms=60_000)
        await channel.close()
