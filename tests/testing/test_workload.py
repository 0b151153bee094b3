"""Tests `check_workload`, above all that it passes no workload that has failed or has checked nothing."""

import asyncio
from contextlib import suppress

import pytest

from callboard.host import Actor, ActorFailedError, CallError, method, persistent, scan_state
from callboard.testing import Workload, check_workload, run


class Wallet(Actor):
    receipts = persistent(list[int])

    @method
    async def deposit(self, receipt: int, *, deduplicates: bool) -> None:
        if not (deduplicates and receipt in self.receipts):
            self.receipts.append(receipt)

    @method
    async def reject(self) -> None:
        raise PermissionError


class Teller(Actor):
    @method
    async def deposit(self, receipt: int, *, deduplicates: bool) -> None:
        await self.context.actor(Wallet, str(receipt % 3)).deposit(receipt, deduplicates=deduplicates)


class Deposits(Workload):
    actors = (Wallet, Teller)
    deduplicates = True

    async def setup(self) -> None:
        self.made = []

    async def step(self, number: int) -> None:
        await self.retry(self.client.actor(Teller, str(number % 7)).deposit, number, deduplicates=self.deduplicates)
        self.made.append(number)

    async def check(self) -> None:
        wallets = scan_state(self.store, self.namespace, Wallet, Wallet.receipts)
        assert sorted([each async for _, receipts in wallets for each in receipts]) == sorted(self.made), "receipts"


def vary(**members: object) -> type[Workload]:
    return type("Varied", (Deposits,), members)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_workload_passes_only_with_its_deduplication(seed: int) -> None:
    assert len(run(check_workload(Deposits, seed=seed))) > 4
    with pytest.raises(AssertionError, match=rf"(?s)receipts.*The faults of seed {seed}:\n +0\.0 s "):
        run(check_workload(vary(deduplicates=False), seed=seed))


@pytest.mark.parametrize(("calls", "cause"), [(0, "no step awaits a call"), (1, "ActorFailedError.*PermissionError")])
async def test_a_workload_without_a_successful_step_fails(calls: int, cause: str) -> None:
    async def setup(self):
        await self.client.actor(Wallet, "w").deposit(0, deduplicates=True)
        self.made = [0]

    async def step(self, _number):
        for _ in range(calls):
            with suppress(ActorFailedError):
                await self.retry(self.client.actor(Wallet, "w").reject)

    with pytest.raises(AssertionError, match=rf"no call succeeded in \d+ steps: {cause}"):
        await check_workload(vary(setup=setup, step=step), duration_ms=100)


async def test_retry_passes_on_an_exception_of_the_application() -> None:
    async def step(self, _number):
        await self.retry(self.client.actor(Wallet, "w").reject)

    with pytest.raises(ActorFailedError, match="PermissionError"):
        await check_workload(vary(step=step), duration_ms=100)


@pytest.mark.slow
async def test_a_step_that_ignores_faults_fails() -> None:
    async def step(self, number):
        await self.client.actor(Wallet, "w").deposit(number, deduplicates=True)

    with pytest.raises(CallError):
        await check_workload(vary(step=step))


@pytest.mark.slow
async def test_a_step_that_never_returns_fails() -> None:
    async def step(_self, _number):
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError, match="a step did not return within 120 s"):
        await check_workload(vary(step=step), duration_ms=1)


@pytest.mark.slow
@pytest.mark.parametrize(("settle_ms", "checks"), [(0, 1), (2000, 3)])
async def test_a_failed_check_is_repeated_until_the_time_is_over(settle_ms: int, checks: int) -> None:
    made = []

    async def check(_self):
        made.append(None)
        raise AssertionError

    with pytest.raises(AssertionError):
        await check_workload(vary(check=check, settle_ms=settle_ms), duration_ms=1)
    assert len(made) == checks


async def test_a_check_that_returns_its_verdict_does_not_pass() -> None:
    async def check(_self):
        return False

    with pytest.raises(TypeError, match="check returned False: use `assert`"):
        await check_workload(vary(check=check), duration_ms=1)


async def test_annotations_of_a_workload_are_not_evaluated() -> None:
    numbers = []

    async def step(self: Deposits, number: OnlyForTypeCheckers) -> None:  # noqa: F821
        numbers.append(number)
        await Deposits.step(self, number)

    await check_workload(vary(step=step), duration_ms=1)
    assert numbers


@pytest.mark.parametrize(
    ("workload", "message"),
    [
        (Deposits(), "is not a subclass of Workload"),
        (vary(actors=()), "Varied has no `actors`"),
        (vary(check=Workload.check), "Varied needs `async def check`"),
        (vary(step=lambda *_: None), "Varied needs `async def step`"),
        (vary(step=Deposits.check), r"Varied.step must take the parameters \(self, number\)"),
        (vary(check=Deposits.step), r"Varied.check must take the parameters \(self\)"),
        (vary(callers=0), "Varied.callers is 0"),
    ],
)
async def test_an_incomplete_workload_is_rejected(workload: type[Workload], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        await check_workload(workload)
