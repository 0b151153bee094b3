"""Tests `owned` functions on virtual time: placement, handoff, failures and validation."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest

from callboard.host import (
    Actor,
    ActorKey,
    CallError,
    Commit,
    Host,
    MemoryStore,
    OwnedKey,
    Policy,
    RuntimeLimits,
    StaleFenceError,
    Stored,
    method,
    owned,
)
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import current_process
from tests.support.owned_work import KEYS, Work, now_s


@pytest.mark.slow
async def test_owned_functions_restart_after_crash_and_old_owner_is_fenced() -> None:
    work = Work()
    function = owned("Work", keys=KEYS)(work.run)
    async with ActorTestCluster([function], hosts=3) as cluster:
        await cluster.until(lambda: work.holds(KEYS))
        await cluster.advance(20_000)
        former = next(key for key in work.keys if key.held)
        await cluster.kill(cluster.owner(function, former.name))
        await cluster.advance(10_000)
        assert work.holds(KEYS)
        with pytest.raises(StaleFenceError):
            await cluster.store.load(ActorKey("default", "Work", former.name), former.fence)
        samples = [each for host in cluster.hosts.values() for kind in host.metrics.collect() for each in kind.samples]
        running = {"actor_type": "Work", "state": "running"}
        assert sum(each.value for each in samples if each.labels == running) == len(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("grace_ms", [0, 4_000])
async def test_move_waits_for_grace_period_and_cleanup(grace_ms: int) -> None:
    """An `@owned` function must start on its new host right after its grace period and cleanup end on the old host."""
    # Repeated moves do not count as crashes, so the next owner starts without a backoff.
    work = Work(cleanup_s=3)
    function = owned("Work", keys=["only"], grace_ms=grace_ms)(work.run)
    async with ActorTestCluster([function]) as cluster:
        for _ in range(5):
            owner = cluster.owner(function, "only")
            await cluster.add_host()
            await cluster.stop(owner)
            await cluster.until(lambda: work.holds(["only"]))
        assert len(work.ends) == 5
        for (start, following), end in zip(pairwise(work.starts), work.ends, strict=True):
            assert start + grace_ms / 1000 + 3 <= end <= following < end + 1.5


@pytest.mark.slow
async def test_returning_early_ends_grace_period() -> None:
    starts = []

    @owned("Work", keys=["only"], grace_ms=60_000)
    async def function(key: OwnedKey) -> None:
        starts.append(now_s())
        await key.wait_until_leaving()

    async with ActorTestCluster([function], hosts=2) as cluster:
        await cluster.advance(1_000)
        before = len(starts)
        await cluster.move(function, "only")
        await cluster.advance(2_000)
        assert len(starts) == before + 1


@pytest.mark.slow
async def test_lease_loss_cancels_function_without_grace_period_or_backoff() -> None:
    work = Work()
    async with ActorTestCluster([owned("Work", keys=["only"], grace_ms=60_000)(work.run)]) as cluster:
        for losses in range(1, 5):
            await cluster.advance(1_500)
            assert work.holds(["only"])
            await cluster.isolate("host-1")
            await cluster.advance(6_000)
            assert len(work.ends) == losses
            await cluster.rejoin("host-1")


class SlowStore(MemoryStore):
    """Delays each load by `delay_s`, and counts those that are waiting."""

    delay_s = 0.0
    waiting = 0

    async def load(self, key: ActorKey, fence: int) -> Stored:
        self.waiting += 1
        try:
            await asyncio.sleep(self.delay_s)
        finally:
            self.waiting -= 1
        return await super().load(key, fence)


@pytest.mark.slow
async def test_slow_store_causes_no_crash_backoff() -> None:
    work, store = Work(), SlowStore()
    store.delay_s = 3
    async with ActorTestCluster([owned("Work", keys=["only"])(work.run)], store=store) as cluster:
        for _ in range(5):
            await cluster.advance(5_000)
            assert work.holds(["only"])
            await cluster.isolate("host-1")
            await cluster.advance(10_000)
            await cluster.rejoin("host-1")


@pytest.mark.slow
async def test_hanging_write_that_records_clean_stop_times_out() -> None:
    work, store = Work(), SlowStore()
    function = owned("Work", keys=["only"], grace_ms=0)(work.run)
    async with ActorTestCluster([function], hosts=2, store=store) as cluster:
        await cluster.advance(5_000)
        store.delay_s = 3_600
        moving = asyncio.ensure_future(cluster.move(function, "only"))
        await cluster.until(lambda: store.waiting == 1)
        store.delay_s = 0
        await moving
        await cluster.advance(25_000)
        assert work.starts[-1] - work.ends[-1] == pytest.approx(1, abs=0.5)
        assert store.waiting == 1
        await cluster.advance(10_000)
        assert store.waiting == 0


async def test_late_record_of_clean_stop_does_not_mark_next_run_as_stopped() -> None:
    work, store, delays_s = Work(), SlowStore(), [5]

    @owned("Work", keys=["only"])
    async def returns_once(key: OwnedKey) -> None:
        if delays_s:
            store.delay_s = delays_s.pop()
        else:
            await work.run(key)

    async with ActorTestCluster([returns_once], store=store) as cluster:
        await cluster.until(lambda: not delays_s and store.waiting == 1)
        store.delay_s = 0
        await cluster.advance(7_000)
        assert work.holds(["only"])
        assert (await store.load(ActorKey("default", "Work", "only"), 0)).value is not None


async def test_a_paused_owner_cleans_up_and_survives() -> None:
    work = Work(cleanup_s=1)
    async with ActorTestCluster([owned("Work", keys=["only"])(work.run)]) as cluster:
        await cluster.advance(1_000)
        cluster.processes["host-1"].freeze()
        await cluster.advance(20_000)
        assert work.holds([])
        cluster.processes["host-1"].thaw()
        await cluster.until(lambda: work.holds(["only"]))
        assert work.ends[0] <= work.starts[1]


@pytest.mark.slow
@pytest.mark.parametrize(("how", "grace_ms"), [("move", 0), ("stop", 0), ("stop", 60_000)])
async def test_host_exits_if_function_ignores_cancellation(
    how: str, grace_ms: int, caplog: pytest.LogCaptureFixture
) -> None:
    """If an `@owned` function ignores cancellation, its process must exit before another host starts the same key."""
    hosts_at_start = []

    @owned("Work", keys=["only"], grace_ms=grace_ms)
    async def function(key: OwnedKey) -> None:
        hosts_at_start.append(set(cluster.hosts))
        await key.wait_until_leaving()
        while owner:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    cluster, owner = ActorTestCluster([function], hosts=2), ""
    async with cluster:
        await cluster.advance(1_000)
        owner = cluster.owner(function, "only")
        hosts_at_start.clear()
        await (cluster.move(function, "only") if how == "move" else cluster.stop(owner))
        await cluster.until(lambda: bool(hosts_at_start))
        assert owner not in hosts_at_start[0]
        assert "exiting without releasing its key: key='Work/only'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError, None])
async def test_a_function_that_ends_restarts_with_backoff(error: type[BaseException] | None) -> None:
    starts = []

    @owned("Work", keys=["only"])
    async def function(key: OwnedKey) -> None:
        starts.append(now_s())
        if error:
            raise error

    async with ActorTestCluster([function]) as cluster:
        await cluster.until(lambda: len(starts) == 8)
    assert [round(later - earlier) for earlier, later in pairwise(starts)] == [1, 2, 4, 8, 16, 32, 60]


async def test_the_activation_limit_does_not_shorten_a_backoff() -> None:
    starts = []

    @owned("Work", keys=["only"])
    async def function(key: OwnedKey) -> None:
        starts.append(now_s())

    class Page(Actor):
        @method
        async def read(self) -> None: ...

    async with ActorTestCluster([function, Page], limits=RuntimeLimits(activations_max=3)) as cluster:
        for number in range(40):
            await cluster.client.actor(Page, str(number)).read()
            await cluster.advance(100)
    assert [round(later - earlier) for earlier, later in pairwise(starts)] == [1, 2]


@pytest.mark.slow
async def test_running_keys_track_key_query_and_survive_query_failures(caplog: pytest.LogCaptureFixture) -> None:
    work = Work()
    listed: Any = ["a", "", 7, ["x"], "b"]

    async def query() -> Any:
        return listed

    async with ActorTestCluster([owned("Work", keys=query)(work.run)]) as cluster:
        await cluster.advance(20_000)
        assert work.holds(["a", "b"])
        assert caplog.text.count("skipping invalid keys") == 1
        listed = KEYS
        await cluster.until(lambda: work.holds(KEYS))
        listed = "not a list"
        joining = asyncio.ensure_future(cluster.add_host())
        await cluster.advance(30_000)
        assert work.holds(KEYS)
        assert caplog.text.count("key query failed") == 2
        listed = []
        await joining
        await cluster.until(lambda: not any(cluster.activations().values()))


@pytest.mark.slow
async def test_crashing_key_backs_off_while_others_recover() -> None:
    work, kills = Work(), []

    @owned("Work", keys=[*KEYS, "poison"])
    async def function(key: OwnedKey) -> None:
        if key.name == "poison" and (process := current_process()):
            await asyncio.sleep(3)
            kills.append(now_s())
            process.kill()
            await asyncio.sleep(0)
        await work.run(key)

    async with ActorTestCluster([function], hosts=6) as cluster:
        await cluster.advance(400_000)
        assert len(kills) in {4, 5}  # from the third crash on, the key waits between 150 and 300 s

        def list_problems() -> list[str]:
            return [each for host in cluster.hosts.values() for each in host._report_load().problems]

        # The backoff is random, so the key may be running, or may just have crashed.
        await cluster.until(lambda: work.holds(KEYS) and len(list_problems()) == 1)
        assert "Work/poison" in list_problems()[0]


async def test_stopping_host_starts_no_turns_during_cleanup() -> None:
    work, turns = Work(cleanup_s=2), []

    class Worker(Actor):
        @method
        async def run(self) -> None:
            turns.append(now_s())
            await asyncio.sleep(0.5)

    async with ActorTestCluster([Worker, owned("Work", keys=["only"])(work.run)]) as cluster:
        await cluster.until(lambda: work.holds(["only"]))
        calls = asyncio.gather(*(cluster.client.actor(Worker, "a").run() for _ in range(3)), return_exceptions=True)
        await cluster.until(lambda: bool(turns))
        await cluster.processes["host-1"].start(cluster.hosts["host-1"].kill())
        assert len(turns) == len(work.ends) == 1
        assert all(isinstance(each, CallError) for each in await calls)


@pytest.mark.slow
async def test_owned_function_starts_are_rate_limited() -> None:
    work = Work()
    async with ActorTestCluster([owned("Work", keys=map(str, range(200)))(work.run)]) as cluster:
        await cluster.until(lambda: len(work.starts) == 200)
    assert max(Counter(work.starts).values()) <= 50


@pytest.mark.slow
async def test_actor_state_with_same_name_is_not_overwritten(caplog: pytest.LogCaptureFixture) -> None:
    work, store, key = Work(), MemoryStore(), ActorKey("default", "Work", "only")
    await store.commit(Commit(key, b"state", expected_version=0, fence=0))
    async with ActorTestCluster([owned("Work", keys=["only"])(work.run)], store=store) as cluster:
        await cluster.advance(20_000)
    assert not work.starts
    assert (await store.load(key, 1 << 30)).value == b"state"
    assert "give @owned another name" in caplog.text


def test_invalid_declarations_and_hosts_are_rejected() -> None:
    with pytest.raises(TypeError, match="keys: expected a list of strings, got 'one'"):
        owned("Work", keys="one")
    with pytest.raises(TypeError, match="grace_ms: -1"):
        owned("Work", keys=[], grace_ms=-1)
    with pytest.raises(TypeError, match="needs an async function"):
        owned("Work", keys=[])(lambda _: asyncio.sleep(0))
    actors = [owned("Work", keys=[])(Work().run)]
    with pytest.raises(ValueError, match="needs a state store"):
        Host(listen="127.0.0.1:0", actors=actors)
    with pytest.raises(ValueError, match="needs 'exclusive', not 'eventual'"):
        Host(listen="127.0.0.1:0", actors=actors, store=MemoryStore(), policy=Policy.EVENTUAL)


@pytest.mark.parametrize("arguments", [(), ("key",)])
async def test_a_direct_call_explains_how_to_run_the_function(arguments: tuple[str, ...]) -> None:
    function: Any = owned("Work", keys=[])(Work().run)
    with pytest.raises(TypeError, match=r"@owned\('Work'\) cannot be called directly: pass it in the `actors`"):
        await function(*arguments)
