"""Tests the etcd engine's data directory."""

from pathlib import Path

import pytest

from callboard.consensus.etcd_engine.directory import IDENTITY_FILE, ReplicaDirectory
from callboard.consensus.interface import EngineStartError


def test_failure_to_record_a_lease_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ReplicaDirectory(tmp_path / "gone").write_lease(7)
    assert "cannot be written" in caplog.text


@pytest.mark.parametrize("content", [b"9" * 30, b"-1", b"\xff"])
def test_damaged_lease_file_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "lease").write_bytes(content)
    assert ReplicaDirectory(tmp_path).read_lease() == 0


def test_unreadable_directory_is_not_treated_as_new(tmp_path: Path) -> None:
    assert (ReplicaDirectory(tmp_path).read_identity(), ReplicaDirectory(tmp_path).read_lease()) == (None, 0)
    (tmp_path / IDENTITY_FILE).mkdir()
    with pytest.raises(EngineStartError, match="Is a directory"):
        ReplicaDirectory(tmp_path).read_identity()
