"""Tests how `callboard resize` identifies the two groups of replicas."""

import time
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from callboard.cli import resize
from callboard.cli.admin import AdminClient
from callboard.cli.errors import RejectedError, UnknownError
from callboard.protos.generated import admin_pb2


@pytest.mark.parametrize(
    ("first", "reason"),
    [
        (UnknownError("no quorum"), "no quorum"),
        (admin_pb2.StatusReply(), "it has no leader yet"),
        (admin_pb2.StatusReply(leader="r1", epoch=1, restore_awaited="a restore goes on"), "a restore goes on"),
    ],
)
def test_resize_fails_if_the_target_replicas_were_retired(
    first: object, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = admin_pb2.StatusReply(leader="r1", epoch=1, group_state=admin_pb2.GROUP_STATE_MOVED)
    monkeypatch.setattr(AdminClient, "status", Mock(side_effect=[first, first, ended]))
    monkeypatch.setattr(time, "sleep", Mock())
    with pytest.raises(RejectedError, match="the group at a:1 was retired"):
        resize._wait_for_successor(AdminClient(("a:1",), 1000))
    assert capsys.readouterr().out == f"Waiting for the new group at a:1: {reason}\n"


def test_resize_rejects_addresses_from_two_replica_groups(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def ask(admin: AdminClient, **_: bool) -> admin_pb2.StatusReply:
        return admin_pb2.StatusReply(successor_name="another" if admin.addresses == ("c:1",) else "new")

    monkeypatch.setattr(AdminClient, "status", ask)
    result = CliRunner().invoke(resize.resize, [str(tmp_path / "last"), "--yes", "--to=a:1,b:1,c:1"])
    assert "--to names replicas of two groups, one of them at c:1" in " ".join(result.output.split())
