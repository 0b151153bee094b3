"""Process faults: kill, pause, restart, clock drift, and removals and moves by an operator.

A fault's lane selects replicas, hosts or etcd members. The lane of services has agents, services and replicas.
"""

import asyncio
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import cycle
from pathlib import Path

from callboard.core.state.versions import Policy
from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError
from harness.cluster import agents
from harness.cluster.hosts import HostProcess, store_locked
from harness.cluster.processes import Process, ServerProcess, kill_all, wait_until
from harness.cluster.programs import MissingProgramError, suggest_package
from harness.faults.nemesis.registry import Course, Nemesis, NoEffectError, Number
from harness.faults.samples import ACTOR_TYPE, SAMPLED_IDS
from harness.faults.schedules import SERVICE_LANE, FaultSpec, Schedule
from harness.faults.workload_host import NAMESPACE
from harness.faults.world import LEADER_S, World, join_names

GATHER_S = 0.25
GATHER_DEADLINE_S = 1.5
LIBRARY = "faketime/libfaketime.so.1"
PLACES = ("/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu", "/usr/lib", "/usr/local/lib")
NAMED = "CALLBOARD_LIBFAKETIME"
MEASURED_FROM_NS = 2_000_000_000
MEASURE_DEADLINE_S = 40.0
TOLERANCE = 0.3
PPM_MIN = 2000
"""The evidence of `clock_rate` compares readings that are 2 s apart, and a reading can be half a millisecond off."""
SWAPS = 6
SOME = ("one", "one", "majority", "all")
ALL_LANES = {"replicas": ("leader", *SOME), "hosts": SOME, "etcd": SOME}


def find_processes(spec: FaultSpec, world: World) -> Mapping[str, Process]:
    """Return the process group that a fault's lane selects."""
    cluster = world.cluster
    if spec.lane == SERVICE_LANE:
        return {**cluster.replicas, **cluster.agents, **cluster.services}
    groups: dict[str, Mapping[str, Process]] = {"replicas": cluster.replicas, "etcd": cluster.etcd}
    return groups.get(spec.lane, cluster.hosts)


def _reject_web_server(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.web_server and (spec.kind != "pause" or spec.lane not in {"replicas", "etcd"}):
        return f"{spec.kind} does not apply to web_server workers: use blocked, hung or crashed"
    return ""


def _require_python_host(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.policy is Policy.BARRIER:
        return "this fault does not apply to policy barrier"
    return _reject_web_server(spec, schedule)


def _find_clock_problem(spec: FaultSpec, schedule: Schedule) -> str:
    if abs(ppm := int(spec.parameters["ppm"])) < PPM_MIN:
        return f"ppm {ppm} is too small to be measured: use {PPM_MIN} or more"
    return _require_python_host(spec, schedule)


@Nemesis(hits="processes", generate=ALL_LANES, restarts=True)
async def kill(spec: FaultSpec, world: World) -> Course:
    """Kill processes with SIGKILL, and restart them at the heal."""
    async with world.reserve(spec.target, find_processes(spec, world)) as processes:
        yield join_names(processes)
        kill_all(processes)
        yield "killed by SIGKILL"


@Nemesis(hits="processes", generate=ALL_LANES, restarts=True)
async def restart(spec: FaultSpec, world: World) -> Course:
    """Do a rolling restart with SIGTERM, keeping the same addresses."""
    async with world.reserve(spec.target, find_processes(spec, world)) as processes:
        yield join_names(processes)
        codes = []
        for process in processes:
            codes.append(await world.stop(process))
            process.start()
            await wait_until(partial(world.cluster.ready, process), what=f"{process.name} is ready again")
        yield f"ended with exit code {', '.join(map(str, codes))}, and ready again"


@Nemesis(hits="processes", generate=ALL_LANES, find_problem=_reject_web_server)
async def pause(spec: FaultSpec, world: World) -> Course:
    """Pause processes with SIGSTOP, and resume them at the heal."""
    async with world.reserve(spec.target, find_processes(spec, world)) as processes:
        yield join_names(processes)
        try:
            hosts = [process for process in processes if isinstance(process, HostProcess)]
            if hosts and world.cluster.uses_sqlite:
                at_store = await _suspend_hosts(hosts, world)
                yield f"stopped by SIGSTOP; store accesses in flight: {at_store}"
            else:
                await asyncio.gather(*(process.suspend() for process in processes))
                yield "stopped by SIGSTOP"
        finally:
            for process in processes:
                process.resume()


async def _suspend_hosts(hosts: list[HostProcess], world: World) -> int:
    """Pause hosts together while none of them holds the store's lock.

    Returns:
        The number of accesses that passed the lease check and are waiting for the lock. They will reach the store late,
        with a stale fencing token.
    """
    lock, since_ns = store_locked(world.cluster.directory / "state.db"), time.monotonic_ns()

    def waiting(host: HostProcess) -> int:
        return sum(line["kind"] == "passed" for line in host.trace(since_ns))

    await asyncio.to_thread(lock.__enter__)  # can block for a long time
    try:
        with suppress(TimeoutError):  # pause the host even if it has no busy actors
            await wait_until(
                lambda: all(map(waiting, hosts)), deadline_s=GATHER_DEADLINE_S, what="an access to the store"
            )
        await asyncio.sleep(GATHER_S)
        await asyncio.gather(*(host.suspend() for host in hosts))
        return sum(map(waiting, hosts))
    finally:
        await asyncio.to_thread(lock.__exit__, None, None, None)


@Nemesis(hits="hosts", generate={"hosts": ("one",)}, single=True, restarts=True, find_problem=_require_python_host)
async def host_removed(spec: FaultSpec, world: World) -> Course:
    """Remove a running host or agent. Its slots move after its lease expires, and it rejoins as a new incarnation."""
    hosts: Mapping[str, Process] = world.cluster.agents if spec.lane == SERVICE_LANE else world.cluster.hosts
    namespace = agents.NAMESPACE if spec.lane == SERVICE_LANE else NAMESPACE
    running = [name for name, host in hosts.items() if host.alive]
    name = next((each for each in await world.pick(spec.target, running) if each in running), "")
    request = admin_pb2.RemoveHostRequest(namespace=namespace, host=name).SerializeToString()
    removed = set[int]()

    async def incarnations() -> tuple[ServerProcess, set[int]]:
        leader = await world.cluster.group.leader(deadline_s=LEADER_S)
        return leader, {each.incarnation for each in await leader.members(namespace) if each.name == name}

    async def is_member() -> bool:
        with suppress(StatusError, TimeoutError):
            return not name or bool((await incarnations())[1])
        return False

    await wait_until(is_member, what=f"{name} is a member")  # the fault begins only then
    yield name

    async def gone() -> bool:
        with suppress(StatusError, TimeoutError):
            leader, present = await incarnations()
            if removed and not removed & present:
                return True
            if present:
                removed.update(() if removed else present)
                await leader.call_admin("RemoveHost", request)
        return False

    await wait_until(gone, what=f"{name} is removed")
    yield f"incarnation {min(removed)} of {name} is no longer a member"


def _require_exclusive(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.policy is not Policy.EXCLUSIVE:
        return "this fault needs policy exclusive"
    return _reject_web_server(spec, schedule)


@Nemesis(hits="hosts", single=True, find_problem=_require_exclusive)
async def slots_swapped(spec: FaultSpec, world: World) -> Course:
    """Move sampled actors to a host, with the swap that the balancer makes. Other faults may hit either owner."""
    (name,) = await world.pick(spec.target, list(world.cluster.hosts))
    yield name
    actor_ids, moved = cycle(SAMPLED_IDS), list[str]()

    async def move_next() -> bool:
        actor_id = next(actor_ids)
        request = admin_pb2.MoveActorRequest(namespace=NAMESPACE, actor_type=ACTOR_TYPE, actor_id=actor_id, host=name)
        with suppress(StatusError, TimeoutError):
            leader = await world.cluster.group.leader(deadline_s=LEADER_S)
            if admin_pb2.ChangeReply.FromString(
                await leader.call_admin("MoveActor", request.SerializeToString())
            ).changed:
                moved.append(actor_id)
        return len(moved) == SWAPS

    await wait_until(move_next, what=f"{SWAPS} actors have moved to {name}")
    yield f"the slots of {', '.join(moved)} were swapped"


@Nemesis(
    hits="hosts",
    parameters={"ppm": Number((-9500, 9500), minimum=-999_999)},
    generate={"hosts": ("one",)},
    restarts=True,
    find_problem=_find_clock_problem,
)
async def clock_rate(spec: FaultSpec, world: World) -> Course:
    """Restart hosts under libfaketime, with clocks `ppm` parts per million fast (slow if negative)."""
    async with world.reserve(spec.target, world.cluster.hosts) as hosts:
        yield join_names(hosts)
        wanted = int(spec.parameters["ppm"])
        falsified = {"LD_PRELOAD": str(find_libfaketime()), "FAKETIME": f"+0 x{1 + wanted / 1_000_000:.6f}"}
        before = {host.name: host.environment for host in hosts}
        try:
            kill_all(hosts)
            for host in hosts:
                host.environment = {**host.environment, **falsified}
                host.start()

            def measured() -> list[int | None]:
                return [measure_ppm(host) for host in hosts]

            what = "two readings of each host's clock"
            await wait_until(lambda: None not in measured(), deadline_s=MEASURE_DEADLINE_S, what=what)
            found = [ppm for ppm in measured() if ppm is not None]
            if any(abs(ppm - wanted) > TOLERANCE * abs(wanted) for ppm in found):
                raise NoEffectError(f"measured {found} ppm")
            yield f"restarted with clocks that are off by {', '.join(map(str, found))} ppm"
        finally:
            kill_all(hosts)
            for host in hosts:
                host.environment = before[host.name]


def find_libfaketime() -> Path:
    """Find libfaketime. Raises MissingProgramError."""
    places = [os.environ.get(NAMED, ""), *(f"{place}/{LIBRARY}" for place in PLACES)]
    for place in places:
        if place and Path(place).exists():
            return Path(place)
    raise MissingProgramError(f"no libfaketime: {suggest_package('libfaketime')}, or set {NAMED} to its path")


def measure_ppm(host: HostProcess) -> int | None:
    """Return the measured clock drift of a host's current process, or None until there are enough readings."""
    lines = [line for line in host.trace(host.started_ns) if line["kind"] == "clock"]
    real: int = lines[-1]["real_ns"] - lines[0]["real_ns"] if lines else 0
    if real < MEASURED_FROM_NS:
        return None
    by_host: int = lines[-1]["host_ns"] - lines[0]["host_ns"]
    return round((by_host / real - 1) * 1_000_000)
