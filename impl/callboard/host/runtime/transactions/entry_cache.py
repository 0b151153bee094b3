"""Keeps the stored entries that actors under `Actor.pipeline_turns` have last read or committed.

A cache holds only what the store has confirmed, so a rollback has nothing to correct. Like the persistent attribute, it
is valid for as long as the lease, which is checked before each reply.
"""

from collections import OrderedDict
from collections.abc import Mapping

from attrs import define, field

from callboard.host.stores.rows.receipts import is_reserved

HOST_BYTES_MAX = 32 * 1024 * 1024
"""The limit on all caches of a host together."""
OVERHEAD_BYTES = 300
"""The memory of a cached entry besides its key and value."""


@define(eq=False)
class CacheRoom:
    """`size_bytes` is the sum over a host's caches. Beyond the limit, the least recently used entries leave."""

    size_bytes: int = 0
    sizes: OrderedDict[tuple[EntryCache, bytes], int] = field(factory=OrderedDict)
    """The size of each cached entry, least recently used first."""


@define(eq=False)
class EntryCache:
    """Each of `_values` is what the store has at the activation's confirmed version. None means that it has none."""

    _room: CacheRoom
    _values: dict[bytes, bytes | None] = field(init=False, factory=dict)
    size_bytes: int = field(init=False, default=0)
    _is_closed: bool = field(init=False, default=False)

    def __contains__(self, key: bytes) -> bool:
        return key in self._values

    def get(self, key: bytes) -> bytes | None:
        """Return a cached entry, and make it the last to leave. Raises KeyError."""
        self._room.sizes.move_to_end((self, key))
        return self._values[key]

    def put(self, key: bytes, value: bytes | None) -> None:
        """Remember what the store has."""
        if self._is_closed:  # a response can arrive after its activation has ended
            return
        self.drop(key)
        room, size = self._room, len(key) + len(value or b"") + OVERHEAD_BYTES
        self._values[key], room.sizes[self, key] = value, size
        self.size_bytes += size
        room.size_bytes += size
        while room.size_bytes > HOST_BYTES_MAX:
            cache, oldest = next(iter(room.sizes))
            cache.drop(oldest)

    def drop(self, key: bytes) -> None:
        """Forget an entry, if it is cached."""
        if size := self._room.sizes.pop((self, key), 0):
            del self._values[key]
            self.size_bytes -= size
            self._room.size_bytes -= size

    def record_commit(self, entries: Mapping[bytes, bytes | None]) -> None:
        """Apply a confirmed commit. Receipts and deleted entries are rarely read again, so they get no room."""
        for key, value in entries.items():
            if value is None or is_reserved(key):
                self.drop(key)
            else:
                self.put(key, value)

    def close(self) -> None:
        """Give back the room of an activation that has ended."""
        self._is_closed = True
        for key in list(self._values):
            self.drop(key)
