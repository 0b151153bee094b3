"""Tests that the journal keeps synced data after any crash, truncates torn tails and rejects corruption."""

import errno
import random

import pytest

from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Base, Journal, JournalCorrupt, LogEntry
from harness.simulation.environment.disk import SimDisk

State = tuple[list[LogEntry], int, str | None]


def read_state(journal: Journal) -> State:
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


def write_sample_journal() -> tuple[SimDisk, dict[int, State]]:
    """Write a journal with every kind of change. Return its disk and the state at each sync, keyed by file length."""
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    states = {len(disk.read(JOURNAL_FILE)): read_state(journal)}

    def sync() -> None:
        journal.sync()
        states[len(disk.read(JOURNAL_FILE))] = read_state(journal)

    journal.setCurrentTerm(1, "r1")
    sync()
    for index in range(2, 8):
        journal.add(b"\x00" + b"command %d" % index, index, 1)
    journal.setRaftCommitIndex(5)
    sync()
    journal.deleteEntriesFrom(5)
    journal.add(b"\x01", 6, 2)
    journal.setCurrentTerm(2, None)
    sync()
    journal.add(b"\x00" * 700, 7, 2)
    sync()
    journal.deleteEntriesFrom(6)
    sync()
    return disk, states


@pytest.mark.slow
def test_journal_truncated_anywhere_recovers_its_last_complete_write() -> None:
    disk, states = write_sample_journal()
    data = disk.read(JOURNAL_FILE)
    first = min(states)
    for end in range(first, len(data) + 1):
        cut = SimDisk({JOURNAL_FILE: data[:end]})
        journal = Journal.open(cut, "d1")
        assert read_state(journal) == states[max(length for length in states if length <= end)]
        # The torn tail was truncated, so the next write follows the last valid frame.
        journal.add(b"\x00next", journal.last_index + 1, 9)
        journal.sync()
        assert Journal.open(cut, "d1")[-1][0] == b"\x00next"


def test_truncated_first_frame_is_corruption() -> None:
    """A journal with a truncated first frame must be reported as corrupt, because that frame is written atomically."""
    disk, states = write_sample_journal()
    data = disk.read(JOURNAL_FILE)
    for end in range(min(states)):
        with pytest.raises(JournalCorrupt):
            Journal.open(SimDisk({JOURNAL_FILE: data[:end]}), "d1")


def test_unwritten_sectors_of_the_last_frame_are_a_torn_tail() -> None:
    disk, states = write_sample_journal()
    lengths = sorted(states)
    whole = disk.read(JOURNAL_FILE)[: lengths[-2]]
    before = lengths[-3]
    for sector in range(before // 512, len(whole) // 512 + 1):
        start, end = max(before, sector * 512), min(len(whole), sector * 512 + 512)
        if start >= end:
            continue
        torn = SimDisk({JOURNAL_FILE: whole[:start] + bytes(end - start) + whole[end:]})
        assert read_state(Journal.open(torn, "d1")) == states[before]


@pytest.mark.parametrize("written", [2, 19, 20])
def test_partial_frame_whose_first_sector_is_unwritten_is_a_torn_tail(written: int) -> None:
    for size in range(512):  # until the next frame begins at the last byte of a sector
        journal = Journal.create(disk := SimDisk(), "d1")
        journal.add(b"x" * size, 2, 1)
        journal.sync()
        if len(synced := disk.read(JOURNAL_FILE)) == 511:
            break
    journal.add(b"lost", 3, 1)
    journal.sync()
    torn = synced + b"\0" + disk.read(JOURNAL_FILE)[512 : 511 + written]
    assert Journal.open(SimDisk({JOURNAL_FILE: torn}), "d1").last_index == 2


def write_large_frames() -> tuple[bytes, list[int]]:
    """Return a journal whose commands contain the frame marker, and the offsets of the appended frames."""
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    marker, frames = disk.read(JOURNAL_FILE)[:4], []
    for index in range(2, 6):
        frames.append(len(disk.read(JOURNAL_FILE)))
        journal.add(marker * 400, index, 1)
        journal.sync()
    return disk.read(JOURNAL_FILE), frames


def test_zeroed_sector_before_last_frame_is_corruption() -> None:
    """A zeroed sector inside the journal must not be mistaken for a torn write, which would drop all later entries."""
    data, (*frames, last_frame) = write_large_frames()
    for start in [*range(0, last_frame - 512, 512), *frames]:
        end = start - start % 512 + 512
        with pytest.raises(JournalCorrupt):
            Journal.open(SimDisk({JOURNAL_FILE: data[:start] + bytes(end - start) + data[end:]}), "d1")


def test_frame_marker_inside_a_torn_write_is_not_parsed_as_a_frame() -> None:
    data, (*_, last_frame) = write_large_frames()
    end = last_frame - last_frame % 512 + 512
    torn = data[:last_frame] + bytes(end - last_frame) + data[end:]
    assert Journal.open(SimDisk({JOURNAL_FILE: torn}), "d1").last_index == 4


def test_trailing_zeros_are_ignored_but_trailing_garbage_is_corruption() -> None:
    data, _ = write_large_frames()
    assert Journal.open(SimDisk({JOURNAL_FILE: data + bytes(7)}), "d1").last_index == 5
    with pytest.raises(JournalCorrupt, match="no frame starts there"):
        Journal.open(SimDisk({JOURNAL_FILE: data + b"garbage"}), "d1")


def test_missing_committed_entry_is_corruption() -> None:
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    journal.add(b"command", 2, 1)
    journal.setRaftCommitIndex(3)
    journal.sync()
    with pytest.raises(JournalCorrupt, match="ends before its commit index 3"):
        Journal.open(disk, "d1")


def test_every_flipped_bit_is_detected() -> None:
    disk, _ = write_sample_journal()
    data = disk.read(JOURNAL_FILE)
    generator = random.Random(1)
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 1 << generator.randrange(8)
        with pytest.raises(JournalCorrupt):
            Journal.open(SimDisk({JOURNAL_FILE: bytes(damaged)}), "d1")


@pytest.mark.parametrize("removed", [0, 1, 2, 3])
def test_a_missing_frame_is_rejected(removed: int) -> None:
    disk, states = write_sample_journal()
    data = disk.read(JOURNAL_FILE)
    cuts = [0, *sorted(states)]
    without = data[: cuts[removed]] + data[cuts[removed + 1] :]
    with pytest.raises(JournalCorrupt):
        Journal.open(SimDisk({JOURNAL_FILE: without}), "d1")


def test_a_journal_of_another_directory_is_rejected() -> None:
    disk, _ = write_sample_journal()
    with pytest.raises(JournalCorrupt, match="belongs to directory d1"):
        Journal.open(disk, "d2")


def test_compaction_keeps_recent_entries_and_records_snapshot_position() -> None:
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    for index in range(2, 30):
        journal.add(b"\x00%d" % index, index, 1)
    journal.setRaftCommitIndex(25)
    journal.rebase(Base(20, 1), keep_from=15)
    assert not journal.dirty
    for opened in (journal, Journal.open(disk, "d1")):
        assert (opened.base, opened.first_index, opened.last_index) == (Base(20, 1), 15, 29)
        assert opened.entry_at(16) == (b"\x0016", 16, 1)
        assert opened.term_at(14) is None
        assert opened.term_at(30) is None
        assert opened.entry_bytes == sum(len(entry[0]) for entry in opened[:])


def test_snapshot_install_replaces_all_entries() -> None:
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    for index in range(2, 30):
        journal.add(b"\x00", index, 1)
    journal.setCurrentTerm(7, "r2")
    journal.install(Base(100, 6), [(b"\x01", 99, 6), (b"\x00x", 100, 6)])
    opened = Journal.open(disk, "d1")
    assert (opened.first_index, opened.last_index, opened.getRaftCommitIndex()) == (99, 100, 100)
    assert (opened.getCurrentTerm(), opened.getVotedForNodeId()) == (7, "r2")


def test_a_vote_is_announced_only_after_it_is_durable() -> None:
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    seen = [journal.durable_vote]
    journal.setCurrentTerm(3, "r2")
    seen.append(journal.durable_vote)
    journal.sync()
    assert [*seen, journal.durable_vote] == [(0, None), None, (3, "r2")]


def test_journal_survives_descriptor_exhaustion() -> None:
    disk = SimDisk()
    journal = Journal.create(disk, "d1")
    disk.fail_next("create", errno.EMFILE)
    with pytest.raises(OSError, match="open files"):
        journal.install(Base(100, 6), [(b"\x01", 99, 6), (b"\x00x", 100, 6)])
    journal.setCurrentTerm(7, "r2")
    journal.sync()
    assert Journal.open(disk, "d1").getRaftCommitIndex() == 1
