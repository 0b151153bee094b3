"""The hourly cleanup removes receipts on time and never early, as the callers of a test cluster see it."""

from datetime import timedelta
from pathlib import Path

import pytest

from callboard.host import Actor, MemoryStore, SqliteStore, cleaner, method, persistent
from callboard.host.common.idempotency import AnswerKind, Key
from callboard.host.stores.base import ActorKey, Commit
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.receipts import OVERDUE_MS, Receipt, build_rows
from callboard.testing import ActorTestCluster


class Till(Actor):
    payments = persistent(int)

    @method(idempotent=timedelta(minutes=30))
    async def pay(self) -> int:
        self.payments += 1
        return self.payments


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["memory", "sqlite"])
async def test_clock_that_is_ahead_throughout_a_cleanup_ends_no_receipt(kind: str, tmp_path: Path) -> None:
    store = MemoryStore() if kind == "memory" else SqliteStore(tmp_path / "state.db")
    async with ActorTestCluster([Till], store=store) as cluster:
        payment = cluster.client.actor(Till, "shop", idempotency_key="k")
        await cluster.advance(cleaner.INTERVAL_MS - 10_000)
        assert await payment.pay() == 1
        cluster.processes["host-1"].wall_offset_ms = 86_400_000
        await cluster.advance(cleaner.CHECK_MS + 30_000)
        cluster.processes["host-1"].wall_offset_ms = 0
        assert await payment.pay() == 1


@pytest.mark.slow
async def test_receipt_of_an_idle_actor_leaves_the_default_store() -> None:
    async with ActorTestCluster([Till]) as cluster:
        payment = cluster.client.actor(Till, "shop", idempotency_key="k")
        assert await payment.pay() == 1
        await cluster.advance(2 * cleaner.INTERVAL_MS)
        assert await payment.pay() == 2


async def test_memory_store_removes_only_the_overdue_receipts_of_one_namespace() -> None:
    def build_receipts(text: str, expires_ms: int) -> dict[bytes, bytes]:
        receipt = Receipt(expires_ms, "pay", b"", AnswerKind.RESULT, b"")
        return build_rows(Key(text, is_generated=False), receipt) | build_rows(Key(text, is_generated=True), receipt)

    store, everything = MemoryStore(), EntryRange(b"", b"\xff", 100)
    own, other = ActorKey("shop", "Till", "a"), ActorKey("other", "Till", "a")
    kept = build_receipts("new", 1_000) | {b"lines\0sx": b"1"}
    rows = build_receipts("old", 999) | kept
    for key in (own, other):
        await store.commit(Commit(key=key, fence=0, expected_version=0, value=b"state", entries=tuple(rows.items())))
    await store.forget_unused("shop")
    assert await store.read_entries(own, 1, everything) == rows
    await store.forget_unused("shop", expired_by_ms=1_000 + OVERDUE_MS)
    assert await store.read_entries(own, 1, everything) == kept
    assert await store.read_entries(other, 1, everything) == rows
