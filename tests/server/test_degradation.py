"""Tests that a replica without a quorum or with a long admission queue sheds load and reports its condition."""

import asyncio

import pytest

from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.protos.admin import Degradation
from callboard.protos.generated import admin_pb2
from callboard.server.hosts.admission import BATCH_INTERVAL_S, BATCH_SIZE, AdmissionQueue
from callboard.testing import ActorTestCluster
from harness.simulation.starvation import StarvedCluster
from tests.support.cart import Cart
from tests.support.doctor import diagnose
from tests.support.metrics import find_lasting_alerts, scrape_cluster

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
async def test_a_replica_without_a_quorum_closes_host_streams() -> None:
    cluster = StarvedCluster()
    try:
        await cluster.start(hosts=4)
        host = next(each for each in cluster.hosts if not each.connection.address.startswith(f"{cluster.log.leader}:"))
        name = host.connection.address.partition(":")[0]
        for other in cluster.replicas.keys() - {name}:
            cluster.replicas[other].freeze()
        await cluster.wait_until(lambda: not host.connection.address.startswith(name))
        assert "cannot reach a quorum" in host.no_contact
        replica = cluster.replicas[name].replica
        assert replica.metrics.registry.get_sample_value("callboard_replica_degraded", {"condition": "no_quorum"}) == 1
        assert "2 of 3 replicas" in str(replica.explain_not_ready())
    finally:
        cluster.end()


@pytest.mark.slow
async def test_a_long_admission_queue_is_reported() -> None:
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        (replica,) = cluster.replicas.values()
        callers = asyncio.gather(*(replica._admissions.admit() for _ in range(2400)))
        await cluster.advance(1105)
        text = replica.degradation.describe()[Degradation.ADMISSIONS_THROTTLED]
        assert replica.explain_not_ready() == text
        assert "CallboardReplicaDegraded" in find_lasting_alerts(scrape_cluster(cluster), minutes=2)
        reply = await replica.admin.status(admin_pb2.StatusRequest(health=True))
        assert any(text in each.what for each in diagnose(DiagnosticReport([ReplicaReport("h:1", reply)])))
        await callers
        assert replica.explain_not_ready() is None


async def test_admissions_are_paced_in_order() -> None:
    queue = AdmissionQueue()
    callers = [asyncio.ensure_future(queue.admit()) for _ in range(3 * BATCH_SIZE + 1)]
    await asyncio.sleep(BATCH_INTERVAL_S / 2)
    callers.pop(BATCH_SIZE).cancel()
    for batches in (1, 2, 3):
        assert [each for each in callers if each.done()] == callers[: batches * BATCH_SIZE]
        await asyncio.sleep(BATCH_INTERVAL_S)
