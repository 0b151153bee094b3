"""Tests that a host's certificate identifies its namespace and name to replicas and other hosts."""

from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from attrs import evolve
from click.testing import CliRunner

from callboard.cli.main import main as cli
from callboard.host import Host, HostRefusedError, HostSettings, HostTls, MemoryStore, Router, run
from callboard.transport.identity import ClientIdentity, HostIdentity
from callboard.transport.tls import TlsFileError
from callboard.util.validation import SettingError
from harness.cluster.certificates import CertificateAuthority, Name, replica_identity
from tests.support.cart import Cart
from tests.support.replicas import memory_settings, run_replica


@pytest.fixture(scope="module")
def ca() -> CertificateAuthority:
    return CertificateAuthority()


def test_missing_certificate_exits_with_one_line_error() -> None:
    async def main() -> None:
        tls = HostTls("ca.pem", "h1.pem", "h1.key")
        async with Host(listen="127.0.0.1:0", cluster="127.0.0.1:1", actors=[Cart], tls=tls):
            raise NotImplementedError

    with pytest.raises(SystemExit, match=r"cannot read the .* \w+\.\w+: No such file or directory"):
        run(main())


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (HostIdentity("default", "h2"), r"identifies host default/h2, not host default/h1 \(h1.default.host.callboard"),
        (HostIdentity("elsewhere", "h1"), "identifies host elsewhere/h1"),
        (ClientIdentity("default", "h1"), "identifies client default/h1"),
        ("127.0.0.1", "has no valid identity: it names 127.0.0.1: issue a new one with `callboard certificates`"),
    ],
)
async def test_a_host_starts_only_with_its_own_certificate(
    ca: CertificateAuthority, tmp_path: Path, name: Name, reason: str
) -> None:
    tls = ca.write(tmp_path, name)
    with pytest.raises(TlsFileError, match=f"certificate.pem {reason}"):
        await Host(
            namespace="default", cluster="127.0.0.1:1", actors=[Cart], name="h1", store=MemoryStore(), tls=tls
        ).start()


async def test_name_too_long_for_certificate_is_rejected(ca: CertificateAuthority, tmp_path: Path) -> None:
    tls, name = ca.write(tmp_path, HostIdentity("default", "h1")), "é" * 100
    with pytest.raises(SettingError, match="would have 623 bytes, and 255 is the limit"):
        await Host(
            listen="127.0.0.1:0", cluster="127.0.0.1:1", actors=[Cart], name=name, store=MemoryStore(), tls=tls
        ).start()


def test_a_router_needs_a_certificate_of_its_namespace(ca: CertificateAuthority, tmp_path: Path) -> None:
    with pytest.raises(TlsFileError, match="identifies client elsewhere/x, not client default/NAME"):
        Router(cluster="127.0.0.1:1", namespace="default", tls=ca.write(tmp_path, ClientIdentity("elsewhere", "x")))


@pytest.mark.slow
async def test_workers_share_one_workload_certificate(
    ca: CertificateAuthority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = evolve(memory_settings(), tls=ca.write(tmp_path / "r1", replica_identity("r1")))
    tls, store = ca.write(tmp_path / "web", HostIdentity("default", "web")), MemoryStore()
    async with run_replica(settings) as replica:
        cluster, quick = f"127.0.0.1:{replica.grpc_port}", HostSettings(linger_ms=0)
        worker = partial(
            Host, listen="127.0.0.1:0", cluster=cluster, actors=[Cart], store=store, tls=tls, settings=quick
        )
        async with worker() as first, worker() as second:
            assert [name.partition("/")[0] for name in replica.state.host_namespaces["default"].members] == [
                "web",
                "web",
            ]
            for number in range(10):
                assert [await each.client.actor(Cart, str(number)).add() for each in (first, second)] == [1, 2]
            assert first.client._invoker.stats.remote + second.client._invoker.stats.remote > 0
        monkeypatch.setattr("callboard.host.serving.service.check_certificate", lambda *_: None)  # as an attacker would
        for name in ("billing", "billing/1", "billing/web", "web2/1", "web-1", "/web"):
            with pytest.raises(HostRefusedError, match="the certificate identifies host default/web, not"):
                await worker(name=name).start()


@pytest.mark.parametrize(("valid", "warnings"), [(timedelta(days=100), 0), (timedelta(minutes=1), 1)])
def test_routers_and_commands_warn_of_certificate_expiry(
    ca: CertificateAuthority, tmp_path: Path, caplog: pytest.LogCaptureFixture, valid: timedelta, warnings: int
) -> None:
    tls = ca.write(tmp_path, ClientIdentity("default", "web"), valid=valid)
    Router(tls=tls)
    assert caplog.text.count("expires on") == warnings
    flags = [f"--tls-ca-file={tls.ca}", f"--tls-cert-file={tls.certificate}", f"--tls-key-file={tls.key}"]
    result = CliRunner().invoke(cli, ["doctor", "--address=127.0.0.1:1,127.0.0.1:2", *flags])
    assert result.stderr.count("expires on") == warnings
