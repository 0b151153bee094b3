"""Tests the format and the destinations of a replica's log."""

import gzip
import json
import logging
import os
import subprocess
import sys
import threading

import pytest

from callboard.cli import log_files, logs
from callboard.cli.log_files import LogFile, QueuedHandler, Rotation

LONG_LINE = logging.makeLogRecord({"msg": "x" * (1 << 19)})


def serve(*flags, cwd):
    """Run a replica that cannot start, because its data directory is below a file."""
    (cwd / "file").touch()
    ports = "--port=0", "--healthz-port=0", "--metrics-port=0"
    command = [sys.executable, "-m", "callboard", "serve", "--data-dir=file/data", *ports, *flags]
    return subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)


def test_the_log_accepts_non_string_fields() -> None:
    assert logs._escape_control_characters(None, "info", {"event": "e", "count": 3}) == {"event": "e", "count": 3}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flag", "code", "text"),
    [
        ("-log-level=fatal", 1, "--data-dir"),
        ("--tls-enabled", 2, "--tls-enabled needs"),
        ("--port=x", 2, "'x' is not a valid integer"),
        ("-certchain=/certs", 2, "--certchain"),
        ("--log-file=file/log", 2, "cannot open the log file"),
    ],
)
def test_a_failed_start_is_reported_as_json(flag, code, text, tmp_path):
    result = serve(flag, "-log-as-json", cwd=tmp_path)
    *_, last = map(json.loads, result.stderr.splitlines())
    assert (result.returncode, last["level"]) == (code, "critical")
    assert text in last["reason"]


@pytest.mark.slow
def test_dapr_logging_flags_choose_the_destinations(tmp_path):
    flags = "-log-outputs=stdout, a.log,./b.log", "-log-file=b.log", "-log-timestamp-format=2006", "-log-as-json"
    rotation = "-log-file-max-size=1", "-log-file-max-backups=2", "-log-file-max-age=3", "-log-file-compression=gzip"
    result = serve(*flags, *rotation, cwd=tmp_path)
    first, *_, last = map(json.loads, result.stdout.splitlines())
    assert (first["flag"], last["event"]) == ("--log-timestamp-format", "the replica is exiting")
    assert result.stderr == ""
    assert (tmp_path / "a.log").read_text() == (tmp_path / "b.log").read_text() == result.stdout


@pytest.mark.parametrize(
    ("rotation", "kept"), [(Rotation(), 1), (Rotation(1), 5), (Rotation(1, backups=2), 2), (Rotation(1, age_days=1), 4)]
)
def test_rotation_deletes_only_its_own_old_files(rotation, kept, tmp_path):
    for name in ("a-2020-01-01T00-00-00.000000.log", "a-other.log"):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (0, 0))
    handler = LogFile(tmp_path / "a.log", rotation)
    for _ in range(5):
        handler.emit(LONG_LINE)
    handler.close()
    assert len(list(tmp_path.glob("a-2*.log"))) == kept
    assert (tmp_path / "a-other.log").exists()


def test_rotated_files_can_be_compressed(tmp_path):
    handler = LogFile(tmp_path / "a.log", Rotation(1, compresses=True))
    for _ in range(2):
        handler.emit(LONG_LINE)
    handler.close()
    (old,) = tmp_path.glob("a-*")
    assert gzip.decompress(old.read_bytes()).decode() == f"{LONG_LINE.msg}\n" == (tmp_path / "a.log").read_text()


def test_a_blocked_destination_drops_and_counts_lines(monkeypatch):
    monkeypatch.setattr(log_files, "QUEUED_LINES_MAX", 2)
    unblocked, written = threading.Event(), []

    class Blocked(logging.Handler):
        def emit(self, record):
            unblocked.wait()
            written.append(record.getMessage())

    handler = QueuedHandler(Blocked())
    for text in "abcde":
        handler.emit(logging.makeLogRecord({"msg": text}))
    unblocked.set()
    handler._worker.submit(lambda: None).result()
    handler.emit(logging.makeLogRecord({"msg": "f"}))
    handler._worker.submit(lambda: None).result()
    assert written == ["a", "b", "3 log lines were dropped because their destination was blocked", "f"]
