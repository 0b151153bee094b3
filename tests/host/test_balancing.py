"""Tests balancing and `callboard move` with real hosts and replicas, on virtual time."""

import asyncio
from bisect import bisect
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import accumulate, count, islice
from random import Random
from typing import Any

import pytest

from callboard.cli.doctor.namespace_rules import check_hot_actors
from callboard.cli.doctor.reports import DiagnosticReport
from callboard.core.state.loans import RETURN_S
from callboard.core.state.slot_records import HostNamespace, SlotMove, slot_of
from callboard.core.state.versions import Policy
from callboard.host import Actor, OutcomeUnknownError, OwnedKey, RuntimeLimits, method, owned
from callboard.host.actor.owned import KeyQuery
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.simulated_cluster import ADMIN, REPLICA_PORT
from callboard.testing.virtual_time import Processor, compute, current_process
from callboard.transport import StatusError
from harness.seeded_bugs import BUGS, inject_bug
from spec.model.balancing import list_overloaded

SLOT_BITS = 10
GOLDEN_RATIO = (1 + 5**0.5) / 2


def get_host_name() -> str:
    process = current_process()
    assert process is not None
    return process.name


class Worker(Actor):
    @method
    async def work(self, ms: int) -> str:
        compute(ms)
        return get_host_name()

    @method
    async def delegate(self, actor_id: str) -> None:
        compute(10)
        await self.context.actor(Worker, actor_id).work(30)

    @method
    async def sleep(self, seconds: int) -> str:
        await asyncio.sleep(seconds)
        return get_host_name()


class Keys:
    """Defines `owned` functions, and records where their keys run."""

    def __init__(self) -> None:
        self.running: dict[tuple[str, str], str] = {}
        self.starts = self.overlaps = 0

    def define(self, name: str, keys: int | KeyQuery) -> type[Actor]:
        async def serve(key: OwnedKey) -> None:
            self.starts += 1
            self.overlaps += (name, key.name) in self.running
            self.running[name, key.name] = get_host_name()
            await key.wait_until_leaving()
            del self.running[name, key.name]

        return owned(name, keys=[str(each) for each in range(keys)] if isinstance(keys, int) else keys)(serve)

    def list_overloaded(self, hosts: int, prefix: str = "") -> list[int]:
        counts = Counter(int(host[5:]) for (name, _), host in self.running.items() if name.startswith(prefix))
        return list_overloaded(counts, dict.fromkeys(range(1, hosts + 1), 1))


def get_namespace(cluster: ActorTestCluster) -> HostNamespace:
    namespace = cluster._get_namespace()
    assert namespace is not None
    return namespace


def list_moves(cluster: ActorTestCluster) -> Sequence[SlotMove]:
    return get_namespace(cluster).moves


async def configure(cluster: ActorTestCluster, balance: str) -> None:
    await cluster.operate(
        "ConfigureNamespace", admin_pb2.ConfigureNamespaceRequest(namespace=NAMESPACE, balance=balance)
    )


async def move(cluster: ActorTestCluster, actor_id: str, host: str, actor_type: str = "Worker") -> None:
    request = admin_pb2.MoveActorRequest(namespace=NAMESPACE, actor_type=actor_type, actor_id=actor_id, host=host)
    await cluster.operate("MoveActor", request)


async def drain(cluster: ActorTestCluster, host: str, *, draining: bool) -> None:
    await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace=NAMESPACE, host=host, draining=draining))


def find_actors(cluster: ActorTestCluster, host: str, number: int = 1) -> list[str]:
    return list(islice((each for each in map(str, count()) if cluster.owner(Worker, each) == host), number))


class Callers:
    """Calls actors in proportion to their weights, so that they use `cores` in total.

    Long turns at an even pace keep these tests cheap. test_noisy_load.py has many short ones, at random.
    """

    def __init__(self, cluster: ActorTestCluster, weights: dict[str, float], cores: float, turn_ms: int = 100) -> None:
        self._cluster, self._weights, self._cores, self._turn_ms = cluster, weights, cores, turn_ms
        self._fractions = (number * GOLDEN_RATIO % 1 for number in count())

    async def run(self, seconds: int) -> float:
        """Return the busiest host's load, relative to the mean or to the hottest slot. Raises if a call fails."""
        actor_ids, cumulative = list(self._weights), list(accumulate(self._weights.values()))
        end_ms, calls, slots = self._cluster.clock.now_ms() + 1000 * seconds, [], Counter[int]()
        while self._cluster.clock.now_ms() < end_ms:
            await asyncio.sleep(self._turn_ms / 1000 / self._cores)
            actor_id = actor_ids[bisect(cumulative, next(self._fractions) * cumulative[-1])]
            slots[slot_of("Worker", actor_id, SLOT_BITS)] += 1
            calls.append(asyncio.ensure_future(self._cluster.client.actor(Worker, actor_id).work(self._turn_ms)))
        hosts = Counter(await asyncio.gather(*calls))
        return max(hosts.values()) / max(len(calls) / len(self._cluster.hosts), *slots.values())


@asynccontextmanager
async def start_cpu_balanced_cluster(hosts: int) -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster([Worker], hosts=hosts, slot_bits=SLOT_BITS) as cluster:
        for name in cluster.hosts:
            cluster.processes[name].processor = Processor(0)  # a core of its own
        await configure(cluster, "cpu")
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize(("number", "hosts"), [(12, 4), (8, 8), (100, 10)])
async def test_keys_of_owned_functions_are_balanced_across_hosts(number: int, hosts: int) -> None:
    keys = Keys()
    kinds = [
        keys.define("Partition", number),
        keys.define("Tenant", number),
        *(keys.define(f"Job{n}", 1) for n in range(6)),
    ]
    async with ActorTestCluster(kinds, hosts=hosts, slot_bits=SLOT_BITS) as cluster:
        await cluster.advance(5_000)
        assert keys.list_overloaded(hosts, "Partition")
        await cluster.advance(40_000)
        assert [keys.list_overloaded(hosts, each) for each in ("Partition", "Tenant", "Job")] == [[], [], []]
        starts = keys.starts
        await cluster.advance(15_000)
        assert (len(keys.running), keys.starts, keys.overlaps) == (2 * number + 6, starts, 0)


@pytest.mark.slow
async def test_balancer_waits_for_stable_membership() -> None:
    async with ActorTestCluster([Keys().define("Partition", 12)], hosts=4, slot_bits=SLOT_BITS) as cluster:
        for _ in range(2):
            await cluster.advance(25_000)
            await cluster.add_host()
        await cluster.advance(25_000)
        assert not list_moves(cluster)
        await cluster.advance(15_000)
        assert list_moves(cluster)


@pytest.mark.slow
async def test_balance_mode_can_change_while_serving() -> None:
    keys = Keys()
    async with ActorTestCluster([keys.define("Partition", 12)], hosts=4, replicas=3, slot_bits=SLOT_BITS) as cluster:
        await configure(cluster, "off")
        await cluster.kill("replica-1")
        await cluster.advance(45_000)
        assert not list_moves(cluster)
        await configure(cluster, "keys")
        await cluster.advance(10_000)
        assert not keys.list_overloaded(4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "weights", [[1.0] * 16, [1 / rank**0.9 for rank in range(1, 1001)]], ids=["16 busy actors", "Zipf"]
)
async def test_skewed_load_is_balanced(weights: list[float]) -> None:
    async with start_cpu_balanced_cluster(8) as cluster:
        callers = Callers(cluster, {f"0-{number}": each for number, each in enumerate(weights)}, 8 * 0.4)
        assert await callers.run(30) > 1.8
        await callers.run(270)
        moves = list_moves(cluster)
        assert await callers.run(45) <= 1.25
        assert list_moves(cluster) == moves


@pytest.mark.slow
async def test_even_load_moves_no_slots() -> None:
    async with start_cpu_balanced_cluster(4) as cluster:
        actor_ids = [each for host in cluster.hosts for each in find_actors(cluster, host, 5)]
        await Callers(cluster, dict.fromkeys(actor_ids, 1.0), 4 * 0.5, turn_ms=400).run(600)
        assert not list_moves(cluster)


@pytest.mark.slow
async def test_short_load_burst_moves_no_slots() -> None:
    async with start_cpu_balanced_cluster(2) as cluster:
        await cluster.advance(30_000)
        await Callers(cluster, dict.fromkeys(find_actors(cluster, "host-1", 4), 1.0), 0.9, turn_ms=400).run(120)
        await cluster.advance(30_000)
        assert not list_moves(cluster)


@pytest.mark.slow
async def test_repeated_bursts_cause_few_moves() -> None:
    # For half an hour, twelve actors each use 0.3 cores for one minute, every three to seven minutes.
    random = Random(1)

    async def burst(actor_id: str) -> None:
        end_ms = cluster.clock.now_ms() + 1_800_000
        pause_s = random.uniform(0, 300)
        while cluster.clock.now_ms() + 1000 * pause_s < end_ms:
            await asyncio.sleep(pause_s)
            for _ in range(60):
                call = cluster.client.actor(Worker, actor_id).work(300)
                await asyncio.gather(call, asyncio.sleep(1), return_exceptions=True)  # bursts can overload a host
            pause_s = random.uniform(120, 360)

    async with start_cpu_balanced_cluster(3) as cluster:
        await asyncio.gather(*(burst(str(number)) for number in range(12)))
        moves = Counter(slot for each in list_moves(cluster) for slot in (each.swap.slot, each.swap.other))
        assert max(moves[slot_of("Worker", str(number), SLOT_BITS)] for number in range(12)) <= 2


@pytest.mark.slow
async def test_only_long_lived_keys_are_balanced() -> None:
    keys, names = Keys(), list[str]()

    async def query() -> list[str]:
        return names

    partition = keys.define("Partition", query)
    async with ActorTestCluster([partition], hosts=2, slot_bits=SLOT_BITS) as cluster:
        crowded = [each for each in map(str, range(20)) if cluster.owner(partition, each) == "host-1"][:4]
        for _ in range(2):
            names.clear()
            await cluster.advance(45_000)
            names += crowded
            await cluster.advance(120_000)
        assert not list_moves(cluster)
        await cluster.advance(120_000)
        assert sorted(Counter(keys.running.values()).values()) == [2, 2]


@pytest.mark.slow
async def test_overloaded_actor_is_reported_but_not_moved() -> None:
    async with start_cpu_balanced_cluster(3) as cluster:
        (hot,) = find_actors(cluster, "host-1")
        await Callers(cluster, {hot: 1}, 0.8).run(50)
        channel = cluster.network.transport("operator").dial(f"replica-1:{REPLICA_PORT}", message_bytes=1 << 20)
        reply = admin_pb2.HandoffReply.FromString(await channel.unary(f"/{ADMIN}/Handoff", b"", timeout_ms=1000))
        await channel.close()
        assert not list_moves(cluster)
        (finding,) = check_hot_actors(DiagnosticReport([], handoff=reply))
        assert f"Actor Worker/{hot} of namespace default is too hot for any host: it uses 0." in finding.what
        samples = cluster.replicas["replica-1"].metrics.registry.get_sample_value
        loads = [
            samples(f"callboard_namespace_{each}_host_cores", {"namespace": NAMESPACE}) for each in ("busiest", "mean")
        ]
        assert loads == pytest.approx([0.8, 0.8 / 3], rel=0.05)


@pytest.mark.slow
async def test_cpu_time_is_charged_to_its_actor() -> None:
    async with ActorTestCluster([Worker], slot_bits=SLOT_BITS) as cluster:
        await cluster.advance(2_000)  # the first window begins with a renewal
        await cluster.client.actor(Worker, "outer").delegate("inner")
        await cluster.advance(12_000)
        (loads,) = cluster.hosts["host-1"]._report_load().usage.cpu
        by_slot = dict(zip(loads.slots, loads.loads, strict=True))
        shares = [by_slot[slot_of("Worker", each, SLOT_BITS)] / loads.total for each in ("outer", "inner")]
        assert shares == pytest.approx([0.25, 0.75], abs=0.03)


@pytest.mark.slow
async def test_manual_actor_move_swaps_exactly_one_pair_of_slots() -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        (actor_id,), before = find_actors(cluster, "host-1"), get_namespace(cluster).tables["Worker"].owners
        for _ in range(2):
            await move(cluster, actor_id, "host-2")
        assert await cluster.client.actor(Worker, actor_id).work(0) == "host-2"
        after = get_namespace(cluster).tables["Worker"].owners
        assert sum(old != new for old, new in zip(before, after, strict=True)) == 2
        assert [each.swap.reason for each in list_moves(cluster)] == [f"an operator moved {actor_id!r}"]


@pytest.mark.slow
async def test_move_leaves_other_keys_alone() -> None:
    keys = Keys()
    async with ActorTestCluster([keys.define("Partition", 30)], hosts=2) as cluster:
        await cluster.advance(3_000)
        (_, name), *_ = (key for key, host in keys.running.items() if host == "host-1")
        staying = {key for key, host in keys.running.items() if host == "host-2"}
        await move(cluster, name, "host-2", "Partition")
        await cluster.advance(3_000)
        assert {keys.running[key] for key in (*staying, ("Partition", name))} == {"host-2"}


@pytest.mark.slow
async def test_swap_never_cancels_a_turn() -> None:
    async with ActorTestCluster([Worker], hosts=2, limits=RuntimeLimits(retain_ms=1_000)) as cluster:
        (actor_id,) = find_actors(cluster, "host-1")
        actor = cluster.client.actor(Worker, actor_id, timeout_ms=60_000)
        call = asyncio.ensure_future(actor.sleep(10))
        await cluster.advance(100)
        await move(cluster, actor_id, "host-2")
        assert (await call, await actor.sleep(0)) == ("host-1", "host-2")


@pytest.mark.slow
async def test_retain_timeout_applies_after_reverted_drain() -> None:
    async with ActorTestCluster([Worker], hosts=2, limits=RuntimeLimits(retain_ms=10_000)) as cluster:
        (actor_id,) = find_actors(cluster, "host-2")
        actor = cluster.client.actor(Worker, actor_id, timeout_ms=60_000)
        call = asyncio.ensure_future(actor.sleep(50))
        await cluster.advance(100)
        for draining in (True, False):  # the slot comes back, together with others
            await drain(cluster, "host-2", draining=draining)
            await cluster.advance(3_000)
        await cluster.advance(5_000)
        assert isinstance(call.exception(), OutcomeUnknownError)


@pytest.mark.slow
async def test_drain_times_out_turn_retained_after_swap() -> None:
    async with ActorTestCluster([Worker], hosts=2, limits=RuntimeLimits(retain_ms=10_000)) as cluster:
        (actor_id,) = find_actors(cluster, "host-1")
        call = asyncio.ensure_future(cluster.client.actor(Worker, actor_id, timeout_ms=60_000).sleep(50))
        await cluster.advance(100)
        await move(cluster, actor_id, "host-2")
        await cluster.advance(3_000)
        await drain(cluster, "host-1", draining=True)
        await cluster.advance(9_000)
        assert isinstance(call.exception(), OutcomeUnknownError)


@pytest.mark.slow
async def test_manual_actor_move_does_not_undo_earlier_moves() -> None:
    async with ActorTestCluster([Worker], hosts=2, slot_bits=4) as cluster:
        by_slot = {slot_of("Worker", each, 4): each for each in find_actors(cluster, "host-1", 60)}
        moved = [by_slot[slot] for slot in sorted(by_slot)]
        for actor_id in moved:
            await move(cluster, actor_id, "host-2")
        assert {cluster.owner(Worker, each) for each in moved} == {"host-2"}


@pytest.mark.slow
async def test_failing_key_query_stops_balancing() -> None:
    keys, names, failing = Keys(), list[str](), set[str]()

    async def query() -> list[str]:
        if get_host_name() in failing:
            raise OSError
        return names

    partition = keys.define("Partition", query)
    async with ActorTestCluster([partition], hosts=2, slot_bits=SLOT_BITS) as cluster:
        failing.add("host-2")  # this host looks idle, but could not run keys that moved to it
        names += [each for each in map(str, range(9)) if cluster.owner(partition, each) == "host-1"][:2]
        await cluster.advance(45_000)
        assert list(keys.running.values()) == ["host-1", "host-1"]
        failing.clear()
        await cluster.advance(25_000)
        assert sorted(keys.running.values()) == ["host-1", "host-2"]


@pytest.mark.parametrize(
    ("mark", "target", "error"),
    [
        ({}, ("host-9", "Worker"), "no host host-9 is a member"),
        ({}, ("host-2", "Cart"), "host host-2 does not run actor type Cart"),
        ({"host": "host-2", "cordoned": True}, ("host-2", "Worker"), "host-2 cannot take slots: it is cordoned"),
        ({"host": "host-2", "draining": True}, ("host-2", "Worker"), "host-2 cannot take slots: it is draining"),
        ({"host": "host-1", "cordoned": True}, ("host-2", "Worker"), "host-1 cannot take a slot in exchange"),
    ],
)
async def test_ineligible_move_is_rejected(mark: dict[str, Any], target: tuple[str, str], error: str) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        (actor_id,) = find_actors(cluster, "host-1")
        if mark:
            await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace=NAMESPACE, **mark))
        with pytest.raises(StatusError, match=error):
            await move(cluster, actor_id, *target)


@pytest.mark.slow
@pytest.mark.parametrize("dead", ["host-1", "host-2"])
async def test_move_needs_connected_hosts(dead: str) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        (actor_id,) = find_actors(cluster, "host-1")
        await cluster.kill(dead)
        await cluster.advance(1000)
        with pytest.raises(StatusError, match=f"{dead} cannot take .* it is not connected"):
            await move(cluster, actor_id, "host-2")


async def test_eventual_policy_has_no_moves() -> None:
    async with ActorTestCluster([Worker], hosts=2, policy=Policy.EVENTUAL) as cluster:
        with pytest.raises(StatusError, match="two hosts"):
            await move(cluster, "a", "host-2")
        with pytest.raises(StatusError, match="two hosts"):
            await configure(cluster, "keys")


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["returns", "is removed", "stays away"])
async def test_balancer_waits_for_a_host_that_may_return(ending: str) -> None:
    keys = Keys()
    async with ActorTestCluster([keys.define("Partition", 12)], hosts=4, slot_bits=SLOT_BITS) as cluster:
        await cluster.advance(45_000)
        home, moves = dict(keys.running), list_moves(cluster)
        await (cluster.stop if ending == "returns" else cluster.kill)("host-4")
        await cluster.advance(240_000 if ending == "returns" else 45_000)
        assert list_moves(cluster) == moves, "SlotsComeHome: slots were swapped while a host was away"
        assert keys.list_overloaded(3)
        if ending == "returns":
            await cluster.add_host("host-4")
        elif ending == "is removed":
            await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host="host-4"))
        await cluster.advance(1000 * RETURN_S if ending == "stays away" else 10_000)
        assert keys.running == home if ending == "returns" else not keys.list_overloaded(3)


@pytest.mark.slow
@pytest.mark.catches("balancer_undoes_a_restart")
async def test_balancing_during_a_restart_is_detected() -> None:
    with inject_bug(BUGS["balancer_undoes_a_restart"]), pytest.raises(AssertionError, match="SlotsComeHome"):
        await test_balancer_waits_for_a_host_that_may_return("returns")
