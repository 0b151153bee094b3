"""Tests how commands retry requests and read streamed responses."""

import time
from collections.abc import Callable
from unittest.mock import AsyncMock, Mock

import pytest

from callboard.cli import replace_replica, resize
from callboard.cli.admin import AdminClient, _make_stream_call
from callboard.cli.errors import UnknownError
from callboard.protos.generated import admin_pb2


@pytest.mark.parametrize(
    "wait",
    [resize._wait_for_successor, lambda admin: replace_replica._await_quorum(admin, time.monotonic())],
    ids=["resize", "replace"],
)
def test_resize_and_replace_retry_until_the_cluster_responds(
    wait: Callable[[AdminClient], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    ask = Mock(side_effect=[UnknownError("no quorum")] * 2 + [admin_pb2.StatusReply(successor_name="group")])
    monkeypatch.setattr(AdminClient, "status", ask)
    monkeypatch.setattr(time, "sleep", Mock())
    wait(AdminClient(("a:1",), 1000))
    assert ask.call_count == 3


async def test_a_command_reads_all_replies_of_a_stream() -> None:
    call = Mock(end_writing=AsyncMock(), read=AsyncMock(side_effect=[b"1", b"2", None]))
    assert await _make_stream_call("Backup", [], 60)(Mock(stream=lambda _: call)) == [b"1", b"2"]
