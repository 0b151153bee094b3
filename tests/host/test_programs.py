"""Tests hosts in programs that use threads, signals, forks, greenlets, reloaders, debuggers or notebooks."""

import asyncio
import inspect
import os
import re
import subprocess
import sys
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from callboard.cli.dev_server import DEV_HANDOFF
from callboard.host import Actor, ActorContext, MemoryStore, OutcomeUnknownError, method, persistent
from callboard.server.settings import HostServiceSettings
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import compute
from harness.cluster.processes import DEADLINE_S
from tests.support.replicas import make_host, run_replica

PREAMBLE = """
import asyncio, ctypes, os, signal, sys, threading
from concurrent.futures import ThreadPoolExecutor
from callboard.host import *

class Cart(Actor):
    items = persistent(int)

    @method
    async def add(self) -> int:
        self.items += 1
        return self.items

    async def on_deactivate(self, reason):
        await self.context.save_state()
        await asyncio.to_thread(print, reason, flush=True)

def host(**options):
    patient = HostSettings(linger_ms=0, leave_timeout_ms=120_000, calls=CallSettings(timeout_ms=120_000))
    return Host(**{"listen": "127.0.0.1:0", "actors": [Cart], "settings": patient, **options})

def add(router):
    try:
        return router.run(router.actor(Cart, "a").add())
    except Exception as error:
        return f"{type(error).__name__}: {error}"
"""
PROGRAMS = {
    "threads share the host that their first calls start, which leaves at the exit": (
        """
router, together = host().in_thread(), threading.Barrier(8)
with ThreadPoolExecutor(8) as pool:
    print(sorted(pool.map(lambda _: (together.wait(), add(router))[1], range(8))))
""",
        r"\[1, 2, 3, 4, 5, 6, 7, 8\]\nleaving\nexit 0",
    ),
    "without threading's private exit hook, the host still leaves": (
        """
del threading._register_atexit, Cart.on_deactivate
import atexit
own = host()
atexit.register(lambda: print(own._membership.runner.deregistration_confirmed))
print(add(own.in_thread()))
""",
        r"1\nTrue\nexit 0",
    ),
    "each caller gets the reason why the host cannot start": (
        """
router = host(listen=os.environ["CALLBOARD_ADDRESS"]).in_thread()
print(add(router), add(router), sep="\\n")
""",
        r"(PortInUseError: .*in use.*\n){2}exit 0",
    ),
    "SIGTERM ends the block in order, also if it is repeated": (
        """
with host().in_thread() as router:
    add(router)
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.raise_signal(signal.SIGTERM)
""",
        r"leaving\nexit 143",
    ),
    "SIGTERM ends a worker that only notes it, while its host waits for a replica": (
        """
import logging
signal.signal(signal.SIGTERM, lambda *_: print("noted"))
logging.getLogger("callboard.placement.driver").addFilter(lambda _: os.kill(os.getpid(), signal.SIGTERM))
host(cluster="127.0.0.1:1").in_thread().start()
""",
        r"noted\nexit 0",
    ),
    "a host that can never join again ends the block": (
        """
def fault():
    del faulty._runtime.early.wake
    raise AttributeError

faulty = host()
with faulty.in_thread():
    faulty._runtime.early.wake = fault  # at the next renewal of the lease
    threading.Event().wait()
""",
        r".*sending SIGTERM to its process.*HostStoppedError: host .* has stopped.*exit 1",
    ),
    "workers that were forked before the first call serve, and later ones say why they cannot": (
        """
router = host().in_thread()
for _ in range(2):
    if os.fork() == 0:
        sys.exit(print(add(router)))
    os.wait()
    router.start()
""",
        r"1\nleaving\nRuntimeError: this process was forked .*--preload[^\n]*\nexit 0",
    ),
    "uWSGI forks without Python's knowledge": (
        """
import callboard.util.forks
callboard.util.forks.mark_grpc_used()  # without its threads, whose locks such a fork may leave held
if ctypes.PyDLL(None).fork() == 0:
    sys.exit(print(add(SyncRouter())))
os.wait()
""",
        r"RuntimeError: this process was forked .*uWSGI[^\n]*\nexit 0",
    ),
    "the process of Flask's reloader must not keep old code": (
        """
import flask
with host().in_thread():
    flask.Flask("app").run(port=0, debug=True)
""",
        r".*SettingError: the reloader's own process runs a host too.*exit 1",
    ),
    "gevent": (
        "import gevent.monkey; gevent.monkey.patch_all(ssl=False, thread=False); print(add(host().in_thread()))",
        r"RuntimeError: gevent has patched this process .* gthread.*\nexit 0",
    ),
    "eventlet": (
        "import eventlet; eventlet.monkey_patch(); asyncio.run(Router().__aenter__())",
        r".*RuntimeError: eventlet has patched this process .* gthread.*\nexit 1",
    ),
    "an event loop ends while its host is open": (
        """
async def main():
    await left_open.start()
    return await left_open.client.actor(Cart, "a").add()
left_open = host()
print(asyncio.run(main()))
try:
    asyncio.run(left_open.client.actor(Cart, "a").add())
except RuntimeError as error:
    print(error)
""",
        r"[^\n]*the event loop ended before this host left[^\n]*\n1\nthe event loop of this host[^\n]*\nexit 0",
    ),
}
"""Maps each case to its program, and to a pattern for the program's complete output and exit status."""
STALL = re.compile(r"the event loop stalled|held the event loop")
"""Matches the warnings that hosts log on a busy machine, which the test ignores."""


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize("what", PROGRAMS)
async def test_user_script_either_works_or_prints_how_to_fix_it(what: str, tmp_path: Path) -> None:
    program, expected = PROGRAMS[what]
    (tmp_path / "program.py").write_text(PREAMBLE + program)
    async with run_replica() as replica:
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-u", "-W", "ignore:This process", "program.py"],
            cwd=tmp_path,
            env=os.environ | {"CALLBOARD_ADDRESS": f"127.0.0.1:{replica.grpc_port}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
    printed = "".join(line for line in done.stdout.splitlines(keepends=True) if not STALL.search(line))
    assert re.fullmatch(expected, f"{printed}exit {done.returncode}", re.DOTALL), done.stdout


FROM_ANY_THREAD = {"actor", "derive_key", "now", "lease_remaining_ms"}
"""Read-only methods of `ActorContext`, which any thread may call."""


class Threaded(Actor):
    items = persistent(int)

    @method
    async def use(self, name: str) -> str:
        """Call the context method `name` from another thread, and return the error. Other names call another actor."""
        used: Any = getattr(self.context, name, self.context.actor(Threaded, "other").use)
        needed = [each for each in inspect.signature(used).parameters.values() if each.default is each.empty]

        async def use() -> None:
            await used(
                **{
                    each.name: asyncio.sleep(0) if each.name == "work" else "x"
                    for each in needed
                    if each.name != "self"
                }
            )

        with pytest.raises(RuntimeError) as raised:
            await asyncio.to_thread(lambda: asyncio.run(use()))
        return str(raised.value)


@pytest.mark.slow
async def test_mutating_calls_from_other_threads_are_rejected() -> None:
    methods = {name for name, _ in inspect.getmembers(ActorContext, inspect.isfunction) if not name.startswith("_")}
    async with run_replica() as replica, make_host(replica, "h", Threaded, store=MemoryStore()) as host:
        for name in (*sorted(methods - FROM_ANY_THREAD), "a call"):
            assert "runs in another thread or event loop" in await host.client.actor(Threaded, "a").use(name), name
        for stop in (host.leave, host.kill):
            with pytest.raises(RuntimeError, match="runs in another thread or event loop"):
                await asyncio.to_thread(asyncio.run, stop())


class Debugged(Actor):
    items = persistent(int)

    async def on_activate(self) -> None:
        self._breakpoint("activation")

    @method
    async def outer(self) -> int:
        self._breakpoint("before a call")
        self.items += await self.context.actor(Debugged, f"inner {self.context.actor_id}").inner()
        return self.items

    @method
    async def inner(self) -> int:
        self._breakpoint("inner call")
        await asyncio.sleep(0.1)
        return 1

    @method
    async def hang(self) -> None:
        await asyncio.Event().wait()

    def _breakpoint(self, place: str) -> None:
        where, _, stopped_ms = self.context.actor_id.rpartition(" ")
        if where == place:
            compute(int(stopped_ms))


@pytest.mark.parametrize("stopped_ms", [9_900, 10_000, 60_000])
@pytest.mark.parametrize("place", ["activation", "before a call", "call"])
async def test_breakpoint_does_not_time_out_call_in_dev_mode(
    place: str, stopped_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "callboard.testing.cluster.HostServiceSettings", partial(HostServiceSettings, for_development=True)
    )
    async with ActorTestCluster([Debugged], handoff=DEV_HANDOFF) as cluster:
        actor = cluster.hosts["host-1"].client.actor(Debugged, f"{place} {stopped_ms}")
        assert await cluster.run(cluster.processes["host-1"].start(actor.outer())) == 1
        await cluster.advance(60_000)
        with pytest.raises(OutcomeUnknownError, match="was still running at the call's deadline"):
            await cluster.run(cluster.processes["host-1"].start(actor.hang()))


async def test_breakpoint_times_out_call_outside_dev_mode() -> None:
    async with ActorTestCluster([Debugged], handoff=DEV_HANDOFF) as cluster:
        actor = cluster.hosts["host-1"].client.actor(Debugged, "call 60000")
        with pytest.raises(OutcomeUnknownError, match="was still running at the call's deadline"):
            await cluster.run(cluster.processes["host-1"].start(actor.outer()))


@pytest.mark.slow
async def test_rerunning_notebook_cell_replaces_host(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "ipykernel.kernelapp", ModuleType("kernelapp"))
    store, hosts = MemoryStore(), []
    async with run_replica() as replica, AsyncExitStack() as notebook:
        for run in (1, 2):

            class Cell(Actor):
                defined_in = run

                @method
                async def which(self) -> int:
                    return self.defined_in

            hosts.append(make_host(replica, f"h{run}", Cell, store=store))
            notebook.push_async_callback(hosts[-1].kill)
            await hosts[-1].start()
            assert {await hosts[-1].client.actor(Cell, str(number)).which() for number in range(20)} == {run}
    assert caplog.text.count("a host still runs the former definition of this class") == 1
