"""Serializes sidecar orders, encoding each table version once for all streams.

An entry holds only a name, an application id and a port. Dapr's entries repeat each host's types under each of its
types, and so reach gRPC's limit of 4 MiB sooner.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache

from attrs import frozen

from callboard.core.dapr.events import Phase
from callboard.core.state.sidecar_membership import MEMBERS_MAX
from callboard.core.state.sidecar_records import SidecarMember, SidecarRecord
from callboard.server.dapr.generated import placement_pb2

_ORDER_OVERHEAD_BYTES = 64
"""The operation, the version twice, the replication factor, and their tags and lengths."""
_TYPE_OVERHEAD_BYTES = 13
"""The tags and lengths of a type's map entry, of its name and of its table."""


def encode_update_order(version: int, members: Mapping[str, SidecarMember], replication_factor: int) -> bytes:
    """Encode an "update" order with the tables for `members`.

    Entries include only the fields that sidecars read: name, app ID and port. A full Host message would repeat the
    host's type list under each of its types.

    Returns:
        The serialized PlacementOrder.
    """
    tables = placement_pb2.PlacementTables(version=str(version), replication_factor=replication_factor)
    for member in members.values():
        host = member.host
        entry = placement_pb2.Host(name=host.name, id=host.app_id, port=host.port)
        for actor_type in host.actor_types:
            tables.entries[actor_type].load_map[host.name].CopyFrom(entry)
    order = placement_pb2.PlacementOrder(operation="update", version=version, tables=tables)
    return order.SerializeToString(deterministic=True)


def measure_update_order(hosts: Iterable[SidecarRecord]) -> int:
    """Return an upper bound on the size of the "update" order for `hosts`, a few bytes per actor type too high.

    Encoding the order would take time for each pair of a host and a type.
    """
    types, size = set[str](), _ORDER_OVERHEAD_BYTES
    for host in hosts:
        types.update(host.actor_types)
        size += len(host.actor_types) * _measure_entry(host.name, host.app_id, host.port)
    return size + sum(len(each.encode()) + _TYPE_OVERHEAD_BYTES for each in types)


@lru_cache(MEMBERS_MAX)
def _measure_entry(name: str, app_id: str, port: int) -> int:
    return placement_pb2.PlacementTable(load_map={name: placement_pb2.Host(name=name, id=app_id, port=port)}).ByteSize()


def encode_bare_order(operation: str, version: int) -> bytes:
    """Encode a "lock" or "unlock" order."""
    return placement_pb2.PlacementOrder(operation=operation, version=version).SerializeToString()


@frozen
class OutgoingOrder:
    """A serialized order, with the phase and version needed for `OrderWritten`."""

    operation: Phase
    version: int
    payload: bytes


class OrderCache:
    """Caches a namespace's serialized orders for all its streams."""

    def __init__(self, replication_factor: int) -> None:
        self._replication_factor = replication_factor
        self._orders: dict[int, dict[Phase, OutgoingOrder]] = {}

    def order(
        self, phase: Phase, version: int, members_at: Callable[[int], Mapping[str, SidecarMember]]
    ) -> OutgoingOrder:
        """Return an order, serializing it on a cache miss."""
        orders = self._orders.get(version)
        if orders is None:
            payloads = {
                Phase.LOCK: encode_bare_order("lock", version),
                Phase.UPDATE: encode_update_order(version, members_at(version), self._replication_factor),
                Phase.UNLOCK: encode_bare_order("unlock", version),
            }
            orders = {each: OutgoingOrder(each, version, payload) for each, payload in payloads.items()}
            self._orders[version] = orders
            # Keep the current and previous versions.
            for old in sorted(self._orders)[:-2]:
                del self._orders[old]
        return orders[phase]

    @property
    def newest_bytes(self) -> int:
        """Size of the newest update, 0 if there is none."""
        return len(self._orders[max(self._orders)][Phase.UPDATE].payload) if self._orders else 0
