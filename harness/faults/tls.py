"""Mutual TLS for the processes of a run."""

from collections.abc import Iterable
from pathlib import Path

from callboard.transport.identity import ClientIdentity, HostIdentity, OperatorIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import HOST, ServerProcess


def secure_replicas(replicas: Iterable[ServerProcess], directory: Path) -> CertificateAuthority:
    """Make unstarted replicas require certificates of a new authority, and return it. The harness is an operator."""
    authority = CertificateAuthority()
    operator = CertificateReloader(authority.write(directory / "tls" / "operator", OperatorIdentity("harness")))
    for replica in replicas:
        files = authority.write(directory / "tls" / replica.name, replica_identity(replica.name), HOST)
        replica.command += ["--tls-enabled=true", f"--tls-ca-file={files.ca}"]
        replica.command += [f"--tls-cert-file={files.certificate}", f"--tls-key-file={files.key}"]
        replica.certificates, replica.https = operator, authority.context(directory)
    return authority


def certify(
    authority: CertificateAuthority, directory: Path, identity: HostIdentity | ClientIdentity
) -> dict[str, str]:
    """Issue a certificate, and return the environment variables that name its files."""
    files = authority.write(directory / "tls" / identity.name, identity)
    paths = {"CA": files.ca, "CERT": files.certificate, "KEY": files.key}
    return {f"CALLBOARD_TLS_{kind}_FILE": str(path) for kind, path in paths.items()}
