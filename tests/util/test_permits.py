"""Tests that `Permits` respects its limit, serves waiters in order and survives cancellation."""

import asyncio
import random

import pytest

from callboard.util.permits import Permits


async def use(window: Permits, size: int, noise: random.Random, peak: list[int]) -> None:
    async with window.reserve(size):
        peak.append(window.held)
        for _ in range(noise.randrange(4)):
            await asyncio.sleep(0)


@pytest.mark.parametrize("seed", range(20))
async def test_cancellation_neither_exceeds_limit_nor_leaks_permits(seed: int) -> None:
    noise, window = random.Random(seed), Permits("bytes", 100)
    peak: list[int] = []
    tasks = [asyncio.ensure_future(use(window, noise.randrange(1, 100), noise, peak)) for _ in range(60)]
    for task in tasks:
        await asyncio.sleep(0)
        if noise.random() < 0.3:
            noise.choice(tasks).cancel()
        del task
    await asyncio.gather(*tasks, return_exceptions=True)
    assert max(peak) <= 100
    assert window.held == 0


async def test_oversized_reservation_runs_alone() -> None:
    window, peak = Permits("bytes", 10), list[int]()
    noise = random.Random(1)
    await asyncio.gather(*(use(window, size, noise, peak) for size in (4, 50, 4)))
    assert max(peak) == 50
    assert window.held == 0


async def test_permits_are_granted_in_request_order() -> None:
    window, order = Permits("bytes", 10), list[str]()

    async def take(name: str, size: int) -> None:
        async with window.reserve(size):
            order.append(name)
            await asyncio.sleep(0)

    await asyncio.gather(take("a", 8), take("large", 9), take("small", 1))
    assert order == ["a", "large", "small"], "a small message overtook one that waited longer"


async def test_exceeding_the_permit_limit_is_detected() -> None:
    # Permits that admit every request must exceed the limit, which proves that `peak` can detect a violation.

    class UnlimitedPermits(Permits):
        def _fits(self, count: int) -> bool:
            return True

    window, peak = UnlimitedPermits("bytes", 100), list[int]()
    noise = random.Random(3)
    await asyncio.gather(*(use(window, 60, noise, peak) for _ in range(5)))
    assert max(peak) > 100
