"""Tests actor-to-actor, cancelled, streaming, interleaving and oversized calls."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import ClassVar

import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    BadCallError,
    CallSettings,
    Client,
    NotServedError,
    OutcomeUnknownError,
    ReentrancyError,
    method,
    persistent,
)
from callboard.host.common.results import AHEAD_MAX
from callboard.testing import ActorTestCluster


class Session(Actor):
    """A conversation that records in `ended` how each of its turns ended."""

    mailbox_max = 2
    ended: ClassVar[list[str]] = []

    async def on_activate(self) -> None:
        self.stopped = asyncio.Event()
        self.parts = 0

    @method
    async def pass_on(self, others: list[str]) -> list[str]:
        if not others:
            return [self.context.actor_id]
        return [self.context.actor_id, *await self.context.actor(Session, others[0]).pass_on(others[1:])]

    @method
    async def think(self) -> None:
        try:
            await self.stopped.wait()
            Session.ended.append("thought")
        except asyncio.CancelledError:
            Session.ended.append("cancelled")
            raise

    @method
    async def reply(self, parts: int, pause_ms: int = 0) -> AsyncIterator[str]:
        try:
            for part in range(parts):
                if self.stopped.is_set():
                    raise EOFError("stopped")
                self.parts += 1
                yield str(part)
                await asyncio.sleep(pause_ms / 1000)
        finally:
            Session.ended.append(f"answered {self.parts}")

    @method(interleave=True)
    async def stop(self) -> int:
        self.stopped.set()
        return self.parts

    @method(interleave=True)
    async def follow(self) -> AsyncIterator[int]:
        while True:
            yield self.parts
            await asyncio.sleep(1)

    @method
    async def size(self, text: str, times: int) -> str:
        Session.ended.append("ran")
        return text * times


@pytest.fixture(params=["near", "far"])
async def session(request: pytest.FixtureRequest) -> AsyncIterator[Session]:
    """Yield a reference to a session on the caller's own host, or on another host."""
    Session.ended = []
    async with ActorTestCluster(actors=[Session], hosts=2, calls=CallSettings(payload_bytes_max=2_000)) as cluster:
        home = "host-1" if request.param == "near" else "host-2"
        actor_id = next(each for each in map(str, range(99)) if cluster.owner(Session, each) == home)
        yield cluster.hosts["host-1"].client.actor(Session, actor_id)


class Export(Actor):
    cursor = persistent(int)

    @method
    async def rows(self, rows: int, every: int) -> AsyncIterator[int]:
        for row in range(rows):
            if row % every == every - 1:
                self.cursor = row
            yield row
        self.cursor = rows


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["host-1", "host-2"])
async def test_slow_reader_does_not_time_out_stateful_stream(reader: str) -> None:
    """Each result that is read extends the deadline, however often the stream changes the actor's state."""
    async with ActorTestCluster(actors=[Export], hosts=2) as cluster:
        export = cluster.hosts[reader].client.actor(Export, "a")
        for every in (1, 10, AHEAD_MAX, AHEAD_MAX + 1, 70):
            taken = 0
            async for _ in export.rows(70, every):
                taken += 1
                await asyncio.sleep(1)
            assert taken == 70


@pytest.mark.slow
async def test_an_actor_calls_others_through_its_context() -> None:
    async with ActorTestCluster(actors=[Session], hosts=3) as cluster:
        first = cluster.client.actor(Session, "a")
        assert await first.pass_on(["b", "c", "d"]) == ["a", "b", "c", "d"]
        with pytest.raises(ActorFailedError) as failed:
            await first.pass_on(["b", "a"])
        assert isinstance(failed.value.__cause__, ActorFailedError)
        assert failed.value.__cause__.error_type == ReentrancyError.__name__


@pytest.mark.slow
async def test_an_abandoned_call_cancels_its_turn(session: Session) -> None:
    call = asyncio.ensure_future(session.think())
    await asyncio.sleep(0.1)
    call.cancel()
    await asyncio.sleep(0.1)
    assert Session.ended == ["cancelled"]
    with pytest.raises(OutcomeUnknownError):
        await asyncio.wait_for(session.think(), 60)  # the deadline of calls is 10 s
    await asyncio.sleep(0.1)
    assert Session.ended == ["cancelled"] * 2
    assert await session.pass_on([]), "the actor no longer serves calls"


@pytest.mark.slow
@pytest.mark.parametrize(("timeout_s", "error"), [(None, OutcomeUnknownError), (1.5, TimeoutError)])
async def test_later_calls_to_unresponsive_host_fail_definitely(
    timeout_s: float | None, error: type[Exception]
) -> None:
    """An unresponsive connection is not reused, even if its callers give up before their deadlines."""
    async with ActorTestCluster(actors=[Session], calls=CallSettings(timeout_ms=2_000)) as cluster:
        session = cluster.client.actor(Session, "a")
        assert await session.pass_on([]) == ["a"]
        cluster.network.cut("client", "host-1")
        with pytest.raises(error):
            await asyncio.wait_for(session.pass_on([]), timeout_s)
        with pytest.raises(NotServedError, match="timed out connecting"):
            await session.pass_on([])
        cluster.network.heal("client", "host-1")
        assert await session.pass_on([]) == ["a"]


@pytest.mark.slow
async def test_streamed_results_apply_backpressure(session: Session) -> None:
    assert [part async for part in session.reply(100)] == [str(part) for part in range(100)]
    parts = session.reply(1_000)
    assert [await anext(parts) for _ in range(3)] == ["0", "1", "2"]
    await asyncio.sleep(1)
    ahead = await session.stop() - 100 - 3
    assert 0 < ahead <= AHEAD_MAX + 1
    with pytest.raises(ActorFailedError, match="EOFError: stopped"):
        [part async for part in parts]
    assert Session.ended == ["answered 100", f"answered {100 + 3 + ahead}"]


@pytest.mark.slow
async def test_stream_stays_open_while_both_sides_make_progress(session: Session) -> None:
    parts = session.reply(1_000, pause_ms=9_000)
    taken = [await anext(parts) for _ in range(5)]
    assert taken[-1] == "4", "each result must get a full call timeout"
    await parts.aclose()  # type: ignore[attr-defined]
    await asyncio.sleep(0.1)
    assert Session.ended == ["answered 5"]
    with pytest.raises(OutcomeUnknownError, match="was still running at the call's deadline"):
        [part async for part in session.reply(2, pause_ms=60_000)]
    parts = session.reply(60)  # more results than the stream buffers
    for part in range(60):
        assert await anext(parts) == str(part), "a slow reader missed a result"
        await asyncio.sleep(9)
    parts = session.reply(1_000)
    await anext(parts)
    await asyncio.sleep(60)  # a reader that takes nothing does not block the actor
    assert await session.pass_on([])
    with pytest.raises(OutcomeUnknownError, match="no result was produced or read in time"):
        [part async for part in parts]


async def test_closing_stream_early_logs_no_actor_failure(session: Session, caplog: pytest.LogCaptureFixture) -> None:
    parts = session.reply(1_000)
    await anext(parts)
    await parts.aclose()  # type: ignore[attr-defined]
    await asyncio.sleep(0.1)
    assert "an actor raised an exception" not in caplog.text


@pytest.mark.slow
async def test_event_subscribers_do_not_delay_a_move() -> None:
    async with ActorTestCluster(actors=[Session], hosts=2) as cluster:
        followed = asyncio.ensure_future(_count(cluster.client))
        await asyncio.sleep(700)  # longer than the idle timeout
        began_ms = cluster.clock.now_ms()
        await cluster.move(Session, "a")
        assert cluster.clock.now_ms() - began_ms < 1_000, "the move waited for the drain timeout"
        assert await followed >= 700
        assert await cluster.client.actor(Session, "a").pass_on([])


async def _count(client: Client) -> int:
    """Count the values that a reader gets until the activation ends."""
    count = 0
    try:
        async for _ in client.actor(Session, "a").follow():
            count += 1
    except OutcomeUnknownError:
        return count
    raise AssertionError("the stream ended without OutcomeUnknownError")


async def test_oversized_argument_is_rejected_before_method_runs() -> None:
    Session.ended = []
    async with ActorTestCluster(actors=[Session], calls=CallSettings(payload_bytes_max=2_000)) as cluster:
        cluster.client._invoker.settings = cluster.client._invoker.pool._settings = CallSettings(
            payload_bytes_max=10_000
        )
        with pytest.raises(BadCallError, match="the host accepts arguments of 2000"):
            await cluster.client.actor(Session, "a").size("x" * 5_000, 0)
        assert Session.ended == []
        assert len(await cluster.client.actor(Session, "a").size("x", 5_000)) == 5_000


async def test_a_misspelled_call_option_is_rejected() -> None:
    async with ActorTestCluster(actors=[Session]) as cluster:
        with pytest.raises(TypeError, match="unknown call option 'timeout'; expected"):
            cluster.client.actor(Session, "a", timeout=1)  # type: ignore[call-arg]


class Lobby(Actor):
    left: ClassVar[list[int]] = []

    @method(interleave=True)
    async def follow(self, number: int) -> AsyncIterator[None]:
        try:
            yield
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(number / 100)
            self.left.append(number)


@pytest.mark.slow
async def test_all_streams_clean_up_when_actor_moves() -> None:
    Lobby.left.clear()
    async with ActorTestCluster(actors=[Lobby], hosts=2) as cluster:
        streams = [cluster.client.actor(Lobby, "a").follow(number) for number in range(3)]
        for stream in streams:
            await anext(stream)
        await cluster.stop(cluster.owner(Lobby, "a"))
        assert Lobby.left == [0, 1, 2]


class Batch(Actor):
    reports = 0

    @method(interleave=True)
    async def fan_out(self) -> int:
        await asyncio.gather(*(self.context.actor(Batch, worker).work() for worker in "xyz"))
        return self.reports

    @method
    async def work(self) -> None:
        await self.context.actor(Batch, "all").report()

    @method
    async def report(self) -> None:
        before = self.reports
        await asyncio.sleep(1)
        self.reports = before + 1


@pytest.mark.slow
@pytest.mark.parametrize(("reentrant", "reports"), [(False, 3), (True, 1)])
async def test_parallel_calls_back_to_actor_overlap_only_if_it_is_reentrant(
    reentrant: bool, reports: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Batch, "reentrant", reentrant)
    async with ActorTestCluster(actors=[Batch], hosts=2) as cluster:
        assert await cluster.client.actor(Batch, "all").fan_out() == reports


async def test_exiting_host_context_after_shutdown_raises_nothing() -> None:
    async with ActorTestCluster(actors=[Batch], hosts=2) as cluster:
        host = cluster.hosts["host-1"]
        await cluster.stop("host-1")
        await host.__aexit__(None)


class Survey(Actor):
    steps = persistent(int)

    @method
    async def begin(self) -> AsyncIterator[None]:
        self.steps += 1
        yield
        self.steps += 1
        self.task = asyncio.create_task(self.context.actor(Survey, "a").step())

    @method
    async def step(self) -> int:
        self.steps += 1
        return self.steps


async def test_task_of_finished_stream_can_call_its_actor() -> None:
    async with ActorTestCluster(actors=[Survey]) as cluster:
        survey = cluster.client.actor(Survey, "a")
        async for _ in survey.begin():
            await asyncio.sleep(1)
        assert await survey.step() == 4


class Hall(Actor):
    mailbox_max = 5

    async def on_activate(self) -> None:
        await asyncio.sleep(0.1)

    @method(interleave=True)
    async def stay(self) -> int:
        self.guests = guests = getattr(self, "guests", 0) + 1
        await asyncio.sleep(1)
        self.guests -= 1
        return int(guests)


async def test_mailbox_limits_interleaving_calls_during_activation() -> None:
    async with ActorTestCluster(actors=[Hall]) as cluster:
        calls = [cluster.client.actor(Hall, "a").stay() for _ in range(20)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert max(each for each in results if isinstance(each, int)) == Hall.mailbox_max


async def test_frozen_dataclass_exception_from_on_activate_reaches_caller() -> None:
    @dataclass(frozen=True)
    class ClosedError(Exception):
        pass

    class ClosedHall(Hall):
        async def on_activate(self) -> None:
            raise ClosedError

    async with ActorTestCluster(actors=[ClosedHall]) as cluster:
        with pytest.raises(ActivationFailedError, match="ClosedError") as failed:
            await cluster.client.actor(ClosedHall, "a").stay()
        assert failed.value.error_type.endswith("ClosedError")


@pytest.mark.slow
async def test_generated_host_name_skips_used_names() -> None:
    async with ActorTestCluster(actors=[Hall], hosts=1) as cluster:
        await cluster.add_host("host-2")
        assert await cluster.add_host() == "host-3"
