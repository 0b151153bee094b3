"""Replays the counterexample of FollowerReads (tla/) on real replicas and Raft."""

import asyncio

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.protos.generated import admin_pb2
from callboard.testing.simulated_cluster import REPLICA_PORT
from harness.simulation.environment.embedded import EmbeddedGroup
from harness.simulation.environment.logs import capture_logs
from harness.simulation.environment.perturbations import PerturbedLoop
from harness.simulation.environment.world import World
from harness.simulation.plan import Plan
from harness.simulation.workloads.standard import StandardWorld


async def list_members(world: World, replica: str) -> list[str]:
    request = admin_pb2.ListMembersRequest(namespace="shop", linearizable=True)
    reply = admin_pb2.ListMembersReply.FromString(await world.ask(f"{replica}:{REPLICA_PORT}", "ListMembers", request))
    return [each.name for each in reply.members]


async def read_after_restart(world: World) -> list[str]:
    world.calls_wanted = False
    for name in world.replica_names:
        world.start_replica(name)
    host = world.start_host("h1")
    await asyncio.sleep(5)
    world.kill_host(host)  # so that it cannot rejoin
    await asyncio.sleep(0.5)
    assert isinstance(world.log, EmbeddedGroup)
    engines = world.log._engines
    *followers, leader = sorted(world.replica_names, key=lambda name: engines[name].leadership().is_local)
    follower, other = followers
    world.network.set_latency(leader, follower, (50, 50))

    # The leader cannot confirm the first read until the follower's next process acknowledges its entry.
    world.replicas[other].freeze()
    index = engines[leader].status().commit_index
    first = asyncio.ensure_future(list_members(world, follower))
    await asyncio.sleep(0.08)
    world.kill_replica(follower)
    await asyncio.sleep(0.3)
    world.start_replica(follower)
    while engines[leader].status().commit_index <= index:  # noqa: ASYNC110 - virtual time
        await asyncio.sleep(0.001)

    # While that reply is in flight, a removal commits and the second read begins.
    world.replicas[other].thaw()
    await asyncio.sleep(0.015)
    await world.ask(f"{leader}:{REPLICA_PORT}", "RemoveHost", admin_pb2.RemoveHostRequest(namespace="shop", host="h1"))
    members = await list_members(world, follower)
    await asyncio.gather(first, return_exceptions=True)
    return members


def test_restarted_follower_ignores_old_replies() -> None:
    async def run() -> list[str]:
        world = StandardWorld(Plan(1, embedded=CoreSettings()))
        try:
            return await read_after_restart(world)
        finally:
            world.end()

    with capture_logs(lambda *_: None, everything=False), asyncio.Runner(loop_factory=PerturbedLoop) as runner:
        assert runner.run(run()) == []
