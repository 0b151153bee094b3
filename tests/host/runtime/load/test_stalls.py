"""Tests that a stall of the event loop is attributed to its cause: garbage collection, a turn or other code."""

import asyncio
import gc
import time

import pytest

from callboard.host import ActorKey
from callboard.host.execution.turn import Turn
from callboard.host.runtime.load import watchdog
from callboard.host.runtime.load.cpu_meter import CpuMeter
from callboard.host.runtime.load.fair_queue import FairQueue
from callboard.host.runtime.load.monitor import TurnMonitor
from callboard.placement.stalls import StallDetector, get_loop_stalls
from callboard.system import System
from callboard.util.timer_queue import TimerQueue
from harness.cluster.processes import DEADLINE_S


class SlowToFree:
    def __init__(self, *, is_cyclic: bool) -> None:
        self.cycle = self if is_cyclic else None

    def __del__(self) -> None:
        time.sleep(0.3)


@pytest.mark.parametrize(("cause", "in_turn"), [("gc", True), ("gc", False), ("turn", True)])
async def test_a_stall_is_recorded_once_with_its_cause(
    cause: str, in_turn: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work() -> None:
        SlowToFree(is_cyclic=cause == "gc")
        gc.collect(1)

    monkeypatch.setattr("callboard.placement.stalls.BLOCKED_MS", 100)
    monkeypatch.setattr("callboard.host.runtime.load.turn_stalls.BLOCKED_MS", 100)
    monkeypatch.setattr("callboard.host.runtime.load.monitor.BLOCKING_MS", 100)
    system, turn = System(), Turn(ActorKey("default", "Cart", "a"), "add")
    detector, now_ms = StallDetector(system), system.clock.now_ms()
    detector.record_tick(now_ms, "host")
    if in_turn:
        queue = FairQueue(system.clock, TimerQueue(), system.cpu_s)
        monitor = TurnMonitor(system.clock, queue, CpuMeter(), lambda _: None, lambda *_: RuntimeError())
        await monitor.run(work(), turn, now_ms)
    else:
        await work()
    detector.record_tick(now_ms, "host")
    assert [each.cause for each in get_loop_stalls().newest] == [cause]


async def test_log_names_web_handler_that_blocks_the_event_loop(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_mail() -> None:
        while not watchdog._watchdogs[asyncio.get_running_loop()]._code:
            time.sleep(0.01)

    async def handle_signup() -> None:
        send_mail()

    monkeypatch.setattr(watchdog, "BLOCKING_MS", 100)
    for holder in "ab":
        watchdog.watch_loop(holder)
    watchdog.unwatch_loop("a")
    await handle_signup()
    await asyncio.sleep(0)
    watchdog.unwatch_loop("b")
    assert f"handle_signup ({__file__}:" in caplog.text
    assert asyncio.get_running_loop() not in watchdog._watchdogs


@pytest.mark.slow
@pytest.mark.parametrize("place", ["turn", "task", "callback"])
async def test_log_names_code_while_it_still_blocks_and_once_for_each_stall(
    place: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def spin_until_logged() -> None:
        caplog.clear()
        deadline_s = time.monotonic() + DEADLINE_S
        while not caplog.records and time.monotonic() < deadline_s:
            time.sleep(0.001)
        time.sleep(5 * watchdog.INTERVAL_S)  # long enough for a repeated warning
        logged.append(caplog.messages)

    async def spin() -> None:
        spin_until_logged()

    monkeypatch.setattr(watchdog, "INTERVAL_S", 0.02)
    logged: list[list[str]] = []
    system, turn = System(), Turn(ActorKey("default", "Parser", "a"), "parse")
    queue = FairQueue(system.clock, TimerQueue(), system.cpu_s)
    monitor = TurnMonitor(system.clock, queue, CpuMeter(), lambda _: None, lambda *_: RuntimeError())
    watchdog.watch_loop("a")
    for _ in range(2):
        if place == "callback":
            asyncio.get_running_loop().call_soon(spin_until_logged)
        else:
            await (monitor.run(spin(), turn, system.clock.now_ms()) if place == "turn" else spin())
        await asyncio.sleep(0.001)
        await asyncio.sleep(0)
    watchdog.unwatch_loop("a")
    (first,), (_,) = logged
    assert "spin" in first
    assert f"{__file__}:" in first
    assert ("Parser/a.parse" in first) == (place == "turn")
