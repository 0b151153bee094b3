"""A wall clock that is wrong for a moment ends no receipt early, and one that has been corrected is followed."""

from datetime import timedelta

import pytest
from attrs import define

from callboard.host import Actor, method, persistent
from callboard.host.runtime.transactions.receipt_clock import GAP_MS_MAX, TRUSTED_AFTER_MS, ReceiptClock
from callboard.testing import ActorTestCluster

STEP_MS = 25 * 3_600_000
STEPS = pytest.mark.parametrize("step_ms", [STEP_MS, -STEP_MS])


class Account(Actor):
    cents = persistent(int)

    @method(idempotent=timedelta(hours=24))
    async def deposit(self, cents: int) -> int:
        self.cents += cents
        return self.cents


@define
class ManualClock:
    passed_ms: int = 0
    offset_ms: int = 0

    def now_ms(self) -> int:
        return self.passed_ms

    def wall_ms(self) -> int:
        return self.passed_ms + self.offset_ms


def read_errors_ms(clock: ManualClock, bounds: ReceiptClock) -> set[int]:
    return {bounds.read_earliest_ms() - clock.passed_ms, bounds.read_latest_ms() - clock.passed_ms}


@STEPS
def test_step_is_trusted_once_it_has_lasted(step_ms: int) -> None:
    bounds = ReceiptClock(clock := ManualClock())
    clock.offset_ms = step_ms
    for _ in range(TRUSTED_AFTER_MS // GAP_MS_MAX):
        assert read_errors_ms(clock, bounds) == {0, step_ms}
        clock.passed_ms += GAP_MS_MAX
    assert read_errors_ms(clock, bounds) == {step_ms}


@STEPS
def test_two_wrong_readings_far_apart_are_not_a_lasting_step(step_ms: int) -> None:
    bounds = ReceiptClock(clock := ManualClock())
    clock.offset_ms = step_ms
    for _ in range(2):
        clock.passed_ms += 10 * TRUSTED_AFTER_MS
        assert read_errors_ms(clock, bounds) == {0, step_ms}
    clock.offset_ms = 0
    assert read_errors_ms(clock, bounds) == {0}


@STEPS
def test_first_reading_that_differs_from_the_leaders_is_trusted_after_five_idle_minutes(step_ms: int) -> None:
    bounds = ReceiptClock(clock := ManualClock(offset_ms=step_ms))
    bounds.compare(0)
    clock.passed_ms += TRUSTED_AFTER_MS - 1
    assert read_errors_ms(clock, bounds) == {0, step_ms}
    clock.passed_ms += 1
    assert read_errors_ms(clock, bounds) == {step_ms}


@pytest.mark.slow
@STEPS
@pytest.mark.parametrize("paid_at", ["before", "during"])
@pytest.mark.parametrize("moves", [False, True])
async def test_key_pays_once_if_a_clock_is_wrong_for_ten_seconds(step_ms: int, paid_at: str, moves: bool) -> None:
    async with ActorTestCluster([Account], hosts=2) as cluster:
        account = cluster.client.actor(Account, "a")
        payment = cluster.client.actor(Account, "a", idempotency_key="payment")
        if paid_at == "before":
            await payment.deposit(500)
        if moves:
            await cluster.move(Account, "a")
        process = cluster.processes[cluster.owner(Account, "a")]
        process.wall_offset_ms = step_ms
        await (payment.deposit(500) if paid_at == "during" else account.deposit(0))
        await cluster.advance(10_000)
        process.wall_offset_ms = 0
        for _ in range(3):
            await cluster.advance(100_000)
            await account.deposit(0)
        assert await payment.deposit(500) == 500
