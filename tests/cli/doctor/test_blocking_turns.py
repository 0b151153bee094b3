"""Tests that `callboard doctor` names long turns that make calls fail, and that its remedy ends them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import ClassVar

import pytest

from callboard.cli.doctor.host_rules import check_hosts
from callboard.cli.doctor.reports import DiagnosticReport, Finding, HostReport, ReplicaReport
from callboard.host import Actor, ActorFailedError, CallError, DeactivationReason, method
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


class Report(Actor):
    """Hangs in the place that `hangs_in` names."""

    hangs_in: ClassVar[str] = ""
    mailbox_max = 3

    async def hang(self, place: str) -> None:
        if place == self.hangs_in:
            await asyncio.Event().wait()

    async def on_activate(self) -> None:
        await self.hang("on_activate")

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.hang("reminder 'build'")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        await self.hang("on_deactivate")

    @method
    async def start(self) -> None:
        await self.hang("start")
        await self.context.remind("build", due_ms=0)
        self.context.start_timer("poll", lambda: self.hang("timer 'poll'"), due_ms=0)
        if self.hangs_in == "on_deactivate":
            self.context.deactivate()

    @method
    async def read(self) -> None:
        pass

    @method(interleave=True)
    async def reject(self) -> None:
        raise ValueError


async def start(cluster: ActorTestCluster, hangs_in: str) -> Report:
    Report.hangs_in = hangs_in
    starting = asyncio.ensure_future(cluster.client.actor(Report, "q 1", timeout_ms=300_000).start())
    starting.add_done_callback(lambda task: task.cancelled() or task.exception())
    await cluster.advance(1000)
    return cluster.client.actor(Report, "q 1")


async def time_out(report: Report) -> None:
    with pytest.raises(CallError):
        await report.read()


async def give_up(report: Report) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(report.read(), 1)


async def flood(report: Report) -> None:
    """Overflow the mailbox, and return while the other calls still wait."""
    calls = [asyncio.ensure_future(time_out(report)) for _ in range(Report.mailbox_max + 1)]
    await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)


async def diagnose_turns(cluster: ActorTestCluster) -> list[Finding]:
    admin = cluster.replicas["replica-1"].admin
    status = await admin.status(admin_pb2.StatusRequest())
    listed = await admin.list_members(admin_pb2.ListMembersRequest())
    hosts = [
        HostReport("default", name, "", True, health=host._health.report()) for name, host in cluster.hosts.items()
    ]
    found = DiagnosticReport([ReplicaReport("", status)], members=listed.members, hosts=hosts)
    return [finding for finding in check_hosts(found) if "Report/q 1" in finding.what]


@pytest.mark.parametrize("place", ["reminder 'build'", "timer 'poll'", "start", "on_activate", "on_deactivate"])
async def test_hung_turn_is_named_after_a_minute_and_remedy_ends_it(place: str) -> None:
    async with ActorTestCluster([Report], hosts=2, slot_bits=4) as cluster:
        report = await start(cluster, place)
        owner = cluster.owner(Report, "q 1")
        (other,) = cluster.hosts.keys() - {owner}
        await time_out(report)
        await cluster.advance(45_000)
        assert await diagnose_turns(cluster) == []
        await cluster.advance(10_000)
        (finding,) = await diagnose_turns(cluster)
        assert finding.what.startswith(f"Host {owner} has been running {place} of Report/q 1 for 1m")
        assert f"`callboard move Report 'q 1' --to {other}`" in finding.remedy
        assert finding.command == "callboard cancel Report 'q 1'"

        Report.hangs_in = ""
        actor = {"namespace": "default", "actor_type": "Report", "actor_id": "q 1"}
        await cluster.operate("MoveActor", admin_pb2.MoveActorRequest(**actor, host=other))
        await cluster.advance(5000)
        await cluster.replicas["replica-1"].admin.cancel_turn(admin_pb2.CancelTurnRequest(**actor))
        await report.read()
        assert await diagnose_turns(cluster) == []


@pytest.mark.parametrize("fail", [time_out, give_up, flood])
async def test_long_turn_is_named_only_once_it_has_made_a_call_fail(fail: Callable[[Report], Awaitable[None]]) -> None:
    async with ActorTestCluster([Report], slot_bits=4) as cluster:
        report = await start(cluster, "reminder 'build'")
        with pytest.raises(ActorFailedError):
            await report.reject()
        await cluster.advance(60_000)
        assert await diagnose_turns(cluster) == []
        await fail(report)
        await cluster.advance(100)
        (finding,) = await diagnose_turns(cluster)
        assert finding.remedy.endswith("restart the host."), "no other host could take the actor"
        await cluster.advance(10_000)  # until the remaining calls have failed


async def test_only_the_longest_turns_are_reported() -> None:
    Report.hangs_in = "reminder 'build'"
    names = [str(number) for number in range(12)]
    async with ActorTestCluster([Report], slot_bits=4) as cluster:
        for name in names:
            await cluster.client.actor(Report, name).start()
            await cluster.advance(1000)
            await give_up(cluster.client.actor(Report, name))
        await cluster.advance(60_000)
        assert [turn.actor_id for turn in cluster.hosts["host-1"]._health.report().blocking_turns] == names[:10]
