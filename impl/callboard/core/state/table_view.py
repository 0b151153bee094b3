"""The versioned, checksummed view of a namespace's tables that hosts install."""

import hashlib
from array import array
from collections.abc import Sequence
from itertools import compress, count
from operator import ne

import msgspec
from attrs import field, frozen

from callboard.core.state.slot_records import HostNamespace, SlotTable

DIGEST_BYTES = 16


_PIECE = 256


class TableError(ValueError):
    """A delta does not match the installed version, or its result has the wrong digest."""


@frozen
class HostEntry:
    """A host, as the placement tables describe it.

    Attributes:
        incarnation: A number that changes each time the host joins.
        name: The host's name in its namespace.
        address: The HOST:PORT at which others dial it.
        labels: Its labels, as sorted pairs of key and value.
    """

    incarnation: int
    name: str
    address: str
    labels: tuple[tuple[str, str], ...] = ()


@frozen
class TableView:
    """A namespace's tables at one version.

    Attributes:
        hosts: The members, sorted by incarnation.
        tables: The slot tables, sorted by actor type. Types may share a table object to save work.
        digest: A hash of all other fields.
        shards: The number of shards in a namespace of agents, or 0 in a namespace of actors.
    """

    version: int
    slot_bits: int
    hosts: dict[int, HostEntry]
    tables: dict[str, SlotTable]
    digest: bytes = field(eq=False)
    shards: int = 0

    @property
    def slots(self) -> int:
        """The number of slots in each table."""
        return self.shards or 1 << self.slot_bits


def make_view(
    version: int, slot_bits: int, hosts: dict[int, HostEntry], tables: dict[str, SlotTable], shards: int = 0
) -> TableView:
    """Build a view from sorted copies of the mappings, and compute its digest."""
    hosts = dict(sorted(hosts.items()))
    tables = dict(sorted(tables.items()))
    return TableView(
        version, slot_bits, hosts, tables, _compute_digest(version, slot_bits, hosts, tables, shards), shards
    )


def build_view(namespace: HostNamespace) -> TableView:
    """Return a namespace as its hosts see it."""
    hosts = {
        member.incarnation: HostEntry(member.incarnation, member.name, member.host.address, member.host.labels)
        for member in namespace.members.values()
    }
    return make_view(namespace.version.wire, namespace.slot_bits, hosts, dict(namespace.tables), namespace.shards)


def empty_view(slot_bits: int, shards: int = 0) -> TableView:
    """Return the view before the first snapshot: version 0, with no hosts or tables."""
    return make_view(0, slot_bits, {}, {}, shards)


def changed_slots(before: Sequence[int], after: Sequence[int]) -> list[int]:
    """Return the indices at which two equal-length sequences differ. Fast if they are mostly equal."""
    if before is after or before == after:
        return []
    changed: list[int] = []
    for start in range(0, len(after), _PIECE):
        old, new = before[start : start + _PIECE], after[start : start + _PIECE]
        if old != new:
            changed.extend(compress(count(start), map(ne, old, new, strict=True)))
    return changed


def diff_slots(before: SlotTable, after: SlotTable) -> list[int]:
    """Return the slots whose owner or `since` differs, sorted."""
    if before is after:
        return []
    moved = changed_slots(before.since, after.since)
    other = changed_slots(before.owners, after.owners)
    return moved if moved == other else sorted({*moved, *other})


def _compute_digest(
    version: int, slot_bits: int, hosts: dict[int, HostEntry], tables: dict[str, SlotTable], shards: int
) -> bytes:
    """Hash an unambiguous encoding of the version, hosts and tables with BLAKE2b."""
    entries = [(entry.incarnation, entry.name, entry.address, entry.labels) for entry in hosts.values()]
    of_table: dict[int, bytes] = {}
    named: list[tuple[str, bytes]] = []
    try:
        for kind, table in tables.items():
            if id(table) not in of_table:
                of_table[id(table)] = _table_digest(table)
            named.append((kind, of_table[id(table)]))
        content = msgspec.msgpack.encode((version, slot_bits, entries, named, *([shards] if shards else [])))
    except (OverflowError, UnicodeEncodeError) as error:
        raise TableError(f"tables of version {version} contain a value that cannot be encoded: {error}") from None
    return hashlib.blake2b(content, digest_size=DIGEST_BYTES).digest()


def _table_digest(table: SlotTable) -> bytes:
    hashed = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for numbers in (table.owners, table.since):
        packed = array("Q", numbers)
        if _BIG_ENDIAN:
            packed.byteswap()
        hashed.update(packed.tobytes())
    return hashed.digest()


_BIG_ENDIAN = array("H", [1]).tobytes() == b"\x00\x01"
