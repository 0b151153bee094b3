"""Tests TLS on every port: authorization, identities and unusable files."""

import re
import time
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509 import ObjectIdentifier
from cryptography.x509.oid import ExtendedKeyUsageOID

from callboard.server.settings import ServerSettings
from callboard.transport.tls import CertificateReloader, TlsFileError, check_own_certificate
from harness.cluster.certificates import DAY, KEYS, CertificateAuthority, Name, replica_identity
from tests.support.replicas import connect_sidecar, make_report, memory_settings, run_replica

Certified = Callable[[Name], CertificateReloader]
REPORT = make_report("10.0.0.1:50002", "Cart")


@pytest.fixture(scope="module")
def ca() -> CertificateAuthority:
    return CertificateAuthority()


@pytest.fixture
def settings(ca: CertificateAuthority, tmp_path: Path) -> ServerSettings:
    return evolve(memory_settings(), tls=ca.write(tmp_path / "server", replica_identity("r1"), "127.0.0.1"))


@pytest.fixture
def certified(ca: CertificateAuthority, tmp_path: Path) -> Certified:
    """Return a function that issues a client certificate for a name."""
    return lambda name: CertificateReloader(ca.write(tmp_path / "client", name))


@pytest.mark.slow
async def test_sidecars_from_any_trust_domain_are_accepted(certified: Certified, settings: ServerSettings) -> None:
    """A replica must ignore the trust domain in a sidecar's certificate, as Dapr's placement service does."""
    client = certified("spiffe://elsewhere/ns/default/shop")
    async with run_replica(settings) as replica, connect_sidecar(replica.grpc_port, REPORT, client) as dapr:
        await dapr.complete_round(REPORT)


@pytest.mark.parametrize("which", ["ca", "certificate", "key"])
@pytest.mark.parametrize("damage", ["missing", "garbage"])
def test_missing_or_malformed_tls_files_are_reported(
    ca: CertificateAuthority, tmp_path: Path, which: str, damage: str
) -> None:
    bad = tmp_path / "bad.pem"
    if damage == "garbage":
        bad.write_text("no PEM at all")
    with pytest.raises(TlsFileError, match=r"bad\.pem") as rejected:
        CertificateReloader(evolve(ca.write(tmp_path, "x"), **dict[str, Any]({which: bad})))
    assert "\n" not in str(rejected.value)


SIDES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


@pytest.mark.parametrize("usage", SIDES)
def test_client_only_or_server_only_certificate_is_reported(tmp_path: Path, usage: ObjectIdentifier) -> None:
    identity = replica_identity("r1")
    _, problems = check_own_certificate(
        CertificateAuthority(usage=usage).write(tmp_path, identity), time.time(), identity
    )
    assert any("certificate purpose" in problem for problem in problems)


@pytest.mark.slow
@pytest.mark.parametrize(("usage", "other"), [*permutations(SIDES)])
def test_invalid_renewal_of_client_or_server_only_certificate_is_ignored(
    tmp_path: Path, usage: ObjectIdentifier, other: ObjectIdentifier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("callboard.transport.tls.POLL_INTERVAL_S", 0)
    own = CertificateAuthority(usage=usage)
    certificates = CertificateReloader(files := own.write(tmp_path, "x"))
    first = certificates.current()
    CertificateAuthority(usage=usage).write(tmp_path, "x")
    files.ca.write_bytes(own.certificate_pem)
    assert certificates.current() is first
    own.write(tmp_path, "x", valid=-DAY / 24 / 60)
    assert certificates.current() is first
    own.usage = other
    own.write(tmp_path, "x")
    assert certificates.current() is first
    own.usage = usage
    own.write(tmp_path, "x")
    assert certificates.current().certificate == files.certificate.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("intermediate", [False, True])
def test_ca_expiring_before_certificate_is_reported(tmp_path: Path, intermediate: bool) -> None:
    identity, root = replica_identity("r1"), CertificateAuthority()
    issuer = CertificateAuthority(issuer=root) if intermediate else root
    files = issuer.write(tmp_path, identity, valid=30 * DAY)
    assert check_own_certificate(files, time.time(), identity)[1] == []
    _, problems = check_own_certificate(files, time.time() + 0.9 * DAY.total_seconds(), identity)
    assert len(problems) == 1 + intermediate
    assert all(re.match("needs a renewed or new CA first: CN=authority .* expires on", each) for each in problems)
    if intermediate:  # peers that trust the intermediate authority do not look at the root
        files.ca.write_bytes(issuer.own_pem + root.own_pem)
        assert len(check_own_certificate(files, time.time() + 0.9 * DAY.total_seconds(), identity)[1]) == 1


@pytest.mark.parametrize("kind", KEYS)
def test_key_unsupported_by_grpc_is_reported(tmp_path: Path, ca: CertificateAuthority, kind: str) -> None:
    identity = replica_identity("r1")
    _, problems = check_own_certificate(ca.write(tmp_path, identity, kind=kind), time.time(), identity)
    assert ["gRPC cannot use" in each for each in problems] == [True] * (kind == "Ed25519")


@pytest.mark.parametrize("kind", ["Ed25519", "P-521"])
def test_a_server_rejects_a_key_that_grpc_cannot_use(
    tmp_path: Path,
    ca: CertificateAuthority,
    kind: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("callboard.transport.tls.POLL_INTERVAL_S", 0)
    monkeypatch.setitem(KEYS, "P-521", lambda: ec.generate_private_key(ec.SECP521R1()))
    own, rejection = replica_identity("r1"), "certificate.pem has a key that gRPC cannot use"
    certificates = CertificateReloader(ca.write(tmp_path, own), own)
    former = certificates.current()
    files = ca.write(tmp_path, own, kind=kind)
    assert certificates.current() is certificates.current() is former
    assert caplog.text.count(rejection) == 1
    with pytest.raises(TlsFileError, match=rejection):
        CertificateReloader(files, own)
    CertificateReloader(files)  # a client can use such a key


def test_mismatched_key_is_reported(tmp_path: Path, ca: CertificateAuthority) -> None:
    other = tmp_path / "other.pem"
    other.write_bytes(ca.issue("localhost")[1])
    with pytest.raises(TlsFileError, match=r"not a matching PEM pair"):
        CertificateReloader(evolve(ca.write(tmp_path, "x"), key=other))


@pytest.mark.parametrize("is_host", [False, True])
def test_issuer_that_peers_would_reject_is_reported(tmp_path: Path, ca: CertificateAuthority, is_host: bool) -> None:
    own = replica_identity("r1")
    files = CertificateAuthority(*["h1.shop.host.callboard"] * is_host, issuer=ca).write(tmp_path, own)
    files.ca.write_bytes(ca.certificate_pem)
    _, problems = check_own_certificate(files, time.time(), own)
    assert any("needs the keyUsage keyCertSign" in each for each in problems) is is_host
