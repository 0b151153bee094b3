"""How long receipts last, and when they must be read."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from callboard.host import Actor, method, persistent
from callboard.host.common.idempotency import ANSWER_BYTES_MAX
from callboard.testing import ActorTestCluster, HandoffSettings
from tests.host.idempotent.accounts import Account, Bank, Store, script

DAY_MS = 86_400_000


@pytest.fixture
async def bank() -> AsyncIterator[Bank]:
    """A cluster with long leases, whose renewals would otherwise take most of the CPU time."""
    handoff = HandoffSettings(lease_ms=1_800_000, tick_ms=120_000, failure_timeout_ms=2_100_000)
    async with Bank([Account], store=Store(0), handoff=handoff) as cluster:
        yield cluster


@pytest.mark.slow
async def test_generated_keys_need_no_read_and_leave_nothing_in_an_idle_actor(bank: Bank) -> None:
    for _ in range(500):
        await bank.account().add(1)
    assert (bank.store.count_rows(), bank.store.reads) == (500, 0)
    await bank.advance(180_000)
    assert bank.store.count_rows() == 0


@pytest.mark.slow
async def test_ascending_keys_need_no_read_and_old_ones_are_still_found(bank: Bank) -> None:
    @script
    async def deactivate(actor: Account) -> None:
        actor.context.deactivate()

    for number in range(300):
        await bank.account(f"{number:04}").add(1)
    assert bank.store.reads == 0
    for _ in range(2):
        assert [await bank.account(f"{number:04}").add(1) for number in range(300)] == list(range(1, 301))
        await bank.account().run(deactivate)


@pytest.mark.slow
async def test_key_lasts_as_declared_and_then_expires(bank: Bank) -> None:
    await bank.account("k").add(5)
    for _ in range(12):
        await bank.advance(299_000)
        assert await bank.account("k").add(5) == 5
    await bank.advance(120_000)
    assert bank.store.count_rows() == 0
    assert await bank.account("k").add(5) == 10


@pytest.mark.slow
async def test_idle_actor_does_not_keep_scanning(bank: Bank) -> None:
    await bank.account("k").add(5)
    await bank.advance(590_000)
    assert bank.store.reads <= 2


@pytest.mark.slow
async def test_expired_keys_of_an_idle_actor_go_after_its_next_call_with_a_key(bank: Bank) -> None:
    await bank.account("k").add(5)
    await bank.advance(4_000_000)
    assert bank.store.reads <= 2, "an idle actor does not keep scanning"
    await bank.account().add(1)
    await bank.advance(300_000)
    assert bank.store.count_rows() == 0


@pytest.mark.slow
async def test_distant_sweep_does_not_hold_back_generated_keys(bank: Bank) -> None:
    await bank.account("k").add(5)
    await bank.advance(200_000)
    await bank.account().add(5)
    await bank.advance(200_000)
    assert bank.store.count_rows() == 2


@pytest.mark.slow
@pytest.mark.parametrize("pages_max", [1, 100])
async def test_long_timeouts_do_not_hold_back_other_receipts(
    bank: Bank, pages_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("callboard.host.runtime.transactions.receipts.SWEEP_PAGE", 3)
    monkeypatch.setattr("callboard.host.runtime.transactions.receipts.SWEEP_PAGES_MAX", pages_max)
    for timeout_ms in (DAY_MS, 30_000, DAY_MS, 100_000):
        for _ in range(7):
            await bank.account(timeout_ms=timeout_ms).add(1)
    await bank.account("k").add(1)
    await bank.advance(300_000)
    assert bank.store.count_rows() == 14 + 2


@pytest.mark.slow
async def test_sweep_removes_the_largest_receipts(bank: Bank) -> None:
    @script
    async def answer_at_length(_actor: Account) -> str:
        return "x" * (ANSWER_BYTES_MAX - 5)

    for _ in range(300):
        await bank.account().run(answer_at_length)
    await bank.advance(180_000)
    assert bank.store.count_rows() == 0


@pytest.mark.slow
@pytest.mark.parametrize("jump_ms", [2 * DAY_MS, -2 * DAY_MS])
@pytest.mark.parametrize("at_s", [20, 58, 85, 145])
async def test_jump_of_the_clock_does_not_remove_a_new_receipt(bank: Bank, jump_ms: int, at_s: int) -> None:
    await bank.account().add(1)  # schedules a sweep
    await bank.advance(at_s * 1000)
    bank.clock.ahead_ms += min(0, jump_ms)
    await bank.account("k").add(5)
    bank.clock.ahead_ms += abs(jump_ms)
    await bank.advance(30_000)
    assert await bank.account("k").add(5) == 6


@pytest.mark.slow
async def test_day_of_steady_calls_leaves_a_bounded_number_of_receipts(bank: Bank) -> None:
    period_s, most = 120, 0
    for number in range(86_400 // period_s):
        await bank.account().add(1)
        await bank.account(str(number)).add(1)
        await bank.advance(period_s * 1000)
        most = max(most, bank.store.count_rows() // 2)
    assert 3600 // period_s <= most <= (3600 + 2 * 180) // period_s


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_short_activations_leave_a_bounded_number_of_receipts(bank: Bank, is_deleted: bool) -> None:
    @script
    async def end(actor: Account) -> None:
        if is_deleted:
            await actor.context.delete()
        actor.context.deactivate()

    for _ in range(60):
        await bank.account().run(end)
        await bank.advance(20_000)
    assert bank.store.count_rows() <= 15


async def test_period_counts_from_the_answer_of_a_slow_method(bank: Bank) -> None:
    assert await bank.account("k", timeout_ms=600_000).add(5, 540) == 5
    for _ in range(12):
        await bank.advance(299_000)
        assert await bank.account("k", timeout_ms=600_000).add(5, 540) == 5


class Hot(Actor):
    idle_timeout_ms = 2_000  # shortens the grace to a second
    count = persistent(int)

    @method(idempotent=timedelta(seconds=1))
    async def add(self) -> None:
        self.count += 1


@pytest.mark.slow
async def test_sweep_keeps_up_with_a_deep_mailbox(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.host.runtime.transactions.receipts.SWEEP_PAGE", 10)  # as 200 is to 1,000 callers
    async with ActorTestCluster([Hot], store=(store := Store(0.02))) as cluster:
        now = asyncio.get_running_loop().time
        end_s = now() + 60

        async def call_steadily() -> None:
            while now() < end_s:
                await cluster.client.actor(Hot, "a", timeout_ms=3_000).add()

        await asyncio.gather(*(call_steadily() for _ in range(50)))
        assert store.count_rows() < 400 < store.commits // 3


@pytest.mark.slow
async def test_repeat_just_before_a_distant_deadline_finds_its_receipt(bank: Bank) -> None:
    """The host's own deadline is 2% earlier, which is far more than the grace period."""
    await bank.account("k", timeout_ms=10 * DAY_MS).add(5)
    await bank.advance(10 * DAY_MS)
    assert await bank.account("k").add(5) == 5
