"""Tests deactivation in slices (small batches), eviction at the activation limit, and an idle actor's size."""

import asyncio
import gc
import logging
import tracemalloc
import weakref
from typing import ClassVar

import pytest

from callboard.core.hosts.host_events import Evicted
from callboard.host import Actor, BusyError, DeactivationReason, RuntimeLimits, method, persistent
from callboard.host.runtime.activations import sweeper
from callboard.host.runtime.turns import executor
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance, settle
from tests.support.single_host import SETTINGS, SingleHost

pytestmark = pytest.mark.virtual_time

ACTORS, SLICE = 120, 4


class Counter(Actor):
    idle_timeout_ms = 5000
    count = persistent(int)

    @method
    async def add(self, hold_ms: int = 0) -> int:
        await asyncio.sleep(hold_ms / 1000)
        self.count += 1
        return self.count

    @method
    async def wait_in_background(self, delay_ms: int) -> None:
        async def wait() -> None:
            await asyncio.sleep(delay_ms / 1000)

        self.context.start_task(wait())


class Hooked(Counter):
    hook_ms: ClassVar[int] = 0
    ended: ClassVar[list[str]] = []

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        await asyncio.sleep(self.hook_ms / 1000)
        self.ended.append(self.context.actor_id)


@pytest.fixture(autouse=True)
def small_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    Hooked.ended.clear()
    monkeypatch.setattr(executor, "SLICE_STEPS", SLICE)
    for name in ("SLICE_STEPS", "SLICE_TURNS", "TURNS_MAX"):
        monkeypatch.setattr(sweeper, name, SLICE)


async def fill(kind: type[Counter], actors: int = ACTORS) -> SingleHost:
    host = SingleHost(kind, limits=RuntimeLimits(activations_max=actors))
    host.give()
    for number in range(actors):
        await host.actor(kind, str(number)).add()
    return host


def list_active(host: SingleHost) -> list[str]:
    return sorted(each.key.actor_id for each in host._runtime.table)


@pytest.mark.parametrize("kind", [Counter, Hooked])
@pytest.mark.parametrize("cause", ["moved", "lease", "idle", "leaving"])
async def test_mass_deactivation_yields_to_event_loop(
    kind: type[Counter], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await fill(kind)
    remove, bursts = host._runtime.table.remove, [0]

    def count_removal(activation: object) -> None:
        if not bursts[-1]:
            asyncio.get_running_loop().call_soon(bursts.append, 0)
        bursts[-1] += 1
        remove(activation)  # type: ignore[arg-type]

    monkeypatch.setattr(host._runtime.table, "remove", count_removal)
    host.replies = cause != "lease"
    if cause == "moved":
        host.take_away()
    elif cause == "leaving":
        await host.kill()
    await advance(7000)
    assert host._runtime.stats.deactivations == {cause: ACTORS}
    assert max(bursts) <= SLICE
    assert len(Hooked.ended) == (ACTORS if kind is Hooked and cause in {"moved", "idle"} else 0)


async def test_slow_mass_deactivation_skips_no_hook(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "PAUSE_MS", SETTINGS.leave_ms)
    monkeypatch.setattr(Hooked, "hook_ms", 100)
    host = await fill(Hooked)
    host.take_away()
    await advance(ACTORS // SLICE * SETTINGS.leave_ms + 500)
    assert len(Hooked.ended) == ACTORS, host._runtime.stats.deactivations
    assert not host.holds()


@pytest.mark.slow
async def test_slow_handoff_with_progress_does_not_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "PAUSE_MS", 2000)
    monkeypatch.setattr(Hooked, "idle_timeout_ms", 600_000)
    async with ActorTestCluster([Hooked]) as cluster:
        for number in range(ACTORS):
            await cluster.client.actor(Hooked, str(number)).add()
        await cluster.add_host()
        moved = [str(each) for each in range(ACTORS) if cluster.owner(Hooked, str(each)) != "host-1"]
        assert sorted(Hooked.ended, key=int) == moved
        assert cluster.activations()["host-1"] == ACTORS - len(moved)
        monkeypatch.setattr(sweeper, "PAUSE_MS", 0)


async def test_lease_loss_stops_actors_before_deactivation() -> None:
    host = await fill(Counter)
    last = list(host._runtime.table)[-1]
    await host.actor(Counter, last.key.actor_id).wait_in_background(10_000)
    (task,) = last.tasks
    host.dispatch(Evicted("test"))
    assert task.cancelling()
    assert list_active(host)
    assert not any(host._runtime.table.get("Counter", name) for name in list_active(host))


@pytest.mark.parametrize("kind", [Counter, Hooked])
async def test_a_full_host_evicts_the_least_recently_used_actor(kind: type[Counter]) -> None:
    host = await fill(kind, 3)
    for name in "03":
        await host.actor(kind, name).add()
    await settle()
    assert list_active(host) == ["0", "2", "3"]
    assert Hooked.ended == (["1"] if kind is Hooked else [])
    assert await host.actor(kind, "1").add() == 2


async def test_eviction_skips_busy_actors() -> None:
    """An actor with a running turn or task stays active."""
    host = await fill(Counter, 2)
    turn = await host.begin(host.actor(Counter, "0").add(3000))
    await host.actor(Counter, "1").wait_in_background(1000)
    with pytest.raises(BusyError, match="2 activations, the most allowed"):
        await host.actor(Counter, "2", timeout_ms=500).add()
    await advance(1500)
    await host.actor(Counter, "2").add(1)
    assert list_active(host) == ["0", "2"]
    assert [await host.actor(Counter, "1").add(), await turn] == [2, 2]


@pytest.mark.slow
async def test_idle_timeout_warns_once_a_minute_per_type_about_running_tasks(caplog: pytest.LogCaptureFixture) -> None:
    host = SingleHost(Counter, Hooked)
    host.give()
    for _ in range(2):
        caplog.clear()
        for kind in (Counter, Hooked):
            await host.actor(kind, "finished").wait_in_background(1)
            await host.actor(kind, "first").wait_in_background(600_000)
            await host.actor(kind, "second").wait_in_background(600_000)
        await advance(90_000)
        assert list_active(host) == []
        assert caplog.messages == [
            f"the idle timeout cancels a running background task: task='default/{name}/first.task wait'"
            for name in ("Counter", "Hooked")
        ]


@pytest.mark.parametrize("step", ["stop", "add a host"])
async def test_deploy_logs_one_line_about_running_tasks(step: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "callboard.host")
    async with ActorTestCluster([Counter], slot_bits=4) as cluster:
        for number in range(20):
            await cluster.client.actor(Counter, str(number)).wait_in_background(600_000)
        if step == "stop":
            await cluster.stop("host-1")
        else:
            await cluster.add_host()
        await cluster.advance(1000)
        (record,) = (record for record in caplog.records if "background task" in record.message)
    assert record.levelno == logging.INFO
    assert ".task wait" in record.message


async def test_slow_eviction_hooks_keep_activations_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Hooked, "hook_ms", 60_000)
    host = await fill(Hooked, 1)
    await host.actor(Hooked, "1").add()
    with pytest.raises(BusyError):
        await host.actor(Hooked, "2").add()


@pytest.mark.parametrize("kind", [Counter, Hooked])
async def test_deactivated_actors_are_freed_without_gc(kind: type[Counter]) -> None:
    gc.disable()
    try:
        host = await fill(kind, 10)
        activations = weakref.WeakSet(host._runtime.table)
        host.take_away()
        await advance(1000)
        assert not activations
    finally:
        gc.enable()


@pytest.mark.slow
async def test_an_idle_actor_takes_about_3_kb() -> None:
    host = SingleHost(Counter)
    host.give()
    await host.actor(Counter).add()
    tracemalloc.start()
    try:
        for number in range(300):
            await host.actor(Counter, str(number), timeout_ms=100).add()
        await advance(200)  # cancelled timers refer to their turns
        gc.collect()
        used = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(False, "*/stores/*")])
    finally:
        tracemalloc.stop()
    assert sum(each.size for each in used.traces) / 300 <= 3300, used.statistics("lineno")[:10]
