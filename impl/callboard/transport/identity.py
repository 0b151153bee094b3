"""Decides whom a certificate speaks for: a replica, a host, a client, an operator or a Dapr sidecar, and exactly one of
them.

DNS names in the certificate say it, since gRPC's clients compare no other names of a server:

    replica.callboard and ID.replica.callboard      the replica ID; one certificate may name several
    NAME.NAMESPACE.host.callboard                   the host NAME, and all hosts NAME/WORKER
    NAME.NAMESPACE.client.callboard                 a program that calls actors and reads, such as a router
    NAME.operator.callboard                         an operator

Dapr's authority gives a sidecar the URI spiffe://DOMAIN/ns/NAMESPACE/APPLICATION. All other names mean nothing here:
browsers and Prometheus may need them.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import re
import ssl
from typing import Any, ClassVar, TypeAlias

from attrs import frozen
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

DOMAIN = "callboard"
"""The last label of all DNS names that say whom a certificate speaks for."""
SERVER_NAME_BYTES_MAX = 255
"""TLS takes no longer name of a server."""
PLACEMENT = "dapr-placement"
"""The application id that Dapr gives its placement service, and so to replicas that serve sidecars."""


class CertificateError(ValueError):
    """A certificate speaks for nobody, or for somebody else. The message is the rest of a sentence about it."""


class UnreadableCertificateError(CertificateError):
    """A certificate is missing or cannot be parsed."""


@frozen
class ReplicaIdentity:
    """Each of the replicas `ids`: takes part in consensus, serves, and reads.

    Whoever expects any replica expects one without ids.
    """

    role: ClassVar[str] = "replica"
    ids: frozenset[str] = frozenset()

    def __str__(self) -> str:
        return f"replica {', '.join(sorted(self.ids))}" if self.ids else "a replica"

    @property
    def names(self) -> tuple[str, ...]:
        """The DNS names of its certificate; callers look for the last one. Raises ValueError if one is too long."""
        return _build_dns_name("replica"), *(_build_dns_name("replica", each) for each in sorted(self.ids))


@frozen
class _NamedIdentity:
    """Has a name in a namespace."""

    role: ClassVar[str]
    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.role} {self.namespace}/{self.name}"

    @property
    def names(self) -> tuple[str, ...]:
        """The only DNS name of its certificate. Raises ValueError if it is too long."""
        return (_build_dns_name(self.role, self.name, self.namespace),)


class HostIdentity(_NamedIdentity):
    """A workload: its hosts join as NAME or NAME/WORKER, serve, call actors of their namespace, and read."""

    role = "host"

    @classmethod
    def for_host(cls, namespace: str, host_name: str) -> HostIdentity:
        """Return the identity that the certificate of this host must have."""
        return cls(namespace, host_name.partition("/")[0])


class ClientIdentity(_NamedIdentity):
    """A program that calls actors of its namespace and reads, and may never serve: a router, or monitoring."""

    role = "client"


@frozen
class OperatorIdentity:
    """An operator: reads and changes the cluster."""

    role: ClassVar[str] = "operator"
    name: str

    def __str__(self) -> str:
        return f"operator {self.name}"

    @property
    def names(self) -> tuple[str, ...]:
        """The only DNS name of its certificate. Raises ValueError if it is too long."""
        return (_build_dns_name("operator", self.name),)


@frozen
class SidecarIdentity:
    """A sidecar of Dapr: joins under this application id, and no more. Dapr's own services have such names too."""

    role: ClassVar[str] = "sidecar"
    trust_domain: str
    namespace: str
    app_id: str

    def __str__(self) -> str:
        return f"spiffe://{self.trust_domain}/ns/{self.namespace}/{self.app_id}"


Identity: TypeAlias = ReplicaIdentity | HostIdentity | ClientIdentity | OperatorIdentity | SidecarIdentity
ServingIdentity: TypeAlias = ReplicaIdentity | HostIdentity
"""Nobody else serves."""
ANY_REPLICA = ReplicaIdentity()
READERS = (ReplicaIdentity, HostIdentity, ClientIdentity, OperatorIdentity)
"""The identities that may read everything: all but sidecars, which only join."""


@frozen
class Claim:
    """Who a rejected caller claims to be. For diagnostics only: it may be unverified."""

    role: str
    certificate_rejected: bool = False
    """Whether the TLS handshake rejected the certificate that makes the claim."""
    host: str = ""
    """NAMESPACE/NAME, if the rejected certificate is a host's."""


ANONYMOUS = Claim("")
UNKNOWN_ROLE = "unknown"
"""The role of a caller whose certificate has no valid identity."""


def _build_dns_name(role: str, *names: str) -> str:
    """`names` and the role as labels. Raises ValueError for a result that no client of TLS could ask for."""
    found = ".".join((*map(_encode_label, names), role, DOMAIN))
    if len(found) > SERVER_NAME_BYTES_MAX:
        text = f"{role} {'/'.join(reversed(names))}: its name in a certificate would have {len(found)} bytes"
        raise ValueError(f"{text}, and {SERVER_NAME_BYTES_MAX} is the limit")
    return found


def _encode_label(name: str) -> str:
    """`name` with _ and two hexadecimal digits for each byte but a-z, 0-9 and -. Two names never become one label, also
    where capitals do not count, as in DNS names."""
    return re.sub(rb"[^a-z0-9-]", lambda found: b"_%02x" % ord(found[0]), name.encode()).decode()


def _decode_label(label: str) -> str:
    """The inverse of `_encode_label`. Raises ValueError for a text that `_encode_label` returns for no name."""
    name = re.sub(rb"_([0-9a-f]{2})", lambda found: bytes.fromhex(found[1].decode()), label.encode()).decode()
    if not name or _encode_label(name) != label:
        raise ValueError(label)
    return name


def _parse_identity(name: str) -> Identity | None:
    """The identity that one name of a certificate stands for; None for a name without meaning here. Raises ValueError
    for a name of callboard's domain that stands for nobody."""
    if "://" in name:
        match name.split("/"):
            case ["spiffe:", "", domain, "ns", namespace, app_id] if domain and namespace and app_id:
                return SidecarIdentity(domain, namespace, app_id)
        return None
    *labels, domain = name.lower().removesuffix(".").split(".")
    if domain != DOMAIN:
        return None
    match labels:
        case ["replica"]:
            return ReplicaIdentity()
        case [replica_id, "replica"]:
            return ReplicaIdentity(frozenset({_decode_label(replica_id)}))
        case [host, namespace, "host"]:
            return HostIdentity(_decode_label(namespace), _decode_label(host))
        case [client, namespace, "client"]:
            return ClientIdentity(_decode_label(namespace), _decode_label(client))
        case [operator, "operator"]:
            return OperatorIdentity(_decode_label(operator))
    raise ValueError(name)


@frozen
class CertificateInfo:
    """One certificate. Times are seconds since 1970."""

    names: frozenset[str]
    """Its DNS names, IP addresses and URIs."""
    may_issue: bool
    """Whether its key can issue other certificates."""
    not_before_s: int
    not_after_s: int

    def expires_soon(self, now_s: float) -> bool:
        """Whether it should have been renewed by now."""
        lifetime_s = self.not_after_s - self.not_before_s
        # Short-lived certificates are renewed in the last fifth of their lifetime.
        return self.not_after_s - now_s < min(14 * 24 * 3600, lifetime_s / 5)

    def find_date_problems(self, now_s: float) -> list[str]:
        """Return one phrase if the certificate is not valid at `now_s` (seconds since 1970), or expires soon."""
        if now_s > self.not_after_s:
            return [f"expired on {_format_day(self.not_after_s)}: peers refuse it"]
        if now_s < self.not_before_s:
            return [f"is valid from {_format_day(self.not_before_s)} only: peers refuse it"]
        return [f"expires on {_format_day(self.not_after_s)}"] if self.expires_soon(now_s) else []

    def identity(self) -> Identity:
        """Whom the certificate speaks for. Raises CertificateError."""
        if self.may_issue:
            raise CertificateError("may issue others (CA:TRUE), and so speaks for nobody")
        found: set[Identity] = set()
        for name in self.names:
            try:
                identity = _parse_identity(name)
            except ValueError:
                raise CertificateError(f"speaks for nobody: {name} is no name that callboard gives") from None
            if identity is not None:
                found.add(identity)
        replicas = {each for each in found if isinstance(each, ReplicaIdentity)}
        if replicas:
            ids = frozenset(replica_id for each in replicas for replica_id in each.ids)
            if not ids or ReplicaIdentity() not in replicas:
                needed = "a replica needs the names replica.callboard and ID.replica.callboard"
                raise CertificateError(f"speaks for nobody: {needed}, and {self.describe_names()}")
            # Sidecars look for the SPIFFE id of Dapr's placement service in a replica's certificate.
            placement = {each for each in found if isinstance(each, SidecarIdentity) and each.app_id == PLACEMENT}
            found = found - replicas - placement | {ReplicaIdentity(ids)}
        if len(found) != 1:
            several = f"for {len(found)} at once, and so for nobody" if found else "for nobody"
            raise CertificateError(f"speaks {several}: {self.describe_names()}")
        return found.pop()

    def shared_identity(self) -> SidecarIdentity | None:
        """Return the identity if it is that of Dapr's placement service alone, as in a replica's certificate from
        Sentry; else None. Raises CertificateError."""
        identity = self.identity()
        return identity if isinstance(identity, SidecarIdentity) and identity.app_id == PLACEMENT else None

    def describe_names(self) -> str:
        """The names as part of a sentence."""
        return f"it names {', '.join(sorted(self.names)) or 'nothing'}"


def read_certificate(pem: bytes) -> CertificateInfo:
    """The first certificate of a PEM file. Raises ValueError."""
    return inspect_certificate(x509.load_pem_x509_certificate(pem))


def read_der(content: bytes) -> CertificateInfo:
    """A certificate as a TLS peer sends it. Raises ValueError."""
    return inspect_certificate(x509.load_der_x509_certificate(content))


def inspect_certificate(certificate: x509.Certificate) -> CertificateInfo:
    """Read names and validity from the certificate. Raises CertificateError."""
    names: frozenset[str] = frozenset()
    may_issue = False
    for extension in _read_extensions(certificate):
        if isinstance(extension.value, x509.SubjectAlternativeName):
            kinds = (x509.DNSName, x509.IPAddress, x509.UniformResourceIdentifier)
            names = frozenset(str(name.value) for name in extension.value if isinstance(name, kinds))
        elif isinstance(extension.value, x509.BasicConstraints):
            may_issue = extension.value.ca
    return CertificateInfo(
        names,
        may_issue,
        int(certificate.not_valid_before_utc.timestamp()),
        int(certificate.not_valid_after_utc.timestamp()),
    )


def _read_extensions(certificate: x509.Certificate) -> x509.Extensions:
    """Raises CertificateError: OpenSSL also accepts certificates with extensions that this library cannot read."""
    try:
        return certificate.extensions
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise UnreadableCertificateError(f"has an extension that cannot be read: {error}") from None


def find_certificate_problems(facts: CertificateInfo, now_s: float, expected: Identity) -> list[str]:
    """List the problems of a certificate that has to speak for `expected`, one phrase each."""
    found = facts.find_date_problems(now_s)
    try:
        check(facts.identity(), expected)
    except CertificateError as error:
        found.append(f"{error}: make another one with `callboard certificates`")
    return found


def find_chain_problems(chain_pem: bytes, ca_bundle_pem: bytes, now_s: float) -> list[str]:
    """List the problems of a process's own certificate that are not in its names or dates, one phrase each: a key that
    gRPC cannot use, an issuer that is no authority, and one that expires before the certificate. Raises ValueError."""
    chain, found = x509.load_pem_x509_certificates(chain_pem), find_key_problems(chain_pem)
    issuers = _find_issuers(chain, x509.load_pem_x509_certificates(ca_bundle_pem))
    for issuer in issuers:
        if issuer is not issuers[-1] and not _is_ca(issuer):
            needs = f"the keyUsage keyCertSign, and no DNS name under {DOMAIN}"
            found.append(f"is refused by peers: its issuer {issuer.subject.rfc4514_string()} needs {needs}")
        if issuer.not_valid_after_utc < chain[0].not_valid_after_utc:
            which = f"needs a renewed or new authority first: {issuer.subject.rfc4514_string()}"
            found += [f"{which} {problem}" for problem in inspect_certificate(issuer).find_date_problems(now_s)]
    return found


def find_key_problems(pem: bytes) -> list[str]:
    """Return one phrase if gRPC's clients refuse a server with this certificate's kind of key. Raises ValueError."""
    if _is_grpc_compatible(x509.load_pem_x509_certificate(pem)):
        return []
    return ["has a key that gRPC cannot use: make one with a key of RSA (not RSA-PSS), or of ECDSA on P-256 or P-384"]


def _is_grpc_compatible(certificate: x509.Certificate) -> bool:
    try:
        key = certificate.public_key()
    except UnsupportedAlgorithm:
        return False
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
    return certificate.public_key_algorithm_oid == x509.PublicKeyAlgorithmOID.RSAES_PKCS1_v1_5  # not RSA-PSS


def _find_issuers(chain: list[x509.Certificate], trusted: list[x509.Certificate]) -> list[x509.Certificate]:
    """The certificates by which a peer verifies the first one of a chain: up to the first that the peer trusts. Of an
    authority that was renewed, the last certificate counts."""
    for index, certificate in enumerate(chain):
        if found := [each for each in trusted if _has_issued(each, certificate)]:
            return [*chain[1 : index + 1], max(found, key=lambda each: each.not_valid_after_utc)]
    return []


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def check(identity: Identity, expected: Identity) -> None:
    """Raise CertificateError unless `identity` is the expected one. Of several expected replicas it has to be all."""
    if isinstance(identity, ReplicaIdentity) and isinstance(expected, ReplicaIdentity):
        if expected.ids <= identity.ids:
            return
    elif identity == expected:
        return
    raise CertificateError(f"speaks for {identity}, not for {expected}")


def identify_http_client(client: asyncio.BaseTransport | None) -> Identity:
    """Whom the certificate of a client of HTTP speaks for. Raises CertificateError for a client that may not read."""
    identity = peer_identity(None if client is None else client.get_extra_info("ssl_object"))
    if not isinstance(identity, READERS):
        raise CertificateError(f"speaks for {identity}, which may not read here")
    return identity


def peer_identity(connection: ssl.SSLObject | None) -> Identity:
    """Whom the peer's certificate speaks for, after the handshake. Raises CertificateError, also if there is none.

    Only authorities may have issued the certificates between the peer's and the trusted authority's: a host whose own
    certificate says CA:TRUE by mistake may not issue others.
    """
    chain = _get_verified_chain(connection)
    if not chain:
        raise UnreadableCertificateError("of the caller is missing")
    peer, *issuers = chain
    for issuer in issuers[:-1]:
        if not _is_ca(issuer):
            raise CertificateError(
                f"speaks for nobody: its issuer is no authority, {inspect_certificate(issuer).describe_names()}"
            )
    return inspect_certificate(peer).identity()


def describe_claimed_identity(connection: ssl.SSLObject) -> str:
    """After a handshake has refused the peer's certificate: whom that claims to speak for, and when it is valid, as
    the end of a sentence. The names are in quotes, since nobody vouches for them. Empty if they cannot be read."""
    try:
        facts = inspect_certificate(_get_verified_chain(connection)[0])
    except (IndexError, ValueError):
        return ""
    try:
        who = str(facts.identity())
    except CertificateError:
        who = ", ".join(sorted(facts.names))
    return f" (it names {who[:SERVER_NAME_BYTES_MAX]!r}, valid until {_format_day(facts.not_after_s)})"


def read_claim(connection: ssl.SSLObject) -> Claim:
    """Return the claim of the peer certificate that a handshake has just rejected."""
    try:
        facts = inspect_certificate(_get_verified_chain(connection)[0])
    except (IndexError, ValueError):
        return ANONYMOUS
    try:
        identity = facts.identity()
    except CertificateError:
        return Claim(UNKNOWN_ROLE, certificate_rejected=True)
    host = f"{identity.namespace}/{identity.name}" if isinstance(identity, HostIdentity) else ""
    return Claim(identity.role, certificate_rejected=True, host=host[:SERVER_NAME_BYTES_MAX])


def _get_verified_chain(connection: Any) -> list[x509.Certificate]:
    """The certificates from the peer's to the authority's. Python has a public method for them from 3.13 on."""
    if connection is None:
        return []
    chain = connection._sslobj.get_verified_chain() or ()  # noqa: SLF001
    return [x509.load_pem_x509_certificate(each.public_bytes().encode()) for each in chain]


def _is_ca(issuer: x509.Certificate) -> bool:
    """Whether a certificate that issued another one was made for that: it says so as authorities do, and speaks for
    nobody itself."""
    try:
        usage = _read_extensions(issuer).get_extension_for_class(x509.KeyUsage).value
    except x509.ExtensionNotFound:  # `openssl req -x509` leaves it out
        return False
    return usage.key_cert_sign and not any(_is_identity_name(name) for name in inspect_certificate(issuer).names)


def _is_identity_name(name: str) -> bool:
    try:
        return _parse_identity(name) is not None
    except ValueError:
        return True


def _format_day(time_s: int) -> str:
    return dt.datetime.fromtimestamp(time_s, dt.UTC).strftime("%Y-%m-%d %H:%M UTC")
