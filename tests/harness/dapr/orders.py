"""Builds Dapr placement orders for tests."""

from collections.abc import Iterable, Mapping

from callboard.server.dapr.generated.placement_pb2 import Host, PlacementOrder


def order_bytes(operation: str, version: int = 0, hosts: Mapping[str, Iterable[str]] | None = None) -> bytes:
    """Serialize a placement order.

    If `hosts` is given, the order carries tables. `hosts` maps host names to actor types, and each app id is "app-"
    followed by the host name.
    """
    order = PlacementOrder(operation=operation, version=version)
    if hosts is not None:
        order.tables.version = str(version)
        order.tables.replication_factor = 100
        for name, actor_types in hosts.items():
            for actor_type in actor_types:
                order.tables.entries[actor_type].load_map[name].CopyFrom(Host(name=name, id=f"app-{name}"))
    return order.SerializeToString(deterministic=True)
