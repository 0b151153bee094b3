"""Tests snapshot integrity, on disk and during chunked transfer."""

import pytest

from callboard.consensus.interface import EngineStartError
from callboard.consensus.pysyncobj_engine import snapshots
from callboard.consensus.pysyncobj_engine.journal import Base
from callboard.consensus.pysyncobj_engine.snapshots import Snapshot, SnapshotCorrupt, SnapshotReceiver, SnapshotStore
from harness.simulation.environment.disk import SimDisk

SNAPSHOT = Snapshot((b"\x01", 41, 3), (b"\x00last", 42, 4), b"the state" * 20)
BASE = Base(42, 4)


def test_snapshot_round_trips_through_its_encoding() -> None:
    assert snapshots.decode(snapshots.encode(SNAPSHOT)) == SNAPSHOT
    assert SNAPSHOT.base == BASE


def test_every_prefix_and_every_flipped_bit_is_rejected() -> None:
    data = snapshots.encode(SNAPSHOT)
    for end in range(len(data)):
        with pytest.raises(SnapshotCorrupt):
            snapshots.decode(data[:end])
        for bit in range(8):
            damaged = bytearray(data)
            damaged[end] ^= 1 << bit
            with pytest.raises(SnapshotCorrupt):
                snapshots.decode(bytes(damaged))


def test_invalid_snapshot_file_prevents_startup() -> None:
    disk = SimDisk()
    store = SnapshotStore(disk)
    with pytest.raises(EngineStartError, match="missing"):
        store.load(BASE)
    store.save(BASE, snapshots.encode(SNAPSHOT))
    assert store.load(BASE) == SNAPSHOT
    disk.damage("snapshot-42-4")
    with pytest.raises(EngineStartError, match="damaged"):
        store.load(BASE)
    with pytest.raises(OSError, match="snapshot-42-4 is damaged"):
        store.read(BASE)  # as when sending the snapshot to a follower
    store.save(Base(43, 4), snapshots.encode(SNAPSHOT))
    with pytest.raises(EngineStartError, match="wrong snapshot"):
        store.load(Base(43, 4))


def test_old_snapshots_are_removed() -> None:
    disk = SimDisk({"journal": b"", "snapshot-1-1": b"", "snapshot-42-4": b""})
    SnapshotStore(disk).remove_others(BASE)
    assert set(disk.list_files()) == {"journal", "snapshot-42-4"}


def test_unexpected_snapshot_chunks_are_dropped() -> None:
    receiver = SnapshotReceiver(limit_bytes=100)
    assert receiver.add("a", BASE, 0, b"x" * 10)
    assert not receiver.add("a", BASE, 20, b"x")
    assert receiver.add("a", BASE, 0, b"x" * 10)
    assert not receiver.add("c", BASE, 10, b"x")
    assert receiver.add("a", BASE, 0, b"x" * 10)
    assert not receiver.add("a", Base(50, 4), 10, b"x")
    assert not receiver.add("a", BASE, 0, b"x" * 101)


def test_a_snapshot_of_a_later_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(snapshots, "FORMAT_VERSION", snapshots.FORMAT_VERSION + 1)
        written = snapshots.encode(SNAPSHOT)
    with pytest.raises(snapshots.SnapshotCorrupt, match="this version of callboard reads"):
        snapshots.decode(written)
