"""The settings of hosts and routers, and their validation."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

from attrs import field, frozen

from callboard.core.state.slot_records import WEIGHT_DEFAULT, WEIGHT_MAX
from callboard.host.client.settings import CallSettings
from callboard.host.common.limits import RuntimeLimits
from callboard.host.common.validation import SettingError, check_numbers, check_string_map, find_name_problem
from callboard.transport.identity import ClientIdentity, HostIdentity, Identity
from callboard.transport.tls import CertificateReloader, TlsFileError, TlsFiles
from callboard.util.addresses import (
    REPLICA_DEFAULT,
    REPLICAS_VARIABLE,
    is_unspecified,
    join_host_port,
    parse_host_port,
    parse_host_ports,
)

CALLERS = (HostIdentity, ClientIdentity)
"""Processes with certificates for these identities may call actors of their own namespace."""


def parse_cluster(cluster: str | None) -> tuple[str, ...]:
    """Parse comma-separated replica addresses, defaulting to the environment. Raises SettingError."""
    name = "cluster"
    if cluster is None:
        name, cluster = REPLICAS_VARIABLE, os.environ.get(REPLICAS_VARIABLE, REPLICA_DEFAULT)
    try:
        return parse_host_ports(cluster)
    except ValueError as error:
        raise SettingError(f"{name}: {error}") from None


def _check_name(field_name: str, name: str) -> str:
    problem = find_name_problem(field_name, name)
    if problem:
        raise SettingError(problem)
    return name


def check_namespace(name: str) -> str:
    """Return `name` if it is a valid namespace name, or raise SettingError."""
    if "/" in _check_name("namespace", name) or " " in name:  # the same rule as in `callboard namespace create`
        raise SettingError(f"namespace: {name!r} has spaces or slashes")
    return name


def _make_default_name(address: str, workload: str) -> str:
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


def may_call(identity: Identity | None, namespace: str) -> bool:
    """Return whether `identity` (None without TLS) may call actors in the namespace."""
    return identity is None or (isinstance(identity, CALLERS) and identity.namespace == namespace)


def _resolve_address(listen: str, advertise: str | None) -> str:
    """Return the address that other hosts dial, or raise SettingError if it is unusable."""
    for name, address, port_min in (("listen", listen, 0), ("advertise", advertise, 1)):  # 0: any free port
        if address is None:
            continue
        try:
            host, _ = parse_host_port(address, port_min=port_min)
        except ValueError as error:
            raise SettingError(f"{name}: {error}") from None
        if is_unspecified(host) and address is (advertise or listen):
            raise SettingError(f"{name}: other hosts cannot dial {address}; set `advertise` to a reachable address")
    return advertise or listen


class Endpoint:
    """A host's name and addresses. With port 0, the address and the default name are final only after `set_port`."""

    def __init__(self, listen: str, advertise: str | None, name: str | None, workload: str) -> None:
        self._workload = workload
        self.listen = listen
        self.address = _resolve_address(listen, advertise)
        self._named = name is not None
        self.name = _make_default_name(listen, workload) if name is None else _check_name("name", name)

    def set_port(self, bound_port: int) -> None:
        """Record the port that the host has bound."""
        host, port = parse_host_port(self.listen, port_min=0)
        if port == 0 and self.address == self.listen:
            self.address = join_host_port(host, bound_port)
            if not self._named:
                self.name = _make_default_name(self.address, self._workload)


@frozen
class HostTls(TlsFiles):
    """The PEM files of a host or router. Renewed files take effect without a restart.

    Create them with `callboard certificates`. A host certificate contains a namespace and a workload, and is valid for
    hosts named WORKLOAD or WORKLOAD/ANYTHING. A router uses a client certificate for its namespace.

    Attributes:
        ca: Path to the CA certificate.
        certificate: Path to this process's certificate.
        key: Path to its private key.
    """


@frozen
class HostSettings:
    """Optional host settings.

    Attributes:
        weight: The host's share of actors, relative to the other hosts' weights.
        labels: Let operators select hosts, as in `callboard drain --label`.
        leave_timeout_ms: How long a graceful shutdown waits for running turns.
        linger_ms: After leaving, the host redirects callers with stale tables until no call has arrived for this long.
        stop_grace_ms: How long a non-graceful shutdown waits for pending replies to be sent.
        metrics: The HOST:PORT for /healthz, /readyz and Prometheus metrics. With TLS, scrapers need a certificate.
        calls: Call timeouts and size limits.
        limits: Resource limits.
    """

    weight: int = WEIGHT_DEFAULT
    labels: Mapping[str, str] = field(factory=dict)
    leave_timeout_ms: int = 20_000
    linger_ms: int = 1_000
    stop_grace_ms: int = 1_000
    metrics: str | None = None
    calls: CallSettings = field(factory=CallSettings)
    limits: RuntimeLimits = field(factory=RuntimeLimits)

    def __attrs_post_init__(self) -> None:
        check_numbers(self, above_0=("weight",))
        if self.weight > WEIGHT_MAX:
            raise SettingError(f"weight: {self.weight} is above {WEIGHT_MAX}")
        check_string_map("labels", self.labels)
        try:
            parse_host_port(self.metrics or "127.0.0.1:0", port_min=0)
        except ValueError as error:
            raise SettingError(f"metrics: {error}") from None
