"""Tests StoreHasOneCluster with successive and concurrent clusters that use one state store."""

import asyncio
from datetime import datetime, timedelta

import pytest

from callboard.cli.dev_server import WAIT_NOTICE, announce_waits
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import latest_generation
from callboard.host import (
    Actor,
    ActorFailedError,
    HostRefusedError,
    MemoryStore,
    PostgresStore,
    StoreOwnership,
    method,
    persistent,
)
from callboard.host.stores import ownership
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster, run
from callboard.testing.cluster import NAMESPACE
from tests.support.cart import Cart
from tests.support.store_owners import LaterGenerationCluster, fail_over, run_cluster_once

DAY_MS = 86_400_000
LONG = HandoffSettings(lease_ms=30_000, failure_timeout_ms=31_000)


@pytest.mark.slow
async def test_each_cluster_waits_for_previous_leases(caplog: pytest.LogCaptureFixture) -> None:
    store, short = MemoryStore(), HandoffSettings()
    clusters = [
        (short, 0),
        (LONG, 1_700_000_000),
        (short, 1_750_000_000),
        (short, 0),
        (short, 1_600_000_000),
        (LONG, 0),
    ]
    took_ms = []
    for number, (handoff, generation) in enumerate(clusters):
        first, start_ms = await run_cluster_once(store, handoff, generation)
        assert first == 2 * number + 1
        took_ms.append(start_ms)
    leases = [settings.lease_ms for settings, _ in clusters]
    assert took_ms[0] < leases[0], "the first cluster waited although the store had no owner"
    for before, own, start_ms in zip(leases[:-1], leases[1:], took_ms[1:], strict=True):
        assert start_ms > max(before, own)
    assert (
        "actors wait up to 30 s for former leases, because the state store comes from before a restore" in caplog.text
    )


@pytest.mark.slow
async def test_dev_server_announces_takeover_wait_once(capsys: pytest.CaptureFixture[str]) -> None:
    async def watch(cluster: ActorTestCluster) -> None:
        announced = set[str]()
        while True:
            await asyncio.sleep(0.5)
            announced = announce_waits(cluster.replicas["replica-1"].state, announced)

    store = MemoryStore()
    for _ in range(2):  # only the second cluster waits
        cluster = LaterGenerationCluster(actors=[Cart], store=store, handoff=LONG)
        watching = asyncio.ensure_future(watch(cluster))
        async with cluster:
            await cluster.advance(1000)
            watching.cancel()
    notice = WAIT_NOTICE.format(namespace=NAMESPACE, wait_s=30)
    assert capsys.readouterr().err == f"{notice}\nNamespace {NAMESPACE} is no longer waiting.\n"


@pytest.mark.slow
@pytest.mark.parametrize("in_postgres", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_actor_test_cluster_reuses_store_without_lease_wait(
    in_postgres: bool, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    dsn = request.getfixturevalue("database_server").new_database() if in_postgres else None
    in_memory, rarely = MemoryStore(), HandoffSettings(lease_ms=86_400_000, failure_timeout_ms=2 * 86_400_000)

    async def count() -> int:
        store = in_memory if dsn is None else PostgresStore(dsn)
        async with ActorTestCluster(actors=[Cart], hosts=2, store=store, handoff=rarely) as cluster:
            return await cluster.client.actor(Cart, "a").add()

    assert [run(count()) for _ in range(3)] == [1, 2, 3]
    assert "former leases" not in caplog.text


class Alarm(Actor):
    rings = persistent(int)

    @method
    async def set(self) -> None:
        await self.context.remind("ring", due_ms=DAY_MS, period_ms=DAY_MS)

    @method
    async def look(self) -> tuple[datetime, int]:
        return self.context.now(), self.rings

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.rings += 1


@pytest.mark.slow
async def test_wall_clock_continues_when_store_is_reused() -> None:
    store, dates = MemoryStore(), []
    for days in (1, 2, 3):
        async with ActorTestCluster(actors=[Alarm], store=store) as cluster:
            alarm = cluster.client.actor(Alarm, "a")
            if days == 1:
                await alarm.set()
            await cluster.advance(DAY_MS)
            date, rings = await alarm.look()
            dates.append(date)
            assert (rings, (date - dates[0]).days) == (days, days - 1)
    async with ActorTestCluster(actors=[Alarm]) as other:
        assert await other.client.actor(Alarm, "a").look() == (dates[0] - timedelta(days=1), 0)


@pytest.mark.slow
async def test_second_cluster_cannot_take_store_in_use() -> None:
    store = MemoryStore()
    async with ActorTestCluster(actors=[Cart], hosts=2, store=store) as first:
        assert await first.client.actor(Cart, "a").add() == 1
        with pytest.raises(HostRefusedError, match=f"callboard namespace take-store {NAMESPACE}"):
            async with ActorTestCluster(actors=[Cart], store=store):
                pass
        assert await first.client.actor(Cart, "a").add() == 2


async def test_cluster_that_loses_race_for_store_is_rejected() -> None:
    class Raced(MemoryStore):
        """A store that another cluster claims just before the caller does."""

        async def set_ownership(self, namespace: str, ownership: object, *, replaces: str) -> bool:
            if namespace not in self._ownerships:
                async with ActorTestCluster(actors=[Cart], store=other):
                    self._ownerships = other._ownerships
            return await super().set_ownership(namespace, ownership, replaces=replaces)  # type: ignore[arg-type]

    other, store = MemoryStore(), Raced()
    with pytest.raises(HostRefusedError, match="belongs to another placement cluster"):
        async with ActorTestCluster(actors=[Cart], store=store):
            pass


@pytest.mark.slow
@pytest.mark.parametrize("fence", [-1, 1 << 62, ((1 << 31) - 2) << 32, (1 << 63) - 1, 1 << 64])
async def test_take_store_recovers_from_any_stored_generation(fence: int) -> None:
    """`take-store` restores service, whatever fencing tokens the ownership record and the actors' rows contain."""
    store = MemoryStore()
    async with ActorTestCluster(actors=[Cart], hosts=2, store=store) as cluster:
        cart = cluster.client.actor(Cart, "a")
        assert await cart.add() == 1
        for number in range(1, 4):
            store._ownerships[NAMESPACE] = StoreOwnership(f"impostor {number}", fence)
            store._fences = dict.fromkeys(store._fences, fence)
            with pytest.raises(ActorFailedError, match="StoreTakenError"):
                await cart.add()
            with pytest.raises(HostRefusedError, match=f"callboard namespace take-store {NAMESPACE}"):
                await cluster.add_host()
            await cluster.operate("TakeStore", admin_pb2.TakeStoreRequest(namespace=NAMESPACE))
            await cluster.until(lambda: not cluster.settled(), "the hosts start to rejoin")
            await cluster.until(cluster.settled)
            assert await cart.add() == number + 1


class LateStore(MemoryStore):
    """Returns the stale ownership records in `late` to the next reads, as if those responses had been delayed."""

    def __init__(self) -> None:
        super().__init__()
        self.late: list[StoreOwnership] = []

    async def get_ownership(self, namespace: str) -> StoreOwnership:
        return self.late.pop() if self.late else await super().get_ownership(namespace)

    def fail_over(self, number: int) -> StoreOwnership:
        self._ownerships[NAMESPACE] = fail_over(self._ownerships[NAMESPACE], number)
        return self._ownerships[NAMESPACE]


@pytest.mark.slow
@pytest.mark.parametrize("apart_ms", [0, 15_000])
async def test_host_joins_after_reading_stale_ownership(apart_ms: int) -> None:
    store = LateStore()
    async with ActorTestCluster([Cart], store=store) as cluster:
        first = store.fail_over(1)
        await cluster.advance(apart_ms)
        store.fail_over(2)
        await cluster.advance(15_000)
        store.late.append(first)
        await cluster.add_host()
        await cluster.until(cluster.settled)
        assert await cluster.client.actor(Cart, "a").add() == 1


@pytest.mark.slow
async def test_cluster_can_recover_after_failovers_exhaust_generations(caplog: pytest.LogCaptureFixture) -> None:
    """Running out of fencing token generations must be logged, and the documented recovery must restore service."""
    store = LateStore()
    async with ActorTestCluster([Cart], store=store) as cluster:
        cart, owner = cluster.client.actor(Cart, "a"), store.fail_over(1).owner
        store._ownerships[NAMESPACE] = StoreOwnership(owner, latest_generation(cluster.clock.wall_ms()) << 32)
        await cluster.advance(15_000)
        assert "failovers have used up the generations" in caplog.text
        store._ownerships[NAMESPACE] = StoreOwnership(owner, -1)
        await cluster.operate("TakeStore", admin_pb2.TakeStoreRequest(namespace=NAMESPACE))
        for number in (1, 2):
            await cluster.advance(15_000)
            assert await cart.add() == number
            store.fail_over(number + 1)


def test_an_ownership_record_rejects_a_negative_fence() -> None:
    assert [ownership._find_fence_problem(fence, 10**12) is None for fence in (-1, 0)] == [False, True]
