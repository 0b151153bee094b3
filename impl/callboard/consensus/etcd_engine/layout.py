"""The engine's data in etcd: keys under one prefix, and the records in them.

=====================================  ============================================================================
``<prefix>/identity``                  the callboard cluster's id, written once
``<prefix>/replicas/<id>``             one key for each replica that ever joined
``<prefix>/election/<id>``             a candidate, bound to its lease; the oldest one leads
``<prefix>/head``                      position and token of the newest log entry; every append compares and raises it
``<prefix>/log/<position>``            one log entry: commands at consecutive positions from <position> on
``<prefix>/snapshot``                  the manifest of the newest complete snapshot
``<prefix>/chunks/<snapshot>/<n>``     the snapshot's chunks
=====================================  ============================================================================
"""

import hashlib
import re
from collections.abc import Iterator

import msgspec
from attrs import frozen

from callboard.consensus.etcd_engine.errors import RevisionRollback


class CorruptRecord(Exception):
    """A key holds a value that this engine cannot have written."""


@frozen
class EtcdIdentity:
    """The callboard cluster that uses the prefix. `format` is the version of this layout."""

    format: int
    cluster_id: str


@frozen
class Candidate:
    """A replica that takes part in the election."""

    replica_id: str
    lease_id: int
    eligible: bool = True


@frozen
class Head:
    """The newest log position, and the token of the entry that raised it."""

    index: int
    token: bytes

    def check(self, applied_before: int) -> None:
        """Check that the log reaches `applied_before`, the position applied before this head was requested.

        etcd's revision can hide a rollback, because other clients and a restore with --bump-revision increase it.

        Raises:
            RevisionRollback: The log is shorter.
        """
        if self.index < applied_before:
            raise RevisionRollback(f"etcd's log ends at position {self.index}, but {applied_before} was applied here")


@frozen
class LogEntry:
    """The commands committed by one transaction, at consecutive positions from `first_index`.

    `token` is unique to the batch, so a proposer can read the entry back to learn whether its batch committed.
    """

    first_index: int
    token: bytes
    commands: tuple[bytes, ...]

    @property
    def last_index(self) -> int:
        """Position of the last command."""
        return self.first_index + len(self.commands) - 1


@frozen
class Manifest:
    """Describes a complete snapshot at position `index`, stored in `chunks` chunks under `name`."""

    index: int
    name: str
    chunks: int
    size: int
    sha256: bytes


FORMAT = 6
"""The layout version. Replicas reject a prefix with any other version."""


def encode(record: EtcdIdentity | Candidate | Head | LogEntry | Manifest) -> bytes:
    """Encode a record as an etcd value."""
    return msgspec.msgpack.encode(record)


def decode[RecordT](kind: type[RecordT], key: bytes, value: bytes) -> RecordT:
    """Return the record of type `kind` encoded in `value`.

    Raises:
        CorruptRecord: The value is invalid. The message includes `key`.
    """
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except msgspec.MsgspecError as error:
        raise CorruptRecord(
            f"etcd key {key.decode(errors='replace')} is not a valid {kind.__name__}: {error}"
        ) from None


def is_identity(value: bytes) -> bool:
    """Return whether `value` is a cluster's identity, and not another application's key of the same name."""
    try:
        decode(EtcdIdentity, b"", value)
    except CorruptRecord:
        return False
    return True


def compute_checksum(snapshot: bytes) -> bytes:
    """Return the value of `Manifest.sha256` for a snapshot."""
    return hashlib.sha256(snapshot).digest()


class Keys:
    """Builds the keys under one prefix. Numbers are zero-padded so that they sort correctly.

    `everything`, `election`, `log` and `chunks` are key prefixes. Use `end_of` to get their range ends.
    """

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.identity = self._key("identity")
        self.head = self._key("head")
        self.manifest = self._key("snapshot")
        self.everything = self._key("")
        self.election = self._key("election/")
        self.log = self._key("log/")
        self.chunks = self._key("chunks/")

    def _key(self, name: str) -> bytes:
        return f"{self.prefix}/{name}".encode()

    def replica(self, replica_id: str) -> bytes:
        """Return the key that records a replica's membership."""
        return self._key(f"replicas/{replica_id}")

    def candidate(self, replica_id: str) -> bytes:
        """Return a replica's election key."""
        return self._key(f"election/{replica_id}")

    def entry(self, index: int) -> bytes:
        """Return the key of the log entry that starts at `index`."""
        return self._key(f"log/{index:020d}")

    def chunk(self, name: str, number: int) -> bytes:
        """Return the key of one snapshot chunk."""
        return self._key(f"chunks/{name}/{number:06d}")

    def snapshot_chunks(self, name: str) -> bytes:
        """Return the key prefix of a snapshot's chunks."""
        return self._key(f"chunks/{name}/")


def find_clusters_of(key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """For each prefix under which a cluster would use `key`, yield its identity's key and the end of `key`'s range."""
    for found in re.finditer(rb"/(?=((?:chunks|election|log|replicas)/|(?:head|identity|snapshot)\Z))", key):
        start = key[: found.end(1)]
        yield key[: found.end()] + b"identity", end_of(start) if start.endswith(b"/") else start + b"\0"


def end_of(start: bytes) -> bytes:
    """Return the range end for a key prefix that ends in '/'."""
    return start[:-1] + bytes([start[-1] + 1])
