"""Gets a replica's certificate from Sentry, the certificate authority of Dapr's control plane, and renews it.

Sidecars accept only a placement service that Sentry has certified as `dapr-placement`.
"""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import structlog
from attrs import define, field, frozen
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from google.protobuf.message import DecodeError

from callboard.server.dapr.generated.sentry_pb2 import SignCertificateRequest, SignCertificateResponse
from callboard.transport import StatusError, Transport
from callboard.transport.identity import PLACEMENT, CertificateError, SidecarIdentity, check, peer_identity
from callboard.transport.tls import CertificateReloader, ClientTlsFiles, PrivateDirectory, TlsFiles
from callboard.transport.tunnels import Tunnels
from callboard.util.addresses import join_host_port
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import NotYetError

log = structlog.get_logger(__name__)

REPLY_MS = 5000
RETRY_S = 10.0
RENEWED_AFTER = 0.5
"""The part of a certificate's validity after which it is renewed."""
KUBERNETES_TOKEN = Path("/var/run/secrets/dapr.io/sentrytoken/token")


class SentryError(NotYetError):
    """Sentry gave no certificate. The message is one line that names its address and the cause."""


@frozen
class SentrySettings:
    """`trust_domain` and `namespace` name Dapr's control plane. `anchors`: PEM file of its authorities.

    `token`: file with the token that identifies this replica to Sentry, if Sentry requires one. `kubernetes`: whether
    it is the token of a Kubernetes service account.
    """

    host: str
    port: int
    anchors: Path
    trust_domain: str = "localhost"
    namespace: str = "default"
    token: Path | None = None
    kubernetes: bool = False

    @property
    def address(self) -> str:
        """Sentry's address, as host:port."""
        return join_host_port(self.host, self.port)

    def identity(self, service: str) -> SidecarIdentity:
        """Return the identity in the certificate of a service of Dapr's control plane."""
        return SidecarIdentity(self.trust_domain, self.namespace, service)


def find_token_file(kubernetes: bool) -> Path | None:
    """Find the file with the token for Sentry, where Dapr's own processes look for it."""
    if "DAPR_SENTRY_TOKEN_FILE" in os.environ:
        return Path(os.environ["DAPR_SENTRY_TOKEN_FILE"])
    return KUBERNETES_TOKEN if kubernetes else None


@define(eq=False)
class SentryIdentity:
    """Keeps a valid certificate in a file that only this user can read, until `close`."""

    settings: SentrySettings
    transport: Transport
    _directory: PrivateDirectory = field(init=False, factory=PrivateDirectory)
    _renewing: asyncio.Task[None] | None = field(init=False, default=None)

    @property
    def files(self) -> TlsFiles:
        """Certificate and key are in one file, so that both are replaced at once."""
        identity = self._directory.path / "identity.pem"
        return TlsFiles(self.settings.anchors, identity, identity)

    async def open(self) -> TlsFiles:
        """Get the first certificate. Raises SentryError."""
        renew_at = await self._renew()
        self._renewing = asyncio.ensure_future(self._keep_valid(renew_at))
        return self.files

    async def close(self) -> None:
        """End renewing, and remove the files."""
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])
        self._directory.remove()

    async def _keep_valid(self, renew_at: float) -> None:
        while True:
            await asyncio.sleep(RETRY_S)  # never for longer: this clock stands still while the computer is suspended
            if time.time() < renew_at:
                continue
            try:
                renew_at = await self._renew()
            except SentryError as error:
                log.warning("the certificate could not be renewed", reason=str(error), again_in_s=RETRY_S)

    async def _renew(self) -> float:
        """Replace the certificate. Returns when the new one has to be replaced, as `time.time` counts. Raises
        SentryError."""
        key, request = _build_certificate_request()
        try:
            reply = SignCertificateResponse.FromString(await self._request_certificate(request))
            valid_s = reply.valid_until.seconds - time.time()
            if valid_s <= 0:
                raise ValueError("its certificate has expired already")
            await asyncio.to_thread(self._replace, reply.workload_certificate + key)
        except (StatusError, OSError, ValueError, DecodeError) as error:
            reason = str(error) or "it does not answer"
            raise SentryError(f"Sentry at {self.settings.address} gives no certificate: {reason}") from None
        log.info("Sentry has certified this replica", identity=str(self.settings.identity(PLACEMENT)))
        return time.time() + valid_s * RENEWED_AFTER

    def _replace(self, content: bytes) -> None:
        """Raises OSError, and TlsFileError if this is no certificate with its key."""
        new = self._directory.path / "new.pem"
        new.touch(0o600)
        new.write_bytes(content)
        CertificateReloader(TlsFiles(self.settings.anchors, new, new))
        new.replace(self.files.certificate)

    async def _request_certificate(self, request: bytes) -> bytes:
        """Send Sentry a request for a certificate, and return the answer."""
        settings = self.settings
        validators = SignCertificateRequest.TokenValidator
        validator, token = validators.UNKNOWN, ""
        if settings.token is not None:
            validator = validators.KUBERNETES if settings.kubernetes else validators.JWKS
            token = (await asyncio.to_thread(settings.token.read_text)).strip()
        message = SignCertificateRequest(
            id=PLACEMENT,
            namespace=settings.namespace,
            trust_domain=settings.trust_domain,
            token=token,
            token_validator=validator,
            certificate_signing_request=request,
        )
        tunnels = Tunnels()
        try:
            channel = self.transport.dial(tunnels.open(*await self._connect()), message_bytes=1 << 20)
            try:
                return await channel.unary(
                    "/dapr.proto.sentry.v1.CA/SignCertificate", message.SerializeToString(), timeout_ms=REPLY_MS
                )
            finally:
                await channel.close()
        finally:
            await tunnels.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Raises OSError, and TlsFileError if the anchors cannot be used."""
        context = CertificateReloader(ClientTlsFiles(self.settings.anchors)).current().client
        context.set_alpn_protocols(["h2"])
        async with TimeLimit(REPLY_MS / 1000):
            reader, writer = await asyncio.open_connection(self.settings.host, self.settings.port, ssl=context)
        try:
            check(peer_identity(writer.get_extra_info("ssl_object")), self.settings.identity("dapr-sentry"))
        except CertificateError as error:
            writer.close()
            raise CertificateError(f"its certificate {error}") from None
        return reader, writer


def _build_certificate_request() -> tuple[bytes, bytes]:
    """A new key, and a request to certify it; both PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private, request.public_bytes(pem)
