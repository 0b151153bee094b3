"""All settings of a replica, with their defaults. Durations are in milliseconds."""

from __future__ import annotations

from attrs import Factory, evolve, field, frozen
from attrs.validators import ge, le

from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineSettings
from callboard.consensus.memory import MemorySettings
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, SLOT_BITS_MAX, SLOT_BITS_MIN, HandoffSettings
from callboard.core.state.versions import Policy
from callboard.server.dapr.sentry import SentrySettings
from callboard.server.dapr.settings import SidecarSettings
from callboard.transport.tls import TlsFiles

READ_BARRIER_TIMEOUT_MS = 3000
"""The longest wait of a linearizable read for its quorum."""


ENGINES = {engine.name: engine for engine in (PysyncobjSettings, EtcdSettings, MemorySettings)}
"""The consensus engines; the first one is the default."""


@frozen
class HostServiceSettings:
    """The service of native hosts (policies `eventual` and `exclusive`)."""

    policy: Policy = Policy.EXCLUSIVE
    """The policy of namespaces that a host's first hello creates."""
    slot_bits: int = field(default=SLOT_BITS_DEFAULT, validator=[ge(SLOT_BITS_MIN), le(SLOT_BITS_MAX)])
    """Likewise: 2^slot_bits slots for each actor type."""
    handoff: HandoffSettings = Factory(HandoffSettings)
    """Likewise: the times, which are fixed with the namespace."""
    auto_drain: bool = True
    """Whether this replica, while it leads, drains hosts that cannot serve. If not, it readmits them all."""
    for_development: bool = False
    """Set by `callboard dev`. Its namespaces serve one application after another, each with a state store of its own,
    and its hosts do not count the time at a breakpoint against calls."""
    replicas: tuple[tuple[str, str], ...] = ()
    """(replica id, "host:port") of gRPC services that this replica dials elsewhere than their replicas announce."""
    streams_max: int = field(default=20_000, validator=ge(1))
    """Host streams and watches that this replica holds."""
    waiting_messages_max: int = field(default=256, validator=ge(16))
    """Messages that wait for one slow stream before it is ended."""
    hello_timeout_ms: int = field(default=5000, validator=ge(1))
    leader_timeout_ms: int = field(default=60_000, validator=ge(1))
    """How long a host stream waits for a leader before it is ended."""


@frozen
class ServerSettings:
    """One replica."""

    replica_id: str = "dapr-placement-0"
    listen_address: str = "127.0.0.1"
    port: int = 50005
    advertise_host: str = ""
    """Where other replicas reach this one's gRPC services; empty: at `listen_address`, if that is a single address."""
    advertise_port: int = 0
    """Likewise; 0: the port that it listens on."""
    healthz_address: str = "127.0.0.1"
    healthz_port: int | None = 8080
    """None: no port for health checks."""
    metrics_enabled: bool = True
    metrics_address: str = "127.0.0.1"
    metrics_port: int = 9090
    metadata_enabled: bool = False
    """Whether /placement/state answers."""
    tls: TlsFiles | None = None
    sentry: SentrySettings | None = None
    """Dapr's Sentry, which certifies this replica if `tls` names no certificate. The HTTP ports have no TLS then:
    Kubernetes' probes and Prometheus use none."""
    feature_level: int | None = None
    """The feature level that this replica raises its group to when it leads, once all replicas know it. None: the
    newest in a new group, else the group stays where it is, so that its replicas can go back to an older callboard."""
    await_restore: bool = False
    """Whether a new group admits nobody before a backup is restored into it."""
    keepalive_time_ms: int = 2000
    """A connection that was silent for so long is probed."""
    keepalive_timeout_ms: int = 3000
    """A connection that does not answer the probe for so long is closed."""
    message_bytes_max: int = field(default=4 * 1024 * 1024, validator=ge(1024))
    """Largest message that the gRPC port accepts."""
    sidecars: SidecarSettings = Factory(SidecarSettings)
    host_service: HostServiceSettings = Factory(HostServiceSettings)
    engine: EngineSettings = Factory(PysyncobjSettings)
    stop_grace_ms: int = field(default=5000, validator=ge(0))

    def with_certificates(self, files: TlsFiles) -> ServerSettings:
        """The same settings with the certificate that Sentry gave, also for the links between replicas."""
        engine = self.engine
        if engine.links and engine.tls is None:
            engine = evolve(engine, tls=files)
        return evolve(self, tls=files, engine=engine)
