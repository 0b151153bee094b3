"""A fake of Dapr's certificate authority, Sentry, that serves the same RPC over TLS."""

import datetime as dt
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import define, field
from cryptography import x509

from callboard.server.dapr.generated.sentry_pb2 import SignCertificateRequest, SignCertificateResponse
from callboard.server.settings import SentrySettings
from callboard.transport import Code, ServerCall, Service, StatusError
from harness.cluster.certificates import DAY, CertificateAuthority
from tests.support.transports import Relay, run_server

SENTRY = "spiffe://cluster.local/ns/dapr-system/dapr-sentry"
TOKEN = "only this pod has it"  # noqa: S105
PLACEMENT = "spiffe://cluster.local/ns/dapr-system/dapr-placement"


@define
class Sentry:
    """Issues a certificate to any caller with the right token."""

    ca: CertificateAuthority
    asked: list[SignCertificateRequest] = field(factory=list)
    spoil: Callable[[SignCertificateResponse], None] = lambda _reply: None
    """Modifies each response before it is sent."""
    token: str = TOKEN

    async def sign(self, message: bytes, _call: ServerCall) -> bytes:
        request = SignCertificateRequest.FromString(message)
        self.asked.append(request)
        if request.token != self.token:
            raise StatusError(Code.PERMISSION_DENIED, "the token is not valid")
        key = x509.load_pem_x509_csr(request.certificate_signing_request).public_key()
        name = f"spiffe://{request.trust_domain}/ns/{request.namespace}/{request.id}"
        reply = SignCertificateResponse(workload_certificate=self.ca.certify(key, name))
        reply.valid_until.FromDatetime(dt.datetime.now(dt.UTC) + DAY)
        self.spoil(reply)
        return reply.SerializeToString()


@asynccontextmanager
async def run_sentry(directory: Path, service: Sentry, name: str = SENTRY) -> AsyncIterator[SentrySettings]:
    files = service.ca.write(directory, name, kind="Ed25519")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    context.set_alpn_protocols(["h2"])
    token = directory / "token"
    token.write_text(TOKEN)
    async with run_server(Service("dapr.proto.sentry.v1.CA", {"SignCertificate": service.sign})) as server:
        relay = Relay(server.port, served=context)
        port = await relay.start()
        yield SentrySettings("127.0.0.1", port, files.ca, "cluster.local", "dapr-system", token, kubernetes=True)
        await relay.close()
