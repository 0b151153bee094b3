"""Checks `Convergence`, `EventuallyServed` and `SlowHostIsolation` after the last fault."""

import asyncio

from attrs import define, fields, frozen

from callboard.core.dapr.events import BarrierSettings
from callboard.core.hosts.connection import LONGEST_PAUSE_MS, SILENCE_MS
from callboard.core.hosts.host import HELLO_REPEAT_MS, HostPhase
from callboard.core.hosts.host_events import HeldGrant
from callboard.core.hosts.leases import reply_timeout_ms
from callboard.core.state.slot_records import PARTS_PER_MILLION, HostNamespace
from callboard.core.state.versions import Policy
from callboard.placement.watch import WATCH_SILENCE_S
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.sidecars import NAMESPACE, SERVICE, SETTINGS
from harness.simulation.environment.world import World

STEP_S = 0.05
CALM_S = 0.5
"""How long the cluster must stay healthy to count as recovered."""


@define
class Problem:
    """An unmet recovery condition, and the property that it violates if it persists."""

    name: str
    text: str


def bound_ms(world: World) -> int:
    """Return the time allowed for recovery after the last fault.

    It covers starting a leader epoch, then failure detection and handoff twice, because a host that rejoins as a new
    incarnation may be evicted and waited for again.
    """
    plan = world.plan
    times = plan.handoff
    election_ms = plan.log.election_ms[1] if plan.embedded is None else plan.embedded.election_max_ms
    leader_epoch = 5 * round(election_ms) + 3 * 3000
    silence = max(SILENCE_MS, reply_timeout_ms(plan.policy, times), round(WATCH_SILENCE_S * 1000))
    connect = silence + 2 * LONGEST_PAUSE_MS + HELLO_REPEAT_MS
    silent = max(times.failure_timeout_ms, connect) + times.wait_ms()
    handoff = times.drain_ms + times.margin_ms + 10 * times.tick_ms
    clock_ms = leader_epoch + 2 * (silent + handoff)
    if plan.sidecars:
        # A new stream, the grace of members that do not come back, three rounds with silent streams, repetitions.
        phase = 2 * min(fields(BarrierSettings).phase_ms_min.default or 0, SERVICE.round_timeout_ms)
        rounds = 3 * 3 * (SERVICE.round_timeout_ms + phase) + 2 * SERVICE.repeat_push_ms
        waits = SETTINGS.dissemination_timeout_s + SETTINGS.fail_safe_s
        clock_ms += SERVICE.member_grace_ms + rounds + round(1000 * waits)
    return -(-clock_ms * PARTS_PER_MILLION // (PARTS_PER_MILLION - plan.clock_error_ppm))


def isolation_ms(world: World) -> int:
    """Return the time allowed to serve a slot whose current and previous owners are all healthy."""
    times = world.plan.handoff
    clock_ms = times.drain_ms + 2 * times.margin_ms + 13 * times.tick_ms
    return -(-clock_ms * PARTS_PER_MILLION // (PARTS_PER_MILLION - world.plan.clock_error_ppm))


async def settle(world: World) -> int:
    """Wait until the cluster has been healthy for `CALM_S`.

    Returns:
        The recovery time in milliseconds.

    Raises:
        PropertyViolation: Recovery exceeded its bound.
    """
    begun_s = world.loop.time()
    correct_since_s: float | None = None
    waiting: dict[SlotOwner, float] = {}
    while correct_since_s is None or world.loop.time() - correct_since_s < CALM_S:
        world.sidecars.check()
        problem = find_problem(world)
        if problem is None:
            correct_since_s = correct_since_s or world.loop.time()
        else:
            correct_since_s = None
            if (world.loop.time() - begun_s) * 1000 > bound_ms(world):
                raise PropertyViolation(problem.name, f"{problem.text}, {bound_ms(world)} ms after the last fault")
            waiting = {owner: waiting.get(owner, world.loop.time()) for owner in _find_stuck_slots(world)}
            for owner, since_s in waiting.items():
                if (world.loop.time() - since_s) * 1000 > isolation_ms(world):
                    text = f"{owner} is not served for {isolation_ms(world)} ms, though no former owner is slow"
                    raise PropertyViolation("SlowHostIsolation", text)
        await asyncio.sleep(STEP_S)
    return round((correct_since_s - begun_s) * 1000)


def find_problem(world: World) -> Problem | None:
    """Return the first unmet recovery condition, if any."""
    namespace = world.namespace()
    if world.leader() is None:
        return Problem("Convergence", "no replica serves as leader")
    if namespace is None:
        return Problem("Convergence", "no host has joined")
    members = {member.incarnation for member in namespace.members.values()}
    hosts: dict[int, HostProcess] = {}
    living = world.living_hosts()
    served = {host.name for host in living if host.incarnation in members}
    for host in living:
        if host.name not in served:
            return Problem("Convergence", f"{host.name} is not a member")
        if host.incarnation in members:
            hosts[host.incarnation] = host  # otherwise another process has its name
            if not _is_welcomed(host, world.checker.state.epoch):
                return Problem("Convergence", f"{host.name} has no stream to the current leader")
        view = None if host.protocol is None else host.host._membership.view  # noqa: SLF001
        if view is None or view.version != namespace.version.wire:
            return Problem("Convergence", f"{host.name} lacks the newest table, {namespace.version.wire}")
    if members != hosts.keys():
        return Problem("Convergence", f"members {sorted(members - hosts.keys())} are not running")
    for router in world.routers:
        if router.router._watch.view is None or router.router._watch.view.version != namespace.version.wire:  # noqa: SLF001
            return Problem("Convergence", f"{router.name} lacks the newest table, {namespace.version.wire}")
    return _find_slot_problem(namespace, hosts) or _find_sidecar_problem(world)


def _is_welcomed(host: HostProcess, epoch: int) -> bool:
    """Return whether this epoch's leader has welcomed the host on its current stream.

    Under policy `eventual` a host serves even without a stream, so serving does not prove that it will stay a member.
    """
    return host.protocol is not None and host.protocol.epoch == epoch and host.protocol._welcomed  # noqa: SLF001


def _find_slot_problem(namespace: HostNamespace, hosts: dict[int, HostProcess]) -> Problem | None:
    for kind, table in namespace.tables.items():
        for slot, owner in enumerate(table.owners):
            protocol = hosts[owner].protocol if owner in hosts else None
            if protocol is None or not isinstance(protocol.admit(kind, slot, hosts[owner].now_ms()), HeldGrant):
                return Problem("EventuallyServed", f"slot {slot} of {kind} is not served by its owner {owner}")
    return None


@frozen
class SlotOwner:
    """A slot that its owner does not serve yet."""

    actor_type: str
    slot: int
    owner: int
    version: int
    epoch: int


def _find_stuck_slots(world: World) -> list[SlotOwner]:
    """Return unserved slots whose new and previous owners all have the newest table and a current lease."""
    namespace, leader = world.namespace(), world.leader()
    if namespace is None or leader is None or world.plan.policy is not Policy.EXCLUSIVE:
        return []
    version, epoch, times = namespace.version.wire, world.checker.state.epoch, world.plan.handoff
    well = {}
    for host in world.living_hosts():
        protocol = host.protocol
        if protocol is None or protocol.view is None or host.frozen or protocol.phase is not HostPhase.RUNNING:
            continue
        has_lease = (protocol.lease_remaining_ms(host.now_ms()) or 0) > times.drain_ms + times.margin_ms
        if has_lease and (protocol.view.version, protocol.epoch) == (version, epoch):
            well[host.incarnation] = host
    return [
        SlotOwner(kind, slot, owner, version, epoch)
        for kind, table in namespace.tables.items()
        for slot, owner in enumerate(table.owners)
        if owner in well
        and well.keys() >= set(namespace.grants[kind].pending.get(slot, ()))
        and not well[owner].holds(kind, slot)
    ]


def _find_sidecar_problem(world: World) -> Problem | None:
    if not world.plan.sidecars:
        return None
    namespace = world.checker.state.namespaces.get(NAMESPACE)
    if namespace is None:
        return Problem("Convergence", "no sidecar has joined") if world.sidecars.processes else None
    members = {name: member.host.actor_types for name, member in namespace.members.items()}
    text = world.sidecars.find_problem(members, namespace.version.wire)
    return Problem("Convergence", text) if text else None
