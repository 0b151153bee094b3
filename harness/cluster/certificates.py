"""A certificate authority for tests."""

import datetime as dt
import ipaddress
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from callboard.cli.certificates import KEY_USAGES
from callboard.host import HostTls
from callboard.transport.identity import Identity, ReplicaIdentity, SidecarIdentity

DAY = dt.timedelta(days=1)
Key = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey | rsa.RSAPrivateKey
KEYS: dict[str, Callable[[], Key]] = {
    "ECDSA": lambda: ec.generate_private_key(ec.SECP256R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
}
"""Key generators by algorithm."""
type Name = str | Identity
"""A DNS name, IP address or URI, or an identity that expands to its names."""


def replica_identity(*ids: str) -> ReplicaIdentity:
    """Return the certificate identity for the given replica ids."""
    return ReplicaIdentity(frozenset(ids))


def _general_names(names: Iterable[Name]) -> list[x509.GeneralName]:
    texts: list[str] = []
    for name in names:
        texts += [str(name)] if isinstance(name, str | SidecarIdentity) else name.names
    return [_general_name(text) for text in texts]


def _general_name(name: str) -> x509.GeneralName:
    if "://" in name:
        return x509.UniformResourceIdentifier(name)
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(name)


class CertificateAuthority:
    """Issues test certificates, valid for a day by default.

    Args:
        names: Subject alternative names of the CA's own certificate.
        issuer: The parent CA, if this is an intermediate.
        signs: Whether the CA's certificate has the key usage for signing certificates.
        usage: The extended key usage that issued certificates are restricted to, if any.
    """

    def __init__(
        self,
        *names: Name,
        issuer: CertificateAuthority | None = None,
        signs: bool = True,
        usage: x509.ObjectIdentifier | None = None,
    ) -> None:
        self.usage = usage
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"authority {id(self)}")])
        above = issuer or self
        builder = (
            above._builder(self._name, self._key.public_key(), DAY)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()), critical=False)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(_general_names(names)), critical=False)
        if signs:
            uses = dict.fromkeys(("digital_signature", "key_cert_sign", "crl_sign"), True)
            builder = builder.add_extension(x509.KeyUsage(**dict.fromkeys(KEY_USAGES, False) | uses), critical=True)
        self.own_pem = builder.sign(above._key, hashes.SHA256()).public_bytes(Encoding.PEM)
        self.certificate_pem: bytes = self.own_pem if issuer is None else issuer.certificate_pem
        """The root certificate, which peers trust."""
        self.key_pem = self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        self._chain_pem: bytes = b"" if issuer is None else self.own_pem + issuer._chain_pem

    def issue(self, *names: Name, kind: str = "ECDSA", valid: dt.timedelta = DAY) -> tuple[bytes, bytes]:
        """Return a PEM certificate and key for `names`. `kind` selects the algorithm from `KEYS`."""
        key = KEYS[kind]()
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return self.certify(key.public_key(), *names, valid=valid), private

    def certify(self, key: CertificatePublicKeyTypes, *names: Name, valid: dt.timedelta = DAY) -> bytes:
        """Return a PEM certificate for an existing public key, followed by any intermediates."""
        builder = (
            self._builder(x509.Name([]), key, valid)
            .add_extension(x509.SubjectAlternativeName(_general_names(names)), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        if self.usage is not None:
            builder = builder.add_extension(x509.ExtendedKeyUsage([self.usage]), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM) + self._chain_pem

    def write(self, directory: Path, *names: Name, kind: str = "ECDSA", valid: dt.timedelta = DAY) -> HostTls:
        """Write the CA, certificate and key files to `directory`, creating it if needed."""
        directory.mkdir(parents=True, exist_ok=True)
        files = HostTls(directory / "ca.pem", directory / "certificate.pem", directory / "key.pem")
        files.ca.write_bytes(self.certificate_pem)
        certificate, key = self.issue(*names, kind=kind, valid=valid)
        files.certificate.write_bytes(certificate)
        files.key.write_bytes(key)
        return files

    def context(self, directory: Path, *names: Name, kind: str = "ECDSA") -> ssl.SSLContext:
        """Return a client context that trusts this CA, with a client certificate if `names` are given."""
        context = ssl.create_default_context(cadata=self.certificate_pem.decode())
        if names:
            files = self.write(directory, *names, kind=kind)
            context.load_cert_chain(files.certificate, files.key)
        return context

    def _builder(
        self, subject: x509.Name, key: CertificatePublicKeyTypes, valid: dt.timedelta
    ) -> x509.CertificateBuilder:
        now = dt.datetime.now(dt.UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - DAY)
            .not_valid_after(now + valid)
        )
