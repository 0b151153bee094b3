"""Tests the faults that applications inject: frozen hosts, a failing store, and the seeded mix."""

import asyncio
from contextlib import suppress

import pytest
from hypothesis import given, settings, strategies

from callboard.host import Actor, CallError, OutcomeUnknownError, SaveFailedError, method, persistent, scan_state
from callboard.testing import ActorTestCluster, HandoffSettings, run


class Meter(Actor):
    total = persistent(int)

    @method
    async def add(self, amount: int, wait_ms: int = 0) -> int:
        self.total += amount
        await asyncio.sleep(wait_ms / 1000)
        return self.total


async def read_stored(cluster: ActorTestCluster) -> int:
    return sum([total async for _, total in scan_state(cluster.store, "default", Meter, Meter.total)])


async def test_a_frozen_host_loses_its_actor_and_stores_nothing_when_it_thaws() -> None:
    async with ActorTestCluster([Meter], hosts=2) as cluster:
        meter, owner = cluster.client.actor(Meter, "m"), cluster.owner(Meter, "m")
        call = asyncio.ensure_future(meter.add(100, wait_ms=100))
        await cluster.advance(50)
        await cluster.freeze(owner)
        await cluster.advance(2 * HandoffSettings().failure_timeout_ms)
        assert cluster.owner(Meter, "m") != owner
        assert await meter.add(1) == 1
        await cluster.thaw(owner)
        await cluster.until(cluster.settled)
        with pytest.raises(OutcomeUnknownError):
            await call
        assert await read_stored(cluster) == 1


@pytest.mark.parametrize(
    ("fault", "arguments", "stored"),
    [("cut_store", (), 1), ("lose_store_responses", (), 11), ("delay_store_responses", (1500,), 11)],
)
async def test_a_call_fails_under_a_fault_of_the_store(fault: str, arguments: tuple[int, ...], stored: int) -> None:
    async with ActorTestCluster([Meter]) as cluster:
        meter = cluster.client.actor(Meter, "m")
        await meter.add(1)
        await getattr(cluster, fault)(*arguments)
        with pytest.raises(SaveFailedError, match="does not answer"):
            await meter.add(10)
        assert await read_stored(cluster) == stored
        await cluster.heal_store()
        await cluster.advance(2000)
        assert await meter.add(0) == stored


async def test_a_late_response_delays_only_the_named_host() -> None:
    async with ActorTestCluster([Meter], hosts=2) as cluster:
        names = {cluster.owner(Meter, str(number)): str(number) for number in range(20)}
        for name in names.values():
            await cluster.client.actor(Meter, name).add(1)
        await cluster.delay_store_responses(300, "host-1")
        for host, least_ms in (("host-1", 300), ("host-2", 0)):
            begun_ms = cluster.clock.now_ms()
            assert await cluster.client.actor(Meter, names[host]).add(1) == 2
            assert least_ms <= cluster.clock.now_ms() - begun_ms < least_ms + 10
        with pytest.raises(LookupError, match="no host 'replica-1'"):
            await cluster.cut_store("replica-1")
        with pytest.raises(ValueError, match="delay_ms"):
            await cluster.delay_store_responses(0)


async def add_under_faults(seed: int, calls: int = 300, hosts: int = 3) -> tuple[list[object], int, int]:
    """Return the faults, the acknowledged total and the stored one."""
    async with ActorTestCluster([Meter], hosts=hosts) as cluster:
        acknowledged = 0
        async with cluster.faults(seed) as injected:
            for number in range(calls):
                with suppress(CallError):
                    await cluster.client.actor(Meter, str(number % 5)).add(1)
                    acknowledged += 1
        assert (len(cluster.hosts), cluster.settled()) == (hosts, True)
        assert not any(process.frozen for process in cluster.processes.values())
        for number in range(5):
            await cluster.client.actor(Meter, str(number)).add(0)
        return injected, acknowledged, await read_stored(cluster)


@pytest.mark.slow
def test_the_mix_has_every_kind_of_fault_and_repeats_with_its_seed() -> None:
    results = [run(add_under_faults(seed)) for seed in range(6)]
    assert {(each.kind, each.target.partition("-")[0]) for faults, _, _ in results for each in faults} >= {
        *((kind, "host") for kind in ("kill", "stop", "freeze", "isolate")),
        *((kind, "replica") for kind in ("kill", "freeze")),
        *((kind, "all hosts") for kind in ("store outage", "slow store", "lost replies")),
        *((f"{kind} store responses", "host") for kind in ("lost", "late")),
    }
    assert all(acknowledged <= stored for _, acknowledged, stored in results)
    assert any(acknowledged < stored for _, acknowledged, stored in results), "no failed call took effect"
    assert run(add_under_faults(3)) == results[3]


@pytest.mark.slow
@settings(deadline=None, max_examples=10)
@given(seed=strategies.integers(), hosts=strategies.integers(1, 3), calls=strategies.integers(0, 100))
async def test_the_mix_heals_whenever_its_block_ends(seed: int, hosts: int, calls: int) -> None:
    faults, acknowledged, stored = await add_under_faults(seed, calls, hosts)
    assert faults
    assert acknowledged <= stored <= calls


@pytest.mark.slow
async def test_an_outage_of_all_hosts_includes_one_that_was_down() -> None:
    async with ActorTestCluster([Meter], hosts=3) as cluster, cluster.faults(seed=2) as injected:
        while (injected[-1].kind, injected[-1].target) != ("store outage", "all hosts"):
            await cluster.advance(10)
        assert len(cluster.hosts) == 2
        assert [link.faults.are_active for link in cluster._store_links.values()] == [True] * 3


async def test_an_exception_lists_the_faults_and_leaves_a_healed_cluster() -> None:
    async with ActorTestCluster([Meter], hosts=2) as cluster:
        with pytest.raises(KeyError) as raised:
            async with cluster.faults(seed=5) as injected:
                raise KeyError
        assert raised.value.__notes__ == ["\n".join(["The faults of seed 5:", *map(str, injected)])]
        assert await cluster.client.actor(Meter, "m").add(1) == 1
