"""Tests platform-independent table digests, deltas and the leader's table feed.

tests/properties/reference/table_machine.py checks out-of-order deltas against a model.
"""

import hashlib
import itertools
import re
import struct

import msgspec
import pytest
from attrs import evolve
from hypothesis import example, given
from hypothesis import strategies as st

from callboard.core.hosts.tables import (
    SlotRange,
    TableFeed,
    TypeChanges,
    changed_types,
    diff,
    find_former_owners,
    find_runs,
    patch,
)
from callboard.core.state.slot_records import HostNamespace, SlotTable
from callboard.core.state.table_view import (
    HostEntry,
    TableError,
    TableView,
    build_view,
    changed_slots,
    empty_view,
    make_view,
)
from callboard.core.state.versions import Policy, Version

BITS = 4
SLOTS = 1 << BITS


def make_table(owner: int, since: int) -> SlotTable:
    return SlotTable((owner,) * SLOTS, (since,) * SLOTS)


def test_digest_uses_little_endian_columns() -> None:
    """Hosts and replicas compare digests, so a digest must not depend on the machine's byte order."""
    columns = struct.pack(f"<{SLOTS}Q", *range(SLOTS)) + struct.pack(f"<{SLOTS}Q", *[7] * SLOTS)
    of_table = hashlib.blake2b(columns, digest_size=16).digest()
    host = HostEntry(3, "h", "h:1", (("zone", "x"),))
    content = msgspec.msgpack.encode((9, BITS, [(3, "h", "h:1", (("zone", "x"),))], [("T", of_table)]))
    view = make_view(9, BITS, {3: host}, {"T": SlotTable(tuple(range(SLOTS)), (7,) * SLOTS)})
    assert view.digest == hashlib.blake2b(content, digest_size=16).digest()


def test_the_digest_is_independent_of_memory_order() -> None:
    hosts = {number: HostEntry(number, f"h{number}", "h:1") for number in (1, 2)}
    tables = {kind: make_table(1, 1) for kind in "ST"}
    view = make_view(1, BITS, hosts, tables)
    reordered = make_view(1, BITS, dict([*hosts.items()][::-1]), dict([*tables.items()][::-1]))
    assert (reordered, reordered.digest) == (view, view.digest)
    assert (list(reordered.hosts), list(reordered.tables)) == ([1, 2], ["S", "T"])


@pytest.mark.parametrize("bad", [-1, 1 << 64])
def test_invalid_tables_are_rejected(bad: int) -> None:
    with pytest.raises(TableError, match="tables of version 3 contain a value that cannot be encoded"):
        make_view(3, BITS, {}, {"T": make_table(bad, 1)})
    with pytest.raises(TableError, match="contain a value that cannot be encoded"):
        make_view(3, BITS, {1: HostEntry(1, "\ud800", "h:1")}, {})


@pytest.mark.parametrize("slot", [0, 1, 254, 255, 256, 257, 511, 512, 767])
def test_changed_slots_are_found_at_chunk_boundaries(slot: int) -> None:
    before = [0] * 768
    after = [*before[:slot], 1, *before[slot + 1 :]]
    assert changed_slots(before, after) == [slot]
    assert changed_slots(before, list(before)) == []
    assert changed_slots(before[: slot + 1], after[: slot + 1]) == [slot], "a change in the last slot was missed"


# ---- deltas


def test_delta_merges_adjacent_slots_with_equal_owner_and_version() -> None:
    owners = (1, 1, 2, 2, 0, 1, 1, 0, 1, *[0] * (SLOTS - 9))
    since = (1, 1, 1, 2, 0, 1, 1, 0, 1, *[0] * (SLOTS - 9))
    delta = diff(None, make_view(2, BITS, {}, {"T": SlotTable(owners, since)}))
    (change,) = delta.changes
    expected = [(0, 2, 1, 1), (2, 1, 2, 1), (3, 1, 2, 2), (5, 2, 1, 1), (8, 1, 1, 1)]
    assert change.ranges == tuple(SlotRange(*each) for each in expected)


@pytest.mark.parametrize(("owner", "since"), [(1, 2), (2, 1)])
def test_delta_includes_slots_that_change_only_owner_or_only_version(owner: int, since: int) -> None:
    before, after = (
        make_view(1, BITS, {}, {"T": make_table(1, 1)}),
        make_view(2, BITS, {}, {"T": make_table(owner, since)}),
    )
    assert patch(before, diff(before, after)) == patch(before, diff(None, after)) == after


def test_delta_identifies_changed_types_and_former_owners() -> None:
    same = make_table(9, 1)
    before = make_view(1, BITS, {}, {"R": same, "S": same, "T": SlotTable((1, 2, *same.owners[2:]), same.since)})
    after = make_view(2, BITS, {}, {"S": same, "T": SlotTable((3, 3, *same.owners[2:]), (2, 2, *same.since[2:]))})
    delta = diff(before, after)
    assert patch(before, delta) == after
    assert (find_former_owners(before, delta), changed_types(before, after)) == ({1, 2}, ("T",))
    with_host = evolve(after, hosts={9: HostEntry(9, "h", "h:1")})
    assert changed_types(after, with_host) == changed_types(None, after) == ("S", "T")


def test_actor_types_with_equal_tables_share_one_object_after_a_delta() -> None:
    blank = SlotTable((0,) * SLOTS, (0,) * SLOTS)
    first = make_view(1, BITS, {}, {"a": blank, "b": blank})
    owned = SlotTable((4,) * SLOTS, (2,) * SLOTS)
    after = make_view(2, BITS, {}, {"a": owned, "b": owned})
    delta = diff(first, after)
    assert delta.changes == (TypeChanges(("a", "b"), (SlotRange(0, SLOTS, 4, 2),)),)
    patched = patch(patch(empty_view(BITS), diff(None, first)), delta)
    assert patched.tables["a"] is patched.tables["b"]


@example({0, 2, 3, 4})
@given(st.sets(st.integers(0, 40)))
@pytest.mark.slow
def test_slots_are_grouped_into_maximal_consecutive_runs(slots: set[int]) -> None:
    found = find_runs(sorted(slots))
    assert [slot for first, count in found for slot in range(first, first + count)] == sorted(slots)
    assert all(a + n < b for (a, n), (b, _) in itertools.pairwise(found))


def make_changes(first: int, count: int, owner: int = 5) -> dict[str, object]:
    return {"changes": (TypeChanges(("T",), (SlotRange(first, count, owner, 2),)),)}


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ({"from_version": 2}, "delta starts from version 2, but 1 is installed"),
        ({"to_version": 1}, "delta leads to version 1, but 1 is installed"),
        ({"slot_bits": 5}, "delta has 2^5 slots, but 2^4 are installed"),
        *(
            (make_changes(first, count), f"delta changes slots {first} to {first + count - 1} of 16")
            for first, count in ((-1, 1), (-1, 2), (0, 0), (0, 17), (16, 1), (15, 2))
        ),
        (make_changes(0, 1, -5), "tables of version 2 contain a value that cannot be encoded"),
        (make_changes(0, 1), "of the result at version 2 is not "),
        ({"changes": ()}, "of the result at version 2 is not "),
        ({"hosts": (HostEntry(77, "x", "y"),)}, "of the result at version 2 is not "),
        ({"to_version": 3}, "of the result at version 3 is not "),
        ({"digest": b""}, "of the result at version 2 is not "),
    ],
)
def test_mismatched_delta_is_rejected(wrong: dict[str, object], text: str) -> None:
    view = make_view(1, BITS, {}, {"T": make_table(1, 1)})
    delta = diff(view, make_view(2, BITS, {}, {"T": make_table(5, 2)}))
    with pytest.raises(TableError, match=re.escape(text)):
        patch(view, evolve(delta, **wrong))  # type: ignore[arg-type]
    assert view == make_view(1, BITS, {}, {"T": make_table(1, 1)})


# ---- the feed


def make_namespace(version: int) -> HostNamespace:
    return HostNamespace(Policy.EVENTUAL, Version(0, version), BITS, tables={"T": make_table(version, version)})


def make_feed(newest: int, *, steps_kept: int) -> tuple[TableFeed, dict[int, TableView]]:
    """Return a feed that has followed versions 1 to `newest`, and the table view of each version."""
    views = {version: build_view(make_namespace(version)) for version in range(1, newest + 1)}
    feed = TableFeed(steps_kept, views[1])
    for version in range(2, newest + 1):
        feed.follow(make_namespace(version))
    return feed, views


def test_catch_up_uses_deltas_while_they_are_retained() -> None:
    feed, views = make_feed(5, steps_kept=3)
    steps = [diff(views[version], views[version + 1]) for version in (2, 3, 4)]
    snapshot = diff(None, views[5])
    assert feed.find_deltas(5) == []
    assert feed.find_deltas(5, views[5].digest) == []
    assert feed.find_deltas(4) == steps[2:]
    assert feed.find_deltas(2) == feed.find_deltas(2, views[2].digest) == steps
    assert feed.find_deltas(1) == [snapshot], "expected a snapshot, because one delta was discarded"
    assert feed.find_deltas(0) == feed.find_deltas(5, b"another digest") == [snapshot]
    assert feed.find_deltas(6) == [snapshot], "expected a snapshot for an unknown future version"
