"""Tests a mixed workload on busy hosts, by the success rate of the worst-served class of callers."""

from random import Random

import pytest
from attrs import evolve

from callboard.testing import ActorTestCluster
from harness.simulation.matrix.workload import MIX, Application, CallerClass, call_mix, find_worst_class, keep_busy

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

FLOODS = (
    CallerClass("patient", "compute", 50, calls_per_s=100, actors=200, timeout_ms=20_000),
    CallerClass("urgent", "compute", 50, calls_per_s=100, actors=200, timeout_ms=2000),
    CallerClass("fan-out", "fan_out", 50, calls_per_s=50, actors=200, timeout_ms=5000),
    CallerClass("one actor", "wait", 500, calls_per_s=20, actors=1, timeout_ms=30_000),
)


@pytest.mark.parametrize("hosts", [1, 2])
async def test_no_rejection_below_capacity(hosts: int) -> None:
    async with ActorTestCluster([Application], hosts=hosts) as cluster:
        busy = [keep_busy(cluster.processes[name], Random(name)) for name in cluster.hosts]
        share, name = find_worst_class(await call_mix(cluster.client, Random(1), 120))
        for task in busy:
            task.cancel()
    assert share == 1, name


@pytest.mark.parametrize("flood", FLOODS, ids=lambda flood: flood.name)
async def test_flood_of_calls_does_not_starve_other_callers(flood: CallerClass) -> None:
    mix = list(MIX)
    if flood.name == "fan-out":
        # Only a flow within its fair share is protected. Remote nested calls form several flows, which leaves less
        # than "hot" and "blocking" need together, so another timeout gives each its own flow.
        mix = [evolve(each, timeout_ms=40_000) if each.name == "blocking" else each for each in MIX]
    async with ActorTestCluster([Application], hosts=2) as cluster:
        busy = [keep_busy(cluster.processes[name], Random(name)) for name in cluster.hosts]
        calls = await call_mix(cluster.client, Random(1), 40, (*mix, flood))
        for task in busy:
            task.cancel()
        assert all("lease" not in host._runtime.stats.deactivations for host in cluster.hosts.values())
    share, name = find_worst_class(call for call in calls if call.caller is not flood)
    assert share >= 0.95, name
    assert 0 < find_worst_class(call for call in calls if call.caller is flood)[0] < 0.6
