"""Tests workloads that have only owned functions, and the lease that such a function sees."""

from collections.abc import Awaitable, Callable

import pytest

from callboard.host import OwnedKey, owned
from callboard.testing import ActorTestCluster, HandoffSettings, Workload, check_workload

pytestmark = pytest.mark.virtual_time


def make_workload(function: Callable[[OwnedKey], Awaitable[None]], keys: list[str]) -> type[Workload]:
    class Keys(Workload):
        actors = (owned("Key", keys=keys)(function),)

        async def step(self, number: int) -> None:
            self.client.owner("Key", str(number))

        async def check(self) -> None:
            pass

    return Keys


async def hold(key: OwnedKey) -> None:
    await key.wait_until_leaving()


async def crash(key: OwnedKey) -> None:
    raise RuntimeError(key.name)


@pytest.mark.slow
async def test_a_workload_of_owned_functions_passes_only_if_they_run() -> None:
    await check_workload(make_workload(hold, ["a"]), duration_ms=1000)
    with pytest.raises(AssertionError, match="no actor and no owned key was ever started"):
        await check_workload(make_workload(hold, []), duration_ms=1000)
    with pytest.raises(AssertionError, match=r"every run of Key\.run raised"):
        await check_workload(make_workload(crash, ["a"]), duration_ms=1000)


async def test_an_owned_key_tells_how_long_its_lease_lasts() -> None:
    keys: list[OwnedKey] = []

    @owned("Key", keys=["a"])
    async def remember(key: OwnedKey) -> None:
        keys.append(key)
        await key.wait_until_leaving()

    async with ActorTestCluster(actors=[remember], hosts=2) as cluster:
        await cluster.until(lambda: bool(keys) and cluster.settled())
        key = keys[-1]
        assert 0 < key.lease_remaining_ms() <= HandoffSettings().lease_ms
        await cluster.stop(cluster.owner(remember, "a"))
        assert key.lease_remaining_ms() == 0
