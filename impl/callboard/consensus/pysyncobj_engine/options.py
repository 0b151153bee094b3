"""Options for the embedded engine and its Raft core."""

from pathlib import Path

from attrs import field, frozen
from attrs.validators import ge

from callboard.consensus.interface import EngineLimits, EngineStartError, Peer
from callboard.transport.gate import Gate
from callboard.transport.tls import CertificateReloader


@frozen
class CoreSettings:
    """Raft timeouts and sizes. The defaults assume one data center and tolerate CPU contention."""

    election_min_ms: int = field(default=1500, validator=ge(1))
    """Minimum election timeout."""
    election_max_ms: int = field(default=3000, validator=ge(2))
    """Maximum election timeout. If the leader's connection closes, an election starts within a few heartbeats."""
    heartbeat_ms: int = field(default=150, validator=ge(1))
    """Maximum interval between a leader's messages to each follower."""
    fallback_ms: int = field(default=2500, validator=ge(1))
    """How long a leader continues without responses from a majority, plus two heartbeats after a local stall."""
    batch_bytes: int = field(default=256 * 1024, validator=ge(1))
    """Target size of the entries in one message. It may be exceeded by one entry."""
    snapshot_entries: int = field(default=10_000, validator=ge(2))
    """A snapshot replaces the log when the log holds more entries than this."""
    snapshot_bytes: int = field(default=64 * 1024 * 1024, validator=ge(1))
    """A snapshot replaces the log when its commands are larger than this."""
    keep_entries: int = field(default=1000, validator=ge(0))
    """Entries kept before a snapshot, for followers that are a little behind."""
    chunk_bytes: int = field(default=256 * 1024, validator=ge(1))
    """Bytes of a snapshot sent in one message."""
    snapshot_limit_bytes: int = field(default=512 * 1024 * 1024, validator=ge(1))
    """The largest snapshot accepted from a leader."""

    def __attrs_post_init__(self) -> None:
        """Raise EngineStartError if the settings are inconsistent."""
        if self.election_min_ms <= 3 * self.heartbeat_ms:
            raise EngineStartError(
                f"election_min_ms={self.election_min_ms} must exceed 3 x heartbeat_ms={self.heartbeat_ms}"
            )
        if self.election_max_ms <= self.election_min_ms:
            raise EngineStartError(
                f"election_max_ms={self.election_max_ms} must exceed election_min_ms={self.election_min_ms}"
            )
        if self.fallback_ms <= self.heartbeat_ms:
            raise EngineStartError(f"fallback_ms={self.fallback_ms} must exceed heartbeat_ms={self.heartbeat_ms}")
        if self.keep_entries >= self.snapshot_entries:
            raise EngineStartError(
                f"keep_entries={self.keep_entries} must be below snapshot_entries={self.snapshot_entries}"
            )


@frozen
class PysyncobjOptions:
    """All options of one replica of the embedded engine."""

    data_dir: Path
    replica_id: str
    peers: tuple[Peer, ...]
    """The other replicas, at the addresses where *this* replica dials them."""
    listen_host: str = "127.0.0.1"
    listen_port: int = field(default=0, validator=ge(0))
    tls: CertificateReloader | None = None
    """Turns on mutual TLS. The certificate must name the replica, or come from Dapr's Sentry."""
    allow_plaintext: bool = False
    """Without TLS, addresses other than loopback are rejected unless this is set."""
    gate: Gate | None = None
    """Checks the callers of the consensus port. None admits all."""
    settings: CoreSettings = field(factory=CoreSettings)
    limits: EngineLimits = field(factory=EngineLimits)
    reconnect_ms: int = field(default=200, validator=ge(1))
    """Pause between attempts to dial a peer."""
    silence_ms: int = field(default=2000, validator=ge(10))
    """Closes a link that receives nothing for this long. Idle links send keepalives."""
    handshake_ms: int = field(default=5000, validator=ge(10))
    """Timeout for the link handshake."""
    link_buffer_bytes: int = field(default=8 * 1024 * 1024, validator=ge(1))
    """Maximum number of bytes buffered for one peer."""

    def check(self) -> None:
        """Validate the replica group.

        Raises:
            EngineStartError: The group size is unsupported, or a replica ID is invalid or duplicated.
        """
        ids = [self.replica_id, *(peer.replica_id for peer in self.peers)]
        if len(set(ids)) != len(ids):
            raise EngineStartError(f"a replica id occurs twice among {', '.join(sorted(ids))}")
        if len(ids) not in {1, 3, 5}:
            raise EngineStartError(f"a group must have 1, 3 or 5 replicas, not {len(ids)}: {', '.join(sorted(ids))}")
        for replica_id in ids:
            if not 1 <= len(replica_id) <= 200 or not replica_id.isprintable() or " " in replica_id:
                raise EngineStartError(
                    f"replica id {replica_id!r} must be 1 to 200 printable characters without spaces"
                )
