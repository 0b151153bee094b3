"""Tests a replica's console views, metrics, member lists and status messages."""

import json
from contextlib import nullcontext
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from attrs import evolve

from callboard.core.hosts.views import LeaseState, PendingHandoff
from callboard.core.state.commands import CommitHostBatch, Removal
from callboard.core.state.slot_records import Cause, HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.protos.admin import list_recent_losses
from callboard.protos.generated import admin_pb2
from callboard.server.console import view
from callboard.server.console.service import VIEW_MS
from callboard.server.console.web import ConsoleWeb
from callboard.server.hosts import views
from callboard.server.replica import Replica
from callboard.server.requests import decode_message
from callboard.testing.virtual_time import advance
from callboard.transport import StatusError
from tests.support.races.group import HANDOFF, Group

pytestmark = pytest.mark.virtual_time


async def start_leader(*names: str) -> Replica:
    """Start a leader whose namespace "first" has members with these names."""
    group = Group()
    await group.begin()
    await change(group.replicas["r1"], *names)
    return group.replicas["r1"]


async def change(leader: Replica, *names: str, **more: Any) -> None:
    epoch = await leader.wait_for_leader_epoch()
    hosts = tuple(HostRecord(name, f"{name}:1", ("Cart", "Lamp"), process="p") for name in names)
    assert (await epoch.proposer.propose(CommitHostBatch(epoch.number, "first", hosts, **more))).succeeded


async def test_console_history_lists_each_change_once() -> None:
    leader = await start_leader("a", "b", "c")

    async def history() -> list[str]:
        assert leader._console is not None
        return [each["text"] for each in json.loads(await leader._console.ask("state", b"{}", operator=""))["history"]]

    first = await history()
    assert first.count("r1 became leader") == 1
    assert "a, b, c" in first[0]
    assert "3 hosts" not in first[0]
    await change(leader, "d", "e", "f", "g")
    assert await history() == first
    await advance(VIEW_MS)
    assert "4 hosts (d, e, f, ...)" in (await history())[0]
    for name, cause, line in (("a", Cause.LEFT, "it left gracefully"), ("b", Cause.CRASHED, "its process crashed")):
        incarnation = leader.state.host_namespaces["first"].members[name].incarnation
        await change(leader, removals=(Removal(name, incarnation, cause),), at_s=1)
        await advance(VIEW_MS)
        assert (await history())[0].startswith(f"{name} is gone: {line}")


async def read_view(replica: Replica) -> Any:
    await advance(VIEW_MS)
    assert replica._console is not None
    return json.loads(await replica._console.ask("state", b"{}", operator=""))


async def mark(leader: Replica, host: str, **fields: Any) -> None:
    await leader.admin.mutations.mark_host(admin_pb2.MarkHostRequest(namespace="first", host=host, **fields))


async def test_history_names_the_part_of_a_mark_that_has_changed() -> None:
    leader = await start_leader("a")
    changes: list[tuple[dict[str, Any], str]] = [
        ({"draining": True}, "a is draining"),
        ({"weight": 7}, "a has weight 7"),
        ({"draining": False}, "a is uncordoned"),
        ({"weight": 0}, "a has its configured weight"),
    ]
    for fields, line in changes:
        await mark(leader, "a", **fields)
        assert (await read_view(leader))["history"][0]["text"] == line


async def test_a_host_is_the_last_of_a_type_if_no_other_may_receive_its_slots() -> None:
    leader = await start_leader("a")
    epoch = await leader.wait_for_leader_epoch()
    others = (
        HostRecord("b", "b:1", ("Cart",), process="p"),
        HostRecord("c", "c:1", ("Lamp",), process="p", leaving=True),
    )
    await epoch.proposer.propose(CommitHostBatch(epoch.number, "first", others))
    assert [each["last_of"] for each in (await read_view(leader))["namespace"]["hosts"]] == [["Lamp"], [], []]
    await mark(leader, "b", cordoned=True)
    assert (await read_view(leader))["namespace"]["hosts"][0]["last_of"] == ["Cart", "Lamp"]


async def test_a_new_leader_gives_hosts_time_to_reconnect_before_it_calls_them_silent() -> None:
    group = Group()
    await group.begin()
    await change(group.replicas["r1"], "a")
    group.log.elect("r2")
    leader = await group.stabilize()
    for wait_ms, state in ((0, "reconnecting"), (HANDOFF.failure_timeout_ms * 2 // 3, "silent")):
        await advance(wait_ms)
        assert [each["state"] for each in (await read_view(leader))["namespace"]["hosts"]] == [state]
        leases = (await (await leader.wait_for_leader_epoch()).leader_runner("first")).leases()
        assert any(views.list_silent("first", leader.state.host_namespaces["first"], leases)) == (state == "silent")


async def test_the_view_after_a_change_shows_that_change() -> None:
    leader = await start_leader("a")
    assert leader._console is not None
    await leader._console.ask("state", b"{}", operator="ada")
    await leader._console.ask("MarkHost", b'{"namespace": "first", "host": "a", "cordoned": true}', operator="ada")
    state = json.loads(await leader._console.ask("state", b"{}", operator="ada"))
    assert state["namespace"]["hosts"][0]["marks"] == ["cordoned"]


@pytest.mark.parametrize(("follows_stall", "state"), [(False, "silent"), (True, "reconnecting")])
async def test_a_stream_that_a_stalled_leader_has_lost_is_no_silence(state: str, *, follows_stall: bool) -> None:
    namespace = (await start_leader("a")).state.host_namespaces["first"]
    lease = LeaseState(namespace.members["a"].incarnation, "a", False, 0, 7000, follows_stall=follows_stall)
    assert [each.state for each in views.list_members("first", namespace, [lease])] == [state]


async def test_a_follower_says_in_plain_words_that_the_leader_is_lost() -> None:
    group = Group()
    await group.begin()
    await advance(VIEW_MS)
    await group.replicas["r1"].stop()
    doubt = (await read_view(group.replicas["r2"]))["doubt"]
    assert doubt == "the leader r1 at r1:50005 is unavailable. If this lasts, run `callboard doctor`"


async def test_waiting_slots_are_listed_per_actor_type() -> None:
    namespace = (await start_leader("a")).state.host_namespaces["first"]
    namespace, waiting = evolve(namespace, grants={}), [PendingHandoff(["Cart"], [3, 4], 1, 1, 0, ())]
    assert [view._render_table(namespace, kind, waiting)["waiting"] for kind in ("Cart", "Lamp")] == [[3, 4], []]


async def test_members_are_paginated_and_lookup_reports_a_missing_owner() -> None:
    leader = await start_leader("a", "b", "c")
    namespace = leader.state.host_namespaces["first"]
    assert [each.name for each in views.list_members("first", namespace, None, after="b")] == ["c"]
    await change(leader, removals=tuple(Removal(each.name, each.incarnation) for each in namespace.members.values()))
    assert views.lookup(evolve(leader.state.host_namespaces["first"], grants={}), "Cart", "x")[1:] == (None, False)


@pytest.mark.parametrize(
    ("policy", "heard_ms", "state"),
    [
        (Policy.EXCLUSIVE, 2_000, "connected"),
        (Policy.EXCLUSIVE, 4_000, "silent"),  # the host has stopped admitting turns
        (Policy.EVENTUAL, 20_000, "connected"),  # its renewal is not yet due
        (Policy.EVENTUAL, 70_000, "silent"),  # its removal is due in 20 s
    ],
)
async def test_a_frozen_host_is_silent_despite_its_open_stream(policy: Policy, heard_ms: int, state: str) -> None:
    namespace = (await start_leader("a")).state.host_namespaces["first"]
    namespace = evolve(namespace, policy=policy, settings=HandoffSettings(failure_timeout_ms=90_000))
    leases = [LeaseState(namespace.members["a"].incarnation, "a", connected=True, heard_ms=heard_ms, margin_ms=1)]
    assert [each.state for each in views.list_members("first", namespace, leases)] == [state]
    assert any(views.list_silent("first", namespace, leases)) == (state == "silent")


async def test_leader_exports_every_namespace_gauge() -> None:
    leader = await start_leader("a")
    await change(leader, "b")
    families = [each for each in leader.metrics.registry.collect() if each.name.startswith("callboard_namespace_")]
    assert families
    empty = {each.name.removeprefix("callboard_namespace_") for each in families if not each.samples}
    empty -= {"busiest_host_cores", "mean_host_cores"}  # measured only with `--balance cpu`
    assert empty <= {"vanished_seconds", "recent_losses", "failing_work"}, f"gauges without a value: {empty}"


async def test_invalid_admin_request_is_rejected_with_a_specific_error() -> None:
    with pytest.raises(StatusError, match="malformed message"):
        decode_message(admin_pb2.MarkHostRequest, b"\xff")
    with pytest.raises(StatusError, match="host"):
        decode_message(admin_pb2.MarkHostRequest, admin_pb2.MarkHostRequest(host="h" * 1000).SerializeToString())
    with pytest.raises(StatusError, match="host a and labels are both given"):
        await (await start_leader("a")).admin.mutations.mark_host(
            admin_pb2.MarkHostRequest(namespace="first", host="a", labels={"zone": "z"}, cordoned=True)
        )


def test_operator_removal_is_not_counted_as_loss() -> None:
    assert list_recent_losses(admin_pb2.HostDepartures(departures=[admin_pb2.Departure(cause=Cause.REMOVED)])) == []


@pytest.mark.parametrize("only_here", [False, True])
def test_local_only_console_rejects_remote_clients(only_here: bool) -> None:
    with pytest.raises(web.HTTPForbidden) if only_here else nullcontext():
        ConsoleWeb._check_host(Mock(_only_here=only_here, _tls=True), Mock(remote="192.0.2.1"))
