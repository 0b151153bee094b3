"""Operators must see the death of an agent's command as a crash, whenever it happens."""

import pytest

from callboard.core.state.slot_records import OwnerCause
from tests.support.agents import NAMESPACE, AgentCluster

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("after_s", [0.1, 0.5, 0.9, 2.3])
async def test_a_death_between_two_renewals_is_recorded_as_a_crash(after_s):
    cluster = AgentCluster()
    a, b = await cluster.start_pair(is_descendant=True)
    await cluster.wait(after_s)
    a.freeze()
    a.shards = {}
    cluster.processes["a"].call(a.agent.record_death)
    await cluster.until(lambda: len(b.serving) == 4)
    steps = cluster.leader().replica.state.host_namespaces[NAMESPACE].owner_history.steps
    assert {each.cause for each in steps[-1].losses} == {OwnerCause.CRASHED}
