"""Tests how commands retry requests and read streamed responses."""

from __future__ import annotations

import time
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from callboard.cli import query, replace_replica, resize
from callboard.protos.generated import admin_pb2


@pytest.mark.parametrize(
    ("module", "wait"),
    [
        (resize, lambda: resize._wait_for_successor({"timeout_ms": 1000, "addresses": ("a:1",)})),
        (replace_replica, lambda: replace_replica._await_quorum(("a:1",), {"timeout_ms": 1000}, time.monotonic())),
    ],
)
def test_resize_and_replace_retry_until_the_cluster_responds(
    module: Any, wait: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Mock(side_effect=[query.UnknownError("no quorum")] * 2 + [admin_pb2.StatusReply(successor_name="group")])
    monkeypatch.setattr(module, "call_cluster", ask)
    monkeypatch.setattr(time, "sleep", Mock())
    wait()
    assert ask.call_count == 3


async def test_a_command_reads_all_replies_of_a_stream() -> None:
    call = Mock(end_writing=AsyncMock(), read=AsyncMock(side_effect=[b"1", b"2", None]))
    assert await query.make_stream_call("Backup", [], 60)(Mock(stream=lambda _: call)) == [b"1", b"2"]
