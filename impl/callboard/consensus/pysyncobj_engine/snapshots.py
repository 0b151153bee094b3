"""Writes snapshots to disk and sends them to followers in chunks.

In format version 1, a file consists of `_MARKER`, the header length (u32), a `_Header` in MessagePack, the state, and a
SHA-256 of all preceding bytes. Followers receive the same bytes.

A snapshot takes effect only once the journal names it as its base (see `journal`).
"""

import errno
import hashlib
import struct
from collections.abc import Callable

import msgspec
from attrs import define, field, frozen

from callboard.consensus.disk import NO_DESCRIPTOR, RECOVER, Disk, write_atomically
from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine.codec import DECODE_ERRORS
from callboard.consensus.pysyncobj_engine.journal import Base, LogEntry

FORMAT_VERSION = 1

_MARKER = b"CBSNAP1\n"
_LENGTH = struct.Struct("<I")
_DIGEST_BYTES = 32
_PREFIX = "snapshot-"


class SnapshotCorrupt(ValueError):
    """The data is not a complete, valid snapshot in this format."""


@frozen
class Snapshot:
    """The state after entry `last`, with the last two entries from which the log continues."""

    previous: LogEntry
    last: LogEntry
    state: bytes

    @property
    def base(self) -> Base:
        """Index and term of the snapshot's last entry."""
        return Base(self.last[1], self.last[2])


class _Header(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    version: int
    previous: tuple[bytes, int, int]
    last: tuple[bytes, int, int]
    state_bytes: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Header)


def encode(snapshot: Snapshot) -> bytes:
    """Encode a snapshot file."""
    header = _encoder.encode(_Header(FORMAT_VERSION, snapshot.previous, snapshot.last, len(snapshot.state)))
    body = b"".join((_MARKER, _LENGTH.pack(len(header)), header, snapshot.state))
    return body + hashlib.sha256(body).digest()


def decode(data: bytes) -> Snapshot:
    """Return the snapshot encoded in `data`.

    Raises:
        SnapshotCorrupt: `data` is not exactly one valid snapshot.
    """
    start = len(_MARKER) + _LENGTH.size
    if len(data) < start + _DIGEST_BYTES or not data.startswith(_MARKER):
        raise SnapshotCorrupt("not a snapshot")
    if hashlib.sha256(memoryview(data)[:-_DIGEST_BYTES]).digest() != data[-_DIGEST_BYTES:]:
        raise SnapshotCorrupt("the checksum is wrong")
    (length,) = _LENGTH.unpack_from(data, len(_MARKER))
    try:
        header = _decoder.decode(data[start : start + length])
    except DECODE_ERRORS as error:
        raise SnapshotCorrupt(f"the header cannot be read: {error}") from error
    if header.version != FORMAT_VERSION:
        raise SnapshotCorrupt(f"format {header.version}, this version of callboard reads {FORMAT_VERSION}")
    state = data[start + length : -_DIGEST_BYTES]
    if len(state) != header.state_bytes or header.last[1] != header.previous[1] + 1:
        raise SnapshotCorrupt("the header contradicts the content")
    return Snapshot(header.previous, header.last, state)


def file_name(base: Base) -> str:
    """Return the file name of the snapshot at `base`."""
    return f"{_PREFIX}{base.index}-{base.term}"


class SnapshotStore:
    """The snapshot files of one directory. All methods raise OSError if the disk fails."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def save(self, base: Base, data: bytes) -> None:
        """Write an encoded snapshot atomically and durably."""
        write_atomically(self._disk, file_name(base), data)

    def read(self, base: Base) -> bytes:
        """Return the encoded snapshot at `base`, verified so that corruption never reaches a follower.

        Raises:
            OSError: The file is unreadable or corrupt.
        """
        data = self._disk.read(name := file_name(base))
        try:
            decode(data)
        except SnapshotCorrupt as error:
            raise OSError(errno.EIO, f"{name} is damaged: {error}") from error
        return data

    def load(self, base: Base) -> Snapshot:
        """Return the decoded snapshot at `base`.

        Raises:
            EngineStartError: The file is missing or corrupt.
        """
        name = file_name(base)
        try:
            snapshot = decode(self._disk.read(name))
        except FileNotFoundError:
            raise EngineStartError(f"the journal depends on {name}, which is missing; {RECOVER}") from None
        except SnapshotCorrupt as error:
            raise EngineStartError(f"{name} is damaged: {error}; {RECOVER}") from error
        if snapshot.base != base:
            text = f"{name} contains the wrong snapshot, which ends at entry {snapshot.base.index}"
            raise EngineStartError(f"{text}; {RECOVER}")
        return snapshot

    def remove_others(self, base: Base) -> None:
        """Remove all snapshots except `base`."""
        kept = file_name(base)
        for name in self._disk.list_files():
            if name.startswith(_PREFIX) and name != kept:
                self._disk.remove(name)


@frozen
class OutgoingChunk:
    """A snapshot chunk for one follower. An empty non-final chunk means that the transfer is paused."""

    base: Base
    offset: int
    data: bytes
    is_last: bool


@define
class _Transmission:
    base: Base
    data: bytes
    offset: int = 0


class SnapshotSender:
    """Serves the latest snapshot in chunks, tracking each follower's progress.

    It replaces the library's serializer, and keeps its method names, including one misspelling.
    """

    def __init__(self, store: SnapshotStore, chunk_bytes: int, congested: Callable[[object], bool]) -> None:
        self._store = store
        self._chunk_bytes = chunk_bytes
        self._congested = congested
        self._base = Base(0, 0)
        self._transmissions: dict[object, _Transmission] = {}

    def use(self, base: Base) -> None:
        """Use this snapshot for all new transfers."""
        self._base = base

    def getTransmissionData(self, node: object) -> tuple[OutgoingChunk, bool, bool]:  # noqa: N802
        """Return (chunk, is_first, is_last) for a follower's next chunk.

        The chunk is empty if the link is congested or no file descriptor is available.

        Raises:
            OSError: The snapshot is unreadable or corrupt.
        """
        transmission = self._transmissions.get(node)
        if transmission is None:
            try:
                data = self._store.read(self._base)
            except OSError as error:
                if error.errno not in NO_DESCRIPTOR:
                    raise
                return OutgoingChunk(self._base, 0, b"", is_last=False), False, False
            transmission = _Transmission(self._base, data)
            self._transmissions[node] = transmission
        offset = transmission.offset
        if self._congested(node):
            return OutgoingChunk(transmission.base, offset, b"", is_last=False), False, False
        data = transmission.data[offset : offset + self._chunk_bytes]
        transmission.offset += len(data)
        is_last = transmission.offset == len(transmission.data)
        if is_last:
            del self._transmissions[node]
        return OutgoingChunk(transmission.base, offset, data, is_last), offset == 0, is_last

    def cancelTransmisstion(self, node: object) -> None:  # noqa: N802
        """Cancel a follower's transfer, so that the next one starts from the beginning."""
        self._transmissions.pop(node, None)


@define
class SnapshotReceiver:
    """Collects the chunks of one snapshot, in order, up to a limit."""

    limit_bytes: int
    _source: tuple[str, Base] | None = None
    _parts: list[bytes] = field(factory=list)
    _size: int = 0

    def reset(self) -> None:
        """Discard the buffered chunks."""
        self._source = None
        self._parts = []
        self._size = 0

    def add(self, peer_id: str, base: Base, offset: int, data: bytes) -> bool:
        """Buffer a chunk. If it is out of order or over the limit, discard the transfer and return False."""
        if offset == 0:
            self.reset()
            self._source = (peer_id, base)
        if self._source != (peer_id, base) or offset != self._size or self._size + len(data) > self.limit_bytes:
            self.reset()
            return False
        self._parts.append(data)
        self._size += len(data)
        return True

    def finish(self) -> bytes:
        """Return the assembled snapshot and clear the buffer."""
        data = b"".join(self._parts)
        self.reset()
        return data
