"""The settings of hosts and routers, and their validation."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping

from attrs import field, frozen

from callboard.core.state.slot_records import WEIGHT_DEFAULT, WEIGHT_MAX
from callboard.host.client.settings import CallSettings
from callboard.host.common.limits import RuntimeLimits
from callboard.host.common.validation import SettingError, check_numbers, check_texts, find_name_problem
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
    if "/" in _check_name("namespace", name) or " " in name:  # which `callboard namespace create` refuses too
        raise SettingError(f"namespace: {name!r} has spaces or slashes")
    return name


def _make_default_name(address: str, workload: str) -> str:
    """The default name of a host that answers at this address."""
    worker = f"{socket.gethostname()}-{address.rsplit(':', 1)[-1]}"
    return f"{workload}/{worker}" if workload else worker


def read_workload(tls: TlsFiles) -> str:
    """Return the name in a host certificate; empty for another kind of certificate. Raises TlsFileError."""
    identity = CertificateReloader(tls).identity()
    return identity.name if isinstance(identity, HostIdentity) else ""


def check_certificate(certificates: CertificateReloader, namespace: str, host: str | None = None) -> None:
    """Raise TlsFileError unless the certificate may call actors of the namespace, and speaks for the host if there is
    one. Raises SettingError for names that no certificate can have."""
    identity = certificates.identity()
    needed = HostIdentity.for_host(namespace, host) if host is not None else ClientIdentity(namespace, "NAME")
    try:
        names = needed.names
    except ValueError as error:
        raise SettingError(str(error)) from None
    if identity != needed and (host is not None or not may_call(identity, namespace)):
        text = f"certificate {certificates.files.certificate} speaks for {identity}, not for {needed}"
        raise TlsFileError(f"{text} ({names[0]}): make another one with `callboard certificates`")


def may_call(identity: Identity | None, namespace: str) -> bool:
    """Whether somebody may call actors of the namespace. None: somebody without TLS."""
    return identity is None or (isinstance(identity, CALLERS) and identity.namespace == namespace)


def _resolve_address(listen: str, advertise: str | None) -> str:
    """The address at which other hosts dial this one. Raises SettingError if they cannot."""
    for name, address, port_min in (("listen", listen, 0), ("advertise", advertise, 1)):  # 0: any free port
        if address is None:
            continue
        try:
            host, _ = parse_host_port(address, port_min=port_min)
        except ValueError as error:
            raise SettingError(f"{name}: {error}") from None
        if is_unspecified(host) and address is (advertise or listen):
            raise SettingError(f"{name}: nobody can dial {address}; `advertise` names an address of this host")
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
    """PEM files of a host or router: `ca`, `certificate` and `key`. Renewed files are used without a restart.

    `callboard certificates` makes them. A host's certificate names a namespace and a workload: it is valid for the
    hosts WORKLOAD and WORKLOAD/ANYTHING. A router's certificate names a client of its namespace.
    """


@frozen
class HostSettings:
    """Further options of a host.

    `weight`: the host's share of actors, in proportion to the weights of the others. `labels`: by which operators
    choose hosts, as in `callboard drain --label`. `leave_timeout_ms`: how long a host that stops in order waits for its
    last turns. `linger_ms`: then it redirects callers with old tables to its actors' new owners, until no call has come
    for so long. `stop_grace_ms`: how long a host that stops in any other way waits until callers have its last answers.
    `metrics`: HOST:PORT at which the host answers the probes /healthz and /readyz, and Prometheus, which needs a
    certificate if the host has TLS. `calls`: deadlines and sizes of calls. `limits`: bounds of the host.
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
        check_texts("labels", self.labels)
        try:
            parse_host_port(self.metrics or "127.0.0.1:0", port_min=0)
        except ValueError as error:
            raise SettingError(f"metrics: {error}") from None
