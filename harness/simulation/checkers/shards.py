"""Checks that, after the last fault, each shard is served by its owner's service, and all routers know that."""

import asyncio

from callboard.agent.session import LEAVE_TIMEOUT_MS
from callboard.core.state.shards import SHARD_TYPE
from harness.checkers.violation import PropertyViolation
from harness.simulation.checkers.convergence import STEP_S, Problem, bound_ms
from harness.simulation.environment.world import World
from harness.simulation.plan import AGENTS_NAMESPACE


async def settle_shards(world: World) -> int:
    """Wait until all shards have been served without a gap for a whole lease.

    An agent may first have to give up a session, which takes up to LEAVE_TIMEOUT_MS.

    Returns:
        The recovery time in milliseconds.

    Raises:
        PropertyViolation: Recovery exceeded its bound.
    """
    begun_s = correct_since_s = world.loop.time()
    limit_ms = bound_ms(world) + LEAVE_TIMEOUT_MS
    while True:
        if problem := _find_problem(world):
            correct_since_s = world.loop.time()
            if (correct_since_s - begun_s) * 1000 > limit_ms:
                raise PropertyViolation(problem.name, f"{problem.text}, {limit_ms} ms after the last fault")
        elif (world.loop.time() - correct_since_s) * 1000 > _get_lease_ms(world):
            return round((correct_since_s - begun_s) * 1000)
        await asyncio.sleep(STEP_S)


def _get_lease_ms(world: World) -> int:
    return world.checker.state.host_namespaces[AGENTS_NAMESPACE].settings.lease_ms


def _find_problem(world: World) -> Problem | None:
    namespace = world.checker.state.host_namespaces.get(AGENTS_NAMESPACE)
    if namespace is None:
        return Problem("Convergence", "no agent has joined")
    machines = {machine.name: machine for machine in world.agents.machines}
    if namespace.members.keys() != machines.keys():
        return Problem("Convergence", f"the agents are {sorted(machines)}, but the members {sorted(namespace.members)}")
    for shard, owner in enumerate(namespace.tables[SHARD_TYPE].owners):
        member = namespace.find_member(owner)
        if member is None or not any(shard in each.list_served() for each in machines[member.name].list_living()):
            return Problem("EventuallyServed", f"shard {shard} is not served by its owner, {member and member.name}")
    newest = world.checker.views[AGENTS_NAMESPACE, namespace.version.wire]
    for name, machine in machines.items():
        if (view := machine.process.view) is None or (view.version, view.digest) != (newest.version, newest.digest):
            return Problem("Convergence", f"{name} does not give routers the newest table, {newest.version}")
    return None
