"""Tests edge cases of the commands, such as unready replicas, streamed responses and unusable files."""

from __future__ import annotations

import asyncio
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import click
import pytest
from click.testing import CliRunner

from callboard.cli import dev_server, logs, query, replace_replica, resize
from callboard.cli.dependent import wrap_command
from callboard.cli.main import main
from callboard.cli.types import DurationMs
from callboard.protos.generated import admin_pb2


@pytest.mark.parametrize(
    ("module", "wait"),
    [
        (resize, lambda: resize._wait_for_successor({"timeout_ms": 1000, "addresses": ("a:1",)})),
        (replace_replica, lambda: replace_replica._await_quorum(("a:1",), {"timeout_ms": 1000}, time.monotonic())),
    ],
)
def test_a_command_retries_until_the_group_responds(module: Any, wait: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = Mock(side_effect=[query.UnknownError("no quorum")] * 2 + [admin_pb2.StatusReply(successor_name="group")])
    monkeypatch.setattr(module, "call_cluster", ask)
    monkeypatch.setattr(time, "sleep", Mock())
    wait()
    assert ask.call_count == 3


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (query.UnknownError("no quorum"), "no quorum"),
        (admin_pb2.StatusReply(), "it has no leader yet"),
        (admin_pb2.StatusReply(leader="r1", epoch=1, restore_awaited="a restore goes on"), "a restore goes on"),
    ],
)
def test_resize_stops_waiting_for_retired_group(
    first: object, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = admin_pb2.StatusReply(leader="r1", epoch=1, admission=admin_pb2.ADMISSION_MOVED)
    monkeypatch.setattr(resize, "call_cluster", Mock(side_effect=[first, first, ended]))
    monkeypatch.setattr(time, "sleep", Mock())
    with pytest.raises(query.RejectedError, match="the group at a:1 was retired"):
        resize._wait_for_successor({"timeout_ms": 1000, "addresses": ("a:1",)})
    assert capsys.readouterr().out == f"Waiting for the new group at a:1: {reason}\n"


def test_resize_rejects_addresses_of_two_groups(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def ask(_: object, options: dict[str, Any]) -> admin_pb2.StatusReply:
        return admin_pb2.StatusReply(successor_name="another" if options["addresses"] == ("c:1",) else "new")

    monkeypatch.setattr(resize, "call_cluster", ask)
    result = CliRunner().invoke(resize.resize, [str(tmp_path / "last"), "--yes", "--to=a:1,b:1,c:1"])
    assert "--to names replicas of two groups, one of them at c:1" in " ".join(result.output.split())


async def test_a_command_reads_all_replies_of_a_stream() -> None:
    call = Mock(end_writing=AsyncMock(), read=AsyncMock(side_effect=[b"1", b"2", None]))
    assert await query.make_stream_call("Backup", [], 60)(Mock(stream=lambda _: call)) == [b"1", b"2"]


@pytest.mark.parametrize("command", [["config", "check"], ["replica", "accept", "--data-dir=."]])
@pytest.mark.parametrize(("content", "words"), [(None, "cannot read"), (b"\xff\xfe\x00", "is not ")])
def test_a_missing_or_binary_file_gives_a_one_line_error(
    command: list[str], content: bytes | None, words: str, tmp_path: Path
) -> None:
    if content is not None:
        (tmp_path / "given").write_bytes(content)
    result = CliRunner().invoke(main, [*command, str(tmp_path / "given")], catch_exceptions=False)
    assert result.exit_code == 2
    assert str(tmp_path / "given") in result.output
    assert words in result.output or "does not exist" in result.output


def test_durations_have_lower_and_upper_limits() -> None:
    duration = DurationMs("10ms", "1s")
    assert [duration.convert(each, None, None) for each in ("10ms", "1s")] == [10, 1000]
    for wrong in ("9ms", "1001ms"):
        with pytest.raises(click.BadParameter, match="out of range: 10ms to 1s"):
            duration.convert(wrong, None, None)


async def test_only_a_refused_connection_proves_that_a_host_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        monkeypatch.setattr(asyncio, "wait_for", lambda work, _: work)  # no time limit on a busy machine
        assert not await dev_server.is_listening(address)
    monkeypatch.setattr(asyncio, "open_connection", AsyncMock(side_effect=TimeoutError))
    assert await dev_server.is_listening(address)


def test_new_creates_parent_directories(tmp_path: Path) -> None:
    assert CliRunner().invoke(main, ["new", str(tmp_path / "projects" / "shop")]).exit_code == 0


def test_the_log_accepts_non_string_fields() -> None:
    assert logs._escape_control_characters(None, "info", {"event": "e", "count": 3}) == {"event": "e", "count": 3}


def test_child_does_not_inherit_ignored_signals() -> None:
    ran = subprocess.run(wrap_command("sh", "-c", "kill -PIPE $$; exit 0"), check=False)
    assert ran.returncode == -signal.SIGPIPE


def test_a_config_file_cannot_include_another(tmp_path: Path) -> None:
    (tmp_path / "given").write_text('config = "other"')
    assert "has no flag --config" in CliRunner().invoke(main, ["config", "check", str(tmp_path / "given")]).output
