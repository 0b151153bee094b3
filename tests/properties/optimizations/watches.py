"""Compares a watch, which shares encoded deltas that are computed in chunks, with a copy of the whole table."""

from attrs import evolve
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from callboard.core.hosts.tables import patch
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HostNamespace, SlotTable
from callboard.core.state.table_view import TableError, build_view, empty_view
from callboard.core.state.versions import Policy, Version
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.server.hosts.table_streams import DELTAS_KEPT, TableStreams

KINDS = st.sets(st.sampled_from("ABC"), min_size=1)
SLOTS = st.sets(st.sampled_from([0, 1, 254, 255, 256, 257, -1]), min_size=1, max_size=3)
"""The edges of the chunks in which tables are compared."""
ROUTERS = st.integers(0, 1)


class WatchMachine(RuleBasedStateMachine):
    """After each poll, a router has the replica's table, however many versions it has missed."""

    def __init__(self) -> None:
        super().__init__()
        self.streams = TableStreams()
        self.namespace = HostNamespace(Policy.EVENTUAL, Version(0, 1), 9)
        self.cursors = {router: self.streams.open("shop", self.namespace) for router in range(2)}
        """Those of the connected routers."""
        self.views = [empty_view(9), empty_view(9)]
        self.recreate_namespace(9, {"A", "B", "C"})

    def publish(self, namespace: HostNamespace) -> None:
        before, self.namespace = self.namespace, evolve(namespace, version=namespace.version.next())
        self.streams.on_state(*(ReplicatedState(host_namespaces={"shop": each}) for each in (before, self.namespace)))

    @rule(slot_bits=st.sampled_from([9, 10]), kinds=KINDS)
    def recreate_namespace(self, slot_bits: int, kinds: set[str]) -> None:
        """A follower that installs a snapshot never sees the deletion. All types share one table."""
        table = SlotTable((1,) * 2**slot_bits, (1,) * 2**slot_bits)
        self.publish(evolve(self.namespace, slot_bits=slot_bits, tables=dict.fromkeys(sorted(kinds), table)))

    @rule(kinds=KINDS, slots=SLOTS, owner=st.integers(1, 2), since=st.integers(1, 2))
    def move_slots(self, kinds: set[str], slots: set[int], owner: int, since: int) -> None:
        tables = dict(self.namespace.tables)
        for kind in kinds & tables.keys():
            owners, versions = list(tables[kind].owners), list(tables[kind].since)
            for slot in slots:
                owners[slot], versions[slot] = owner, since
            tables[kind] = SlotTable(tuple(owners), tuple(versions))
        version = self.namespace.version.wire
        self.publish(evolve(self.namespace, tables=tables))
        if self.cursors:
            [delta] = self.streams._watched["shop"].feed.find_deltas(version)
            assert not delta.is_snapshot, "a small change needs the whole table"

    @rule(count=st.integers(DELTAS_KEPT - 2, DELTAS_KEPT + 2), routers=st.sets(ROUTERS, max_size=1))
    def move_often(self, count: int, routers: set[int]) -> None:
        """Other routers than these fall about as far behind as the replica keeps deltas."""
        for number in range(count):
            self.move_slots({min(self.namespace.tables)}, {0}, 1 + number % 2, 1)
            for router in routers:
                self.poll(router)

    @rule(routers=st.sets(ROUTERS, min_size=1))
    def disconnect(self, routers: set[int]) -> None:
        """Without any watch, the replica keeps no feed."""
        for router in routers & self.cursors.keys():
            self.cursors.pop(router).close()

    @rule(router=ROUTERS, has_table=st.booleans())
    def reconnect(self, router: int, has_table: bool) -> None:
        self.disconnect({router})
        cursor = self.cursors[router] = self.streams.open("shop", self.namespace)
        view = self.views[router] = self.views[router] if has_table else empty_view(9)
        cursor.version, cursor.digest = view.version, view.digest

    @rule(router=ROUTERS)
    def corrupt_table(self, router: int) -> None:
        """Only the digest shows that the router needs a snapshot."""
        self.views[router] = empty_view(9)
        if router in self.cursors:
            self.cursors[router].digest = self.views[router].digest

    @rule(router=ROUTERS)
    def poll(self, router: int) -> None:
        if router not in self.cursors:
            self.reconnect(router, has_table=True)
        for payload in self.cursors[router].changes():
            delta = convert.decode_delta(host_pb2.WatchUpdate.FromString(payload).table)
            try:
                self.views[router] = patch(self.views[router], delta)
            except TableError as error:
                raise AssertionError(f"the router rejects a delta: {error}") from None
        assert self.views[router] == build_view(self.namespace), "the router has another table"
