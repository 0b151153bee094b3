"""Tests file operations of `RealDisk`."""

from pathlib import Path

from callboard.consensus.disk import RealDisk


def test_a_file_may_be_closed_twice(tmp_path: Path) -> None:
    handle = RealDisk(tmp_path).create("file")
    handle.close()
    handle.close()
