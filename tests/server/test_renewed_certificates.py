"""Tests certificate rotation: new connections use the new files, and existing streams stay open."""

import asyncio
import errno
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from attrs import evolve

from callboard.host import Host, HostTls, MemoryStore
from callboard.server.replica import Replica
from callboard.transport import StatusError
from callboard.transport.identity import HostIdentity, Identity, OperatorIdentity, SidecarIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import open_channel
from tests.support.cart import Cart
from tests.support.replicas import connect_sidecar, make_host, make_report, memory_settings, run_replica, until

SHOP = SidecarIdentity("cluster.local", "default", "shop")
REPLICA = replica_identity("r1"), "localhost", "127.0.0.1"
OPS = OperatorIdentity("ops")


async def serves_https(port: int, context: ssl.SSLContext) -> bool:
    """Return whether an HTTPS request to this port succeeds with the given TLS context."""
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        line = await reader.readline()
        writer.transport.abort()
    except OSError:
        return False
    return b" 200 " in line


async def serves_grpc(replica: Replica, certificates: CertificateReloader) -> bool:
    """Return whether a new client with these certificates gets a response on the gRPC port."""
    async with open_channel(f"127.0.0.1:{replica.grpc_port}", certificates) as channel:
        with suppress(StatusError):
            return bool(await channel.unary("/callboard.admin.v1.Admin/Status", b"", timeout_ms=60_000))
    return False


@pytest.mark.slow
async def test_every_replica_port_uses_the_renewed_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    former, newer = CertificateAuthority(), CertificateAuthority()
    files = former.write(tmp_path, *REPLICA)
    settings = evolve(memory_settings(), tls=files, metrics_enabled=True, metrics_port=0)
    old = CertificateReloader(former.write(tmp_path / "sidecar", SHOP))
    old_operator, new_operator = (
        CertificateReloader(each.write(tmp_path / str(id(each)), OPS)) for each in (former, newer)
    )
    report = make_report("10.0.0.1:50002", "Cart")
    async with run_replica(settings) as replica, connect_sidecar(replica.grpc_port, report, old) as old_stream:
        await old_stream.complete_round(report)
        ports = (replica.healthz_port, replica.metrics_port)
        old_context, new_context = former.context(tmp_path / "old", OPS), newer.context(tmp_path / "new", OPS)
        assert [await serves_https(port, old_context) for port in ports] == [True, True]

        files.certificate.write_bytes(files.certificate.read_bytes()[:300])  # simulate a half-written file
        await until(
            lambda: _poll_certificates(replica, "cannot use" in caplog.text), "the half-written file is reported"
        )
        assert await serves_grpc(replica, old_operator)
        assert [await serves_https(port, old_context) for port in ports] == [True, True]
        reports = [record.message for record in caplog.records if "cannot use" in record.message]
        assert len(reports) == 1
        assert str(files.certificate) in reports[0]

        former.write(tmp_path, replica_identity("r2"))
        await until(lambda: _poll_certificates(replica, "not replica r1" in caplog.text), "the wrong name is reported")

        certificate, key = newer.issue(*REPLICA)  # the CA file is not updated
        files.certificate.write_bytes(certificate)
        files.key.write_bytes(key)
        await until(
            lambda: _poll_certificates(replica, "unable to get local issuer" in caplog.text),
            "the unknown issuer is reported",
        )
        assert await serves_grpc(replica, old_operator)
        assert [await serves_https(port, old_context) for port in ports] == [True, True]

        newer.write(tmp_path, *REPLICA)
        await until(lambda: serves_grpc(replica, new_operator), "the gRPC port uses the new files")
        assert not await serves_grpc(replica, old_operator), "the former CA is still trusted"
        for port in ports:
            assert await serves_https(port, new_context)
            assert not await serves_https(port, old_context)

        later = make_report("10.0.0.1:50002", "Cart", "Lamp")
        await old_stream.send(later)
        table = await old_stream.complete_round(later)
        assert set(table.tables.entries) == {"Cart", "Lamp"}, "the existing stream is no longer served"


def _poll_certificates(replica: Replica, reported: bool) -> bool:
    assert replica._tls is not None
    replica._tls.current()
    return reported


@pytest.mark.slow
async def test_hosts_and_their_clients_use_renewed_certificates(tmp_path: Path) -> None:
    former, newer = CertificateAuthority(), CertificateAuthority()
    store = MemoryStore()

    def write(ca: CertificateAuthority, name: str) -> HostTls:
        return ca.write(tmp_path / name, replica_identity(name) if name == "r1" else HostIdentity("default", name))

    def start(name: str, files: HostTls) -> Host:
        return make_host(replica, name, Cart, store=store, tls=files)

    async def call_from_all(hosts: list[Host]) -> bool:
        for host in hosts:
            for number in range(20):
                assert await host.client.actor(Cart, f"a{number}").add() > 0
        return True

    async with run_replica(evolve(memory_settings(), tls=write(former, "r1"))) as replica:
        one, two = start("h1", write(former, "h1")), start("h2", write(former, "h2"))
        async with one, two:
            await until(
                lambda: one._membership.view is not None and len(one._membership.view.hosts) == 2,
                "both hosts are in the table",
            )
            await call_from_all([one, two])
            streams = [host._membership.runner.connection.streams_ended for host in (one, two)]
            for name in ("r1", "h1", "h2"):
                write(newer, name)
            async with start("h3", write(newer, "h3")) as three:
                all_hosts = [one, two, three]
                await until(
                    lambda: all(
                        host._membership.view is not None and len(host._membership.view.hosts) == 3
                        for host in all_hosts
                    ),
                    "a host of the new authority is in every table",
                )
                await call_from_all(all_hosts)
                after = [host._membership.runner.connection.streams_ended for host in (one, two)]
                assert after == streams, "the rotation closed an existing stream"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "other"),
    [
        (replica_identity("r1"), replica_identity("r2")),
        (replica_identity("r1"), OPS),
        (replica_identity("r1"), "localhost"),
        (HostIdentity("shop", "h1"), HostIdentity("shop", "h2")),
    ],
)
def test_renewed_certificate_with_a_different_identity_is_ignored(
    own: Identity,
    other: Identity | str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("callboard.transport.tls.POLL_INTERVAL_S", 0)
    ca = CertificateAuthority()
    certificates = CertificateReloader(ca.write(tmp_path, own), own)
    former = certificates.current()
    ca.write(tmp_path, other)
    assert certificates.current() is certificates.current() is former
    (record,) = caplog.records
    assert str(other) in record.getMessage()
    files = ca.write(tmp_path, own)
    assert certificates.current().certificate == files.certificate.read_bytes()


def test_renewed_files_are_used_once_they_can_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def out_of_files(*_: object) -> bytes:
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("callboard.transport.tls.POLL_INTERVAL_S", 0)
    ca = CertificateAuthority()
    certificates = CertificateReloader(ca.write(tmp_path, SHOP))
    former = certificates.current()
    files = ca.write(tmp_path, *REPLICA)
    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(Path, "open", out_of_files)
        assert certificates.current() is former
    assert certificates.current().certificate == files.certificate.read_bytes()
