"""Tests that an idle cluster sets few timers, so that a month of virtual time takes a moment."""

import asyncio
import time
from typing import ClassVar

import pytest

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import Actor, OutcomeUnknownError, PostgresStore, method
from callboard.testing import ActorTestCluster, run
from callboard.testing.virtual_time import get_virtual_loop
from harness.cluster.postgres import PostgresServer

MINUTE_MS, DAY_MS = 60_000, 86_400_000


class Sleeper(Actor):
    """An actor that records when its reminder fires."""

    woken_ms: ClassVar[list[int]] = []
    cluster: ClassVar[ActorTestCluster]

    async def on_reminder(self, name: str, payload: bytes) -> None:
        Sleeper.woken_ms.append(Sleeper.cluster.clock.now_ms())

    @method
    async def sleep(self, duration_ms: int) -> None:
        await self.context.remind("wake", due_ms=duration_ms)


async def count_timers(duration_ms: int, times: HandoffSettings) -> int:
    """Count the timers that a cluster sets during `duration_ms`, while it is idle except for one reminder."""
    Sleeper.woken_ms = []
    async with ActorTestCluster(actors=[Sleeper], hosts=3, handoff=times) as Sleeper.cluster:
        began_ms = Sleeper.cluster.clock.now_ms()
        await Sleeper.cluster.client.actor(Sleeper, "a").sleep(duration_ms // 2)
        loop = get_virtual_loop("this test")
        before = loop._last_timer
        await Sleeper.cluster.advance(duration_ms)
        assert Sleeper.woken_ms == [began_ms + duration_ms // 2]
        return loop._last_timer - before


@pytest.mark.slow
def test_idle_month_with_long_leases_sets_few_timers() -> None:
    times = HandoffSettings(lease_ms=DAY_MS, failure_timeout_ms=2 * DAY_MS)
    # Until time is skipped, two of the hosts check every minute whether the cleanup has passed to them.
    checks = 2 * (2 * times.failure_timeout_ms // MINUTE_MS)
    assert run(count_timers(30 * DAY_MS, times)) - checks < 10_000, "more than about one timer per five minutes"


@pytest.mark.slow
def test_an_idle_cluster_wakes_mostly_for_renewals_and_probes() -> None:
    renewals, probes = 3 * MINUTE_MS // 1333, 3 * 3 * MINUTE_MS // 1500
    assert run(count_timers(MINUTE_MS, HandoffSettings())) < 10 * renewals + 3.5 * probes


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_host_reports_a_fault_and_rejoins_after_skipped_time() -> None:
    async with ActorTestCluster(actors=[Sleeper], hosts=2) as cluster:
        await cluster.advance(DAY_MS)
        host = cluster.hosts["host-1"]
        host.report_fault("the disk is full")
        assert not host.is_ready
        host.report_fault(None)
        await cluster.freeze("host-1")
        await cluster.advance(20_000)
        await cluster.thaw("host-1")
        await cluster.advance(20_000)
        assert host.is_ready


@pytest.mark.slow
def test_idle_week_with_default_leases_sets_few_timers() -> None:
    # Only whole seconds are skipped, so one second runs each hour unless the hosts' hourly scans are in phase.
    assert run(count_timers(7 * DAY_MS, HandoffSettings())) < 20_000, "idle time was not skipped"


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [1, 2, 5])
@pytest.mark.parametrize("latency_ms", [(0, 2), (1, 1), (50, 200)])
async def test_time_is_skipped_despite_network_latency(hosts: int, latency_ms: tuple[int, int]) -> None:
    async with ActorTestCluster(actors=[Worker], hosts=hosts, latency_ms=latency_ms) as cluster:
        loop, worker = get_virtual_loop("this test"), cluster.client.actor(Worker, "a")
        before = loop._last_timer
        await cluster.advance(MINUTE_MS // 2)
        per_minute = 2 * (loop._last_timer - before)
        await cluster.advance(30 * MINUTE_MS)
        assert loop._last_timer - before < 6 * per_minute
        assert await worker.work(1) == 1


async def test_time_is_skipped_despite_postgres_timers(database_server: PostgresServer) -> None:
    async with ActorTestCluster(actors=[Sleeper], store=PostgresStore(database_server.new_database())) as cluster:
        await cluster.advance(DAY_MS // 8)
        loop = get_virtual_loop("this test")
        before = loop._last_timer
        await cluster.advance(DAY_MS // 2)
        assert loop._last_timer - before < 3000, "skipping did not resume right after each hourly scan"


class Worker(Actor):
    @method
    async def work(self, duration_s: int) -> float:
        began = self.context.now()
        await asyncio.sleep(duration_s)
        assert 0 < (self.context.lease_remaining_ms() or 0) <= HandoffSettings().lease_ms
        return (self.context.now() - began).total_seconds()

    @method
    async def export(self) -> float:
        """Return by how many seconds virtual time ran ahead of real time while a thread worked."""
        await asyncio.sleep(300)
        began, began_s = self.context.now(), time.monotonic()
        await asyncio.to_thread(time.sleep, 2)  # longer than the time between two renewals
        return (self.context.now() - began).total_seconds() - (time.monotonic() - began_s)


@pytest.mark.slow
async def test_time_is_skipped_while_a_turn_sleeps() -> None:
    async with ActorTestCluster(actors=[Worker]) as cluster:
        assert await cluster.client.actor(Worker, "a", timeout_ms=2 * DAY_MS).work(86_400) == 86_400
        assert get_virtual_loop("this test")._last_timer < 10_000


async def test_no_time_is_skipped_while_a_thread_works() -> None:
    async with ActorTestCluster(actors=[Worker]) as cluster:
        assert await cluster.client.actor(Worker, "a", timeout_ms=DAY_MS).export() < 1


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [1, 3])
async def test_a_cluster_continues_after_skipped_time(replicas: int, caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Worker], hosts=3, replicas=replicas) as cluster:
        worker, times = cluster.client.actor(Worker, "a", timeout_ms=2 * DAY_MS), HandoffSettings()
        assert await worker.work(900) == 900
        await cluster.advance(DAY_MS)
        assert sum(cluster.activations().values()) == 0, "the idle actor was deactivated"
        assert (caplog.records, cluster.client._invoker.stats.retried, cluster.settled()) == ([], 0, True)

        await cluster.kill(cluster.owner(Worker, "a"))
        killed_ms = cluster.clock.now_ms()
        await worker.work(0)
        assert times.lease_ms - 2000 < cluster.clock.now_ms() - killed_ms < 2 * times.failure_timeout_ms

        call = asyncio.ensure_future(worker.work(900))
        await cluster.advance(10 * MINUTE_MS)
        await cluster.isolate(cluster.owner(Worker, "a"))
        await cluster.advance(times.lease_ms)
        assert isinstance(call.exception(), OutcomeUnknownError), "the lease should have expired"
