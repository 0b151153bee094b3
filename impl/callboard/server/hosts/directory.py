"""The replica addresses that hosts and routers learn from the cluster."""

from callboard.protos.generated import host_pb2
from callboard.server.group import GroupView


class ReplicaDirectory:
    """Holds the `Replicas` message, which stays the same object until an address changes."""

    def __init__(self, group: GroupView) -> None:
        self._group = group
        self._size = 0
        self._listed: host_pb2.Replicas | None = None

    def refresh(self) -> bool:
        """Read the group's addresses, and return whether they have changed."""
        addresses, self._size = self._group.list_addresses(), len(self._group.replica_ids())
        # A list replaces the client's earlier one. A replica that has just started, or is cut off, knows too little.
        if 2 * len(addresses) <= max(self._size, 2) or (self._listed and tuple(self._listed.addresses) == addresses):
            return False
        self._listed = host_pb2.Replicas(addresses=addresses)
        return True

    def get(self, addresses_given: int) -> host_pb2.Replicas | None:
        """Return the message for a client, or None if it has an address for each replica or wants no message."""
        return self._listed if 0 < addresses_given < self._size else None
