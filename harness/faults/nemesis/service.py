"""Faults of a sharded service: moves and handoffs during long requests, broken polls, and a new cluster."""

import asyncio
import shutil
import time
from collections.abc import Callable
from functools import partial

from callboard.transport import StatusError
from harness.cluster.processes import kill_all, wait_until
from harness.faults.links import DOWNSTREAM, REPLY_S, UPSTREAM, Link
from harness.faults.nemesis.network import degrade, wait_responsive
from harness.faults.nemesis.registry import Choice, Course, Nemesis, NoEffectError, Number
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.world import World, join_names
from harness.workloads.probes import HOLD_MS_MAX, cancel_on_exit

HEAD_START_S = 0.15
"""The time for a slow probe to reach its service before its shard moves."""
POLL_FAULTS: dict[str, Callable[[Link, int], None]] = {
    "black_hole": lambda link, _: link.silence(),
    "refuse": lambda link, _: link.refuse(),
    "lost_replies": lambda link, _: link.silence([DOWNSTREAM]),
    "late_replies": lambda link, latency_ms: link.delay(latency_ms),
    "late_requests": lambda link, latency_ms: link.delay(latency_ms, stream=UPSTREAM),
}


@Nemesis(hits="agents", single=True, parameters={"hold_ms": Number((1500, 5000), minimum=1, maximum=HOLD_MS_MAX)})
async def move(spec: FaultSpec, world: World) -> Course:
    """Move one shard to the next agent, just after a probe of it has begun that lasts for `hold_ms`."""
    # The former owner keeps other shards, so its replies keep bringing later deadlines, which are not for this shard.
    cluster, prober = world.cluster, world.prober
    assert prober
    services = {agent: cluster.services[name] for name, agent in cluster.schedule.agent_names.items()}
    agents = list(services)
    next_agent = agents[(agents.index(spec.target) + 1) % len(agents)]
    old, new = services[spec.target], services[next_agent]
    yield spec.target
    if (shard := await prober.find_shard(old)) is None:
        raise NoEffectError(f"{old.name} served no shard")

    async def time_probe() -> float:
        sent_s = time.monotonic()
        await prober.probe(old, shard, int(spec.parameters["hold_ms"]))
        return time.monotonic() - sent_s

    async with cancel_on_exit() as tasks:
        tasks.append(working := asyncio.ensure_future(time_probe()))
        await asyncio.sleep(HEAD_START_S)
        try:
            await cluster.move_shard(shard, next_agent)
        except StatusError as error:
            raise NoEffectError(f"the leader did not move shard {shard}: {error}") from None
        what = f"{new.name} serves shard {shard}"
        await wait_until(partial(prober.probe, new, shard), deadline_s=cluster.schedule.settle_s, what=what)
        worked_s = await working
    yield f"shard {shard} moved to {new.name}; {old.name} worked on a probe of it for {worked_s:.1f} s"


@Nemesis(hits="agents", single=True, restarts=True)
async def handoff(spec: FaultSpec, world: World) -> Course:
    """Restart an agent with SIGTERM while slow probes run, so that shards leave and return during requests."""
    assert world.prober
    async with world.prober.send_slow_probes(), world.reserve(spec.target, world.cluster.agents) as agents:
        yield join_names(agents)
        code = await world.stop(agents[0])
        agents[0].start()
        await world.prober.wait_served(world.cluster.schedule.settle_s)
        yield f"ended with exit code {code}, and rejoined, during slow probes"


@Nemesis(
    hits="polls",
    single=True,
    parameters={
        "mode": Choice(tuple(POLL_FAULTS)),
        # The default is longer than the suite's lease, and shorter than a client's timeout.
        "latency_ms": Number((3000,), minimum=round(1100 * REPLY_S), default=3000),
    },
)
async def polls(spec: FaultSpec, world: World) -> Course:
    """Cut the link from a service to its agent, or drop or delay what passes in one direction."""
    (link,) = await wait_responsive([world.cluster.poll_links[spec.target]])
    yield spec.target
    inject, latency_ms = POLL_FAULTS[str(spec.parameters["mode"])], int(spec.parameters["latency_ms"])
    async with degrade([link], lambda each: inject(each, latency_ms)):
        if await link.is_responsive():
            raise NoEffectError("the agent still answers promptly through the link")
        yield f"{spec.parameters['mode']}: the agent answered before, now not in {REPLY_S:g} s"


def _find_replacement_problem(spec: FaultSpec, schedule: Schedule) -> str:
    if schedule.hosts or schedule.engine != "pysyncobj" or spec.target != "all":
        return "this fault needs the target all, the engine pysyncobj, and a schedule without hosts"
    return ""


@Nemesis(hits="replicas", restarts=True, find_problem=_find_replacement_problem)
async def cluster_replaced(spec: FaultSpec, world: World) -> Course:
    """Kill all replicas and delete their data, so that they start as a new cluster while the leases still run."""
    async with world.reserve(spec.target, world.cluster.replicas) as replicas:
        yield join_names(replicas)
        kill_all(replicas)
        for replica in replicas:
            shutil.rmtree(replica.data_dir)
            replica.data_dir.mkdir()
        yield "killed by SIGKILL, and their data directories are empty"
