"""Tests that the operators' commands work in a namespace of agents, take shard numbers, and speak of shards."""

import asyncio
import json
import re
from pathlib import Path

import pytest
from attrs import evolve

from callboard.cli.doctor.namespace_rules import check_reported_problems
from callboard.cli.doctor.reports import DiagnosticReport, HostReport, ReplicaReport
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import Cause, HostFault
from callboard.protos.generated import admin_pb2
from callboard.server.replica import Replica
from tests.support.doctor import diagnose
from tests.support.replicas import callboard, memory_settings, run_replica
from tests.support.shards import NAMESPACE, change_agents, create_shards

ACTOR_WORDS = re.compile(r"(?i)\b(actors?|slots?|turns?|store)\b")


async def succeed(replica: Replica, *arguments: str) -> str:
    result = await callboard(replica, *arguments)
    assert result.exit_code == 0, result.output
    assert not ACTOR_WORDS.search(result.output), result.output
    return result.stdout


async def fail(replica: Replica, *arguments: str) -> str:
    result = await callboard(replica, *arguments)
    assert result.exit_code in {1, 2}, result.output
    return " ".join(result.output.split())


@pytest.mark.slow
async def test_commands_take_shard_numbers_and_speak_of_shards() -> None:
    async with run_replica() as replica:
        await create_shards(replica, 12)
        here = f"--namespace={NAMESPACE}"
        assert "no agent of namespace kv owns shard 3" in await fail(replica, "lookup", "3", here)
        await change_agents(replica, "a", "b", "c")
        namespace = replica.state.host_namespaces[NAMESPACE]
        for shard, owner in enumerate(namespace.tables[SHARD_TYPE].owners):
            reply = json.loads((await callboard(replica, "lookup", str(shard), here, "-ojson")).stdout)
            assert (reply["slot"], reply["incarnation"]) == (shard, owner)
        assert re.search(r"shard +agent +address", await succeed(replica, "lookup", "3", here))
        assert re.search(r"agent .* shards", await succeed(replica, "members", here))
        for command in (("status",), ("namespace", "list"), ("handoff",)):
            assert "shards" in await succeed(replica, *command)
        await succeed(replica, "weight", "a", "200", here)
        await succeed(replica, "drain", "b", here)
        await succeed(replica, "uncordon", "b", here)
        await succeed(replica, "namespace", "set", NAMESPACE, "--lease=11m", "--yes")
        assert replica.state.host_namespaces[NAMESPACE].settings.lease_ms == 660_000

        assert "has no shard '12': the shards are numbered from 0 to 11" in await fail(replica, "lookup", "12", here)
        assert "give only a number from 0 to 11" in await fail(replica, "move", "kv", "3", "--to=a", here)
        assert "'Cart' is not a shard's number" in await fail(replica, "lookup", "Cart", here)
        assert "no turns to cancel" in await fail(replica, "cancel", "shard", "3", here)
        assert "no state store" in await fail(replica, "namespace", "take-store", NAMESPACE)


@pytest.mark.slow
async def test_a_namespace_keeps_its_kind_and_its_count() -> None:
    async with run_replica() as replica:
        await create_shards(replica, 12)
        await callboard(replica, "namespace", "create", "carts")
        assert "(unchanged)" in await succeed(replica, "namespace", "create", NAMESPACE, "--shards=12")
        for arguments, text in (
            (("kv", "--shards=13"), "exists with 12 shards, which cannot change to 13 shards"),
            (("kv",), "exists with 12 shards, which cannot change to actors"),
            (("carts", "--shards=2"), "exists with actors, which cannot change to 2 shards"),
            (("new", "--shards=2", "--policy=eventual"), "shards need policy exclusive"),
            (("new", "--shards=2", "--policy=barrier"), "shards need policy exclusive"),
            (("new", "--shards=2", "--slot-bits=4"), "cannot be combined with --shards"),
            (("new", "--shards=16385"), "1<=x<=16384"),
        ):
            assert text in await fail(replica, "namespace", "create", *arguments)
        assert "has actors, not shards" in await fail(replica, "lookup", "3", "--namespace=carts")
        assert set(replica.state.host_namespaces) == {"carts", NAMESPACE}


@pytest.mark.parametrize("is_used", [False, True])
async def test_shards_are_refused_below_their_feature_level(*, is_used: bool) -> None:
    async with run_replica(evolve(memory_settings(), feature_level=2)) as replica:
        if is_used:
            await callboard(replica, "namespace", "create", "carts")
        assert "callboard serve --feature-level 3" in await fail(replica, "namespace", "create", "kv", "--shards=2")
        assert NAMESPACE not in replica.state.host_namespaces


@pytest.mark.slow
async def test_a_restore_keeps_the_count_and_raises_the_fences(tmp_path: Path) -> None:
    file = str(tmp_path / "backup")
    async with run_replica() as replica:
        await create_shards(replica, 12)
        await change_agents(replica, "a")
        assert re.search(r"agents +1", await succeed(replica, "backup", file))
        before = replica.state.host_namespaces[NAMESPACE]
    async with run_replica() as replica:
        await succeed(replica, "restore", "--take-store", file)
        after = replica.state.host_namespaces[NAMESPACE]
    assert (after.shards, after.settings, after.balance) == (12, before.settings, before.balance)
    assert after.fence > before.fence
    assert after.tombstones, "the first grant must wait for the old cluster's leases"


async def test_doctor_never_dials_a_service() -> None:
    dialed = []
    async with (
        run_replica() as replica,
        await asyncio.start_server(lambda *link: dialed.append(link), "127.0.0.1") as service,
    ):
        await create_shards(replica, 3)
        address = f"127.0.0.1:{service.sockets[0].getsockname()[1]}"
        await change_agents(replica, "a", "b", "lost", address=address)
        await change_agents(replica, leaving=("lost",))
        report = (await callboard(replica, "doctor")).stdout
    assert not dialed
    assert "Agent lost of namespace kv vanished" in report
    assert "callboard never dials their ports" in " ".join(report.split())
    assert not ACTOR_WORDS.search(report), report


@pytest.mark.parametrize(
    ("cause", "remedy"), [(Cause.CRASHED, "service died, or broke the contract"), (Cause.SILENT, "the agent runs")]
)
@pytest.mark.parametrize("ago_s", [0, 3600])
async def test_doctor_tells_a_failed_service_from_a_lost_agent(cause: Cause, remedy: str, ago_s: int) -> None:
    async with run_replica() as replica:
        await create_shards(replica, 3)
        await change_agents(replica, "a", "b", ago_s=ago_s)
        await change_agents(replica, leaving=("b",), cause=cause, ago_s=ago_s)
        assert remedy in " ".join((await callboard(replica, "doctor")).stdout.split())


@pytest.mark.parametrize(("is_agent", "remedy"), [(False, "`Host.report_fault`"), (True, "gave as `unhealthy`")])
def test_doctor_gives_a_remedy_for_an_applications_fault(remedy: str, *, is_agent: bool) -> None:
    handoff = admin_pb2.HandoffReply()
    handoff.faulty.add(namespace="kv", name="a", drained_for=HostFault.APPLICATION)
    leader = ReplicaReport("r1:1", admin_pb2.StatusReply(replica_id="r1", leading=True))
    host = HostReport("kv", "a", "a:1", True, is_agent=is_agent)
    (finding,) = diagnose(DiagnosticReport([leader], handoff=handoff, hosts=[host]))
    assert finding.what.endswith("is drained automatically: its application reports a fault.")
    assert remedy in finding.remedy
    handoff.problems.append("host a of namespace kv: its application reports a fault: 'full'")
    (reason,) = check_reported_problems(DiagnosticReport([leader], handoff=handoff))
    assert reason.remedy.startswith("Fix that cause.")
