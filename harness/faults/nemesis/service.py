"""Faults of a sharded service: handoffs during long requests, broken polls, and a new cluster."""

import shutil
from collections.abc import Callable

from harness.cluster.processes import kill_all
from harness.faults.links import DOWNSTREAM, REPLY_S, UPSTREAM, Link
from harness.faults.nemesis.network import degrade, wait_responsive
from harness.faults.nemesis.registry import Choice, Course, Nemesis, NoEffectError, Number
from harness.faults.schedules import FaultSpec, Schedule
from harness.faults.world import World, join_names

POLL_FAULTS: dict[str, Callable[[Link, int], None]] = {
    "black_hole": lambda link, _: link.silence(),
    "refuse": lambda link, _: link.refuse(),
    "lost_replies": lambda link, _: link.silence([DOWNSTREAM]),
    "late_replies": lambda link, latency_ms: link.delay(latency_ms),
    "late_requests": lambda link, latency_ms: link.delay(latency_ms, stream=UPSTREAM),
}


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
        yield f"the agent answered through the link before, and now not within {REPLY_S:g} s"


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
