"""Tests that reminders and owned keys keep running, and that repeated failures are reported to operators."""

import asyncio

import pytest

from callboard.cli.doctor.namespace_rules import check_reported_problems
from callboard.cli.doctor.reports import DiagnosticReport, HostReport
from callboard.host import Actor, OwnedKey, method, owned, persistent
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster

pytestmark = pytest.mark.virtual_time


class Job(Actor):
    runs = persistent(int)

    @method
    async def plan(self, payload: bytes = b"", restart: bool = False) -> int:
        if restart:
            await self.context.cancel_reminder("job")
        await self.context.remind("job", due_ms=10_000, period_ms=10_000, payload=payload)
        return self.runs

    async def on_reminder(self, name: str, payload: bytes) -> None:
        if payload:
            raise LookupError(name)
        self.runs += 1


@pytest.mark.slow
@pytest.mark.parametrize(("restart", "runs"), [(False, 3), (True, 0)])
async def test_setting_reminder_again_with_same_period_keeps_its_due_time(restart: bool, runs: int) -> None:
    async with ActorTestCluster([Job]) as cluster:
        for _ in range(4):
            await cluster.client.actor(Job, "a").plan(restart=restart)
            await cluster.advance(8000)
        assert await cluster.client.actor(Job, "a").plan() == runs


@pytest.mark.slow
async def test_owned_function_calls_actors() -> None:
    runs = []

    @owned("Planner", keys=["a"])
    async def plan(key: OwnedKey) -> None:
        await asyncio.sleep(30)  # longer than a call's timeout
        runs.append(await key.actor(Job, key.name).plan())

    async with ActorTestCluster([plan, Job], hosts=2) as cluster:
        await cluster.advance(70_000)
    assert runs == [0, 3]


@pytest.mark.slow
@pytest.mark.parametrize("fails_after_s", [0, 30])
async def test_failing_reminders_and_keys_are_reported(fails_after_s: int) -> None:
    is_broken = True

    @owned("Poller", keys=["inbox"])
    async def poll(key: OwnedKey) -> None:
        await asyncio.sleep(fails_after_s)
        if is_broken:
            raise FileNotFoundError(key.name)
        await key.wait_until_leaving()

    async with ActorTestCluster([poll, Job]) as cluster:
        replica = cluster.replicas["replica-1"]
        await cluster.client.actor(Job, "a").plan(b"bad")
        await cluster.advance(100_000)
        for _ in range(10):  # an alert fires only if the report has no gaps
            await cluster.advance(7000)
            problems = (await replica.admin.handoff(admin_pb2.HandoffRequest())).problems
            assert [each.partition(": ")[2] for each in problems] == [
                "reminder 'job' of Job/a keeps raising LookupError",
                "key Poller/inbox keeps raising FileNotFoundError",
            ]
        labels = {"namespace": "default", "problem": problems[0]}
        assert replica.metrics.registry.get_sample_value("callboard_namespace_failing_work", labels) == 1
        is_broken = False
        await cluster.client.actor(Job, "a").plan()
        await cluster.advance(125_000)
        assert not (await replica.admin.handoff(admin_pb2.HandoffRequest())).problems


async def test_doctor_reads_failing_keys_from_host() -> None:
    @owned("Feed", keys=["news"])
    async def follow(_key: OwnedKey) -> None:
        raise ValueError

    async with ActorTestCluster([follow], hosts=1) as cluster:
        await cluster.advance(10_000)
        health = cluster.hosts["host-1"]._health.report()
    report = DiagnosticReport([], hosts=[HostReport("default", "host-1", "", is_member=True, health=health)])
    assert ["news" in each.what for each in check_reported_problems(report)] == [True]
