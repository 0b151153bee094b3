"""One replica's read-only view of its group."""

from callboard.consensus.interface import Engine
from callboard.core.hosts.replicas import find_cluster_mismatch
from callboard.core.state.records import ReplicatedState
from callboard.protos.generated import admin_pb2
from callboard.server.leader_address import LeaderEndpoint, resolve_leader_address, resolve_own_address
from callboard.server.settings import ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.transport import Code, Reason, Status
from callboard.util.addresses import format_redirect, is_loopback

RESTORE_COMMAND = "`callboard resize` when moving a cluster, otherwise `callboard restore`"
_GROUP_STATE_TEXTS = {
    admin_pb2.GROUP_STATE_RESTORING: f"a restore is not complete; if it was interrupted, repeat {RESTORE_COMMAND}",
    admin_pb2.GROUP_STATE_AWAITING_LEADER: (
        "this replica has no data and is waiting for a leader; if this persists, run `callboard doctor`"
    ),
    admin_pb2.GROUP_STATE_AWAITING_RESTORE: f"waiting for a restore: run or repeat {RESTORE_COMMAND}",
}


def find_group_state(state: ReplicatedState, settings: ServerSettings) -> admin_pb2.GroupState.ValueType:
    """Return whether this group accepts hosts and changes, as a reason code."""
    if state.successor is not None:
        return admin_pb2.GROUP_STATE_MOVED
    if state.restoring:
        return admin_pb2.GROUP_STATE_RESTORING
    if state.is_new and (settings.await_restore or state.awaiting):
        # Without an epoch, this may be a replica that lost its disk in an otherwise healthy group.
        return admin_pb2.GROUP_STATE_AWAITING_RESTORE if state.epoch else admin_pb2.GROUP_STATE_AWAITING_LEADER
    return admin_pb2.GROUP_STATE_OPEN


def restore_awaited(state: ReplicatedState, settings: ServerSettings) -> str | None:
    """Return why joins and changes are blocked (the group is retired or awaits a restore), or None."""
    if state.successor is not None:
        return format_redirect(state.successor.addresses)
    return _GROUP_STATE_TEXTS.get(find_group_state(state, settings))


class GroupView:
    """The group's state, members and leader as known locally. No read asks a quorum, so any may be stale."""

    def __init__(self, settings: ServerSettings, engine: Engine, state_machine: ReplicatedStateMachine) -> None:
        self._settings = settings
        self._engine = engine
        self._state_machine = state_machine
        self.replica_id = settings.replica_id
        self.port = settings.port
        """This replica's gRPC port. Updated after binding, because the setting may be 0."""
        self.peer_addresses: dict[str, str] = {}
        """The last known advertised address of each peer, from its probes."""

    @property
    def state(self) -> ReplicatedState:
        """The replicated state as applied here."""
        return self._state_machine.state

    def replica_ids(self) -> frozenset[str]:
        """Return the configured replica IDs and, with etcd, those of the election candidates."""
        named = {peer.replica_id for peer in self._settings.engine.peers} | dict(
            self._settings.host_service.replicas
        ).keys()
        return frozenset(named.union(self._engine.status().peers_connected))

    def list_addresses(self) -> tuple[str, ...]:
        """Return the advertised gRPC addresses that this replica knows, including its own and those of lost peers."""
        known = {**self.peer_addresses, self.replica_id: resolve_own_address(self._settings, self.port)}
        return tuple(filter(None, map(known.get, sorted(self.replica_ids() | {self.replica_id}))))

    def spans_machines(self) -> bool:
        """Whether there are several replicas, and this one advertises an address beyond loopback."""
        host = resolve_own_address(self._settings, self.port).rpartition(":")[0]
        return bool(host) and not is_loopback(host) and len(self.replica_ids()) > 1

    def find_leader_endpoint(self) -> LeaderEndpoint | None:
        """Resolve the leader's gRPC endpoint.

        Returns:
            The endpoint, or None unless another replica leads and its address is known.

        Raises:
            UnknownLeaderAddressError: The address is this replica's own.
        """
        leadership = self._engine.leadership()
        if leadership.leader is None or leadership.leader == self.replica_id:
            return None
        address = resolve_leader_address(leadership.leader, self.state, self._settings, self.port)
        return None if address is None else LeaderEndpoint(leadership.leader, leadership.term, address)

    def leader_id(self) -> str | None:
        """Return the ID of the leader known to this replica, if any."""
        return self._engine.leadership().leader

    def reaches_quorum(self) -> bool:
        """Whether this replica knows a leader, or has the links to take part in an election."""
        status = self._engine.status()
        if status.leadership.leader is not None:
            return True
        if status.disk_stalled_s:  # its links are open, but it ignores them
            return False
        if status.needs:  # the quorum is that of an external service
            return not status.unreachable
        return 2 * (len(status.peers_connected) + 1) > len(self.replica_ids() | {self.replica_id})

    def find_cluster_mismatch(self, expected: str) -> str | None:
        """Return why a caller that expects this cluster has reached the wrong replica, or None."""
        return find_cluster_mismatch(self.state.cluster_id, expected)

    def restore_awaited(self) -> str | None:
        """Return why joins and changes are blocked pending a restore, or None."""
        return restore_awaited(self.state, self._settings)

    def check_open(self) -> Status | None:
        """Return the status with which to reject hosts, routers and operators, if the group accepts none."""
        awaited, successor = self.restore_awaited(), self.state.successor
        if awaited is None:
            return None
        if successor is None:
            return Status(Code.UNAVAILABLE, awaited, Reason.NOT_APPLIED)
        return Status(Code.UNAVAILABLE, awaited, Reason.MOVED, successor.addresses)
