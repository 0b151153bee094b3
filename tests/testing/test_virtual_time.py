"""Tests that the virtual time loop behaves like asyncio's, and its simulated processes like real ones."""

import asyncio
import functools
import gc
import textwrap
import threading
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.testing import virtual_time
from callboard.testing.virtual_time import START_S, Process, StuckError, VirtualLoop, call_outside, current_process, run

pytestmark = pytest.mark.virtual_time

pytest_plugins = ("pytester",)

HOUR_S = 3600


def now() -> float:
    return asyncio.get_running_loop().time()


def virtual_loop() -> VirtualLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    return loop


# -- time --------------------------------------------------------------------------------------------------------------


async def test_time_advances_exactly_to_the_next_timer() -> None:
    start_s = now()
    await asyncio.sleep(HOUR_S)
    assert now() == start_s + HOUR_S
    for _ in range(100):
        await asyncio.sleep(0)
    assert now() == start_s + HOUR_S


@pytest.mark.slow
async def test_timers_fire_on_time_despite_cancellations() -> None:
    loop, random, late_s = virtual_loop(), Random(1), list[float]()
    for _ in range(5000):
        due_s = now() + random.uniform(0, 100)
        timer = loop.call_at(due_s, lambda due_s: late_s.append(now() - due_s), due_s)
        if random.random() < 0.5:
            timer.cancel()
    await asyncio.sleep(100)
    assert set(late_s) == {0}


@pytest.mark.slow
async def test_cancelled_timers_are_discarded() -> None:
    loop = virtual_loop()
    for _ in range(10_000):
        async with asyncio.timeout(HOUR_S):
            await asyncio.sleep(0)
    assert len(loop._timers) <= 1000
    timer = loop.call_later(1, pytest.fail, "a cancelled timer ran")
    assert timer.when() == loop.time() + 1
    timer.cancel()
    assert timer.cancelled()
    await asyncio.sleep(2)
    assert loop.time() == START_S + 2


# -- programs on asyncio -----------------------------------------------------------------------------------------------


async def varied_program(kept: list[object]) -> list[object]:
    """Exercise many asyncio features, and return the list of events in execution order.

    More events are appended at shutdown, when the loop closes the generators and tasks in `kept`.
    """
    loop, events = asyncio.get_running_loop(), list[object]()
    loop.set_exception_handler(lambda _, context: events.append(str(context["exception"])))
    queue, produced, lock = asyncio.Queue[int](2), asyncio.Event(), asyncio.Lock()

    async def numbers() -> AsyncIterator[int]:
        try:
            for number in range(3):
                yield number
                await asyncio.sleep(0)
        finally:
            await asyncio.sleep(0)
            events.append("generator ends")

    async def fails_to_close() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            raise ValueError("a generator fails to close")

    async def produce() -> None:
        async for number in numbers():
            await queue.put(number)
        produced.set()

    async def consume(name: str) -> None:
        try:
            while True:
                number = await queue.get()
                async with lock:
                    events.append((name, number))
                    await asyncio.sleep(0)
        finally:
            events.append(f"{name} ends")

    async def times_out() -> None:
        async with asyncio.timeout(0):
            await loop.create_future()

    async def fail() -> None:
        await produced.wait()
        raise ValueError("on purpose")

    consumers = [asyncio.create_task(consume(name), name=name) for name in ("c1", "c2")]
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(produce())
            group.create_task(fail())
            group.create_task(consume("c3"))
    except* ValueError as errors:
        events.append([str(error) for error in errors.exceptions])
    done, pending = await asyncio.wait(
        [*consumers, asyncio.create_task(asyncio.sleep(0))], return_when="FIRST_COMPLETED"
    )
    events.append((len(done), len(pending)))
    for consumer in consumers:
        consumer.cancel("enough")
    events.append([type(error).__name__ for error in await asyncio.gather(*consumers, return_exceptions=True)])
    loop.call_soon(events.append, "soon")
    loop.call_soon_threadsafe(events.append, "soon from a thread")
    loop.call_soon(events.append, "cancelled").cancel()
    events.append(await asyncio.to_thread(threading.current_thread) is not None)
    with pytest.raises(TimeoutError):
        await times_out()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(loop.create_future(), 0.001)
    loop.call_soon(int, "a callback fails")
    for generator in numbers(), fails_to_close():
        events.append(await anext(generator))
        kept.append(generator)
    kept.append(asyncio.create_task(consume("c4")))
    await asyncio.sleep(0)
    return events


@pytest.mark.parametrize("debug", [False, True])
def test_execution_order_matches_asyncio(debug: bool) -> None:
    kept: list[object] = []
    events = run(varied_program(kept), debug=debug)
    assert events == asyncio.run(varied_program(kept), debug=debug)
    assert {"a generator fails to close", "generator ends", "c4 ends"} <= set(map(str, events[-3:]))


async def test_sockets_and_subprocesses_are_rejected() -> None:
    with pytest.raises(NotImplementedError, match=r"callboard\.testing\.network"):
        await asyncio.open_connection("localhost", 80)
    with pytest.raises(NotImplementedError, match=r"callboard\.testing\.network"):
        await asyncio.create_subprocess_exec("true")


# -- determinism -------------------------------------------------------------------------------------------------------


def test_sets_of_tasks_have_the_same_order_in_each_run() -> None:
    kept: list[object] = []  # so that no run gets the addresses of an earlier one

    async def main() -> list[str]:
        tasks = set()
        for _ in range(100):
            kept.append(bytearray(len(kept) * 7 % 512))
            tasks.add(asyncio.create_task(asyncio.sleep(1)))
        done, _ = await asyncio.wait(tasks)
        kept.extend(done)
        return [task.get_name() for task in done]

    assert run(main()) == run(main())


def test_a_deadlock_reports_task_names() -> None:
    async def wait_for_message(queue: asyncio.Queue[int]) -> None:
        await queue.get()

    async def main() -> None:
        Process("frozen-one").freeze()
        async with asyncio.TaskGroup() as group:
            group.create_task(wait_for_message(asyncio.Queue()), name="reader")
            Process("host-1").start(wait_for_message(asyncio.Queue()))
            for _ in range(40):
                group.create_task(wait_for_message(asyncio.Queue()))

    with pytest.raises(StuckError) as caught:
        run(main())
    text = str(caught.value)
    assert "all tasks are blocked" in text
    assert "reader: " in text
    assert "wait_for_message:" in text
    assert "> Queue.get:" in text
    assert "of host-1: " in text
    assert "and 13 more" in text
    assert "all tasks of frozen-one, which is frozen" in text


def test_a_livelock_reports_task_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.testing.virtual_time.loop.ROUNDS_MAX", 1000)

    async def retry_without_a_pause() -> None:
        while True:  # noqa: ASYNC110 - this is the bug
            await asyncio.sleep(0)

    async def main() -> None:
        for _ in range(3000):
            await asyncio.sleep(0.001)  # time passes
        await retry_without_a_pause()

    with pytest.raises(StuckError, match=r"livelock(.|\n)*retry_without_a_pause"):
        run(main())


# -- processes ---------------------------------------------------------------------------------------------------------


async def test_tasks_and_callbacks_inherit_their_process() -> None:
    loop, seen = asyncio.get_running_loop(), dict[str, Process | None]()
    outside = loop.create_future()

    def note(what: str, *_: object) -> None:
        seen[what] = current_process()

    async def child() -> None:
        note("task")

    async def main() -> None:
        note("main")
        loop.call_soon(note, "callback")
        loop.call_later(1, note, "timer")
        outside.add_done_callback(functools.partial(note, "callback of a future"))
        call_outside(loop.call_later, 1, note, "outside")
        await asyncio.create_task(child())
        await asyncio.to_thread(note, "thread")

    process = Process("p")
    await process.start(main())
    outside.set_result(None)
    await asyncio.sleep(2)
    assert seen.pop("outside") is None
    assert current_process() is None
    assert set(seen) == {"main", "callback", "timer", "callback of a future", "task", "thread"}
    assert set(seen.values()) == {process}


@pytest.mark.slow
def test_killed_process_runs_no_code(caplog: pytest.LogCaptureFixture) -> None:
    """Even the `finally` blocks that Python runs when it frees a coroutine must wait until the simulation ends."""
    gc.collect()  # futures of earlier tests may log when Python frees them
    caplog.clear()
    events: list[str] = []

    async def generate() -> AsyncIterator[int]:
        try:
            yield 1
        finally:
            events.append("generator")

    async def wait(name: str, awaitable: Any) -> None:
        try:
            await awaitable
        finally:
            events.append(name)
            await asyncio.sleep(1)  # cannot be awaited when Python frees the coroutine
            events.append("never")

    async def process_main(reply: asyncio.Future[None], held: list[object]) -> None:
        loop = asyncio.get_running_loop()
        held.append(generator := generate())
        await anext(generator)
        loop.call_later(1, events.append, "timer")
        tasks = [asyncio.create_task(wait("timed", asyncio.sleep(1))), asyncio.create_task(wait("answer", reply))]
        held.extend(tasks)
        await wait("lost", loop.create_future())  # only this task references the future

    async def main() -> None:
        reply, held, process = asyncio.get_running_loop().create_future(), list[object](), Process("p")
        process.start(process_main(reply, held))
        await asyncio.sleep(0.5)
        process.start(wait("not begun", wait("not awaited", reply)))
        process.kill()
        process.kill()
        assert not process.alive
        held.clear()
        reply.set_result(None)
        gc.collect()
        await asyncio.sleep(10)
        gc.collect()
        assert events == []
        with pytest.raises(RuntimeError, match="p is dead"):
            process.start(process_main(reply, held))

    run(main())
    assert sorted(events) == ["answer", "lost", "timed"]  # cleanup ran before `run` returned
    gc.collect()
    assert caplog.messages == []


async def test_a_thawed_process_runs_pending_callbacks_in_order() -> None:
    loop, events, queue = asyncio.get_running_loop(), list[object](), asyncio.Queue[int]()
    process = Process("p")

    async def read() -> None:
        while True:
            events.append((await queue.get(), loop.time()))

    async def main() -> None:
        asyncio.create_task(read())  # noqa: RUF006 - it waits for the queue, which holds it
        for delay in 3, 1, 2, 9:
            loop.call_later(delay, events.append, f"timer {delay}")

    await process.start(main())
    process.freeze()
    process.freeze()
    assert process.frozen
    await asyncio.sleep(1.5)
    queue.put_nowait(7)
    await asyncio.sleep(4.5)
    assert events == []
    process.thaw()
    await asyncio.sleep(0)
    assert events == ["timer 1", (7, START_S + 6), "timer 2", "timer 3"]
    await asyncio.sleep(3)
    assert events[4:] == ["timer 9"]


# -- clocks of processes -----------------------------------------------------------------------------------------------


async def test_timers_follow_process_clock() -> None:
    loop, start_s = virtual_loop(), now()

    async def main() -> tuple[float, float, int]:
        at, wall_ms = loop.time(), loop.wall_ms()
        async with asyncio.timeout(200):
            await asyncio.sleep(105)
        return at, loop.time() - at, loop.wall_ms() - wall_ms

    process = Process("fast", clock_rate=1.05, clock_offset_ms=7000)
    at, passed_s, passed_wall_ms = await process.start(main())
    assert (at, passed_wall_ms) == (start_s + 7, 105_000)
    assert passed_s == pytest.approx(105)
    assert now() == pytest.approx(start_s + 100)


@pytest.mark.slow
@given(
    rates=st.lists(st.floats(0.01, 100), min_size=1, max_size=4),
    offset_ms=st.integers(0, 10**12),
    delays=st.lists(st.floats(0, 10_000), min_size=1, max_size=10),
)
def test_a_timer_is_never_early_by_the_clock_of_its_process(
    rates: list[float], offset_ms: int, delays: list[float]
) -> None:
    async def wait() -> None:
        loop = asyncio.get_running_loop()
        for delay in delays:
            due, fired = loop.time() + delay, asyncio.Event()
            loop.call_at(due, fired.set)
            await fired.wait()
            assert loop.time() >= due

    async def main() -> None:
        process = Process("p", clock_offset_ms=offset_ms)
        waiting = process.start(wait())
        for rate in rates:
            process.clock_rate = rate
            await asyncio.sleep(100)
        await waiting

    run(main())


# -- pytest integration ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_documented_conftest_enables_virtual_time(pytester: pytest.Pytester) -> None:
    description = (virtual_time.__doc__ or "").partition("conftest.py has\n")[2]
    pytester.makeini("[pytest]\nasyncio_mode = auto\nasyncio_default_fixture_loop_scope = function")
    pytester.makeconftest("from callboard.testing.virtual_time import VirtualLoop\n" + textwrap.dedent(description))
    pytester.makepyfile(
        """
        import asyncio
        import pytest

        @pytest.fixture
        async def hour():
            await asyncio.sleep(3600)
            yield asyncio.get_running_loop().time()
            await asyncio.sleep(3600)

        async def test_waits_for_hours(hour):
            assert asyncio.get_running_loop().time() == hour == 4600
            await asyncio.sleep(3600)
        """
    )
    pytester.runpytest("--timeout=60").assert_outcomes(passed=1)
