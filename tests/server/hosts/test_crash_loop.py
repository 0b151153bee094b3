"""Tests that a crash loop, which leaves every slot of every type waiting, costs the replicas little."""

import cProfile
import json
import pstats
from itertools import groupby
from operator import itemgetter
from typing import Any

import pytest
from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from callboard.core.state.commands import CommitHostBatch, RemoveTombstones
from callboard.core.state.slot_records import HostNamespace
from callboard.core.state.snapshot import decode_state, encode_state
from callboard.protos.generated import admin_pb2
from callboard.server.admin import service as admin_service
from callboard.server.admin.service import SERVICE
from callboard.server.replica import Replica
from callboard.testing import ActorTestCluster
from tests.support.cart import Cart
from tests.support.leader_driver import NAME, LeaderDriver, record

HOSTS, RESTARTS, SLOT_BITS = 4, 5, 8
TYPES = tuple(f"Kind{each:03}" for each in range(100))
SLOTS = len(TYPES) << SLOT_BITS
WAITS = RESTARTS * SLOTS


def build_start(epoch: int, start: int) -> CommitHostBatch:
    return CommitHostBatch(
        epoch, NAME, tuple(record(f"app-{each}", *TYPES, process=f"p{start}") for each in range(HOSTS))
    )


def count_calls(profile: cProfile.Profile) -> int:
    stats: Any = pstats.Stats(profile)
    return int(stats.total_calls)


async def restart_hosts(cluster: ActorTestCluster) -> Replica:
    request = admin_pb2.CreateNamespaceRequest(name=NAME, policy="exclusive", slot_bits=SLOT_BITS)
    await cluster.operate("CreateNamespace", request)
    leader = cluster.replicas["replica-1"]
    epoch = await leader.wait_for_leader_epoch()
    for start in range(RESTARTS + 1):
        assert (await epoch.proposer.propose(build_start(epoch.number, start))).succeeded
    await cluster.advance(100)
    return leader


@pytest.mark.virtual_time
async def test_operator_views_do_not_visit_each_waiting_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_service, "HANDOFF_GIVERS_MAX", 20 * RESTARTS)
    async with ActorTestCluster([Cart], slot_bits=4) as cluster:
        leader = await restart_hosts(cluster)
        channel = cluster.network.transport("operator").dial("replica-1:50005", message_bytes=1 << 20)
        assert leader._console is not None
        with cProfile.Profile() as profile:
            text = cluster.processes["replica-1"].call(generate_latest, leader.metrics.registry).decode()
            state = await leader._console.ask("state", json.dumps({"namespace": NAME}).encode(), operator="")
            reply = admin_pb2.HandoffReply.FromString(await channel.unary(f"/{SERVICE}/Handoff", b"", timeout_ms=1000))
        await channel.close()
        owners = leader.state.host_namespaces[NAME].tables[TYPES[0]].owners
    assert count_calls(profile) < WAITS / 2
    (family,) = (each for each in text_string_to_metric_families(text) if each.name.endswith("_waiting_slots"))
    assert sum(each.value for each in family.samples) == WAITS
    shown = json.loads(state)["namespace"]
    assert [(line["slots"], line["actor_types"]) for line in shown["waiting"]] == [(SLOTS // HOSTS, [*TYPES])] * HOSTS
    runs = [(next(slots)[0], 1 + len(list(slots))) for _, slots in groupby(enumerate(owners), itemgetter(1))]
    listed = [(each.actor_type, each.first, each.count) for each in reply.waiting]
    assert listed == [(kind, *run) for kind in TYPES for run in runs][:20]
    assert reply.left_out == len(TYPES) * len(runs) - 20


def test_leader_follows_a_restart_without_visiting_each_waiting_slot() -> None:
    driver = LeaderDriver(slot_bits=SLOT_BITS)
    for start in range(RESTARTS):
        driver.log(build_start(driver.state.epoch, start))
    with cProfile.Profile() as profile:
        driver.log(build_start(driver.state.epoch, RESTARTS))
    assert count_calls(profile) < WAITS / 2


def test_slots_with_the_same_previous_owners_share_one_list() -> None:
    def count_lists(namespace: HostNamespace) -> int:
        return len({id(each) for grants in namespace.grants.values() for each in grants.pending.values()})

    driver = LeaderDriver(slot_bits=SLOT_BITS)
    for start in range(RESTARTS + 1):
        driver.add(build_start(driver.state.epoch, start))
    assert count_lists(driver.namespace) == HOSTS
    driver.add(RemoveTombstones(NAME, (min(driver.namespace.tombstones),)))
    assert count_lists(driver.namespace) == HOSTS
    assert count_lists(decode_state(encode_state(driver.state)).host_namespaces[NAME]) == HOSTS
