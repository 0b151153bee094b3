"""Tests how a leader's epoch starts and ends."""

from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from callboard.consensus.memory import MemorySettings
from callboard.core.state.commands import OpenSession
from callboard.core.state.records import CommandResult, ResultCode
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.replica import Replica
from callboard.server.settings import ServerSettings
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance
from tests.support.cart import Cart
from tests.support.races.group import Group


@pytest.mark.virtual_time
@pytest.mark.parametrize("outcome", [KeyError("a bug"), CommandResult(ResultCode.STALE_EPOCH, detail="over")])
async def test_stale_or_crashed_proposal_ends_epoch_once(outcome: object) -> None:
    runner = Mock(_epoch=Mock(proposer=Mock(propose=AsyncMock(side_effect=[outcome]))))
    with capture_logs():
        await LeaderRunner._propose(runner, 1, OpenSession())
    assert (runner._epoch.on_deposed.call_count, runner._dispatch.call_count) == (1, 0)


@pytest.mark.virtual_time
async def test_in_memory_engine_keeps_its_generation_across_elections() -> None:
    settings = ServerSettings(healthz_port=None, metrics_enabled=False, engine=MemorySettings())
    replica = Replica(settings, Group().system("r1"))
    await replica.start()
    await replica.wait_for_leader_epoch()
    generation = replica.state.generation
    await advance(5000)
    replica.epochs._on_deposed("an election")
    await replica.wait_for_leader_epoch()
    assert replica.state.generation == generation > 0
    await replica.stop()


@pytest.mark.virtual_time
async def test_leader_logs_the_flags_that_existing_namespaces_ignore() -> None:
    async with ActorTestCluster([Cart], replicas=2, slot_bits=6) as cluster:
        settings = host_pb2.Settings(lease_ms=5000)
        request = admin_pb2.CreateNamespaceRequest(name="shop", policy="exclusive", slot_bits=8, settings=settings)
        await cluster.operate("CreateNamespace", request)
        with capture_logs() as lines:
            cluster.log.elect("replica-2")
            await cluster.until(cluster.replicas["replica-2"].leads)
    assert [(each["event"], each["value"], each["examples"]) for each in lines if "examples" in each] == [
        ("--lease applies only to new namespaces", "6s", "shop has 5s"),
        ("--slot-bits applies only to new namespaces", "6", "shop has 8"),
    ]
