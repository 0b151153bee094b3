"""What follows the interruption of a turn, on virtual time. `load/test_interrupts.py` tests the signal itself."""

import asyncio
import inspect
import logging
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from datetime import timedelta

import pytest

from callboard.cli.doctor.namespace_rules import check_reported_problems
from callboard.cli.doctor.reports import DiagnosticReport, HostReport
from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    BusyError,
    CallError,
    OutcomeUnknownError,
    TurnBlockedError,
    method,
    persistent,
)
from callboard.host.runtime.load.interrupts import is_in_actor_code
from callboard.host.runtime.load.running_step import find_step
from callboard.host.runtime.turns import pauses
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute

pytestmark = pytest.mark.virtual_time

BLOCKING: set[str] = set()
"""The places that block."""
BLOCKS = Counter[str]()


@pytest.fixture(autouse=True)
def reset() -> Iterator[None]:
    yield
    BLOCKING.clear()
    BLOCKS.clear()


def block(place: str) -> None:
    """If this place blocks, let time pass, and then do what the signal handler does."""
    if place in BLOCKING:
        compute(3_500)
        frame = inspect.currentframe()
        assert frame is not None
        step = find_step(frame)
        assert step is not None
        assert is_in_actor_code(frame)
        BLOCKS[place] += 1
        raise step.interrupt(frame)


async def block_in_task(place: str) -> None:
    await asyncio.sleep(0.1)
    block(place)


async def exit_in_task(place: str) -> None:
    try:
        block(place)
    except KeyboardInterrupt:  # as click does
        sys.exit(1)


async def share_failure(place: str) -> None:
    """Pass the exception to a task that no host watches, as a cache does that lets callers share one computation."""

    async def wait() -> None:
        await outcome

    outcome = asyncio.get_running_loop().create_future()
    stranger = asyncio.Task(wait())
    try:
        block(place)
    except BaseException as error:  # noqa: BLE001
        outcome.set_exception(error)
    await stranger


class Worker(Actor):
    sends_messages = True
    stored = persistent(int)
    calls = 0

    async def on_activate(self) -> None:
        block(f"on_activate {self.context.actor_id}")

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.run("reminder")

    @method
    async def run(self, place: str) -> None:
        self.stored += 1
        self.calls += 1
        if place == "caught":
            with suppress(TurnBlockedError):
                block(place)
        elif place == "gather":
            await asyncio.gather(*(block_in_task(place) for _ in range(20)), return_exceptions=True)
        elif place == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(block_in_task(place))
        elif place == "exit":
            await asyncio.gather(exit_in_task(place))
        elif place == "shared":
            await share_failure(place)
        elif place == "late":
            await block_in_task(place)
        else:
            block(place)

    @method
    async def read(self) -> tuple[int, int]:
        return self.stored, self.calls

    @method
    async def stream(self) -> AsyncIterator[int]:
        yield 1
        block("stream")

    @method(interleave=True)
    async def peek(self) -> None:
        block("peek")

    @method(idempotent=timedelta(hours=1))
    async def once(self, saves: bool = False) -> int:
        self.stored += 1
        if saves:
            await self.context.save_state()
        block("once")
        return self.stored

    @method(idempotent=timedelta(hours=1))
    async def forward(self) -> int:
        return await self.context.actor(Worker, "inner", idempotency_key="inner").once()

    @method
    async def start(self, route: str) -> None:
        if route == "message":
            await self.context.send(Worker, "a").run("message")
        elif route == "reminder":
            await self.context.remind("work", due_ms=0)
        elif route == "timer":
            self.context.start_timer("work", lambda: block("timer"), due_ms=0)
        else:
            self.context.start_task(block_in_task("task"))


class Batched(Worker):
    batch_turns = True

    @method
    async def add(self, place: str) -> None:
        self.stored += 1
        block(place)


class Pipelined(Actor):
    pipeline_turns = True
    stored = persistent(int)

    @method
    async def add(self, place: str) -> None:
        self.stored += 1
        block(place)

    @method
    async def read(self) -> tuple[int, int]:
        return self.stored, 0


async def fail_by_blocking(worker: Worker, place: str = "plain") -> ActorFailedError:
    BLOCKING.add(place)
    with pytest.raises(ActorFailedError, match="TurnBlockedError") as raised:
        await worker.run(place)
    return raised.value


def read_metric(cluster: ActorTestCluster, name: str, **labels: str) -> float:
    samples = [each for metric in cluster.hosts["host-1"].metrics.collect() for each in metric.samples]
    return sum(each.value for each in samples if (each.name, each.labels) == (name, {"actor_type": "Worker", **labels}))


@pytest.mark.parametrize("place", ["plain", "caught", "gather", "group", "exit", "shared"])
async def test_interrupted_turn_fails_alone(place: str, caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Worker]) as cluster:
        worker, other = cluster.client.actor(Worker, "a"), cluster.client.actor(Worker, "b")
        await worker.run("harmless")
        await other.run("harmless")
        error = await fail_by_blocking(worker, place)
        assert type(error) is ActorFailedError
        assert type(error.__cause__) is TurnBlockedError
        assert "Worker/a.run blocked" in error.text
        assert "asyncio.to_thread" in error.text
        assert (await worker.read(), await other.read()) == ((1, 0), (1, 1))
    assert {place: 1} == BLOCKS
    [logged] = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert "Worker/a.run" in logged
    assert ", in block" in logged


async def test_stream_and_interleaving_method_are_interrupted() -> None:
    BLOCKING.update(("stream", "peek"))
    async with ActorTestCluster([Worker]) as cluster:
        with pytest.raises(ActorFailedError, match="TurnBlockedError"):
            _ = [each async for each in cluster.client.actor(Worker, "a").stream()]
        with pytest.raises(ActorFailedError, match="TurnBlockedError"):
            await cluster.client.actor(Worker, "a").peek()


@pytest.mark.parametrize("kind", [Batched, Pipelined])
async def test_calls_that_share_its_commit_succeed(kind: type[Batched | Pipelined]) -> None:
    BLOCKING.add("bad")
    async with ActorTestCluster([kind]) as cluster:
        actor = cluster.client.actor(kind, "a")
        outcomes = await asyncio.gather(*map(actor.add, ["", "", "", "bad", "", ""]), return_exceptions=True)
        assert [getattr(each, "error_type", each) for each in outcomes] == [*[None] * 3, "TurnBlockedError", None, None]
        assert await actor.read() == (5, 0)


@pytest.mark.parametrize("route", ["timer", "task"])
async def test_timer_or_background_task_ends_only_its_activation(route: str) -> None:
    BLOCKING.add(route)
    async with ActorTestCluster([Worker]) as cluster:
        worker = cluster.client.actor(Worker, "a")
        await worker.run("harmless")
        await worker.start(route)
        await cluster.advance(5_000)
        assert (await worker.read(), BLOCKS) == ((1, 0), {route: 1})


@pytest.mark.parametrize("name", ["once", "forward"])
async def test_key_stays_free(name: str) -> None:
    BLOCKING.add("once")
    async with ActorTestCluster([Worker]) as cluster:
        call = getattr(cluster.client.actor(Worker, "a", idempotency_key="k"), name)
        with pytest.raises(ActorFailedError, match="TurnBlockedError"):
            await call()
        assert BLOCKS == {"once": 1}
        BLOCKING.clear()
        assert await call() == 1


async def test_method_that_has_saved_is_not_run_again() -> None:
    BLOCKING.add("once")
    async with ActorTestCluster([Worker]) as cluster:
        worker = cluster.client.actor(Worker, "a", idempotency_key="k")
        with pytest.raises(CallError):
            await worker.once(saves=True)
        with pytest.raises(OutcomeUnknownError, match="not run again"):
            await worker.once(saves=True)
        assert (await cluster.client.actor(Worker, "a").read(), BLOCKS) == ((1, 0), {"once": 1})


async def test_second_block_pauses_only_that_request() -> None:
    async with ActorTestCluster([Worker]) as cluster:
        worker = cluster.client.actor(Worker, "a")
        for _ in range(2):
            await fail_by_blocking(worker)
        with pytest.raises(BusyError, match="run of Worker/a has blocked the event loop 2 times"):
            await worker.run("plain")
        await worker.run("other arguments")
        BLOCKING.clear()
        await cluster.client.actor(Worker, "b").run("plain")

        assert read_metric(cluster, "callboard_host_interrupted_turns_total", method="run") == 2
        assert read_metric(cluster, "callboard_host_paused_requests", actor_id="a", method="run") == 1
        host = HostReport("default", "host-1", "", is_member=True, health=cluster.hosts["host-1"]._health.report())
        [finding] = check_reported_problems(DiagnosticReport([], hosts=[host]))
        assert "run of Worker/a" in finding.what
        assert "asyncio.to_thread" in finding.remedy


async def find_outcomes(cluster: ActorTestCluster, calls: Iterable[tuple[str, str]]) -> str:
    """Call `run` of each actor with each place. Return x for a block, p for a pause, and a dot for a success."""
    outcomes = ""
    for name, place in calls:
        try:
            await cluster.client.actor(Worker, name).run(place)
        except (ActorFailedError, BusyError) as error:
            outcomes += "p" if isinstance(error, BusyError) else "x"
        else:
            outcomes += "."
    return outcomes


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        pytest.param("a1 b1 c1 d1 e0", "xxxpp", id="every actor"),
        pytest.param("a1 a2 a3 a4 b0", "xxxp.", id="every argument of one actor"),
        pytest.param("a1 a1 a1 b1 b1 c0", "xxpxx.", id="two actors"),
        pytest.param("a1 b1 z0 c1 d1 z0", "xx.xx.", id="some actors among healthy ones"),
        pytest.param("a1 a2 a0 a3 a4 a0", "xx.xx.", id="some arguments among healthy ones"),
    ],
)
async def test_pause_is_only_as_wide_as_the_observed_blocks(calls: str, expected: str) -> None:
    BLOCKING.update("1234")
    async with ActorTestCluster([Worker]) as cluster:
        assert await find_outcomes(cluster, ((each[0], each[1]) for each in calls.split())) == expected
        await cluster.client.actor(Worker, "a").read()


async def test_paused_method_is_tried_by_one_call_and_then_recovers() -> None:
    BLOCKING.add("late")
    async with ActorTestCluster([Worker]) as cluster:

        async def call_together() -> list[str]:
            return sorted(await asyncio.gather(*(find_outcomes(cluster, [(name, "late")]) for name in "vwxyz")))

        for name in "abc":
            await cluster.advance(2_000)
            await find_outcomes(cluster, [(name, "late")])
        assert read_metric(cluster, "callboard_host_paused_requests", actor_id="", method="run") == 1
        assert "run of Worker has blocked the event loop for 3 different actors" in str(
            cluster.hosts["host-1"]._health.report().problems
        )
        await cluster.advance(pauses.PAUSE_MS)
        assert await call_together() == [*"ppppx"]
        BLOCKING.clear()
        await cluster.advance(2 * pauses.PAUSE_MS)
        assert await call_together() == [*".pppp"]
        assert await call_together() == [*"....."]


async def test_actors_that_keep_blocking_cannot_keep_the_others_paused() -> None:
    BLOCKING.add("bad")
    async with ActorTestCluster([Worker]) as cluster:
        await find_outcomes(cluster, ((name, "bad") for name in "abc"))
        await cluster.advance(pauses.PAUSE_MS)
        assert await find_outcomes(cluster, [("a", "bad"), ("z", "good"), ("a", "bad"), ("z", "good")]) == "p.x."


@pytest.mark.slow
@pytest.mark.parametrize("route", ["reminder", "timer", "task"])
async def test_code_without_a_caller_is_paused_in_all_actors(route: str) -> None:
    BLOCKING.add(route)
    async with ActorTestCluster([Worker]) as cluster:
        for name in "abcdef":
            with suppress(BusyError):
                await cluster.client.actor(Worker, name).start(route)
            await cluster.advance(5_000)
        assert {route: 3 + (route == "reminder")} == BLOCKS, "the first reminder is retried before the third is due"
        BLOCKING.clear()
        await cluster.advance(45_000)
        if route == "reminder":
            assert [(await cluster.client.actor(Worker, name).read())[0] for name in "abcdef"] == [1] * 6


async def test_new_key_does_not_evade_the_pause() -> None:
    BLOCKING.add("once")
    async with ActorTestCluster([Worker]) as cluster:
        for expected in (ActorFailedError, ActorFailedError, BusyError):
            with pytest.raises(expected):
                await cluster.client.actor(Worker, "a").once()


@pytest.mark.slow
async def test_pause_doubles_up_to_its_limit_until_a_run_succeeds() -> None:
    async with ActorTestCluster([Worker]) as cluster:
        worker = cluster.client.actor(Worker, "a")
        await fail_by_blocking(worker)
        for pause_s in (30, 60, 120, 240, 480, 900, 900):
            await fail_by_blocking(worker)
            await cluster.advance(1000 * (pause_s - 1))
            with pytest.raises(BusyError):
                await worker.run("plain")
            await cluster.advance(1000)
        BLOCKING.clear()
        await worker.run("plain")
        await fail_by_blocking(worker)
        BLOCKING.clear()
        await worker.run("plain")


@pytest.mark.slow
@pytest.mark.parametrize("route", ["message", "reminder"])
async def test_messages_and_reminders_wait_for_the_pause(route: str) -> None:
    BLOCKING.add(route)
    async with ActorTestCluster([Worker], hosts=3) as cluster:
        await cluster.advance(10_000)
        await cluster.client.actor(Worker, "a" if route == "reminder" else "sender").start(route)
        await cluster.advance(35_000)
        assert {route: 2} == BLOCKS
        BLOCKING.clear()
        await cluster.advance(120_000)
        assert (await cluster.client.actor(Worker, "a").read())[0] == 1


async def test_blocking_activation_pauses_all_calls_to_its_actor() -> None:
    BLOCKING.add("on_activate a")
    async with ActorTestCluster([Worker]) as cluster:
        worker = cluster.client.actor(Worker, "a")
        for place in ("first", "second"):
            with pytest.raises(ActivationFailedError, match=r"Worker/a\.on_activate blocked"):
                await worker.run(place)
        for call in (worker.read, worker.peek):
            with pytest.raises(BusyError, match="on_activate of Worker/a"):
                await call()
        BLOCKING.clear()
        await cluster.advance(pauses.PAUSE_MS)
        assert await worker.read() == (0, 0)


async def test_blocking_calls_that_arrive_together_cost_no_lease() -> None:
    async with ActorTestCluster([Worker]) as cluster:
        other = cluster.client.actor(Worker, "other")
        await other.run("harmless")
        await asyncio.gather(
            *(fail_by_blocking(cluster.client.actor(Worker, each, timeout_ms=60_000)) for each in "abc")
        )
        assert await other.read() == (1, 1)


async def test_host_remembers_a_bounded_number_of_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "TARGETS_MAX", 5)
    monkeypatch.setattr(pauses, "KEPT_MS", 20_000)
    async with ActorTestCluster([Worker]) as cluster:
        remembered = cluster.hosts["host-1"]._runtime.blocks
        for name in "abc":
            await fail_by_blocking(cluster.client.actor(Worker, name))
        assert [each.actor_id for each in remembered._pauses.records] == ["b", "b", "c", "c", None]
        await cluster.advance(55_000)
        assert not remembered.records
