"""Measure the bytes and CPU time of one join and one leave, compared with sending full tables.

Runs the real server and host code in this process, once with slot table deltas and once with the barrier protocol's
full tables. Every host has every actor type. In "shared" rows all types share one slot table; in "separate" rows the
types were added one by one, so each has its own.

Times are median CPU times. The slot count is 32 per host, rounded up to a power of two, and at least the default.
"""

import time
from collections.abc import Callable, Sequence
from random import Random
from statistics import median

import click
from attrs import define, frozen
from rich.console import Console
from rich.progress import Progress
from rich.table import Table

from callboard.core.hosts.tables import diff, patch
from callboard.core.state.commands import (
    Command,
    CommitBatch,
    CommitHostBatch,
    CreateHostNamespace,
    CreateNamespace,
    Removal,
    Request,
    StartEpoch,
)
from callboard.core.state.membership import apply
from callboard.core.state.records import ReplicatedState
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_records import SLOT_BITS_DEFAULT, HandoffSettings, HostNamespace, HostRecord
from callboard.core.state.table_view import TableView, build_view
from callboard.core.state.versions import Policy
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.tables import encode_bare_order, encode_update_order
from harness.tools.documents import make_terminal_table

NAMESPACE = "bench"
HOSTS = (10, 100, 1_000)
TYPES = (1, 10, 50)
SLOTS_PER_HOST = 32
REPLICATION_FACTOR = 100
REPEATED = 3

AIM_HOSTS, AIM_TYPES, AIM_BYTES = 1_000, 10, 2_000
"""Target: at this size, a join sends each host fewer than `AIM_BYTES`."""

SHARED = "shared"
SEPARATE = "separate"
FULL = "full"


@frozen
class Change:
    """The cost of one join or leave.

    Attributes:
        moved: Slots moved per actor type.
        bytes_each: Bytes sent to each existing host.
        apply_ms: CPU time on each replica.
        leader_ms: Additional CPU time on the leader, once for all hosts.
        host_ms: CPU time on each host.
    """

    what: str
    hosts: int
    types: int
    tables: str
    slots: int
    moved: int
    bytes_each: int
    newcomer_bytes: int
    apply_ms: float
    leader_ms: float
    host_ms: float


@define
class Clock:
    """Times pure functions by running them repeatedly."""

    repeated: int

    def median_ms[Result](self, work: Callable[[], Result]) -> tuple[Result, float]:
        """Return the result of `work` and its median CPU time."""
        taken = []
        for _ in range(self.repeated):
            begun = time.process_time()
            result = work()
            taken.append((time.process_time() - begun) * 1000)
        return result, median(taken)


def apply_checked(state: ReplicatedState, command: Command) -> ReplicatedState:
    """Return the state after a command.

    Raises:
        RuntimeError: The command was rejected.
    """
    state, result = apply(state, state.applied_index + 1, Request(command))
    if not result.succeeded:
        raise RuntimeError(f"the benchmark's {type(command).__name__} was rejected: {result}")
    return state


def make_empty_state() -> ReplicatedState:
    """Return a state without namespaces."""
    return apply_checked(ReplicatedState(), StartEpoch("bench", "0"))


def type_names(types: int) -> tuple[str, ...]:
    """Return actor type names of realistic length."""
    return tuple(f"ActorType{number:02}" for number in range(types))


# -- slot tables -----------------------------------------------------------------------------------------


def slot_bits(hosts: int) -> int:
    """Return the slot bits needed for `hosts` plus one."""
    return max(SLOT_BITS_DEFAULT, (SLOTS_PER_HOST * (hosts + 1) - 1).bit_length())


def make_host(number: int, kinds: Sequence[str]) -> HostRecord:
    """Build a host's registration record."""
    return HostRecord(f"host-{number}", f"10.1.{number // 250}.{number % 250 + 1}:7301", tuple(kinds), "process")


def make_host_batch(state: ReplicatedState, *hosts: HostRecord, leaves: Sequence[int] = ()) -> CommitHostBatch:
    """Build a batch that adds `hosts` and removes the hosts numbered in `leaves`."""
    members = state.host_namespaces[NAMESPACE].members
    removals = tuple(Removal(f"host-{number}", members[f"host-{number}"].incarnation) for number in leaves)
    return CommitHostBatch(state.epoch, NAMESPACE, hosts, removals)


def make_host_state(hosts: int, types: int, *, shared: bool) -> ReplicatedState:
    """Build a namespace in which every host has every type."""
    create = CreateHostNamespace(NAMESPACE, Policy.EXCLUSIVE, slot_bits(hosts), HandoffSettings())
    state, kinds = apply_checked(make_empty_state(), create), type_names(types)
    if shared:
        return apply_checked(state, make_host_batch(state, *(make_host(number, kinds) for number in range(hosts))))
    known: dict[int, list[str]] = {number: [] for number in range(hosts)}
    for position, kind in enumerate(kinds):
        # Introduce each type on a different subset of hosts first, so that all tables differ.
        first = sorted(Random(position).sample(range(hosts), hosts // 2))
        for batch in (first, [number for number in range(hosts) if number not in set(first)]):
            for number in batch:
                known[number].append(kind)
            records = (make_host(number, sorted(known[number])) for number in batch)
            state = apply_checked(state, make_host_batch(state, *records))
    return state


def measure_hosts(state: ReplicatedState, what: str, command: Command, tables: str, clock: Clock) -> Change:
    """Measure one membership change with slot tables."""
    before = state.host_namespaces[NAMESPACE]
    after_state, apply_ms = clock.median_ms(lambda: apply_checked(state, command))
    after = after_state.host_namespaces[NAMESPACE]
    earlier = build_view(before)

    def lead() -> tuple[TableView, bytes]:
        view = build_view(after)
        return view, encode(convert.encode_delta(diff(earlier, view)))

    (view, payload), leader_ms = clock.median_ms(lead)

    def follow() -> TableView:
        return patch(earlier, convert.decode_delta(host_pb2.ServerMessage.FromString(payload).table))

    result, host_ms = clock.median_ms(follow)
    if result != view:
        raise RuntimeError(f"{what}: the host's table is not the leader's")
    snapshot = encode(convert.encode_delta(diff(None, view)))
    kind = next(iter(after.tables))
    moved = sum(old != new for old, new in zip(before.tables[kind].owners, after.tables[kind].owners, strict=True))
    return Change(
        what=what,
        hosts=len(before.members),
        types=len(after.tables),
        tables=tables,
        slots=after.slots,
        moved=moved,
        bytes_each=len(payload),
        newcomer_bytes=len(snapshot),
        apply_ms=apply_ms,
        leader_ms=leader_ms,
        host_ms=host_ms,
    )


def encode(delta: host_pb2.TableDelta) -> bytes:
    """Serialize a delta as the leader sends it."""
    return host_pb2.ServerMessage(table=delta).SerializeToString()


def measure_delta_changes(hosts: int, types: int, *, shared: bool, clock: Clock) -> list[Change]:
    """Measure a join and a leave with slot tables."""
    state, tables = make_host_state(hosts, types, shared=shared), SHARED if shared else SEPARATE
    check_distinct(state.host_namespaces[NAMESPACE], shared=shared)
    join = make_host_batch(state, make_host(hosts, type_names(types)))
    leave = make_host_batch(state, leaves=[hosts // 2])
    return [measure_hosts(state, what, command, tables, clock) for what, command in (("join", join), ("leave", leave))]


def check_distinct(namespace: HostNamespace, *, shared: bool) -> None:
    """Raise `RuntimeError` unless the tables are all shared or all separate, as requested."""
    distinct = len({id(table) for table in namespace.tables.values()})
    if distinct != (1 if shared else len(namespace.tables)):
        raise RuntimeError(f"{distinct} different tables of {len(namespace.tables)} types")


# -- full tables -----------------------------------------------------------------------------------------


def make_sidecar(number: int, kinds: Sequence[str]) -> SidecarRecord:
    """Build a sidecar's registration record."""
    return SidecarRecord(
        name=f"10.1.{number // 250}.{number % 250 + 1}:50002", app_id=f"app-{number}", actor_types=tuple(kinds)
    )


def measure_full_changes(hosts: int, types: int, clock: Clock) -> list[Change]:
    """Measure a join and a leave with the barrier protocol: lock, update, unlock."""
    kinds = type_names(types)
    state = apply_checked(make_empty_state(), CreateNamespace(NAMESPACE))
    records = tuple(make_sidecar(number, kinds) for number in range(hosts))
    state = apply_checked(state, CommitBatch(state.epoch, NAMESPACE, records, ()))
    leaver = state.namespaces[NAMESPACE].members[make_sidecar(hosts // 2, kinds).name]
    join = CommitBatch(state.epoch, NAMESPACE, (make_sidecar(hosts, kinds),), ())
    leave = CommitBatch(state.epoch, NAMESPACE, (), (Removal(leaver.name, leaver.incarnation),))
    changes = []
    for what, command in (("join", join), ("leave", leave)):
        after_state, apply_ms = clock.median_ms(lambda command=command: apply_checked(state, command))  # type: ignore[misc]
        after = after_state.namespaces[NAMESPACE]
        version, members = after.version.wire, after.members
        payload, leader_ms = clock.median_ms(
            lambda version=version, members=members: encode_update_order(version, members, REPLICATION_FACTOR)  # type: ignore[misc]
        )
        _, host_ms = clock.median_ms(lambda payload=payload: placement_pb2.PlacementOrder.FromString(payload))  # type: ignore[misc]
        orders = len(payload) + sum(len(encode_bare_order(name, version)) for name in ("lock", "unlock"))
        changes.append(Change(what, hosts, types, FULL, 0, 0, orders, orders, apply_ms, leader_ms, host_ms))
    return changes


# -- the whole -------------------------------------------------------------------------------------------


def measure(hosts: Sequence[int], types: Sequence[int], clock: Clock, progress: Progress) -> list[Change]:
    """Measure every combination of host count and type count."""
    changes: list[Change] = []
    task = progress.add_task("changes of slot tables", total=len(hosts) * len(types))
    for host_count in hosts:
        for type_count in types:
            changes += measure_delta_changes(host_count, type_count, shared=True, clock=clock)
            if type_count > 1:
                changes += measure_delta_changes(host_count, type_count, shared=False, clock=clock)
            changes += measure_full_changes(host_count, type_count, clock)
            progress.advance(task)
    return changes


def render_table(changes: Sequence[Change]) -> Table:
    """Render the results as a table with a legend."""
    headings = ("hosts", "types", "", "tables", "moved", "B to\neach", "B to a\nnewcomer", "apply", "leader", "host")
    rows = (
        (
            *(f"{change.hosts:,}", change.types, change.what, change.tables, change.moved if change.slots else "-"),
            *(f"{change.bytes_each:,}", f"{change.newcomer_bytes:,}" if change.what == "join" else "-"),
            *(f"{value:,.1f}" for value in (change.apply_ms, change.leader_ms, change.host_ms)),
        )
        for change in changes
    )
    table = make_terminal_table("one change: bytes, and ms of CPU time", headings, rows, words=4)
    table.caption = (
        f"aim: at {AIM_HOSTS:,} hosts x {AIM_TYPES} types a join sends each host under {AIM_BYTES:,} B. tables: slot "
        "tables that all types share, or one for each; or full tables of the barrier protocol. moved: slots of each "
        "type. apply: on each replica, with the assignment. leader: once for all hosts. host: each host or sidecar."
    )
    table.caption_justify = "left"
    return table


@click.command(help=__doc__)
@click.option("--hosts", type=click.IntRange(2), multiple=True, default=HOSTS, show_default=True, help="Repeatable.")
@click.option("--types", type=click.IntRange(1), multiple=True, default=TYPES, show_default=True, help="Repeatable.")
@click.option("--repeated", type=click.IntRange(1), default=REPEATED, show_default=True, help="Runs per median.")
def main(hosts: Sequence[int], types: Sequence[int], repeated: int) -> None:
    """Measure, and print the table."""
    with Progress(console=Console(stderr=True), transient=True) as progress:
        changes = measure(hosts, types, Clock(repeated), progress)
    Console().print(render_table(changes))


if __name__ == "__main__":
    main()
