"""Hosts remove expired receipts and unused rows without being asked."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import pytest

from callboard.host import Actor, MemoryStore, SqliteStore, StoreUnavailableError, cleaner, method, persistent
from callboard.testing import ActorTestCluster

INTERVAL_MS, CHECK_MS = 20_000, 8_000


class Order(Actor):
    cents = persistent(int)

    @method(idempotent=timedelta(days=1))
    async def pay(self) -> int:
        self.cents += 1
        return self.cents

    @method(idempotent=timedelta(minutes=5))
    async def close(self) -> str:
        await self.context.delete()
        return "private"


class Store(MemoryStore):
    """Records when each cleanup began, and the time that it was given."""

    def __init__(self, takes_s: float = 0, *, fails: bool = False) -> None:
        super().__init__()
        self.takes_s, self.fails, self.began_s, self.given_ms = takes_s, fails, [], []

    async def forget_unused(self, namespace: str, *, expired_by_ms: int) -> int:
        self.began_s.append(asyncio.get_running_loop().time())
        self.given_ms.append(expired_by_ms)
        await asyncio.sleep(self.takes_s)
        if self.fails:
            raise StoreUnavailableError("no response")
        return 0

    def list_gaps_s(self) -> list[int]:
        return [round(later - earlier) for earlier, later in pairwise(self.began_s)]


@pytest.fixture
def _short_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first minutes of a test cluster are not skipped, and their lease renewals take long."""
    monkeypatch.setattr(cleaner, "INTERVAL_MS", INTERVAL_MS)
    monkeypatch.setattr(cleaner, "CHECK_MS", CHECK_MS)


SHORT_INTERVAL = pytest.mark.usefixtures("_short_interval")


def query(path: Path, statement: str) -> set[str]:
    with closing(sqlite3.connect(path)) as file, file:
        return {row[0] for row in file.execute(statement)}


@pytest.mark.slow
async def test_deleted_actor_leaves_nothing_and_a_live_key_keeps_its_answer(tmp_path: Path) -> None:
    """The database's clock is years ahead of the virtual one, and must not count."""
    path = tmp_path / "state.db"
    async with ActorTestCluster([Order], store=SqliteStore(path)) as cluster:
        payment = cluster.client.actor(Order, "paid", idempotency_key="k")
        assert await payment.pay() == 1
        await cluster.client.actor(Order, "closed", idempotency_key="k").close()
        await cluster.advance(cleaner.INTERVAL_MS + 2 * cleaner.CHECK_MS)
        assert query(path, "SELECT id FROM callboard_entry") == {"paid"}
        query(path, "UPDATE callboard_actor SET used_ms = used_ms - 30 * 86400e3")
        await cluster.advance(cleaner.INTERVAL_MS)
        assert query(path, "SELECT id FROM callboard_actor") == {"paid"}
        assert await payment.pay() == 1


@pytest.mark.slow
@pytest.mark.parametrize("overlap_ms", [0, 90_000])
async def test_hosts_that_live_for_minutes_clean_up(overlap_ms: int) -> None:
    """With an overlap, a new host is not yet the oldest at its first check."""
    async with ActorTestCluster([Order], store=(store := Store())) as cluster:
        for cleanups in (1, 2, 3):
            await cluster.advance(90_000)
            assert len(store.began_s) == cleanups
            [former] = cluster.hosts
            await cluster.add_host()
            await cluster.advance(overlap_ms)
            await cluster.stop(former)


@SHORT_INTERVAL
async def test_one_host_cleans_and_another_takes_over() -> None:
    async with ActorTestCluster([Order], hosts=3, store=(store := Store())) as cluster:
        await cluster.advance(1.5 * INTERVAL_MS)
        assert store.list_gaps_s() == [20]
        await cluster.kill(min(cluster.hosts, key=lambda name: cluster.hosts[name]._internals.incarnation))
        await cluster.advance(2 * INTERVAL_MS)
        first, takeover, later = store.list_gaps_s()
    assert (first, later) == (20, 20)
    assert takeover <= 20


@SHORT_INTERVAL
@pytest.mark.parametrize("at_ms", range(0, CHECK_MS + INTERVAL_MS, 4_000))
@pytest.mark.slow
async def test_clock_that_is_ahead_for_a_moment_does_not_reach_a_cleanup(at_ms: int) -> None:
    async with ActorTestCluster([Order], store=(store := Store())) as cluster:
        await cluster.advance(at_ms)
        cluster.processes["host-1"].wall_offset_ms = 86_400_000
        await cluster.advance(5_000)
        cluster.processes["host-1"].wall_offset_ms = 0
        await cluster.until(lambda: len(store.given_ms) == 2)
        assert max(store.given_ms) <= cluster.clock.wall_ms()


@SHORT_INTERVAL
async def test_slow_cleanup_gets_a_long_pause() -> None:
    async with ActorTestCluster([Order], store=(store := Store(0.4))) as cluster:
        await cluster.until(lambda: len(store.began_s) == 2)
    assert store.list_gaps_s() == [40]


@SHORT_INTERVAL
async def test_failed_cleanup_is_logged_and_repeated(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Order], store=(store := Store(1, fails=True))) as cluster:
        await cluster.until(lambda: len(store.began_s) == 2)
    assert store.list_gaps_s() == [21]
    assert "retrying in an hour: reason='no response'" in caplog.text
