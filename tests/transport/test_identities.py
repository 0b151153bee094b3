"""Tests that a certificate identifies at most one replica, host, client, operator or sidecar."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.transport.identity import (
    CertificateError,
    CertificateInfo,
    ClientIdentity,
    HostIdentity,
    Identity,
    OperatorIdentity,
    ReplicaIdentity,
    SidecarIdentity,
    read_certificate,
)
from harness.cluster.certificates import CertificateAuthority

NAMES = st.text(st.sampled_from("aA.-_*5é/ "), min_size=1, max_size=4) | st.text(min_size=1, max_size=9)
IDENTITIES: st.SearchStrategy[ReplicaIdentity | HostIdentity | ClientIdentity | OperatorIdentity] = st.one_of(
    st.frozensets(NAMES, min_size=1, max_size=2).map(ReplicaIdentity),
    st.builds(HostIdentity, NAMES, NAMES),
    st.builds(ClientIdentity, NAMES, NAMES),
    st.builds(OperatorIdentity, NAMES),
)


def _identity(*names: str) -> Identity:
    return CertificateInfo(frozenset(names), may_issue=False, not_before_s=0, not_after_s=0).identity()


@pytest.mark.slow
@given(IDENTITIES)
def test_certificate_names_determine_the_identity(identity: ReplicaIdentity | HostIdentity) -> None:
    """Unrelated names, uppercase letters and a trailing dot do not change the identity."""
    assert _identity(*identity.names) == identity
    assert _identity(*(f"{name.upper()}." for name in identity.names), "console.example.org", "10.0.0.1") == identity


@pytest.mark.slow
@given(IDENTITIES, IDENTITIES)
def test_certificate_with_two_identities_is_rejected(one: HostIdentity, other: HostIdentity) -> None:
    # Only replicas may share a certificate.
    if one == other or (isinstance(one, ReplicaIdentity) and isinstance(other, ReplicaIdentity)):
        return
    # This also proves that distinct identities never encode to the same name.
    with pytest.raises(CertificateError, match="has 2 identities instead of one: it names "):
        _identity(*one.names, *other.names)


@pytest.mark.parametrize(
    ("names", "reason"),
    [
        (("ops", "10.0.0.1"), "has no valid identity: it names 10.0.0.1, ops"),
        (("spiffe://mesh/ns/shop/sa/account",), "has no valid identity: it names spiffe"),
        (("spiffe://mesh/ns/shop",), "has no valid identity"),
        (("spiffe://mesh/ns//cart",), "has no valid identity"),
        (("spiffe://mesh/sa/shop/cart",), "has no valid identity"),
        (("https://mesh/ns/shop/cart",), "has no valid identity"),
        (("replica.callboard",), "a replica needs the names"),
        (("r1.replica.callboard",), "a replica needs the names"),
        (("*.shop.host.callboard",), r"\*.shop.host.callboard is not a valid callboard name"),
        (("a.b.shop.host.callboard",), "a.b.shop.host.callboard is not a valid"),
        (("a_2.shop.host.callboard",), "a_2.shop.host.callboard is not a valid"),
        (("_61.shop.host.callboard",), "_61.shop.host.callboard is not a valid"),
        (("a.shop.host.callboard", "spiffe://public/ns/shop/cart"), "has 2 identities"),
    ],
)
def test_certificate_without_a_recognized_name_is_rejected(names: tuple[str, ...], reason: str) -> None:
    """The error must list the names in the certificate."""
    with pytest.raises(CertificateError, match=reason):
        _identity(*names)


def test_a_ca_certificate_has_no_identity() -> None:
    """A CA certificate must not authenticate a peer, because its holder could issue itself any identity."""
    ca = CertificateAuthority()
    with pytest.raises(CertificateError, match="is a CA certificate"):
        read_certificate(ca.certificate_pem).identity()
    assert read_certificate(ca.issue("ops.operator.callboard")[0]).identity() == OperatorIdentity("ops")


def test_dapr_spiffe_ids_identify_sidecars() -> None:
    assert _identity("spiffe://public/ns/shop/cart") == SidecarIdentity("public", "shop", "cart")
    placement = "spiffe://public/ns/dapr/dapr-placement"
    assert _identity(placement) == SidecarIdentity("public", "dapr", "dapr-placement")
    # A replica that serves sidecars may have the name of Dapr's placement service too.
    assert _identity(placement, *ReplicaIdentity(frozenset({"r1"})).names) == ReplicaIdentity(frozenset({"r1"}))


def test_a_name_that_is_too_long_for_tls_is_an_error() -> None:
    """The error message names the host and the limit."""
    with pytest.raises(ValueError, match=r"^host shop/é+: its name in a certificate would have \d+ bytes, and 255 is"):
        _ = HostIdentity("shop", "é" * 50).names
