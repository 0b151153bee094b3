"""Checks a `ProtocolNetwork` for safety at every step, and for liveness after faults stop."""

from typing import TYPE_CHECKING

from callboard.core.hosts import liveness
from callboard.core.hosts.host import HostPhase, HostProtocol
from callboard.core.hosts.host_events import HeldGrant
from callboard.core.hosts.messages import NO_INCARNATION
from callboard.core.state.versions import Policy
from harness.checkers.violation import PropertyViolation
from tests.support.protocol.parts import Process, Slot

if TYPE_CHECKING:
    from tests.support.protocol.network import ProtocolNetwork

HOST_STATES: dict[tuple[HostPhase, bool, bool, bool], tuple[Policy, ...]] = {
    # phase, _leaving, _relinquished, _removed
    (HostPhase.JOINING, False, False, False): (Policy.EXCLUSIVE, Policy.EVENTUAL),
    (HostPhase.RUNNING, False, False, False): (Policy.EXCLUSIVE, Policy.EVENTUAL),
    (HostPhase.RUNNING, True, False, False): (Policy.EXCLUSIVE,),
    (HostPhase.RUNNING, True, True, False): (Policy.EXCLUSIVE,),
    (HostPhase.LEAVING, True, True, False): (Policy.EVENTUAL,),
    (HostPhase.LEAVING, True, True, True): (Policy.EXCLUSIVE, Policy.EVENTUAL),
    (HostPhase.OVER, True, False, False): (Policy.EXCLUSIVE,),
    (HostPhase.OVER, True, True, False): (Policy.EXCLUSIVE, Policy.EVENTUAL),
    (HostPhase.OVER, True, True, True): (Policy.EXCLUSIVE, Policy.EVENTUAL),
}
"""The table in the docstring of `HostProtocol`, with the policies under which each state occurs."""


def check_host_state(host: HostProtocol) -> None:
    """Check the invariants in the docstring of `HostProtocol`."""
    state = (host.phase, host._leaving is not None, host._relinquished, host._removed)
    grants = host._held_grants
    if host.policy not in HOST_STATES.get(state, ()):
        problem = f"is in an undocumented state under policy {host.policy.value}"
    elif host._leaving is not None and (host.phase is HostPhase.OVER) == grants.any_live():
        problem = "did not stop exactly when its last grant ended"
    elif host._relinquished and any(grants.admitting.values()):
        problem = "admits turns after giving up its slots"
    elif host._welcomed and (not host._connection or host.incarnation == NO_INCARNATION):
        problem = "is welcomed without a connection or an incarnation"
    elif host._cancelled and host._base_ms is None:
        problem = "cancelled its turns before its first lease"
    else:
        return
    text = f"{host.record.name} {problem}: (phase, _leaving, _relinquished, _removed) is {state}"
    raise PropertyViolation("HostInvariants", text)


def check_grants(network: ProtocolNetwork) -> None:
    """Check that no two hosts serve one slot, and that no host serves after its tombstone is removed."""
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
                        f"{process.name} ({protocol.incarnation}) serves {kind}/{slot} after its tombstone was removed"
                    )
                    raise PropertyViolation("GoneImpliesLeaseExpired", text)
                other = serving.setdefault((kind, slot), process)
                if other is not process:
                    text = f"{process.name} and {other.name} both serve {kind}/{slot}"
                    raise PropertyViolation("SingleActivation", text)


def check_healed(network: ProtocolNetwork, *, extra_ms: int = 0) -> None:
    """Stop all faults, and check that in bounded time every host has the newest table and each slot is served once."""
    for process in network.processes:
        process.paused = False
        for turn in list(process.turns):  # a retained actor moves only when its turn ends
            process.end_turn(turn)
    reconnect_hosts(network)
    times = network.namespace.settings
    bound_ms = 3 * (times.failure_timeout_ms + times.wait_ms()) + 1000 + extra_ms
    if not _converges_within(network, bound_ms) or not _outlasts_late_reports(network, bound_ms):
        if not network.alive():  # if all members are silent, the leader takes that for a blackout, and keeps them
            _converges_within(network, liveness.BLACKOUT_TIMEOUTS * times.failure_timeout_ms)
        for problem in _list_unconverged(network):
            raise PropertyViolation("Convergence", problem)
        for problem in _list_unserved(network):
            raise PropertyViolation("EventuallyServed", problem)
        for problem in _list_served_twice(network):
            raise PropertyViolation("ExactlyOneAfterHeal", problem)
    _check_no_member_is_removed(network, extra_ms)


def _converges_within(network: ProtocolNetwork, bound_ms: int) -> bool:
    for _ in range(0, bound_ms, 100):
        network.advance(100, settle=True)
        reconnect_hosts(network)
        if not _list_unserved(network) and not _list_unconverged(network) and not _list_served_twice(network):
            return True
    return False


def _outlasts_late_reports(network: ProtocolNetwork, bound_ms: int) -> bool:
    """A host that a fault has kept from its table for long may report it too late. If so, converge once more."""
    leader, half_ms = network.leader_epoch, network.namespace.settings.failure_timeout_ms // 2
    since_ms = [each.behind[1] for each in leader.protocol._hosts.values() if each.behind]
    if not since_ms or leader.clock.read(network.true_ms) - min(since_ms) < half_ms:
        return True
    network.advance(half_ms + 100, settle=True)
    return _converges_within(network, bound_ms)


def _check_no_member_is_removed(network: ProtocolNetwork, extra_ms: int) -> None:
    """Add a host, and check that no healthy member is removed for longer than the failure timeout."""
    before = network.members - {each.protocol.incarnation for each in network.alive() if each.protocol._leaving}
    bound_ms = network.namespace.settings.failure_timeout_ms + 300  # more than that timeout on the slowest clock
    network.start("late", ("cart", "user"))
    if not _converges_within(network, bound_ms + extra_ms):
        for problem in _list_served_twice(network):
            raise PropertyViolation("ExactlyOneAfterHeal", problem)
        problems = [*_list_unconverged(network), *_list_unserved(network)]
        raise PropertyViolation("Convergence", f"not converged {bound_ms + extra_ms} ms after a join: {problems}")
    network.advance(bound_ms, settle=True)
    if before - network.members:
        text = f"healthy members {sorted(before - network.members)} were removed"
        raise PropertyViolation("Convergence", text)
    _converges_within(network, bound_ms)  # a planned move, such as a drained host's readmission, may be under way
    for problem in (*_list_unconverged(network), *_list_unserved(network)):
        raise PropertyViolation("Convergence", problem)
    for problem in _list_served_twice(network):
        raise PropertyViolation("ExactlyOneAfterHeal", problem)


def reconnect_hosts(network: ProtocolNetwork) -> None:
    for process in network.processes:
        usable = any(
            path.process is process
            and path.connection == process.connections
            and path.leader is network.leader_epoch
            and (not path.up or path.up[-1] is not None)
            for path in network.paths
        )
        disconnected = not usable or process.protocol._connection == 0
        if not process.crashed and not process.stopped and disconnected:
            network.connect(process)


def _list_unconverged(network: ProtocolNetwork) -> list[str]:
    newest = network.namespace.version.wire
    found = [
        f"{process.name} has a stale table or incarnation (its version: {process.version}, newest: {newest})"
        for process in network.alive()
        if process.version != newest or _has_stale_incarnation(network, process)
    ]
    # If a walk dropped a welcome, the host sends no renewal until it has repeated its hello.
    found += [f"{process.name} got no welcome" for process in network.alive() if not process.protocol._welcomed]
    dead_members = network.members - {process.protocol.incarnation for process in network.alive()}
    return found + [f"member {each} has no running process" for each in sorted(dead_members)]


def _has_stale_incarnation(network: ProtocolNetwork, process: Process) -> bool:
    member = network.namespace.members.get(process.name)
    return member is None or member.incarnation != process.protocol.incarnation


def _list_unserved(network: ProtocolNetwork) -> list[str]:
    by_incarnation = {process.protocol.incarnation: process for process in network.alive()}
    found = []
    for kind, table in network.namespace.tables.items():
        for slot, owner in enumerate(table.owners):
            process = by_incarnation.get(owner)
            if owner == 0 and not any(kind in each.kinds for each in network.alive()):
                continue
            if process is None:
                found.append(f"{kind}/{slot} belongs to member {owner}, which has no running process")
            elif not _admits(network, process, (kind, slot)):
                found.append(f"{kind}/{slot} is not served by {process.name}")
    return found


def _list_served_twice(network: ProtocolNetwork) -> list[str]:
    found = []
    for kind, table in network.namespace.tables.items():
        for slot in range(len(table.owners)):
            admitting = [process.name for process in network.alive() if _admits(network, process, (kind, slot))]
            if len(admitting) > 1:
                found.append(f"{kind}/{slot} is served by {' and '.join(admitting)}")
    return found


def _admits(network: ProtocolNetwork, process: Process, slot: Slot) -> bool:
    return isinstance(process.protocol.admit(*slot, process.clock.read(network.true_ms)), HeldGrant)
