"""Reports the load in a host's slots, for the leader's balancer (core/hosts/balancer.py)."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Protocol

from callboard.core.hosts.balancer import CORE, LISTED_MAX, iter_owned
from callboard.core.hosts.host import HostProtocol
from callboard.core.state.slot_records import SlotTable, slot_of
from callboard.core.state.table_view import TableView
from callboard.protos.generated import host_pb2
from callboard.system import Clock

WINDOW_MS = 10_000
WINDOWS = 3
"""A host counts as busy only if it was busy in this many consecutive windows."""
REPORTED_MAX = 1_000
"""Hosts with many actor types list fewer slots for each, so that a report has about this many."""

_Actor = tuple[str, str]
_Slot = tuple[str, int]


class KeyList(Protocol):
    """The keys of an `owned` function on all hosts."""

    names: dict[str, None]
    error: str

    def count_by_slot(self, slot_bits: int) -> Counter[int]:
        """Return the number of keys in each slot."""


class Meter(Protocol):
    """Measures CPU time."""

    def take(self) -> Mapping[_Actor, int]:
        """Return the milliseconds that each actor has used since the last call. A shard's id is its number."""


class Member(Protocol):
    """A member of a namespace."""

    @property
    def protocol(self) -> HostProtocol:
        """The state machine of its current incarnation."""


class UsageReporter:
    """Builds the `Usage` that goes with each lease renewal.

    Args:
        kinds: All actor types of the host.
        keys: The key lists of those that are `owned` functions.
    """

    def __init__(
        self, clock: Clock, placement: Member, meter: Meter, kinds: Iterable[str], keys: Mapping[str, KeyList]
    ) -> None:
        self._clock = clock
        self._placement = placement
        self._meter = meter
        self._keys = keys
        self._metered = [kind for kind in kinds if kind not in keys]
        self._tables: list[SlotTable] | None = None
        """The tables of the metered types, under which all windows were measured."""
        self._began_ms = 0
        self._windows = deque[tuple[int, Counter[_Slot]]](maxlen=WINDOWS)
        """The duration of each window, and the CPU time by slot."""
        self._hottest: host_pb2.HotActor | None = None
        self._usage = host_pb2.Usage()

    def report(self) -> host_pb2.Usage:
        """Return the current usage, which is rebuilt for each window and each table."""
        view = self._placement.protocol.view
        now_ms = self._clock.now_ms()
        if view is None:
            return host_pb2.Usage()
        if view.version == self._usage.version and now_ms < self._began_ms + WINDOW_MS:
            return self._usage
        tables = [view.tables[kind] for kind in self._metered]
        if tables != self._tables:  # start again, because a slot that has just arrived would look cold
            self._tables, self._began_ms, self._hottest = tables, now_ms, None
            self._windows.clear()
            self._meter.take()
        elif now_ms >= self._began_ms + WINDOW_MS:
            self._end_window(now_ms, view)
        self._usage = self._build(view)
        return self._usage

    def _end_window(self, now_ms: int, view: TableView) -> None:
        duration_ms, self._began_ms, self._hottest = now_ms - self._began_ms, now_ms, None
        window = Counter[_Slot]()
        most_ms = 0
        for (kind, actor_id), ms in self._meter.take().items():
            if kind not in self._keys:
                window[kind, int(actor_id) if view.shards else slot_of(kind, actor_id, view.slot_bits)] += ms
                if ms > most_ms:
                    most_ms, cpu = ms, CORE * ms // duration_ms
                    self._hottest = host_pb2.HotActor(actor_type=kind, actor_id=actor_id, cpu=cpu)
        self._windows.append((duration_ms, window))

    def _build(self, view: TableView) -> host_pb2.Usage:
        # A host whose key query fails would stop the newer keys that moved to it. Version 0 makes the balancer wait.
        version = 0 if any(keys.error for keys in self._keys.values()) else view.version
        usage = host_pb2.Usage(version=version, hottest=self._hottest)
        if len(self._windows) == WINDOWS:
            usage.lasting_cpu = min(CORE * window.total() // ms for ms, window in self._windows)
        duration_ms = sum(ms for ms, _ in self._windows)
        cpu: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for _, window in self._windows:
            for (kind, slot), ms in window.items():
                cpu[kind][slot] += CORE * ms // duration_ms
        count = max(1, min(LISTED_MAX, REPORTED_MAX // max(1, len(self._keys) + len(cpu))) // 2)
        for kind, keys in self._keys.items():
            usage.keys.extend(self._summarize(view, kind, keys.count_by_slot(view.slot_bits), count, len(keys.names)))
        for kind, loads in cpu.items():
            usage.cpu.extend(self._summarize(view, kind, loads, count))
        return usage

    def _summarize(
        self, view: TableView, kind: str, loads: Counter[int], count: int, all_keys: int = 0
    ) -> Iterator[host_pb2.SlotLoads]:
        """Yield the total and the `count` coldest and hottest of this host's slots, unless they have no load."""
        owners, host = view.tables[kind].owners, self._placement.protocol.incarnation
        warm = sorted((slot for slot in loads if owners[slot] == host), key=loads.__getitem__)
        if total := sum(loads[slot] for slot in warm):
            slots = [*islice((slot for slot in iter_owned(owners, host) if slot not in loads), count), *warm]
            del slots[count:-count]
            listed = [loads[slot] for slot in slots]
            yield host_pb2.SlotLoads(actor_type=kind, total=total, slots=slots, loads=listed, all_keys=all_keys)
