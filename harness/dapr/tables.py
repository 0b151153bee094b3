"""Parses placement orders as a sidecar does, and computes table digests.

Written from the protocol alone, independently of callboard's code. Parsing is cached, so sidecars that receive the same
bytes share one `Tables` object.
"""

from collections.abc import Iterable, Mapping
from functools import cached_property, lru_cache
from hashlib import blake2b

from attrs import frozen
from google.protobuf.message import DecodeError

from callboard.server.dapr.generated.placement_pb2 import PlacementOrder, PlacementTables

REPLICATION_FACTOR = 100
"""The default number of virtual nodes per host."""


class BadOrder(ValueError):
    """An order is malformed or inconsistent."""


@frozen(order=True)
class TableHost:
    """A host entry in a table. If any field changes, the sidecar treats the host's actor types as changed."""

    name: str
    app_id: str
    port: int = 0


@frozen(eq=False)
class Tables:
    """The placement tables of one namespace. Digests ignore the version and the encoding order.

    Attributes:
        hosts: For each actor type, its hosts by name.
        replication_factor: Virtual nodes per host.
        version: The decimal version embedded in the tables, which old sidecars read.
    """

    hosts: Mapping[str, Mapping[str, TableHost]]
    replication_factor: int = REPLICATION_FACTOR
    version: str = ""

    @cached_property
    def type_digests(self) -> Mapping[str, str]:
        """Digest of each actor type's hosts."""
        digests = {}
        for actor_type, hosts in self.hosts.items():
            lines = sorted(f"{key}\0{host.name}\0{host.app_id}\0{host.port}" for key, host in hosts.items())
            digests[actor_type] = blake2b("\n".join(lines).encode(), digest_size=8).hexdigest()
        return digests

    @cached_property
    def digest(self) -> str:
        """Digest of all tables of the namespace."""
        lines = [f"{actor_type}\0{digest}" for actor_type, digest in sorted(self.type_digests.items())]
        text = "\n".join([str(self.replication_factor), *lines])
        return blake2b(text.encode(), digest_size=8).hexdigest()

    @property
    def host_names(self) -> frozenset[str]:
        """Every host that is in at least one table."""
        return frozenset(name for hosts in self.hosts.values() for name in hosts)

    def changed_types(self, previous: Tables | None) -> frozenset[str]:
        """Return the actor types whose ring was added, removed or changed since `previous`."""
        if previous is None:
            return frozenset(self.hosts)
        if previous.replication_factor != self.replication_factor:
            return frozenset(self.hosts) | frozenset(previous.hosts)
        old, new = previous.type_digests, self.type_digests
        return frozenset(name for name in {*old, *new} if old.get(name) != new.get(name))


NO_TABLES = Tables(hosts={})
"""The empty tables that a 1.16 sidecar holds between a lock and the update."""


def build_tables(
    members: Iterable[tuple[TableHost, Iterable[str]]], replication_factor: int = REPLICATION_FACTOR
) -> Tables:
    """Return the expected tables for the given (host, actor types) pairs."""
    hosts: dict[str, dict[str, TableHost]] = {}
    for host, actor_types in members:
        for actor_type in actor_types:
            hosts.setdefault(actor_type, {})[host.name] = host
    return Tables(hosts, replication_factor)


@frozen
class Order:
    """An order from the server. For old servers, `version` falls back to the one embedded in the tables."""

    operation: str
    version: int = 0
    tables: Tables | None = None


def _read_tables(message: PlacementTables) -> Tables:
    hosts = {
        actor_type: {key: TableHost(host.name, host.id, host.port) for key, host in table.load_map.items()}
        for actor_type, table in message.entries.items()
    }
    return Tables(hosts, message.replication_factor, message.version)


@lru_cache(maxsize=64)
def read_order(message: bytes) -> Order:
    """Parse one order. Raises BadOrder."""
    try:
        order = PlacementOrder.FromString(message)
    except DecodeError as error:
        raise BadOrder(f"not a PlacementOrder: {error}") from error
    tables = _read_tables(order.tables) if order.HasField("tables") else None
    version = order.version
    if not version and tables is not None and tables.version:
        if not tables.version.isdecimal():
            raise BadOrder(f"tables.version is not a decimal number: {tables.version[:40]!r}")
        version = int(tables.version)
    return Order(order.operation, version, tables)
