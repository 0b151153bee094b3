"""Tests operator changes to a real replica through the CLI and the admin service."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from attrs import evolve
from prometheus_client import generate_latest
from structlog.testing import capture_logs

from callboard.consensus.interface import ApplyResult, NotApplied, OutcomeUnknown, ProposalError
from callboard.core.state.commands import ConfigureNamespace
from callboard.core.state.slot_records import LEASE_MS_MAX, HandoffSettings, HostMark
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore
from callboard.protos.generated import admin_pb2
from callboard.server.admin.mutations import run_logged
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.shared_log import LogTimes
from callboard.transport import Code, Reason, Status, StatusError
from tests.support.cart import Cart
from tests.support.replicas import (
    LONG_TIMEOUTS,
    callboard,
    connect_sidecar,
    join,
    make_report,
    memory_settings,
    run_replica,
    until,
)
from tests.support.store_owners import fail_over


async def run_ok(replica: Replica, *arguments: str) -> str:
    """Run a `callboard` command, check that it succeeds and return its output."""
    result = await callboard(replica, *arguments)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
async def replica() -> AsyncIterator[Replica]:
    """Run a replica with a long failure timeout, so that members without a running host are not removed."""
    silent = HandoffSettings(lease_ms=LONG_TIMEOUTS.lease_ms, failure_timeout_ms=LONG_TIMEOUTS.failure_timeout_ms)
    with capture_logs():  # the CLI runner captures the standard output of the whole process
        async with run_replica(evolve(memory_settings(), host_service=HostServiceSettings(handoff=silent))) as replica:
            yield replica


@pytest.mark.slow
async def test_cordon_drain_and_weight_apply_and_are_listed(replica: Replica) -> None:
    await run_ok(replica, "namespace", "create", "carts")
    await join(replica, "h1", "h2")
    await run_ok(replica, "cordon", "h2", "--namespace=carts")
    await join(replica, "h3")
    await run_ok(replica, "weight", "h3", "50", "--namespace=carts")
    members = {item["name"]: item for item in json.loads(await run_ok(replica, "members", "-o", "json"))["members"]}
    assert members["h2"]["cordoned"]
    assert members["h3"]["weight"] == 50
    assert (await run_ok(replica, "members")).count("weight") == 1, (
        "the table should list only the weight that the operator set"
    )
    assert {item["state"] for item in members.values()} == {"silent"}, "members without a stream should be silent"
    assert members["h3"]["removed_in_ms"] > 0
    assert {name: item["slots"] > 0 for name, item in members.items()} == {"h1": True, "h2": True, "h3": True}
    await run_ok(replica, "drain", "h2", "--namespace=carts")
    await run_ok(replica, "drain", "h2", "--namespace=carts")
    members = {item["name"]: item for item in json.loads(await run_ok(replica, "members", "-o", "json"))["members"]}
    assert members["h2"]["draining"]
    assert members["h2"]["slots"] == 0
    assert members["h2"]["awaited_slots"] > 0, "the unreleased slots of h2 are not listed as awaited"
    waited = await callboard(replica, "drain", "h2", "--namespace=carts", "--wait", "--wait-timeout=1ms")
    assert waited.exit_code == 1
    assert "h2 still owns 0 slots and has not released" in waited.output
    await run_ok(replica, "uncordon", "h2", "--namespace=carts")
    assert "h2" not in replica.state.host_namespaces["carts"].marks
    assert "h2 has its configured weight" in await run_ok(replica, "weight", "h2", "0", "--namespace=carts")


async def test_concurrent_cordon_drain_and_weight_changes_all_apply() -> None:
    changes: list[dict[str, Any]] = [{"cordoned": True}, {"weight": 7}, {"draining": True}]
    requests = [admin_pb2.MarkHostRequest(namespace=NAMESPACE, host="h1", **each) for each in changes]
    async with ActorTestCluster([Cart], log_times=LogTimes()) as cluster:
        await asyncio.gather(*(cluster.operate("MarkHost", request) for request in requests))
        marks = cluster.replicas["replica-1"].state.host_namespaces[NAMESPACE].marks
        assert marks["h1"] == HostMark("h1", cordoned=True, draining=True, weight=7)


@pytest.mark.parametrize("error", [NotApplied("full"), OutcomeUnknown("no answer")])
async def test_error_claims_nothing_changed_only_if_failure_is_definite(
    replica: Replica, error: ProposalError, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def propose(_: bytes, *, timeout_ms: int) -> ApplyResult:
        raise error

    await run_ok(replica, "namespace", "create", "carts")
    with monkeypatch.context() as failing:
        failing.setattr(replica.engine, "propose", propose)
        rejected = await callboard(replica, "cordon", "h1", "--before-start", "--namespace=carts")
    assert rejected.exit_code != 0
    assert ("nothing was changed" in rejected.output) == isinstance(error, NotApplied), rejected.output


@pytest.mark.slow
async def test_a_whole_zone_is_drained_in_one_change(replica: Replica) -> None:
    """A zone's hosts must be drained together, because draining them one by one would move some slots twice."""
    await run_ok(replica, "namespace", "create", "carts")
    await join(replica, "h1", "h2", zone="a")
    await join(replica, "h3", "h4", zone="b")
    before = replica.state.host_namespaces["carts"]
    output = await run_ok(replica, "drain", "--label=zone=a", "--label=disk=ssd", "--namespace=carts")
    assert "every member with zone=a, disk=ssd is draining" in output
    after = replica.state.host_namespaces["carts"]
    assert after.version == before.version.next()
    owned_before, owned_after = (each.tables["Cart"].owners for each in (before, after))
    gone = {before.members[name].incarnation for name in ("h1", "h2")}
    moved = [slot for slot, owner in enumerate(owned_after) if owner != owned_before[slot]]
    assert moved == [slot for slot, owner in enumerate(owned_before) if owner in gone]
    assert not gone & set(owned_after)
    unmatched = await callboard(replica, "drain", "--label=zone=c", "--namespace=carts")
    assert unmatched.exit_code == 1
    assert "no host with zone=c is a member of namespace carts: its members are h1, h2, h3, h4" in unmatched.output
    await run_ok(replica, "cordon", "h5", "--before-start", "--namespace=carts")
    freed = await callboard(replica, "uncordon", "--label=zone=a", "--namespace=carts")
    assert (freed.exit_code, freed.stderr.split()[-1]) == (0, "h5")
    assert list(replica.state.host_namespaces["carts"].marks) == ["h5"]


@pytest.mark.slow
async def test_handoff_lists_the_awaited_hosts(replica: Replica) -> None:
    await run_ok(replica, "namespace", "create", "carts", "--slot-bits=4")
    await join(replica, "h1")
    await join(replica, "h2")
    assert "h1/" in await run_ok(replica, "handoff")
    pending = json.loads(await run_ok(replica, "handoff", "-o", "json"))["waiting"]
    assert {giver["cause"] for item in pending for giver in item["givers"]} == {"not heard"}
    assert all(item["waited_ms"] >= 0 and giver["remaining_ms"] for item in pending for giver in item["givers"])
    output = generate_latest(replica.metrics.registry).decode()
    assert 'callboard_namespace_members{namespace="carts"} 2.0' in output
    assert 'callboard_namespace_waiting_slots{giver="h1",namespace="carts"} 16.0' in output
    assert 'callboard_namespace_oldest_wait_seconds{namespace="carts"}' in output
    assert 'callboard_namespace_next_removal_seconds{namespace="carts"}' in output
    await run_ok(replica, "remove", "h1", "--namespace=carts")
    again = await callboard(replica, "remove", "h1", "--namespace=carts")
    assert (again.exit_code, again.stderr) == (1, "Error: nothing was removed: host h1 is not a member\n")
    waiting = json.loads(await run_ok(replica, "handoff", "-o", "json"))["waiting"]
    assert {item["owner"] for item in waiting} == {"h2"}
    assert {giver["cause"] for item in waiting for giver in item["givers"]} == {"removed"}
    found = json.loads(await run_ok(replica, "lookup", "Cart", "alice", "--namespace=carts", "-o", "json"))
    assert found["host"] == "h2"
    assert not found["granted"] or found["slot"] not in range(waiting[0]["first"], waiting[-1]["first"] + 1)


async def test_request_id_is_deduplicated_across_epochs(replica: Replica) -> None:
    await run_ok(replica, "namespace", "create", "carts")
    await join(replica, "h1")
    removal = ("remove", "h1", "--namespace=carts", "--request-id=one", "-o", "json")
    first = await run_ok(replica, *removal)
    await join(replica, "h1")
    leader_epoch = replica.leader_epoch
    replica.epochs._on_deposed("an election")
    await until(lambda: replica.leader_epoch not in {None, leader_epoch}, "another epoch")
    assert await run_ok(replica, *removal) == first
    assert "h1" in replica.state.host_namespaces["carts"].members, "the repeated request removed the host again"
    reused = await callboard(replica, "remove", "h2", "--namespace=carts", "--request-id=one")
    assert "request_id one was used for another request" in reused.output


async def test_host_commands_reject_sidecar_namespace(replica: Replica) -> None:
    report = make_report("10.0.0.1:50002", "Cart")
    async with connect_sidecar(replica.grpc_port, report) as dapr:
        await dapr.complete_round(report)
        rejected = await callboard(replica, "namespace", "create", "default")
        assert "namespace default exists with policy barrier" in rejected.output
        assert "namespace default is for sidecars" in (await callboard(replica, "cordon", "h1")).output
        assert "Dapr sidecars have no slots" in (await callboard(replica, "handoff")).output


async def test_a_replica_that_does_not_lead_names_the_leader(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica.epochs, "current", None)
    rejected = await callboard(replica, "namespace", "create", "n")
    assert "only the leader can change this; the leader is r1" in rejected.output


@pytest.mark.parametrize(
    ("error", "is_logged"),
    [
        (asyncio.CancelledError(), True),
        (StatusError(Code.UNAVAILABLE, "the outcome is unknown"), True),
        (Status(Code.UNAVAILABLE, "any wording", Reason.NOT_APPLIED).error(), False),
        (StatusError(Code.NOT_FOUND, "no namespace shop"), False),
    ],
)
async def test_the_leader_logs_each_change_that_may_have_happened(error: BaseException, is_logged: bool) -> None:
    async def change(_: object) -> admin_pb2.ChangeReply:
        raise error

    with capture_logs() as lines, pytest.raises(type(error)):
        await run_logged("ada", change, admin_pb2.DeleteNamespaceRequest(name="shop"))
    assert [each["operator"] for each in lines] == ["ada"] * is_logged


@pytest.mark.virtual_time
async def test_longer_lease_cannot_overflow_the_failure_timeout() -> None:
    store = MemoryStore()
    store.store_id = "durable"
    async with ActorTestCluster([Cart], store=store, handoff=HandoffSettings(failure_timeout_ms=2**32 - 1)) as cluster:
        with pytest.raises(StatusError, match="lease 7000 ms would raise the failure timeout to 4294968315 ms"):
            await cluster.operate(
                "ConfigureNamespace", admin_pb2.ConfigureNamespaceRequest(namespace=NAMESPACE, lease_ms=7000)
            )


@pytest.mark.virtual_time
async def test_failure_timeout_that_an_earlier_release_overflowed_is_harmless() -> None:
    store = MemoryStore()
    store.store_id = "durable"
    async with ActorTestCluster([Cart], store=store, handoff=HandoffSettings(failure_timeout_ms=2**32 - 1)) as cluster:
        leader_epoch = await cluster.replicas["replica-1"].wait_for_leader_epoch()
        change = leader_epoch.proposer.propose(ConfigureNamespace(NAMESPACE, 7000))
        assert (await cluster.processes["replica-1"].start(change)).succeeded
        await cluster.operate("Status", admin_pb2.StatusRequest())
        await cluster.add_host()


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "handoff", [HandoffSettings(drain_ms=2**32 - 1), HandoffSettings(tick_ms=2**31 - 1, failure_timeout_ms=2**32 - 1)]
)
async def test_routers_get_tables_despite_the_longest_settings(handoff: HandoffSettings) -> None:
    async with ActorTestCluster([Cart], policy=Policy.EVENTUAL, handoff=handoff) as cluster:
        assert cluster.owner(Cart, "a") == "host-1"


@pytest.mark.virtual_time
async def test_deleting_a_namespace_states_the_wait_for_leases() -> None:
    async with ActorTestCluster([Cart]) as cluster:
        await cluster.stop("host-1")
        found = await cluster.store.get_ownership(NAMESPACE)
        marked = evolve(fail_over(found, 1), lease_ms=LEASE_MS_MAX)
        await cluster.store.set_ownership(NAMESPACE, marked, replaces=found.owner)
        joining = asyncio.ensure_future(cluster.add_host("host-2"))
        await cluster.until(lambda: "host-2" in cluster.hosts)
        joining.cancel()
        await cluster.stop("host-2")
        with pytest.raises(StatusError, match=r"try again in 24h30m0s\. A change of leader restarts") as rejected:
            await cluster.operate("DeleteNamespace", admin_pb2.DeleteNamespaceRequest(name=NAMESPACE))
        assert rejected.value.code is Code.FAILED_PRECONDITION
