"""The engine's data in etcd: keys under one prefix, and the records in them.

=====================================  ============================================================================
``<prefix>/identity``                  the callboard cluster's id, written once
``<prefix>/replicas/<id>``             one key for each replica that ever joined
``<prefix>/election/<id>``             a candidate, bound to its lease; the oldest one leads
``<prefix>/head``                      position and token of the newest log entry; every append compares and raises it
``<prefix>/log/<position>``            one log entry: commands at consecutive positions from <position> on
``<prefix>/snapshot``                  the manifest of the newest complete snapshot
``<prefix>/chunks/<snapshot>/<n>``     its parts
=====================================  ============================================================================
"""

from __future__ import annotations

import hashlib
from typing import TypeVar

import msgspec
from attrs import frozen

from callboard.consensus.etcd_engine.errors import RevisionRollback

RecordT = TypeVar("RecordT")


class CorruptRecord(Exception):
    """A key holds bytes that this engine never wrote."""


@frozen
class EtcdIdentity:
    """The callboard cluster that uses the prefix. `format` is the version of this layout."""

    format: int
    cluster_id: str


@frozen
class Candidate:
    """A replica that wants to lead, or leads."""

    replica_id: str
    lease_id: int
    eligible: bool = True


@frozen
class Head:
    """The newest log position, and the token of the entry that raised it."""

    index: int
    token: bytes

    def check(self, applied_before: int) -> None:
        """Raise RevisionRollback if the log ends before what this replica had applied when it asked for this head.
        etcd's revision need not show that: other programs raise it, and so does a restore with --bump-revision."""
        if self.index < applied_before:
            raise RevisionRollback(f"etcd's log ends at position {self.index}, but {applied_before} was applied here")


@frozen
class LogEntry:
    """Commands that were committed by one transaction, at positions `first_index` and following.

    `token` is unique to the attempt to commit them: reading it back tells whose entry took the position.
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
    """A complete snapshot: state after position `index`, in `chunks` parts under `name`."""

    index: int
    name: str
    chunks: int
    size: int
    sha256: bytes


FORMAT = 3
"""Version of the layout. A replica refuses a prefix with another one."""


def encode(record: EtcdIdentity | Candidate | Head | LogEntry | Manifest) -> bytes:
    """The record's bytes, as `decode` reads them."""
    return msgspec.msgpack.encode(record)


def decode(kind: type[RecordT], key: bytes, value: bytes) -> RecordT:
    """The record of type `kind` in `value`. Raises CorruptRecord, naming the key."""
    try:
        return msgspec.msgpack.decode(value, type=kind)
    except msgspec.MsgspecError as error:
        raise CorruptRecord(f"etcd key {key.decode(errors='replace')} holds no {kind.__name__}: {error}") from None


def compute_checksum(snapshot: bytes) -> bytes:
    """Return the value of `Manifest.sha256` for a snapshot."""
    return hashlib.sha256(snapshot).digest()


class Keys:
    """Key names under one prefix: see the module's table. Numbers are padded, so that etcd's byte order is their order.

    With `end_of`, `everything`, `election`, `log` and `chunks` are ranges of keys.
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
        """The replica's record of having joined."""
        return self._key(f"replicas/{replica_id}")

    def candidate(self, replica_id: str) -> bytes:
        return self._key(f"election/{replica_id}")

    def entry(self, index: int) -> bytes:
        """The log entry whose first position is `index`."""
        return self._key(f"log/{index:020d}")

    def chunk(self, name: str, number: int) -> bytes:
        """Part `number` of the snapshot `name`."""
        return self._key(f"chunks/{name}/{number:06d}")

    def snapshot_chunks(self, name: str) -> bytes:
        """Start of all parts of the snapshot `name`."""
        return self._key(f"chunks/{name}/")


def end_of(start: bytes) -> bytes:
    """The end of the range of all keys that start with `start` (which ends in '/')."""
    return start[:-1] + bytes([start[-1] + 1])
