"""Admission control on virtual time. Capacities are low, so that long overloads need few calls."""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from functools import partial

import pytest

from callboard.host import Actor, ActorKey, BusyError, CallError, Commit, MemoryStore, Stored, method, persistent
from callboard.host.client import retries
from callboard.host.client.stream import MESSAGES_AHEAD
from callboard.host.common.demand import OverloadMeter
from callboard.host.common.errors import NotServedError
from callboard.host.stores.batching import Batcher
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute
from harness.benchmarks.overload.generator import Phase, compute_p99, offer_load
from harness.seeded_bugs import BUGS, inject_bug

pytestmark = pytest.mark.virtual_time

WORK_MS = 100
CAPACITY = 1000 // WORK_MS


class SerialStore(MemoryStore):
    """Takes `WORK_MS` for each commit, and for each load of a "cold" actor. Commits of "locked" actors hang."""

    def __init__(self) -> None:
        super().__init__()
        self._connection = asyncio.Lock()

    async def load(self, key: ActorKey, fence: int) -> Stored:
        if key.actor_id.startswith("cold"):
            async with self._connection:
                await asyncio.sleep(WORK_MS / 1000)
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        if commit.key.actor_id.startswith("locked"):
            await asyncio.Event().wait()
        async with self._connection:
            await asyncio.sleep(WORK_MS / 1000)
        return await super().commit(commit)


class BatchingStore(MemoryStore):
    """Like the real stores, takes one round trip for a batch of accesses, plus `row_ms` for each commit in it."""

    def __init__(self, round_trip_ms: int, row_ms: int = 0) -> None:
        async def execute(costs_ms: list[int]) -> Sequence[object]:
            await asyncio.sleep((round_trip_ms + sum(costs_ms)) / 1000)
            return costs_ms

        super().__init__()
        self._row_ms = row_ms
        self._batcher = Batcher("test", execute, connections=1, timeout_ms=5_000)

    async def load(self, key: ActorKey, fence: int) -> Stored:
        await self._batcher.submit(0)
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        await self._batcher.submit(self._row_ms)
        return await super().commit(commit)


class Worker(Actor):
    count = persistent(int)

    @method
    async def read(self) -> int:
        return self.count

    @method
    async def write(self) -> None:
        self.count += 1

    @method
    async def write_later(self, seconds: float = 0.1) -> None:
        await asyncio.sleep(seconds)
        self.count += 1

    @method
    async def poll(self, seconds: float, writes: bool = False) -> None:
        await asyncio.sleep(seconds)
        self.count += writes

    @method(interleave=True)
    async def write_and_fail(self) -> None:
        self.count += 1
        await asyncio.sleep(0.5)
        raise ValueError

    @method
    async def calculate(self, work_ms: int = WORK_MS, writes: bool = False) -> None:
        compute(work_ms)
        self.count += writes

    @method
    async def calculate_in_steps(self, steps: int) -> None:
        for _ in range(steps):
            compute(WORK_MS)
            await asyncio.sleep(0)

    @method
    async def calculate_later(self) -> None:
        await asyncio.sleep(0.01)
        compute(WORK_MS)

    @method
    async def forward(self) -> None:
        await self.context.actor(Worker, f"inner-{self.context.actor_id}").calculate()


class BatchedWorker(Actor):
    batch_turns = True
    count = persistent(int)

    @method
    async def calculate(self, work_ms: int = WORK_MS, writes: bool = False) -> None:
        compute(work_ms)
        self.count += writes


def create_cluster() -> ActorTestCluster:
    return ActorTestCluster([Worker, BatchedWorker], hosts=1, store=SerialStore())


@pytest.mark.parametrize(
    ("name", "actors", "factor", "timeout_ms", "local"),
    [
        ("write", 1, 2, 10_000, True),
        ("write", 20, 3, 60_000, False),
        ("write", 1000, 5, 1_000, True),
        ("write_later", 100, 2, 2_000, True),
        ("read", 1000, 2, 2_000, True),
        ("calculate", 100, 3, 10_000, False),
        ("calculate_later", 100, 2, 2_000, True),
        ("forward", 100, 2, 2_000, True),
    ],
)
async def test_overload_is_shed(name: str, actors: int, factor: int, timeout_ms: int, local: bool) -> None:
    async with create_cluster() as cluster:
        host, numbers = cluster.hosts["host-1"], itertools.cycle(range(actors))
        client, prefix = host.client if local else cluster.client, "cold" if name == "read" else ""

        def call() -> Awaitable[object]:
            return getattr(client.actor(Worker, f"{prefix}{next(numbers)}", timeout_ms=timeout_ms), name)()  # type: ignore[no-any-return]

        load, _, after = phases = Phase(factor * CAPACITY, 20), Phase(CAPACITY / 3, 5), Phase(CAPACITY / 3, 2)
        await offer_load([call], *phases)
        assert load.goodput >= 0.8 * CAPACITY, "goodput collapsed"
        assert load.unknown_share < 0.01
        assert after.rejected + after.unknown == 0
        assert compute_p99(after.latencies_s) < 1, "a backlog remains"
        assert "lease" not in host.runtime.stats.deactivations
        runs = sum(host.runtime.stats.types["Worker"].methods[name].runs.counts)
        assert runs <= sum(len(each.latencies_s) + each.unknown for each in phases), "a rejected call ran"
        shed = next(each for each in host.metrics.collect() if each.name == "callboard_host_shed_calls")
        assert sum(each.value for each in shed.samples) == pytest.approx(sum(each.rejected for each in phases), rel=0.1)


@pytest.mark.parametrize(
    ("work_ms", "actors", "variant"),
    [
        (10, 20, "remote"),
        (50, 20, "remote"),
        (100, 20, "remote"),
        (300, 20, "remote"),
        (400, 1, "remote"),
        (300, 20, "local"),
        (100, 20, "writes"),
        (100, 5, "batched"),
        (300, 5, "mixed timeouts"),
    ],
)
async def test_a_cold_host_rejects_calls_in_time_between_long_turns(work_ms: int, actors: int, variant: str) -> None:
    kind: type[Worker | BatchedWorker] = BatchedWorker if variant == "batched" else Worker
    async with ActorTestCluster([kind]) as cluster:
        host = cluster.hosts["host-1"]
        client = host.client if variant == "local" else cluster.client
        calls = [
            partial(client.actor(kind, str(number), timeout_ms=timeout_ms).calculate, work_ms, variant == "writes")
            for number in range(actors)
            for timeout_ms in ((500, 3_000) if variant == "mixed timeouts" else (1_000,))
        ]
        load = Phase(10_000 / work_ms, max(0.2, work_ms / 200))
        await offer_load(calls, load)
        assert load.unknown == 0
        assert len(load.latencies_s) * work_ms >= 1_000 * load.seconds, "goodput collapsed"
        assert sum(host.runtime.stats.types[kind.__name__].methods["calculate"].runs.counts) == len(load.latencies_s)


async def test_a_call_that_waited_in_its_socket_behind_a_long_turn_is_shed() -> None:
    async with ActorTestCluster([Worker], latency_ms=(20, 20)) as cluster:
        actor = cluster.client.actor(Worker, "a")
        await actor.calculate(400)
        running = asyncio.ensure_future(actor.calculate(400))
        await asyncio.sleep(0.01)
        with pytest.raises(BusyError):
            await cluster.client.actor(Worker, "b", timeout_ms=750).calculate(400)
        await running


async def test_one_long_turn_does_not_shed_a_burst() -> None:
    async with create_cluster() as cluster:
        actor = cluster.client.actor(Worker, "a", timeout_ms=1_000)
        await asyncio.gather(actor.calculate(700), *(actor.calculate(1) for _ in range(50)))


async def test_long_turns_do_not_lock_out_a_caller_with_a_short_timeout() -> None:
    async with ActorTestCluster([Worker], latency_ms=(20, 20)) as cluster:
        for _ in range(3):
            await cluster.client.actor(Worker, "a").calculate(400)
        await cluster.client.actor(Worker, "a", timeout_ms=200).calculate(1)


async def test_a_turn_that_computes_in_steps_does_not_starve_long_turns() -> None:
    async with create_cluster() as cluster:
        client = cluster.hosts["host-1"].client
        actor = client.actor(Worker, "a", timeout_ms=1_000)
        await actor.calculate()
        running = asyncio.ensure_future(client.actor(Worker, "b").calculate_in_steps(15))
        await asyncio.sleep(0.1)
        await actor.calculate()
        await running


@pytest.mark.slow
async def test_the_bug_turns_queue_in_the_store_is_caught() -> None:
    with inject_bug(BUGS["turns_queue_in_the_store"]), pytest.raises(AssertionError, match="goodput collapsed"):
        await test_overload_is_shed("write", 1000, 2, 1_000, local=True)


async def test_the_bug_overload_counts_as_a_burst_is_caught() -> None:
    with inject_bug(BUGS["overload_counts_as_a_burst"]), pytest.raises(AssertionError, match="a backlog remains"):
        await test_overload_is_shed("write", 1, 2, 60_000, local=True)


@pytest.mark.slow
@pytest.mark.parametrize("actors", [1, 100])
@pytest.mark.parametrize("name", ["write", "calculate"])
async def test_bursts_are_served_as_far_as_their_deadlines_allow(name: str, actors: int) -> None:
    async with create_cluster() as cluster:
        for size in (90, 150, 90):  # 100 calls take the whole timeout
            calls = (getattr(cluster.client.actor(Worker, str(number % actors)), name)() for number in range(size))
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert results.count(None) >= 90
            assert all(each is None or isinstance(each, BusyError) for each in results)


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip_ms", "other_callers"), [(20, 0), (80, 3)])
async def test_a_burst_of_turns_that_wait_before_they_write_is_served(round_trip_ms: int, other_callers: int) -> None:
    async with ActorTestCluster([Worker], hosts=1, store=BatchingStore(round_trip_ms)) as cluster:
        actors = [cluster.client.actor(Worker, str(number)) for number in range(1000)]
        for actor in actors[:3]:
            await actor.write_later(5)
        burst = asyncio.gather(*(actor.write_later(5) for actor in actors), return_exceptions=True)

        async def write_meanwhile(number: int) -> None:
            while not burst.done():
                await cluster.client.actor(Worker, f"other{number}").write()

        await asyncio.gather(*map(write_meanwhile, range(other_callers)))
        assert (await burst).count(None) == len(actors)


async def test_a_slow_store_is_not_flooded_after_lone_commits() -> None:
    async with ActorTestCluster([Worker], hosts=1, store=BatchingStore(1, row_ms=WORK_MS)) as cluster:
        actors = [cluster.client.actor(Worker, str(number), timeout_ms=3_000) for number in range(100)]
        await actors[0].write()
        results = await asyncio.gather(*(actor.write() for actor in actors), return_exceptions=True)
        assert all(each is None or isinstance(each, BusyError) for each in results)


async def test_a_flooded_store_is_not_flooded_again() -> None:
    async with ActorTestCluster([Worker], hosts=1, store=BatchingStore(1, row_ms=WORK_MS)) as cluster:
        for size in (1, 150, 150):
            calls = (cluster.client.actor(Worker, str(number)).write_later(1) for number in range(size))
            results = await asyncio.gather(*calls, return_exceptions=True)
            await cluster.advance(15_000)
        assert results.count(None) >= 20
        assert all(each is None or isinstance(each, BusyError) for each in results)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "seconds"), [(2, 20), (5, 70)])
async def test_overload_by_turns_that_wait_before_they_write_is_shed(factor: int, seconds: int) -> None:
    capacity = 20
    async with ActorTestCluster([Worker], hosts=1, store=BatchingStore(1, row_ms=1000 // capacity)) as cluster:
        client, numbers = cluster.client, itertools.count()
        onset, recovery, load = (Phase(factor * capacity, each) for each in (10, 10, seconds))
        await offer_load([lambda: client.actor(Worker, str(next(numbers))).write_later(5)], onset, recovery, load)
        assert len(load.latencies_s) >= 0.8 * capacity * seconds, "goodput collapsed"
        assert recovery.unknown + load.unknown == 0
        assert len(onset.latencies_s) >= 4 * capacity


async def test_a_read_does_not_overtake_a_throttled_write() -> None:
    async with create_cluster() as cluster:
        actor = cluster.client.actor(Worker, "a")
        await actor.write()
        await actor.read()
        backlog = asyncio.gather(*(cluster.client.actor(Worker, str(number)).write() for number in range(30)))
        _, count = await asyncio.gather(actor.write(), cluster.client.actor(Worker, "a", timeout_ms=8_000).read())
        assert count == 2
        await backlog


@pytest.mark.parametrize(("arrivals", "overloaded"), [((150, 150, 20, 280), True), ((150, 150, 20, 80), False)])
async def test_uneven_arrivals_count_by_their_average(arrivals: tuple[int, ...], overloaded: bool) -> None:
    meter, verdicts = OverloadMeter(), []
    for window, count in enumerate(arrivals * 10):
        for _ in range(count):
            meter.record_arrival(500 * window)
        meter.started += 100
        verdicts.append(meter.is_overloaded(10_000))
    assert any(verdicts) == all(verdicts[-8:]) == overloaded


@pytest.mark.slow
@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("expire", [False, True])
async def test_shed_calls_are_freed_without_garbage_collection(expire: bool, local: bool) -> None:
    def count_errors() -> int:
        return sum(type(each) in (BusyError, NotServedError) for each in gc.get_objects())

    async with create_cluster() as cluster:
        client = cluster.hosts["host-1"].client if local else cluster.client
        blocker = asyncio.ensure_future(client.actor(Worker, "busy").poll(3))
        ids = ["busy"] if expire else map(str, range(20))
        calls = [client.actor(Worker, each, timeout_ms=1_000).calculate for each in ids]
        gc.disable()
        try:
            before, load = count_errors(), Phase(10 * CAPACITY, 1)
            await offer_load(calls, load)
            await blocker  # by then the cancelled timers, which also refer to the calls, are gone
            assert count_errors() - before < load.rejected / 10
        finally:
            gc.enable()


async def test_a_fixed_number_of_callers_is_not_shed() -> None:
    async with create_cluster() as cluster:

        async def call_repeatedly() -> None:
            for _ in range(5):
                await cluster.client.actor(Worker, "a").write()

        await asyncio.gather(*(call_repeatedly() for _ in range(50)))


@pytest.mark.parametrize("kind", [Worker, BatchedWorker])
async def test_a_backlog_of_computation_does_not_delay_timers(kind: type[Worker | BatchedWorker]) -> None:
    async with create_cluster() as cluster:
        calls = asyncio.gather(*(cluster.client.actor(kind, str(number % 20)).calculate() for number in range(80)))
        now = asyncio.get_running_loop().time
        while not calls.done():
            began_s = now()
            await asyncio.sleep(0.01)
            assert now() - began_s < 5 * WORK_MS / 1000
        await calls


async def test_a_backlog_of_writes_delays_neither_reads_nor_urgent_writes() -> None:
    async with create_cluster() as cluster:
        other = cluster.client.actor(Worker, "other", timeout_ms=1_000)
        await other.read()
        await other.write()
        backlog = asyncio.gather(*(cluster.client.actor(Worker, str(number)).write() for number in range(80)))
        await cluster.advance(1_000)
        assert await cluster.client.actor(Worker, "other", timeout_ms=50).read() == 1
        await other.write()
        await backlog


@pytest.mark.parametrize(("prefix", "seconds"), [("locked", 0.0), ("sleeping", 60.0)])
async def test_stuck_turns_do_not_keep_others_from_the_store(prefix: str, seconds: float) -> None:
    async with create_cluster() as cluster:
        actors = [cluster.client.actor(Worker, f"{prefix}{number}") for number in range(70)]
        stuck = asyncio.gather(*(actor.write_later(seconds) for actor in actors), return_exceptions=True)
        await cluster.advance(100)
        for _ in range(5):
            await cluster.client.actor(Worker, "other", timeout_ms=1_000).write()
        await stuck


async def test_one_locked_row_does_not_shed_a_later_burst() -> None:
    class FastStore(MemoryStore):
        async def commit(self, commit: Commit) -> int:
            await asyncio.sleep(4 if commit.key.actor_id == "locked" else 0.002)
            return await super().commit(commit)

    async with ActorTestCluster([Worker], store=FastStore()) as cluster:
        for name in ("a", "locked"):
            await cluster.client.actor(Worker, name).write()
        await asyncio.gather(*(cluster.client.actor(Worker, str(number)).write_later(5) for number in range(100)))


async def test_a_throttled_call_does_not_keep_a_failed_turn_from_rolling_back() -> None:
    async with create_cluster() as cluster:
        actor = cluster.client.actor(Worker, "a")
        await actor.write()
        failing = asyncio.ensure_future(actor.write_and_fail())
        backlog = asyncio.gather(*(cluster.client.actor(Worker, str(number)).write() for number in range(30)))
        await cluster.advance(100)
        throttled = asyncio.ensure_future(actor.write())
        with pytest.raises(CallError, match="ValueError"):
            await failing
        throttled.cancel()
        await backlog
        assert await actor.read() == 1


async def test_an_idle_host_sheds_nothing_after_a_slow_activation(monkeypatch: pytest.MonkeyPatch) -> None:
    async def on_activate(self: Worker) -> None:
        await asyncio.sleep(2)
        compute(WORK_MS)

    monkeypatch.setattr(Worker, "on_activate", on_activate)
    async with create_cluster() as cluster:
        for number in range(5):
            await cluster.client.actor(Worker, str(number)).poll(7)


async def test_slow_turns_do_not_lock_out_a_distant_caller() -> None:
    async with ActorTestCluster([Worker], latency_ms=(60, 60)) as cluster:
        for _ in range(3):
            await cluster.client.actor(Worker, "a").poll(1)
        for _ in range(3):
            await cluster.client.actor(Worker, "a", timeout_ms=1_000).poll(0)


async def test_a_method_that_rarely_writes_is_not_limited_by_the_store() -> None:
    async with create_cluster() as cluster:
        actors = [cluster.client.actor(Worker, str(number)) for number in range(300)]
        await actors[0].poll(0, writes=True)
        await asyncio.gather(*(actor.poll(0.5) for actor in actors))
        results = await asyncio.gather(*(actor.poll(0, writes=True) for actor in actors), return_exceptions=True)
        assert all(each is None or isinstance(each, BusyError) for each in results)


async def test_throttled_calls_follow_their_actors_or_are_cancelled() -> None:
    async with create_cluster() as cluster:
        await cluster.client.actor(Worker, "first").write()
        actors = [cluster.client.actor(Worker, str(number)) for number in range(50)]
        calls = [asyncio.ensure_future(actor.write()) for actor in actors]
        await cluster.advance(200)
        calls.pop().cancel()
        await cluster.add_host()
        await asyncio.gather(*calls)
        assert [await actor.read() for actor in actors] == [1] * 49 + [0]


async def test_calls_that_expire_in_the_stream_do_not_run() -> None:
    async with create_cluster() as cluster:
        actor = cluster.client.actor(Worker, "a", timeout_ms=200)
        await actor.read()
        cluster.processes["host-1"].freeze()
        calls = []
        for _ in range(20):
            calls.append(asyncio.ensure_future(actor.write()))
            await cluster.advance(1)
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert sum(isinstance(each, CallError) and not each.definite for each in errors) == MESSAGES_AHEAD
        cluster.processes["host-1"].thaw()
        await cluster.advance(1_000)
        assert await actor.read() == 0


async def test_a_local_caller_that_retries_immediately_does_not_block_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Worker, "mailbox_max", 0)
    async with create_cluster() as cluster:
        actor = cluster.hosts["host-1"].client.actor(Worker, "a")
        running = asyncio.ensure_future(actor.write())
        await cluster.advance(1)
        other_task = asyncio.ensure_future(asyncio.sleep(0))
        for _ in range(5):
            with suppress(BusyError):
                await actor.read()
        assert other_task.done()
        await running


async def test_retries_stay_within_their_budget_and_still_succeed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "RETRIES_PER_S", 5)
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        await cluster.kill("host-1")
        await asyncio.gather(*(cluster.client.actor(Worker, str(number)).read() for number in range(50)))
        assert 0 < cluster.client.stats.retried <= 50 + 5 * 10
