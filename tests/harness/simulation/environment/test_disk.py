"""Tests that the simulated disk loses only unsynced data, and that the real disk syncs."""

import errno
import os
import random
from pathlib import Path

import pytest

from callboard.consensus.disk import RealDisk
from harness.simulation.environment.disk import SimDisk, SimulatedCrash


def _cut_power(disk: SimDisk, seed: int) -> SimDisk:
    disk.kill()
    disk.revive(power_lost=True, choice=random.Random(seed))
    return disk


def _make_disk(*writes: bytes) -> SimDisk:
    """Return a disk whose file "log" holds b"synced", followed by the unsynced `writes`."""
    disk = SimDisk({"log": b"synced"})
    handle = disk.append("log")
    for data in writes:
        handle.write(data)
    return disk


def test_power_loss_affects_only_unsynced_bytes() -> None:
    seen = {_cut_power(_make_disk(b"ab"), seed).read("log") for seed in range(200)}
    assert seen == {b"synced", b"synceda", b"syncedab", b"synced\0\0"}


def test_unsynced_writes_may_persist_out_of_order() -> None:
    assert b"synced\0b" in {_cut_power(_make_disk(b"a", b"b"), seed).read("log") for seed in range(200)}


def test_kill_keeps_writes_but_does_not_sync_them() -> None:
    lengths = set()
    for seed in range(50):
        disk = _make_disk(b"two")
        disk.kill()
        disk.revive(power_lost=False, choice=random.Random(1))
        assert disk.read("log") == b"syncedtwo"
        lengths.add(len(_cut_power(disk, seed).read("log")))
    assert min(lengths) == len(b"synced")


def test_new_file_may_be_lost_without_directory_sync() -> None:
    found = set()
    for seed in range(50):
        disk = SimDisk()
        handle = disk.create("new")
        handle.write(b"x")
        handle.sync()
        found.add("new" in _cut_power(disk, seed).list_files())
    assert found == {True, False}


def test_a_rename_never_loses_both_names() -> None:
    seen = set()
    for seed in range(100):
        disk = SimDisk({"log": b"old", "log.tmp": b"new"})
        disk.rename("log.tmp", "log")
        seen.add(_cut_power(disk, seed).read("log"))
    assert seen == {b"old", b"new"}


@pytest.mark.parametrize("writes", [0, 1, 2])
def test_crash_occurs_at_chosen_write(writes: int) -> None:
    disk = SimDisk({"log": b""})
    disk.crash_after(writes)
    handle = disk.append("log")
    for _ in range(writes):
        handle.write(b"abcd")
    with pytest.raises(SimulatedCrash):
        handle.write(b"abcd")
    with pytest.raises(SimulatedCrash):
        disk.read("log")
    disk.revive(power_lost=False, choice=random.Random(1))
    assert len(disk.read("log")) == 4 * writes + 2, "the last write is cut in the middle"


def test_injected_error_occurs_once() -> None:
    disk = SimDisk({"log": b""})
    disk.fail_next("sync", errno.EIO)
    handle = disk.append("log")
    handle.write(b"a")
    with pytest.raises(OSError, match="Input/output error"):
        handle.sync()
    assert disk.failed
    handle.sync()


def test_real_disk_syncs_files_and_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    disk = RealDisk(tmp_path)
    disk.create("log").sync()
    disk.sync_directory()
    assert synced == [(tmp_path / "log").stat().st_ino, tmp_path.stat().st_ino]
