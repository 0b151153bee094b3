"""Tests a replica's console views, metrics, member lists and status messages."""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp import web
from attrs import evolve
from structlog.testing import capture_logs

from callboard.consensus.interface import EngineStatus, Leadership, Peer
from callboard.consensus.memory import MemorySettings
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.hosts.views import LeaseState, PendingHandoff
from callboard.core.state.commands import UNPROTECTED, CommitHostBatch, OpenSession, Removal, Request, encode_request
from callboard.core.state.records import CommandResult, ResultCode
from callboard.core.state.slot_records import Cause, HandoffSettings, HostRecord
from callboard.core.state.versions import Policy
from callboard.protos.generated import admin_pb2
from callboard.server import health
from callboard.server.console import view
from callboard.server.console.service import VIEW_MS
from callboard.server.console.web import ConsoleWeb
from callboard.server.failing_work import FailingWork
from callboard.server.hosts import views
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.history import list_recent_losses
from callboard.server.logs import BatchedLog
from callboard.server.rejected_callers import RejectedCallers
from callboard.server.replica import Replica
from callboard.server.requests import decode_message
from callboard.server.settings import ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.testing.virtual_time import advance
from callboard.transport import StatusError
from tests.support.races.group import Group

pytestmark = pytest.mark.virtual_time


async def leader_of(*names: str) -> Replica:
    """A leader, whose namespace "first" has members of these names."""
    group = Group()
    await group.begin()
    await change(group.replicas["r1"], *names)
    return group.replicas["r1"]


async def change(leader: Replica, *names: str, **more: Any) -> None:
    epoch = await leader.wait_for_leader_epoch()
    hosts = tuple(HostRecord(name, f"{name}:1", ("Cart", "Lamp"), process="p") for name in names)
    assert (await epoch.proposer.propose(CommitHostBatch(epoch.number, "first", hosts, **more))).succeeded


async def test_the_console_lists_each_change_once_and_caches_views_briefly() -> None:
    leader = await leader_of("a", "b", "c")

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


async def test_slots_wait_in_the_table_of_their_own_actor_type() -> None:
    namespace = (await leader_of("a")).state.host_namespaces["first"]
    namespace, waiting = evolve(namespace, grants={}), [PendingHandoff("Cart", 3, 2, 1, 1, 0, ())]
    assert [view._render_table(namespace, kind, waiting)["waiting"] for kind in ("Cart", "Lamp")] == [[3, 4], []]


async def test_members_come_in_pages_and_nobody_serves_a_slot_without_an_owner() -> None:
    leader = await leader_of("a", "b", "c")
    namespace = leader.state.host_namespaces["first"]
    assert [each.name for each in views.list_members("first", namespace, None, after="b")] == ["c"]
    await change(leader, removals=tuple(Removal(each.name, each.incarnation) for each in namespace.members.values()))
    assert views.lookup(evolve(leader.state.host_namespaces["first"], grants={}), "Cart", "x")[1:] == (None, False)


@pytest.mark.parametrize(
    ("policy", "heard_ms", "state"),
    [
        (Policy.EXCLUSIVE, 2_000, "connected"),
        (Policy.EXCLUSIVE, 4_000, "silent"),  # it has stopped admitting turns
        (Policy.EVENTUAL, 20_000, "connected"),  # its renewal is not yet due
        (Policy.EVENTUAL, 70_000, "silent"),  # its removal is due in 20 s
    ],
)
async def test_a_frozen_host_is_silent_despite_its_open_stream(policy: Policy, heard_ms: int, state: str) -> None:
    namespace = (await leader_of("a")).state.host_namespaces["first"]
    namespace = evolve(namespace, policy=policy, settings=HandoffSettings(failure_timeout_ms=90_000))
    leases = [LeaseState(namespace.members["a"].incarnation, "a", connected=True, heard_ms=heard_ms, margin_ms=1)]
    assert [each.state for each in views.list_members("first", namespace, leases)] == [state]
    assert any(views.list_silent("first", namespace, leases)) == (state == "silent")


async def test_each_gauge_of_a_namespace_has_a_value_at_the_leader() -> None:
    leader = await leader_of("a")
    await change(leader, "b")
    families = [each for each in leader.metrics.registry.collect() if each.name.startswith("callboard_namespace_")]
    assert families
    empty = {each.name.removeprefix("callboard_namespace_") for each in families if not each.samples}
    empty -= {"busiest_host_cores", "mean_host_cores"}  # measured only with `--balance cpu`
    assert empty <= {"vanished_seconds", "recent_losses", "failing_work"}, "only failures have these"


async def test_a_rejected_request_reports_its_own_error() -> None:
    with pytest.raises(StatusError, match="malformed message"):
        decode_message(admin_pb2.MarkHostRequest, b"\xff")
    with pytest.raises(StatusError, match="host"):
        decode_message(admin_pb2.MarkHostRequest, admin_pb2.MarkHostRequest(host="h" * 1000).SerializeToString())
    with pytest.raises(StatusError, match="host a and labels are both given"):
        await (await leader_of("a")).admin.changes.mark_host(
            admin_pb2.MarkHostRequest(namespace="first", host="a", labels={"zone": "z"}, cordoned=True)
        )


@pytest.mark.parametrize(
    ("connected", "text"),
    [
        ((), "2 of 3 replicas must be running; no link to b, c"),
        (("b",), "an election, or a link to the leader; no link to c"),
        (("b", "c"), "an election"),
    ],
)
def test_a_replica_without_a_leader_reports_what_it_waits_for(connected: tuple[str, ...], text: str) -> None:
    settings = ServerSettings(replica_id="a", engine=PysyncobjSettings(peers=tuple(Peer(n, n, 1) for n in "abc")))
    status = EngineStatus("", "a", Leadership(None, 1, is_local=False), 0, 0, durable=True, peers_connected=connected)
    assert health.explain_missing_leader(settings, status) == text


async def test_the_log_reports_each_failure_kind_and_aggregates_host_events() -> None:
    failing, logger = FailingWork(), Mock()
    gathered = BatchedLog(logger)
    with capture_logs():
        for _ in range(3):
            for work in ("one", "two"):
                failing.record_failure(work, "too large", passing=False)
                gathered.info("closed", host=work)
            await asyncio.sleep(0.3)
        await asyncio.sleep(0.2)
    logger.info.assert_called_once_with("closed", times=6, host="two")
    assert len(failing._throttles) == 2


def test_an_observer_that_raises_harms_neither_the_state_nor_other_observers() -> None:
    state_machine, observer = ReplicatedStateMachine(), Mock()
    state_machine.observe(Mock(side_effect=KeyError))
    state_machine.observe(observer)
    with capture_logs() as lines:
        assert state_machine.apply(1, encode_request(Request(OpenSession(), UNPROTECTED))).succeeded
    assert (observer.call_count, [each["log_level"] for each in lines]) == (1, ["error"])


def test_a_host_that_an_operator_has_removed_has_no_recent_losses() -> None:
    assert list_recent_losses(admin_pb2.HostDepartures(departures=[admin_pb2.Departure(cause=Cause.REMOVED)])) == []


@pytest.mark.parametrize("only_here", [False, True])
def test_the_console_rejects_other_machines_only_if_it_has_to(only_here: bool) -> None:
    with pytest.raises(web.HTTPForbidden) if only_here else nullcontext():
        ConsoleWeb._check_host(Mock(_only_here=only_here, _tls=True), Mock(remote="192.0.2.1"))


@pytest.mark.parametrize("outcome", [KeyError("a bug"), CommandResult(ResultCode.STALE_EPOCH, detail="over")])
async def test_a_leader_ends_its_epoch_once_if_a_proposal_shows_that_it_has_to(outcome: object) -> None:
    runner = Mock(_epoch=Mock(proposer=Mock(propose=AsyncMock(side_effect=[outcome]))))
    with capture_logs():
        await LeaderRunner._propose(runner, 1, OpenSession())
    assert (runner._epoch.on_deposed.call_count, runner._dispatch.call_count) == (1, 0)


def test_a_replica_counts_each_rejection_of_a_caller_once() -> None:
    rejected = RejectedCallers(Mock(wall_ms=lambda: 0), Mock(), None)
    for _ in range(3):
        rejected.record("a", "expired")
    assert [each.count for each in rejected.list_recent()] == [3]


def test_links_keep_a_certificate_of_their_own_alongside_that_of_sentry() -> None:
    own, certified = Mock(), Mock()
    settings = ServerSettings(sentry=Mock(), engine=PysyncobjSettings(tls=own)).with_certificates(certified)
    assert (settings.tls, settings.engine.tls) == (certified, own)


async def test_only_the_first_epoch_of_a_volatile_engine_raises_the_generation() -> None:
    settings = ServerSettings(healthz_port=None, metrics_enabled=False, engine=MemorySettings())
    replica = Replica(settings, Group().system("r1"))
    await replica.start()
    await replica.wait_for_leader_epoch()
    generation = replica.state.generation
    await advance(5000)
    replica.epochs._on_deposed("an election")
    await replica.wait_for_leader_epoch()
    assert replica.state.generation == generation > 0
    await replica.stop()
