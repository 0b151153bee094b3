"""Web worker faults: blocked, paused, killed or reloaded. Recovery is left to the web server."""

import asyncio
import os
import signal

from callboard.host import CallError
from harness.cluster.hosts import store_locked
from harness.cluster.processes import DEADLINE_S, is_frozen, wait_until
from harness.faults.nemesis.registry import Course, Nemesis, NoEffectError
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.web_servers import WebServer, post
from harness.faults.world import World


async def _wait_for_workers(spec: FaultSpec, world: World) -> WebServer:
    """Return the web server that a fault names, once the hosts of all its workers are members."""
    server = world.cluster.hosts[spec.target]
    assert isinstance(server, WebServer), f"{spec.kind} needs a schedule with a web_server"
    await world.cluster.wait_members()
    return server


async def _wait_replaced(server: WebServer, world: World, old: set[int]) -> str:
    """Wait until these workers are gone, and the hosts of others have joined in their place."""
    before = server.members()
    await wait_until(lambda: not old & server.workers(), what=f"workers {sorted(old)} are gone")
    for worker in old:
        world.recorder.note("process", name=f"{server.name}-{worker}", what="killed")
    await world.cluster.wait_members()
    return f"{', '.join(sorted(server.members() - before))} joined instead"


def _pick_victim(server: WebServer, world: World) -> int:
    worker = world.random.choice(sorted(server.workers() - server.doomed))
    server.doomed.add(worker)
    return worker


def _require_web_server(_spec: FaultSpec, schedule: Schedule) -> str:
    return "" if schedule.web_server else "this fault needs a web_server"


worker_nemesis = Nemesis(hits="workers", single=True, restarts=True, find_problem=_require_web_server)


@worker_nemesis
async def blocked(spec: FaultSpec, world: World) -> Course:
    """Block a worker's event loop for longer than a lease, but less than the web server's worker timeout."""
    server = await _wait_for_workers(spec, world)
    yield server.name
    try:
        name, incarnation, lease_ms = await post(server.address, "block", spec.duration_s, DEADLINE_S)
    except CallError as error:
        raise NoEffectError(str(error)) from None
    if lease_ms:
        raise NoEffectError(f"{name} has {lease_ms} ms of its lease left")
    yield f"incarnation {incarnation} of {name} was blocked until its lease expired"


@worker_nemesis
async def hung(spec: FaultSpec, world: World) -> Course:
    """Pause a worker with SIGSTOP and never resume it, so the web server must kill it."""
    server = await _wait_for_workers(spec, world)
    yield server.name
    worker, lock = _pick_victim(server, world), store_locked(world.cluster.directory / "state.db")
    await asyncio.to_thread(lock.__enter__)  # so that the worker does not keep that lock
    try:
        os.kill(worker, signal.SIGSTOP)
        await wait_until(lambda: is_frozen(worker), what=f"worker {worker} is stopped")
    finally:
        await asyncio.to_thread(lock.__exit__, None, None, None)
    yield f"the web server killed the frozen worker {worker}; {await _wait_replaced(server, world, {worker})}"


@worker_nemesis
async def crashed(spec: FaultSpec, world: World) -> Course:
    """A worker is killed, as if memory had run out. The web server starts another one."""
    server = await _wait_for_workers(spec, world)
    yield server.name
    worker = _pick_victim(server, world)
    os.kill(worker, signal.SIGKILL)
    yield f"worker {worker} is killed; {await _wait_replaced(server, world, {worker})}"


@worker_nemesis
async def reloaded(spec: FaultSpec, world: World) -> Course:
    """Send SIGHUP to replace all workers: uvicorn does so one by one, gunicorn concurrently."""
    server = await _wait_for_workers(spec, world)
    yield server.name
    old = server.workers()
    server.doomed |= old
    os.kill(server.pid, signal.SIGHUP)
    yield f"all workers have ended; {await _wait_replaced(server, world, old)}"
