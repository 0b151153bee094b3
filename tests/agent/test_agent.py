"""Agents with their services, on virtual time."""

import asyncio
from http import HTTPStatus
from itertools import pairwise

import pytest

from callboard.agent.contract import OwnersReply, Poll, RequestError, format_version
from callboard.core.state import feature_levels
from callboard.core.state.shards import SHARD_TYPE
from callboard.protos import convert
from tests.support.agents import NAMESPACE, AgentCluster

pytestmark = pytest.mark.virtual_time


async def test_a_service_that_leaves_hands_off_immediately_with_higher_fences():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    fences = a.serving
    a.fields["leaving"] = True
    assert await cluster.until(lambda: len(b.serving) == 4 and a.replies[-1].left) < 1
    assert all(b.serving[shard] > fence for shard, fence in fences.items())
    assert a.agent.explain_unhealthy() is None
    assert a.agent.counts["unconfirmed"] == 0


async def test_a_release_waits_for_a_running_request():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    slow = min(a.serving)
    a.busy, a.fields["leaving"] = {slow}, True
    await cluster.wait(1.5)
    assert b.serving.keys() == {0, 1, 2, 3} - {slow}
    assert list(a.replies[-1].offer.release) == [slow]
    a.busy = set()
    assert await cluster.until(lambda: slow in b.serving) < 0.2


async def test_a_request_that_never_ends_holds_its_shard_only_until_the_deadline():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    a.busy, a.fields["leaving"] = {min(a.serving)}, True
    assert 6 < await cluster.until(lambda: len(b.serving) == 4) < 8.5
    assert a.agent.counts["unconfirmed"] == 1


async def test_a_service_that_stops_polling_loses_its_shards_and_fails_the_probes():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    assert (a.agent.explain_unhealthy(), a.agent.explain_unready()) == (None, None)
    fences = a.serving
    a.freeze()
    assert await cluster.until(lambda: len(b.serving) == 4) < 6.2
    assert a.agent.explain_unhealthy() == "the service has stopped polling"
    assert a.agent.explain_unready()
    step = cluster.leader().replica.state.host_namespaces[NAMESPACE].owner_history.steps[-1]
    assert [each.cause.name for each in step.losses] == ["CRASHED"]
    a.resume()
    await cluster.until(lambda: len(a.serving) == 2)
    assert min(a.serving.values()) > max(fences.values())
    assert a.agent.explain_unhealthy() is None


async def test_a_service_that_never_gets_its_replies_loses_its_shards():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    a.freeze()
    poll = Poll(a.token, frozenset(a.shards))
    for _ in range(10):
        await cluster.processes["a"].start(a.agent.lease(poll, is_descendant=True))
        await cluster.wait(1.5)
    assert len(b.serving) == 4


@pytest.mark.parametrize("is_descendant", [True, False])
async def test_the_death_of_the_command_frees_only_the_shards_of_its_descendants(is_descendant):
    cluster = AgentCluster()
    a, b = await cluster.start_pair(is_descendant=is_descendant)
    a.freeze()
    if is_descendant:
        a.shards = {}
    cluster.processes["a"].call(a.agent.record_death)
    cluster.processes["a"].start(a.agent.leave("the command has exited"))
    waited_s = await cluster.until(lambda: len(b.serving) == 4)
    assert waited_s < 0.6 if is_descendant else waited_s > 3
    steps = cluster.leader().replica.state.host_namespaces[NAMESPACE].owner_history.steps
    assert {each.cause.name for each in steps[-1].losses} == {"CRASHED" if is_descendant else "SHUTTING_DOWN"}


async def test_shards_keep_their_fences_through_an_outage_of_the_replicas():
    cluster = AgentCluster()
    a, b = await cluster.start_pair()
    before = a.serving, b.serving
    for name in cluster.replica_names:
        cluster.kill_replica(name)
    await cluster.wait(15)
    assert (a.serving, a.shards) == ({}, before[0])
    assert a.agent.explain_unhealthy() is None
    assert a.agent.explain_unready() == "this host has not joined, or has lost its lease"
    for name in cluster.replica_names:
        cluster.start_replica(name)
    await cluster.until(lambda: (a.serving, b.serving) == before)


async def test_a_second_process_waits_for_the_first():
    cluster = AgentCluster()
    first = cluster.start_service("a")
    await cluster.until(lambda: len(first.serving) == 4)
    second = cluster.start_service("a")
    await cluster.wait(3)
    assert {each.status for each in second.errors} == {HTTPStatus.CONFLICT}
    first.freeze()
    await cluster.until(lambda: len(second.serving) == 4)
    assert min(second.serving.values()) > max(first.shards.values())


async def test_a_session_that_has_lost_its_name_leaves_no_watch_behind():
    cluster = AgentCluster()
    first = cluster.start_service("a")
    await cluster.until(lambda: first.serving)
    twin = cluster.start_agent("twin")
    twin.settings = first.agent.settings
    second = cluster.start_service("twin")
    await cluster.until(lambda: len(second.serving) == 4)
    watch = first.agent.session.membership._watch
    await cluster.until(lambda: watch.watched)
    first.freeze()
    await cluster.until(lambda: first.agent.session is None)
    watched = watch.watched
    await cluster.wait(10)
    assert watch.watched is watched


async def test_a_late_poll_of_a_process_that_has_left_begins_no_session():
    cluster = AgentCluster()
    a, _ = await cluster.start_pair()
    late = Poll(a.token, frozenset())
    a.fields["leaving"] = True
    await cluster.until(lambda: a.agent.session is None)
    assert not (await a.agent.lease(late, is_descendant=True)).offer.shards
    assert a.agent.session is None


async def test_an_unhealthy_service_is_drained_until_it_recovers():
    cluster = AgentCluster()
    a, *_ = (cluster.start_service(name, shards=6) for name in "abc")
    await cluster.until(lambda: len(a.serving) == 2)
    a.fields["unhealthy"] = "the disk is full"
    await cluster.until(lambda: not a.serving)
    assert a.agent.explain_unready() == "this host is drained automatically: its application reports a fault"
    assert a.agent.explain_unhealthy() is None
    a.fields.clear()
    await cluster.until(lambda: len(a.serving) == 2, 300)


async def test_a_restart_without_a_handoff_moves_nothing():
    cluster = AgentCluster()
    a, b = await cluster.start_pair(hands_off=False)
    before, others = a.serving, b.serving
    a.fields["leaving"] = True
    await cluster.until(lambda: a.replies[-1].left)
    cluster.kill(cluster.processes["a"])
    again = cluster.start_service("a")
    await cluster.until(lambda: again.serving.keys() == before.keys())
    assert all(reply.offer.shards == others for reply in b.replies[-4:])


async def test_reported_cpu_time_becomes_the_load_of_its_shard():
    cluster = AgentCluster()
    a = cluster.start_service("a")
    await cluster.until(lambda: a.serving)
    assert not a.agent.session._report_load().HasField("usage")
    for second in range(25):
        a.fields["cpu_ms"] = {2: 500 * second, 3: 70_000}
        await cluster.wait(1)
    (cpu,) = cluster.processes["a"].call(a.agent.session._report_load).usage.cpu
    assert (cpu.actor_type, cpu.slots[-1]) == (SHARD_TYPE, 2)
    assert cpu.loads[-1] == cpu.total
    assert 150_000 < cpu.total < 600_000


async def test_an_agent_with_another_count_fails_before_any_poll():
    cluster = AgentCluster()
    await cluster.start_pair()
    agent = cluster.start_agent("c", shards=5)
    await cluster.until(lambda: agent.failure)
    assert "Use --shards 4" in agent.failure
    assert agent.explain_unhealthy() == agent.failure


@pytest.mark.parametrize("knows_agents", [True, False])
async def test_a_cluster_below_level_3_refuses_an_agent_and_creates_nothing(monkeypatch, knows_agents):
    monkeypatch.setattr(feature_levels, "KNOWN_FEATURE_LEVEL", 2)
    if not knows_agents:
        monkeypatch.setattr(
            convert, "decode_hello", lambda hello: convert.check_protocol_version(hello.protocol_version)
        )
    cluster = AgentCluster()
    a = cluster.start_service("a")
    await cluster.until(lambda: a.errors and a.agent.failure)
    assert "callboard serve --feature-level 3" in a.agent.failure
    assert not any(each.replica.state.host_namespaces for each in cluster.replicas.values())


async def test_an_agent_without_an_address_only_routes():
    cluster = AgentCluster()
    router = cluster.start_agent("router", shards=0, address="")
    await cluster.wait(3)
    with pytest.raises(RequestError, match="no namespace kv"):
        await router.await_owners("")
    assert "no namespace kv" in router.explain_unready()
    a = cluster.start_service("a", shards=2)
    await cluster.until(lambda: a.serving)
    assert router.explain_unready() is None
    waiting = cluster.processes["router"].start(router.await_owners(format_version(await router.await_owners(""))))
    await cluster.wait(19)
    assert not waiting.done()
    await cluster.until(waiting.done, 2)
    owner = b'{"name":"a","address":"a:7000"}'
    assert OwnersReply(waiting.result()).plain.endswith(b'"owners":[%s,%s]}' % (owner, owner))
    with pytest.raises(RequestError, match="only routes"):
        await router.lease(Poll("", frozenset()), is_descendant=False)


async def measure_unserved_ms(cluster, condition):
    """Wait for a condition, and return for how long the worst of four shards was unserved meanwhile."""
    unserved_ms = [0] * 4
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.001)
            for shard in {0, 1, 2, 3}.difference(*(each.serving for each in cluster.services)):
                unserved_ms[shard] += 1
    return max(unserved_ms)


@pytest.mark.parametrize("pause_s", [0, 0.1])
@pytest.mark.parametrize("leaver", ["a", "b"])
async def test_neither_a_join_nor_a_leave_right_after_it_waits_for_a_timer(leaver, pause_s):
    cluster = AgentCluster()
    services = {"a": cluster.start_service("a")}
    await cluster.until(lambda: services["a"].serving)
    await cluster.wait(1)
    services["b"] = cluster.start_service("b")
    assert await measure_unserved_ms(cluster, lambda: len(services["b"].serving) == 2) < 30
    await asyncio.sleep(pause_s)
    began_ms, gone = cluster.loop.now_ms(), services.pop(leaver)
    (stays,) = services.values()
    cluster.processes[leaver].start(gone.agent.leave("the agent is stopping"))
    assert await measure_unserved_ms(cluster, lambda: len(stays.serving) == 4) < 30
    assert cluster.loop.now_ms() - began_ms < 150


async def test_a_poll_that_confirms_a_release_is_held_like_any_other():
    cluster = AgentCluster()
    a = cluster.start_service("a")
    await cluster.until(lambda: a.serving)
    cluster.start_service("b")
    await cluster.until(lambda: len(a.serving) == 2)
    await cluster.wait(0.2)
    offers = [(each.offer.shards, each.offer.until_ms) for each in a.replies[-3:]]
    assert all(earlier != later for earlier, later in pairwise(offers)), "a reply had no news"
