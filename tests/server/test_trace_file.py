"""Tests trace files: their size limit and write failures."""

import json
from pathlib import Path

import pytest

from callboard.core.state.commands import Command, CreateNamespace, Request, StartEpoch, encode_request
from callboard.server.replica import Replica, StartError
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.trace_file import VARIABLE, TraceFile
from tests.support.replicas import memory_settings


def test_full_disk_stops_only_tracing(caplog: pytest.LogCaptureFixture) -> None:
    state_machine = ReplicatedStateMachine(TraceFile(Path("/dev/full"), "replica r1"))
    untraced = ReplicatedStateMachine(None)
    commands: list[Command] = [StartEpoch("r1", "nonce"), CreateNamespace("default")]
    for index, command in enumerate(commands, start=1):
        payload = encode_request(Request(command))
        assert state_machine.apply(index, payload) == untraced.apply(index, payload)
    assert state_machine.snapshot() == untraced.snapshot()
    assert [record.message for record in caplog.records] == [
        "stopped writing trace file /dev/full: No space left on device"
    ]


def test_a_trace_file_stops_at_its_limit_and_reports_it(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl"
    sink = TraceFile(path, "host h1", bytes_max=300)
    for number in range(100):
        sink("Cancel", {"incarnation": number})
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert lines[-1]["event"] == "Truncated"
    assert [line["event"] for line in lines[:-1]] == ["Cancel"] * (len(lines) - 1)
    assert path.stat().st_size < 400


def test_unwritable_trace_file_prevents_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(VARIABLE, str(tmp_path / "nowhere" / "trace.jsonl"))
    rejection = r"cannot write CALLBOARD_TRACE_FILE .*nowhere/trace\.jsonl: No such file or directory"
    with pytest.raises(StartError, match=rejection):
        Replica(memory_settings())
