"""The settings that hosts, routers and agents share: the replicas, the namespace, the name and the certificate."""

import os
import re
import socket
from collections.abc import Mapping

from attrs import frozen

from callboard.system import Clock
from callboard.transport.identity import ClientIdentity, HostIdentity, Identity
from callboard.transport.tls import (
    CertificateReloader,
    TlsFileError,
    TlsFiles,
    check_certificate_dates,
    check_own_certificate,
)
from callboard.util.addresses import (
    NAMESPACE_VARIABLE,
    REPLICA_DEFAULT,
    REPLICAS_VARIABLE,
    TLS_VARIABLES,
    parse_host_port,
    parse_host_ports,
)
from callboard.util.typos import describe_typo, find_typo, read_variable
from callboard.util.validation import SettingError, find_name_problem

CALLERS = (HostIdentity, ClientIdentity)
"""Processes with certificates for these identities may call actors of their own namespace."""


def parse_cluster(cluster: str | None) -> tuple[str, ...]:
    """Parse comma-separated replica addresses, defaulting to the environment. Raises SettingError."""
    name = "cluster"
    if cluster is None:
        name = REPLICAS_VARIABLE
        cluster = os.environ.get(REPLICAS_VARIABLE, REPLICA_DEFAULT)
    try:
        return parse_host_ports(cluster)
    except ValueError as error:
        raise explain_bad_address(name, cluster, error) from None


def explain_bad_address(name: str, address: str, error: ValueError) -> SettingError:
    """Return the error for a setting whose address cannot be parsed. It names a likely typing mistake."""
    cause = find_typo(str(address))
    return SettingError(describe_typo(name, str(address), cause) if cause else f"{name}: {error}")


def check_name(field_name: str, name: str) -> str:
    """Return `name` if it is a valid name, or raise SettingError."""
    problem = find_name_problem(field_name, name)
    if problem:
        raise SettingError(problem)
    return name


def check_namespace(name: str) -> str:
    """Return `name` if it is a valid namespace name, or raise SettingError."""
    if "/" in check_name("namespace", name) or " " in name:  # the same rule as in `callboard namespace create`
        raise SettingError(f"namespace: {name!r} has spaces or slashes")
    return name


def choose_tls(tls: HostTls | None, environment: Mapping[str, str]) -> HostTls | None:
    """Return `tls`, or else the files that the environment names. Raises SettingError if it names only some."""
    if tls is not None:
        return tls
    try:
        files = [read_variable(environment, name, is_path=True) for name in TLS_VARIABLES]
    except ValueError as error:
        raise SettingError(str(error)) from None
    if not any(files):
        return None
    if missing := [name for name, file in zip(TLS_VARIABLES, files, strict=True) if not file]:
        raise SettingError(f"TLS is only partly configured: set {' and '.join(missing)} too")
    return HostTls(*files)


def choose_namespace(
    namespace: str | None, tls: TlsFiles | None, environment: Mapping[str, str], default: str = "default"
) -> str:
    """Return `namespace`, or else the environment's, the certificate's or `default`. Raises SettingError."""
    if namespace is not None:
        return check_namespace(namespace)
    try:
        named = read_variable(environment, NAMESPACE_VARIABLE)
    except ValueError as error:
        raise SettingError(f"{error}. If a namespace has this exact name, pass it as `namespace=`") from None
    if named:
        try:
            return check_namespace(named)
        except SettingError as error:
            raise SettingError(f"{NAMESPACE_VARIABLE}: {error}") from None
    identity = None if tls is None else CertificateReloader(tls).identity()
    return identity.namespace if isinstance(identity, CALLERS) else default


def make_default_name(address: str, workload: str) -> str:
    """Return the default name for a host that listens on `address`."""
    worker = f"{socket.gethostname()}-{address.rsplit(':', 1)[-1]}"
    return f"{workload}/{worker}" if workload else worker


def read_workload(tls: TlsFiles) -> str:
    """Return the name in a host certificate; empty for another kind of certificate. Raises TlsFileError."""
    identity = CertificateReloader(tls).identity()
    return identity.name if isinstance(identity, HostIdentity) else ""


def check_certificate(certificates: CertificateReloader, namespace: str, host: str | None = None) -> None:
    """Check that the certificate may call actors in `namespace` and, if `host` is given, identifies that host.

    Raises:
        TlsFileError: The certificate has the wrong identity.
        SettingError: The names cannot be represented in a certificate.
    """
    identity = certificates.identity()
    needed = HostIdentity.for_host(namespace, host) if host is not None else ClientIdentity(namespace, "NAME")
    try:
        names = needed.names
    except ValueError as error:
        raise SettingError(str(error)) from None
    if identity != needed and (host is not None or not may_call(identity, namespace)):
        text = f"certificate {certificates.files.certificate} identifies {identity}, not {needed}"
        raise TlsFileError(f"{text} ({names[0]}): issue a new one with `callboard certificates`")


def inspect_own_certificate(tls: TlsFiles | None, identity: HostIdentity | None, clock: Clock) -> tuple[int, list[str]]:
    """Return the certificate's expiry time in Unix seconds (0 without TLS) and a list of its problems.

    Args:
        tls: The certificate files.
        identity: That which a host needs. None for a router, which can use any certificate of its namespace.
        clock: The process's clock.
    """
    if tls is None:
        return 0, []
    now_s = clock.wall_ms() / 1000
    if identity is None:
        not_after_s, problems = check_certificate_dates(tls.certificate, now_s)
    else:
        not_after_s, problems = check_own_certificate(tls, now_s, identity)
    return not_after_s, [
        f"the certificate of {identity or 'this router'}, {tls.certificate}, {each}" for each in problems
    ]


def may_call(identity: Identity | None, namespace: str) -> bool:
    """Return whether `identity` (None without TLS) may call actors in the namespace."""
    return identity is None or (isinstance(identity, CALLERS) and identity.namespace == namespace)


def parse_port_range(address: str) -> tuple[str, int, int | None]:
    """Parse HOST:FIRST-LAST, or HOST:PORT, which has no last port. Raises ValueError."""
    found = re.fullmatch(r"(.*:[0-9]+)-([0-9]+)", str(address))
    if found is None:
        if re.search(r"(^|:)[0-9]+(-|\.\.)[0-9]*$", str(address)):
            raise ValueError(f"{address!r} is not a range of the form HOST:FIRST-LAST")
        return *parse_host_port(address, port_min=0), None
    host, first = parse_host_port(found[1])
    if not first <= int(found[2]) <= 65535:
        raise ValueError(f"{address!r} must end with a port from {first} to 65535")
    return host, first, int(found[2])


@frozen
class HostTls(TlsFiles):
    """The PEM files of a host or router. Renewed files take effect without a restart.

    Create them with `callboard certificates`. A host certificate contains a namespace and a workload, and is valid for
    hosts named WORKLOAD or WORKLOAD/ANYTHING. A router uses a client certificate for its namespace.

    Without it, hosts and routers read $CALLBOARD_TLS_CA_FILE, $CALLBOARD_TLS_CERT_FILE and $CALLBOARD_TLS_KEY_FILE.

    Attributes:
        ca: Path to the CA certificate.
        certificate: Path to this process's certificate.
        key: Path to its private key.
    """
