"""Streams placement tables to routers. Any replica can serve a watch from its applied state."""

import asyncio
from collections import OrderedDict

from attrs import define, field

from callboard.core.hosts.tables import TableFeed
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HostNamespace
from callboard.core.state.table_view import build_view
from callboard.protos import convert
from callboard.protos.generated import host_pb2

DELTAS_KEPT = 64
"""How many deltas of a namespace a replica keeps. A router that is further behind gets a whole table."""


@define(eq=False)
class _WatchedNamespace:
    """One namespace with watchers."""

    feed: TableFeed
    watchers: int = 0
    changed: asyncio.Event = field(factory=asyncio.Event)
    encoded: OrderedDict[tuple[int, int], bytes] = field(factory=OrderedDict)

    def wake(self) -> None:
        """Wake all current waiters."""
        self.changed.set()
        self.changed = asyncio.Event()


class TableStreams:
    """The table streams of this replica. `on_state` must be called after each applied command."""

    def __init__(self) -> None:
        self._watched: dict[str, _WatchedNamespace] = {}

    def on_state(self, before: ReplicatedState, after: ReplicatedState) -> None:
        """Update the feeds of changed namespaces and wake their watchers."""
        for name, watched in self._watched.items():
            namespace = after.host_namespaces.get(name)
            if namespace is not before.host_namespaces.get(name):
                if namespace is not None and namespace.version.wire != watched.feed.view.version:
                    watched.feed.follow(namespace)
                watched.wake()

    def wake(self) -> None:
        """Wake all watchers."""
        for watched in self._watched.values():
            watched.wake()

    def open(self, name: str, namespace: HostNamespace) -> TableStream:
        """Open a stream, which the caller must close."""
        if name not in self._watched:
            self._watched[name] = _WatchedNamespace(TableFeed(steps_kept=DELTAS_KEPT, view=build_view(namespace)))
        watched = self._watched[name]
        watched.watchers += 1
        return TableStream(self, name, watched)

    def close(self, name: str) -> None:
        """Release a stream, dropping the namespace's feed if it was the last one."""
        watched = self._watched[name]
        watched.watchers -= 1
        if watched.watchers == 0:
            del self._watched[name]


@define(eq=False)
class TableStream:
    """A watcher's cursor into a namespace's table feed."""

    _streams: TableStreams
    _name: str
    _watched: _WatchedNamespace
    version: int = 0
    digest: bytes = b""
    _next: asyncio.Event = field(factory=asyncio.Event)
    """Set by the first change after `changes` was called."""

    def changes(self) -> list[bytes]:
        """Advance the cursor to the latest tables.

        Returns:
            One encoded WatchUpdate per delta, with only `table` set. The encodings are shared between watchers. Callers
            may append more encoded fields, which protobuf merges when parsing.
        """
        self._next = self._watched.changed
        feed, encoded = self._watched.feed, self._watched.encoded
        messages = []
        for delta in feed.find_deltas(self.version, self.digest):
            pair = (delta.from_version, delta.to_version)
            if pair not in encoded:
                encoded[pair] = host_pb2.WatchUpdate(table=convert.encode_delta(delta)).SerializeToString()
                while len(encoded) > DELTAS_KEPT:
                    encoded.popitem(last=False)
            messages.append(encoded[pair])
        self.version, self.digest = feed.view.version, feed.view.digest
        return messages

    async def wait(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a possible change since the last `changes` call."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._next.wait()
        except TimeoutError:
            pass

    def close(self) -> None:
        """Release the stream."""
        self._streams.close(self._name)
