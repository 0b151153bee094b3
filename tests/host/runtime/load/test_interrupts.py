"""When and where a signal interrupts a step. `turns/test_blocks.py` tests what follows."""

import faulthandler
import importlib
import inspect
import io
import pdb  # noqa: T100
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FrameType

import psycopg
import pytest
from attrs import evolve

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import Actor, CallError, MemoryStore, TurnBlockedError, method, persistent
from callboard.host.execution.turn import Turn
from callboard.host.runtime.load import interrupts
from callboard.host.runtime.load.cpu_meter import CpuMeter
from callboard.host.runtime.load.fair_queue import FairQueue
from callboard.host.runtime.load.interrupts import SIGNAL, Schedule, StepJudge, end_protection, protect_lease
from callboard.host.runtime.load.monitor import TurnMonitor
from callboard.host.runtime.load.running_step import Step, find_step
from callboard.host.stores.base import ActorKey, Commit
from callboard.system import System
from callboard.testing import ActorTestCluster
from callboard.util.timer_queue import TimerQueue
from harness.cluster.postgres import PostgresServer
from tests.support.replicas import make_host, run_replica

SCHEDULE = Schedule.after_renewal(HandoffSettings(), 0, 6_000)
TURN = Turn(ActorKey("default", "Worker", "a"), "run")


def get_frame() -> FrameType:
    frame = inspect.currentframe()
    assert frame is not None
    return frame


def make_step(began_ms: int) -> Step:
    return Step(TURN, began_ms, make_step.__code__, get_frame(), lambda *_: TurnBlockedError())


def find_interruption(judge: StepJudge, step: Step, signals_ms: Iterable[int]) -> int | None:
    return next((each for each in signals_ms if judge.is_guilty(step, SCHEDULE, each)), None)


@pytest.mark.parametrize(
    ("began_ms", "signals_ms", "expected_ms"),
    [
        pytest.param(100, range(3_300, 6_000, 50), 4_800, id="shortly before the lease ends"),
        pytest.param(100, range(3_500, 6_000, 400), 5_100, id="long calls of C code"),
        pytest.param(3_600, range(3_600, 6_000, 50), 5_600, id="a late renewal has another cause"),
        pytest.param(100, range(5_200, 6_000, 50), None, id="frozen before the first signal"),
        pytest.param(100, [3_500, *range(5_000, 5_400, 50)], None, id="frozen between signals"),
    ],
)
def test_step_is_interrupted_only_if_seen_to_use_up_the_lease(
    began_ms: int, signals_ms: Iterable[int], expected_ms: int | None
) -> None:
    assert find_interruption(StepJudge(), make_step(began_ms), signals_ms) == expected_ms


def test_second_step_in_one_lease_is_interrupted_before_turns_are_cancelled() -> None:
    judge = StepJudge()
    judge.record_interruption(SCHEDULE.due_ms)
    assert find_interruption(judge, make_step(4_800), range(4_850, 5_150, 50)) is None, "a step of 0.3 s survives"
    judge.record_interruption(SCHEDULE.due_ms)
    assert find_interruption(judge, make_step(4_800), range(4_850, 6_000, 50)) == 5_200
    renewed, step = evolve(SCHEDULE, ends_ms=11_300), make_step(10_000)
    assert not any(judge.is_guilty(step, renewed, each) for each in range(10_000, 11_300, 50))


def test_host_without_a_lease_interrupts_before_its_removal() -> None:
    assert Schedule.after_renewal(HandoffSettings(), 0, None).due_ms == 5_800


async def run_in_short_lease(block: Callable[[], object], lease_ms: int = 600) -> None:
    """Run a step under a real timer."""

    async def work() -> None:
        block()

    system = System()
    clock, queue = system.clock, FairQueue(system.clock, TimerQueue(), system.cpu_s)
    monitor = TurnMonitor(clock, queue, CpuMeter(), lambda _: None, lambda *_: TurnBlockedError())
    try:
        protect_lease(monitor, clock, Schedule(clock.now_ms() + 60_000, lease_ms, 59_700))
        await monitor.run(work(), evolve(TURN), clock.now_ms())
    finally:
        end_protection(monitor)
        queue.close()


def loop() -> None:
    while True:
        try:
            time.sleep(0.001)
        except Exception:  # noqa: BLE001, S112
            continue


def receive() -> None:
    one, other = socket.socketpair()
    with one, other:
        one.settimeout(60)
        one.recv(1)


def match() -> None:
    re.match(r"(a+)+$", "a" * 100 + "b")


@pytest.mark.slow
@pytest.mark.also_on_uvloop
@pytest.mark.parametrize("block", [loop, receive, match, threading.Event().wait])
async def test_signal_interrupts_endless_code(block: Callable[[], object]) -> None:
    with pytest.raises(TurnBlockedError):
        await run_in_short_lease(block)
    assert signal.getsignal(SIGNAL) is signal.SIG_DFL


@pytest.mark.slow
async def test_signals_end_at_their_limit_if_the_step_catches_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    def catch_everything() -> None:
        interrupter = interrupts._interrupters[threading.main_thread()]
        while interrupter._signals < interrupts.SIGNALS_MAX:
            try:
                time.sleep(0.01)
            except TurnBlockedError:
                continue
        time.sleep(0.5)

    monkeypatch.setattr(interrupts, "SIGNALS_MAX", 10)
    await run_in_short_lease(catch_everything)


@pytest.mark.slow
async def test_debugger_is_left_alone() -> None:
    class SlowUser(io.StringIO):
        def readline(self, _size: int = -1) -> str:  # type: ignore[override]
            time.sleep(1)
            return "continue\n"

    await run_in_short_lease(pdb.Pdb(stdin=SlowUser(), stdout=io.StringIO(), nosigint=True).set_trace)


@pytest.mark.slow
async def test_import_is_finished_before_its_step_is_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def import_and_block() -> None:
        loaded.append(importlib.import_module("slow_library").IS_COMPLETE)
        receive()

    loaded: list[bool] = []
    (tmp_path / "slow_library.py").write_text("import time\ntime.sleep(0.7)\nIS_COMPLETE = True\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(TurnBlockedError):
        await run_in_short_lease(import_and_block)
    del sys.modules["slow_library"]
    assert loaded == [True]


async def test_shared_psycopg_connection_stays_usable(database_server: PostgresServer) -> None:
    with psycopg.connect(database_server.new_database(), autocommit=True) as connection:
        with pytest.raises(TurnBlockedError):
            await run_in_short_lease(lambda: connection.execute("SELECT pg_sleep(600)"), lease_ms=6_000)
        assert connection.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.parametrize("is_native", [False, True])
@pytest.mark.parametrize("is_first", [False, True])
async def test_signal_handler_of_other_code_stays_and_the_host_says_so(
    is_native: bool, is_first: bool, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    clock, holder = System().clock, object()
    schedule = Schedule.after_renewal(HandoffSettings(), clock.now_ms() + 600_000, None)
    with (tmp_path / "signals").open("w") as dump:
        if not is_first:
            protect_lease(holder, clock, schedule)
        if is_native:
            faulthandler.register(SIGNAL, dump)
        else:
            signal.signal(SIGNAL, lambda *_: dump.write("handled"))
        try:
            for _ in range(2):
                protect_lease(holder, clock, schedule)
            end_protection(holder)
            signal.raise_signal(SIGNAL)
        finally:
            faulthandler.unregister(SIGNAL)
            signal.signal(SIGNAL, signal.SIG_DFL)
    assert (tmp_path / "signals").read_text()
    assert caplog.text.count("cannot interrupt") == 1


@pytest.mark.virtual_time
async def test_only_the_actors_own_code_may_be_interrupted() -> None:
    found: dict[str, bool] = {}

    def look(place: str) -> None:
        frame = inspect.currentframe()
        assert frame is not None
        found[place] = interrupts.is_in_actor_code(frame)

    class Store(MemoryStore):
        async def commit(self, commit: Commit) -> int:
            look("store")
            return await super().commit(commit)

    class Worker(Actor):
        stored = persistent(int)

        @method
        async def run(self) -> None:
            self.stored += 1
            look("method")
            caller = inspect.stack(0)[1].frame
            found["callboard"] = interrupts.is_in_actor_code(caller)
            TurnMonitor().time_steps()

    class TurnMonitor:
        """Has the name of a function that runs steps."""

        def time_steps(self) -> None:
            step = find_step(get_frame())
            found["namesake"] = step is not None and step.turn.method == "run"

    TurnMonitor.time_steps.__code__ = TurnMonitor.time_steps.__code__.replace(co_qualname="TurnMonitor.time_steps")
    async with ActorTestCluster([Worker], store=Store()) as cluster:
        await cluster.client.actor(Worker, "a").run()
    assert found == {"method": True, "callboard": False, "namesake": True, "store": False}


@pytest.mark.slow
@pytest.mark.also_on_uvloop
async def test_real_host_interrupts_an_endless_method() -> None:
    class Worker(Actor):
        @method
        async def run(self) -> None:
            receive()

    async with run_replica() as replica, make_host(replica, "h1", Worker, store=MemoryStore()) as host:
        with pytest.raises(CallError):  # on a busy machine, the call may time out first
            await host.client.actor(Worker, "a").run()
        assert host._runtime.stats.types["Worker"].methods["run"].interrupted == 1
    assert signal.getsignal(SIGNAL) is signal.SIG_DFL
