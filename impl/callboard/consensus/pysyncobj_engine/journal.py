"""Stores the log, term and vote of one replica in an append-only file, synced before a message reports them.

`Journal` has the interface of the library's journal, whose own file is never synced, has no checksums and is compacted
in place.

File format, version 1: frames, each one group of changes that was synced together.

    marker b"\\xc5JF1" | payload length u32 | sequence u64 | CRC-32 of these 16 bytes u32
    payload (MessagePack of `_Frame`) | CRC-32 of the payload u32 | marker b"\\xa5JE1"

A crash can tear only the last frame: the file ends before the frame does, or whole sectors of it are zeros. Such a
tail was never acknowledged and is cut. Everything else that does not check is damage to synced bytes, and refused.
The first frame is written with the whole file (atomically) and names the snapshot on which the log stands; a
snapshot therefore counts from the moment when a journal that names it is in place, and not before.
"""

from __future__ import annotations

import logging
import struct
import zlib
from collections.abc import Callable
from typing import overload

import msgspec
from attrs import define, frozen
from pysyncobj.journal import Journal as LibraryJournal

from callboard.consensus.disk import Disk, Handle, NoDescriptorError, replace_file
from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine.codec import DECODE_ERRORS, KIND_NOTHING
from callboard.consensus.pysyncobj_engine.tracing import TraceSink, entry_name

logger = logging.getLogger(__name__)

JOURNAL_FILE = "journal"
FORMAT_VERSION = 1

_START = b"\xc5JF1"
_END = b"\xa5JE1"
_HEADER = struct.Struct("<4sIQ")
_CRC = struct.Struct("<I")
_HEADER_BYTES = _HEADER.size + _CRC.size
_TRAILER_BYTES = _CRC.size + len(_END)

LogEntry = tuple[bytes, int, int]
"""(command, index, term): the library's order."""


class JournalCorrupt(EngineStartError):
    """Bytes that had been synced have changed. The replica must not go on with them."""


@frozen
class Base:
    """The snapshot below the log: everything up to `index` is in it."""

    index: int
    term: int


class _FileHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    version: int
    directory_id: str
    base_index: int
    base_term: int


class _Frame(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Cut the log behind `keep_through`, append `entries`, then take the rest over."""

    opening: _FileHeader | None
    keep_through: int
    entries: list[tuple[bytes, int, int]]
    term: int
    voted_for: str | None
    commit_index: int


@define
class _Content:
    opening: _FileHeader
    entries: list[LogEntry]
    term: int
    voted_for: str | None
    commit_index: int
    end: int
    """End of the last good frame. A crash has torn the bytes after it."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Frame)


def _encode_frame(sequence: int, frame: _Frame) -> bytes:
    payload = _encoder.encode(frame)
    header = _HEADER.pack(_START, len(payload), sequence)
    return b"".join((header, _CRC.pack(zlib.crc32(header)), payload, _CRC.pack(zlib.crc32(payload)), _END))


def _read_header(data: bytes, at: int) -> tuple[int, int] | None:
    """(payload length, sequence) of an intact frame header at `at`."""
    if at + _HEADER_BYTES > len(data):
        return None
    marker, length, sequence = _HEADER.unpack_from(data, at)
    (crc,) = _CRC.unpack_from(data, at + _HEADER.size)
    if marker != _START or crc != zlib.crc32(data[at : at + _HEADER.size]):
        return None
    return length, sequence


def _has_zero_sector(data: bytes, start: int, end: int) -> bool:
    """Whether a sector within data[start:end] is all zeros, as after an unfinished write."""
    at, sector_bytes = start, 512
    while at < end:
        stop = min(end, at - at % sector_bytes + sector_bytes)
        if not any(data[at:stop]):
            return True
        at = stop
    return False


def _header_is_torn(data: bytes, at: int) -> bool:
    """Whether the bad header at `at` may be an unfinished last write, rather than damage."""
    if len(data) - at < _HEADER_BYTES:
        return data.startswith(_START[: len(data) - at], at) or not any(data[at:])
    later = data.find(_START, at + 1)
    while later >= 0:
        if _read_header(data, later) is not None:
            return False
        later = data.find(_START, later + 1)
    return _has_zero_sector(data, at, len(data))


def _read_frames(data: bytes) -> _Content:
    """Replay a journal file. Raises JournalCorrupt for anything wrong but a torn tail."""
    content: _Content | None = None
    at = 0
    sequence = 0
    while at < len(data):
        header = _read_header(data, at)
        if header is None:
            if content is not None and _header_is_torn(data, at):
                break
            raise JournalCorrupt(f"the journal is damaged at byte {at}: no frame starts there")
        length, found = header
        if found != sequence:
            raise JournalCorrupt(f"the journal is damaged at byte {at}: frame {found} where {sequence} belongs")
        end = at + _HEADER_BYTES + length + _TRAILER_BYTES
        payload = data[at + _HEADER_BYTES : end - _TRAILER_BYTES]
        if end > len(data) and content is not None:
            break
        if data[end - _TRAILER_BYTES : end] != _CRC.pack(zlib.crc32(payload)) + _END:
            if content is not None and end == len(data) and _has_zero_sector(data, at, end):
                break
            raise JournalCorrupt(f"the journal is damaged at byte {at}: the checksum of frame {sequence} is wrong")
        content = _replay(content, payload, sequence)
        content.end = at = end
        sequence += 1
    if content is None:
        raise JournalCorrupt("the journal is empty")
    return content


def _replay(content: _Content | None, payload: bytes, sequence: int) -> _Content:
    try:
        frame = _decoder.decode(payload)
    except DECODE_ERRORS as error:
        raise JournalCorrupt(f"frame {sequence} of the journal cannot be read: {error}") from error
    if content is None:
        if frame.opening is None:
            raise JournalCorrupt("the journal does not start with its opening frame")
        if frame.opening.version != FORMAT_VERSION:
            raise EngineStartError(
                f"the journal has format {frame.opening.version}; this version of callboard reads {FORMAT_VERSION}"
            )
        content = _Content(frame.opening, [], 0, None, 1, 0)
    entries = content.entries
    if entries:
        del entries[max(0, frame.keep_through - entries[0][1] + 1) :]
    for entry in frame.entries:
        if entries and entry[1] != entries[-1][1] + 1:
            raise JournalCorrupt(f"frame {sequence} of the journal jumps from entry {entries[-1][1]} to {entry[1]}")
        entries.append(entry)
    content.term, content.voted_for, content.commit_index = frame.term, frame.voted_for, frame.commit_index
    return content


def _read(disk: Disk, directory_id: str) -> tuple[_Content, int]:
    """Return the content of the journal, and the size of its file in bytes. Raises as `Journal.open` does."""
    try:
        data = disk.read(JOURNAL_FILE)
    except FileNotFoundError:
        raise JournalCorrupt("the journal is missing") from None
    content = _read_frames(data)
    if content.opening.directory_id != directory_id:
        raise JournalCorrupt(
            f"the journal belongs to directory {content.opening.directory_id}, not to {directory_id}: "
            "it was copied from elsewhere"
        )
    if len(content.entries) == 0 or content.commit_index > content.entries[-1][1]:
        raise JournalCorrupt(f"the journal ends before its commit index {content.commit_index}")
    return content, len(data)


def read_log(disk: Disk, directory_id: str) -> tuple[Base, list[LogEntry], bool]:
    """Return the snapshot below the log, the log's entries, and whether the file ends within a frame. Writes nothing.
    Raises as `Journal.open` does."""
    content, size = _read(disk, directory_id)
    return Base(content.opening.base_index, content.opening.base_term), content.entries, content.end < size


@define
class JournalStats:
    """The journal's figures for metrics and status pages."""

    syncs: int = 0
    sync_s: float = 0.0
    """Seconds that all syncs took together, by the journal's clock."""
    last_s: tuple[float, ...] = (0.0,) * 5
    """Seconds of each of the last syncs."""


class Journal(LibraryJournal):  # type: ignore[misc]  # the library has no types
    """The library's journal interface over frames. Changes live in memory until `sync`.

    Methods with the library's names take positions in the list; our own methods take log indexes.
    """

    def __init__(self, disk: Disk, directory_id: str, content: _Content) -> None:
        self._disk = disk
        self._directory_id = directory_id
        self.base = Base(content.opening.base_index, content.opening.base_term)
        """The snapshot below the log; index 0 means none."""
        self._entries = content.entries
        self._term = content.term
        self._voted_for = content.voted_for
        self._commit_index = content.commit_index
        self._next_sequence = 0
        self._handle: Handle | None = None
        self._dirty_from: int | None = None
        self._meta_dirty = False
        self.entry_bytes = sum(len(entry[0]) for entry in content.entries)
        """Of all commands kept."""
        self.stats = JournalStats()
        self.trace: TraceSink | None = None
        self.clock: Callable[[], float] = lambda: 0.0
        """Measures how long syncs take."""

    @classmethod
    def create(cls, disk: Disk, directory_id: str) -> Journal:
        """A new empty journal, durably in place. It replaces any that was there."""
        content = _Content(_FileHeader(FORMAT_VERSION, directory_id, 0, 0), [(KIND_NOTHING, 1, 0)], 0, None, 1, 0)
        journal = cls(disk, directory_id, content)
        journal._rewrite(journal.base, journal._entries)
        return journal

    @classmethod
    def open(cls, disk: Disk, directory_id: str) -> Journal:
        """The journal that is there; a torn tail is cut.

        Everything that was read is rewritten, and so durable afterwards. A sync would not suffice: after a failed one,
        Linux keeps the unwritten pages readable but marks them clean.

        Raises:
            JournalCorrupt: missing, damaged, or written in another directory.
            OSError: the disk failed.
        """
        content, size = _read(disk, directory_id)
        if content.end < size:
            cut = size - content.end
            logger.warning("the last write to the journal was not finished: %d bytes behind its end are dropped", cut)
        journal = cls(disk, directory_id, content)
        journal._rewrite(journal.base, journal._entries)
        return journal

    @classmethod
    def read(cls, disk: Disk, directory_id: str) -> Journal:
        """Return the journal for inspection only, without writing anything. Raises as `open` does."""
        return cls(disk, directory_id, _read(disk, directory_id)[0])

    # For the engine.

    @property
    def first_index(self) -> int:
        """Index of the oldest entry kept."""
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        return self._entries[-1][2]

    @property
    def dirty(self) -> bool:
        """Whether `sync` has to write changes."""
        return self._meta_dirty or self._dirty_from is not None

    @property
    def durable_vote(self) -> tuple[int, str | None] | None:
        """The term, and who got the vote in it; None while that is not durable yet."""
        return None if self._meta_dirty else (self._term, self._voted_for)

    def term_at(self, index: int) -> int | None:
        """Term of the entry at `index`; None if it is not (or no longer) kept."""
        position = index - self._entries[0][1]
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def entry_at(self, index: int) -> LogEntry:
        """The entry at `index`. Raises IndexError if it is not kept."""
        position = index - self._entries[0][1]
        if position < 0:
            raise IndexError(index)
        return self._entries[position]

    def sync(self) -> None:
        """Make every change durable, in one write and one fdatasync. Raises OSError."""
        if not self.dirty:
            return
        keep_through = self.last_index if self._dirty_from is None else self._dirty_from - 1
        entries = [] if self._dirty_from is None else self._entries[self._dirty_from - self.first_index :]
        frame = _Frame(None, keep_through, entries, self._term, self._voted_for, self._commit_index)
        data = _encode_frame(self._next_sequence, frame)
        assert self._handle is not None
        started_s = self.clock()
        self._handle.write(data)
        self._handle.sync()
        self._next_sequence += 1
        self._clean()
        self.stats.syncs += 1
        took_s = self.clock() - started_s
        self.stats.sync_s += took_s
        self.stats.last_s = (*self.stats.last_s[1:], took_s)
        if self.trace is not None:
            self.trace("Sync", {})

    def rebase(self, base: Base, *, keep_from: int) -> None:
        """Stand on the snapshot `base` from now on, durably, and forget the entries before `keep_from`.

        The snapshot must be durable already. Raises OSError; after a NoDescriptorError the journal is as it was.
        """
        self._rewrite(base, self._entries[keep_from - self.first_index :])

    def install(self, base: Base, entries: list[LogEntry]) -> None:
        """Replace the whole log by `entries`, which end with the last one in the snapshot `base`, durably."""
        former, self._commit_index = self._commit_index, base.index
        try:
            self._rewrite(base, list(entries))
        except NoDescriptorError:
            self._commit_index = former  # the log stays, and is refused at a start if it ends before its commit index
            raise

    # The library's interface.

    def add(self, command: bytes, idx: int, term: int) -> None:
        self._entries.append((command, idx, term))
        self.entry_bytes += len(command)
        self._touch(idx)
        if self.trace is not None:
            self.trace("AddEntry", {"entry_index": idx, "term": term, "entry": entry_name(command)})

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803 - the library's names
        """Cut the log at a position."""
        removed = self._entries[entryFrom:]
        if removed:
            self.entry_bytes -= sum(len(entry[0]) for entry in removed)
            del self._entries[entryFrom:]
            self._touch(removed[0][1])

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...
    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...
    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Remember the commit index. It is a hint for the next start, and becomes durable with the next change."""
        self._commit_index = raftCommitIndex

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """The commit index that was durable at start, or set since."""
        return self._commit_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Remember term and vote. Messages that name them wait for `sync`."""
        self._term, self._voted_for = term, votedForNodeId
        self._meta_dirty = True
        if self.trace is not None:
            self.trace("SetTerm", {"term": term, "vote": votedForNodeId})

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """The replica that got the vote in this term."""
        return self._voted_for

    def close(self) -> None:
        """Close the file. No message has reported changes that were not synced."""
        if self._handle is not None:
            self._handle.close()
            self._handle = None

    def _destroy(self) -> None:
        """The library's name for `close`."""
        self.close()

    def _touch(self, index: int) -> None:
        self._dirty_from = index if self._dirty_from is None else min(index, self._dirty_from)

    def _clean(self) -> None:
        self._dirty_from = None
        self._meta_dirty = False

    def _rewrite(self, base: Base, entries: list[LogEntry]) -> None:
        opening = _FileHeader(FORMAT_VERSION, self._directory_id, base.index, base.term)
        frame = _Frame(opening, 0, entries, self._term, self._voted_for, self._commit_index)
        handle = replace_file(self._disk, JOURNAL_FILE, _encode_frame(0, frame))
        self.close()
        self._handle = handle
        self.base, self._entries = base, entries
        self.entry_bytes = sum(len(entry[0]) for entry in entries)
        self._next_sequence = 1
        self._clean()
