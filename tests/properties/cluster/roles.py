"""Resolves the roles that steps name, such as "leader" or "awaited host", to the processes that have them now."""

from collections.abc import Sequence

from callboard.testing.virtual_time import Process
from harness.faults.samples import ACTOR_TYPE
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import World


def find_holders(world: World, role: str, victims: Sequence[str]) -> Sequence[Process]:
    """Return the processes that have a role. `victims` names the targets of the earlier steps, in order."""
    replicas, hosts, namespace = list(world.replicas.values()), world.living_hosts(), world.namespace()
    leader = world.replicas[world.log.leader or world.checker.state.epoch_holder.partition("/")[0]]
    agents = [machine.process for machine in world.agents.machines if machine.process.alive]
    groups: dict[str, Sequence[Process]] = {
        "leader": [leader],
        "follower": [each for each in replicas if each is not leader],
        "replica": replicas,
        "replicas": replicas,
        "host": hosts,
        "sidecar": world.sidecars.processes,
        "router": world.routers,
        "agent": agents,
        "everyone": [*replicas, *hosts, *world.sidecars.processes, *world.routers, *agents],
    }
    match role.split():
        case ["first", group]:
            return groups[group][:1]
        case ["last", group]:
            return groups[group][-1:]
        case ["previous", group]:
            return [each for name in victims for each in groups[group] if each.name == name][-1:]
        case ["busy", "host"]:
            return [each for each in hosts if each.protocol and not all(a.is_idle for a in each.host._runtime.table)][
                :1
            ]
        case ["awaited", "host"]:
            awaited = {owner for owners in get_pending(world).values() for owner in owners}
            return [each for each in hosts if each.incarnation in awaited][:1]
        case ["waiting", "host"] if namespace:
            waiting = {namespace.tables[ACTOR_TYPE].owners[slot] for slot in get_pending(world)}
            return [each for each in hosts if each.incarnation and each.incarnation in waiting][:1]
    return groups[role]


def get_pending(world: World) -> dict[int, tuple[int, ...]]:
    """Return the incarnations of the previous owners that each slot waits for."""
    namespace = world.namespace()
    return namespace.grants[ACTOR_TYPE].pending if namespace and ACTOR_TYPE in namespace.grants else {}


def is_retaining(world: World, host: HostProcess) -> bool:
    """Return whether a host still runs an actor whose slot it has released."""
    return any(host.retained(ACTOR_TYPE, slot) for slot in get_pending(world))


def is_in_round(world: World) -> bool:
    """Return whether a leader has locked a sidecar, and has yet to unlock it."""
    protocols = (each.sidecar.protocol for each in world.sidecars.processes)
    return any(each.served and each.locked for each in protocols)
