"""Tests that the simulated disk loses only unsynced data, and that the real disk syncs."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path

import pytest

from callboard.consensus.disk import RealDisk
from harness.simulation.disk import SimDisk, SimulatedCrash


def _after_power_loss(disk: SimDisk, seed: int) -> SimDisk:
    disk.kill()
    disk.revive(power_lost=True, choice=random.Random(seed))
    return disk


def _written(*writes: bytes) -> SimDisk:
    """A disk whose file "log" holds b"synced", and these writes, which are not synced."""
    disk = SimDisk({"log": b"synced"})
    handle = disk.append("log")
    for data in writes:
        handle.write(data)
    return disk


def test_unsynced_bytes_are_lost_torn_or_kept_and_synced_ones_survive() -> None:
    seen = {_after_power_loss(_written(b"ab"), seed).read("log") for seed in range(200)}
    assert seen == {b"synced", b"synceda", b"syncedab", b"synced\0\0"}


def test_of_two_unsynced_writes_the_second_alone_may_survive() -> None:
    assert b"synced\0b" in {_after_power_loss(_written(b"a", b"b"), seed).read("log") for seed in range(200)}


def test_a_kill_keeps_everything_written_and_it_is_still_unsynced() -> None:
    lengths = set()
    for seed in range(50):
        disk = _written(b"two")
        disk.kill()
        disk.revive(power_lost=False, choice=random.Random(1))
        assert disk.read("log") == b"syncedtwo"
        lengths.add(len(_after_power_loss(disk, seed).read("log")))
    assert min(lengths) == len(b"synced")


def test_a_name_without_a_synced_directory_may_be_lost_although_its_bytes_are_synced() -> None:
    found = set()
    for seed in range(50):
        disk = SimDisk()
        handle = disk.create("new")
        handle.write(b"x")
        handle.sync()
        found.add("new" in _after_power_loss(disk, seed).list_files())
    assert found == {True, False}


def test_a_rename_never_loses_both_names() -> None:
    seen = set()
    for seed in range(100):
        disk = SimDisk({"log": b"old", "log.tmp": b"new"})
        disk.rename("log.tmp", "log")
        seen.add(_after_power_loss(disk, seed).read("log"))
    assert seen == {b"old", b"new"}


@pytest.mark.parametrize("writes", [0, 1, 2])
def test_the_process_ends_at_the_chosen_write(writes: int) -> None:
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


def test_an_operation_fails_once() -> None:
    disk = SimDisk({"log": b""})
    disk.fail_next("sync", errno.EIO)
    handle = disk.append("log")
    handle.write(b"a")
    with pytest.raises(OSError, match="Input/output error"):
        handle.sync()
    assert disk.failed
    handle.sync()


def test_the_real_disk_has_the_kernel_sync_files_and_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[int] = []
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    disk = RealDisk(tmp_path)
    disk.create("log").sync()
    disk.sync_directory()
    assert synced == [(tmp_path / "log").stat().st_ino, tmp_path.stat().st_ino]
