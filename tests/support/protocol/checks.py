"""Checks a `ProtocolNetwork` for safety at every step, and for liveness after faults stop."""

from __future__ import annotations

from typing import TYPE_CHECKING

from callboard.core.hosts.host_events import HeldGrant
from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from tests.support.protocol.parts import Process, Slot

if TYPE_CHECKING:
    from tests.support.protocol.network import ProtocolNetwork

LONGER_THAN_FAILURE_MS = 1000
"""More than the failure timeout of the network's settings, on the slowest clock."""


def check_grants(network: ProtocolNetwork) -> None:
    """SingleActivation, and that whoever is gone for certain has its gate shut."""
    if network.policy is not Policy.EXCLUSIVE:
        return
    serving: dict[Slot, Process] = {}
    removed_tombstones = network.removed - network.namespace.tombstones.keys()
    for process in network.processes:
        if process.crashed:
            continue
        protocol, now_ms = process.protocol, process.clock.read(network.true_ms)
        for kind, of_kind in protocol._held_grants.live.items():
            for slot, grant in of_kind.items():
                if not protocol.passes_lease_check(grant, now_ms):
                    continue
                if protocol.incarnation in removed_tombstones:
                    text = (
                        f"{protocol.incarnation} ({process.name}) has no tombstone any more, but serves {kind}/{slot}"
                    )
                    raise PropertyViolation("GoneImpliesLeaseExpired", text)
                other = serving.setdefault((kind, slot), process)
                if other is not process:
                    text = f"{process.name} and {other.name} both serve {kind}/{slot}"
                    raise PropertyViolation("SingleActivation", text)


def check_healed(network: ProtocolNetwork) -> None:
    """No faults any more: within a bound of true time everybody has the newest table, and each slot has one server."""
    for process in network.processes:
        process.paused = False
        for turn in list(process.turns):  # a retained actor moves only when its turn ends
            process.end_turn(turn)
    reconnect_lonely(network)
    bound_ms = 3 * (network.settings.failure_timeout_ms + network.settings.wait_ms()) + 1000
    if not _is_well_within(network, bound_ms):
        for problem in _behind(network):
            raise PropertyViolation("Convergence", problem)
        for problem in _unserved(network):
            raise PropertyViolation("EventuallyServed", problem)
        for problem in _served_twice(network):
            raise PropertyViolation("ExactlyOneAfterHeal", problem)
    _check_nobody_goes(network)


def _is_well_within(network: ProtocolNetwork, bound_ms: int) -> bool:
    for _ in range(0, bound_ms, 100):
        network.advance(100, settle=True)
        reconnect_lonely(network)
        if not _unserved(network) and not _behind(network) and not _served_twice(network):
            return True
    return False


def _check_nobody_goes(network: ProtocolNetwork) -> None:
    """Whoever is well stays: somebody joins, and for longer than the failure timeout no member is given up."""
    before = set(network.members)
    network.start("late", ("cart", "user"))
    if not _is_well_within(network, LONGER_THAN_FAILURE_MS):
        for problem in _served_twice(network):
            raise PropertyViolation("ExactlyOneAfterHeal", problem)
        raise PropertyViolation("Convergence", "a host that joins has no table in time, or no slots")
    network.advance(LONGER_THAN_FAILURE_MS, settle=True)
    if before - network.members:
        text = f"{sorted(before - network.members)} had not done anything wrong, but are members no more"
        raise PropertyViolation("Convergence", text)
    for problem in (*_behind(network), *_unserved(network)):
        raise PropertyViolation("Convergence", problem)
    for problem in _served_twice(network):
        raise PropertyViolation("ExactlyOneAfterHeal", problem)


def reconnect_lonely(network: ProtocolNetwork) -> None:
    for process in network.processes:
        usable = any(
            path.process is process
            and path.connection == process.connections
            and path.leader is network.leader_epoch
            and (not path.up or path.up[-1] is not None)
            for path in network.paths
        )
        lonely = not usable or process.protocol._connection == 0
        if not process.crashed and not process.stopped and lonely:
            network.connect(process)


def _behind(network: ProtocolNetwork) -> list[str]:
    newest = network.namespace.version.wire
    found = [
        f"{process.name} has version {process.version} of {newest}"
        for process in network.alive()
        if process.version != newest or _is_shadowed(network, process)
    ]
    # A walk may have lost a welcome: the host says nothing until its hello is repeated, and is not heard meanwhile.
    found += [f"{process.name} is not welcomed" for process in network.alive() if not process.protocol._welcomed]
    ghosts = network.members - {process.protocol.incarnation for process in network.alive()}
    return found + [f"member {each} is nobody who lives" for each in sorted(ghosts)]


def _is_shadowed(network: ProtocolNetwork, process: Process) -> bool:
    member = network.namespace.members.get(process.name)
    return member is None or member.incarnation != process.protocol.incarnation


def _unserved(network: ProtocolNetwork) -> list[str]:
    by_incarnation = {process.protocol.incarnation: process for process in network.alive()}
    found = []
    for kind, table in network.namespace.tables.items():
        for slot, owner in enumerate(table.owners):
            process = by_incarnation.get(owner)
            if owner == 0 and not any(kind in each.kinds for each in network.alive()):
                continue
            if process is None:
                found.append(f"{kind}/{slot} belongs to {owner}, who does not live")
            elif not _admits(network, process, (kind, slot)):
                found.append(f"{kind}/{slot} is not served by {process.name}")
    return found


def _served_twice(network: ProtocolNetwork) -> list[str]:
    found = []
    for kind, table in network.namespace.tables.items():
        for slot in range(len(table.owners)):
            admitting = [process.name for process in network.alive() if _admits(network, process, (kind, slot))]
            if len(admitting) > 1:
                found.append(f"{kind}/{slot} is served by {' and '.join(admitting)}")
    return found


def _admits(network: ProtocolNetwork, process: Process, slot: Slot) -> bool:
    return isinstance(process.protocol.admit(*slot, process.clock.read(network.true_ms)), HeldGrant)
