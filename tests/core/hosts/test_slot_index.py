"""Tests that the slot index identifies the hosts affected by a slot move."""

import pytest
from attrs import evolve

from callboard.core.hosts.messages import HeldSpan, SlotRun
from callboard.core.hosts.slot_index import NO_ACTORS, ReportedGrants, SlotIndex, exclude_actors, merge_held_runs
from callboard.core.state.slot_records import NOBODY, HostNamespace, SlotGrants, SlotTable
from callboard.core.state.versions import Policy, Version


def make_namespace(owner: int = 2, since: int = 2, fence: int = 7, pending: tuple[int, ...] = (1,)) -> HostNamespace:
    """Return a namespace whose slot 0 has these values. Slot 1 is granted to incarnation 9."""
    table, grants = SlotTable((owner, 9), (since, 2)), SlotGrants((fence, 7), {0: pending} if pending else {})
    return HostNamespace(Policy.EXCLUSIVE, Version(0, 3), 1, tables={"cart": table}, grants={"cart": grants})


@pytest.mark.parametrize(
    ("after", "affected"),
    [
        (make_namespace(), set()),
        (make_namespace(owner=3, since=3), {2, 3}),
        (make_namespace(owner=NOBODY, since=3), {2}),
        (make_namespace(fence=8), {2}),
        (make_namespace(pending=()), {2}),
    ],
    ids=["nothing", "the owner", "no owner", "the fence", "clear"],
)
def test_slot_change_affects_only_old_and_new_owner(after: HostNamespace, affected: set[int]) -> None:
    index = SlotIndex(make_namespace())
    assert index.waiting == {1: {"cart": (0,)}}
    assert index.update(after) == affected


def test_under_eventual_slots_have_owners_but_no_grants() -> None:
    before = evolve(make_namespace(), policy=Policy.EVENTUAL, grants={})
    index = SlotIndex(before)
    assert index.update(evolve(before, tables=make_namespace(owner=3, since=3).tables)) == set()
    assert (index.list_owned("cart", 3), list(index.iter_granted(3, ("cart",), ReportedGrants(), (), {}))) == ([0], [])


def test_leader_tracks_which_slots_a_host_holds_from_older_tables() -> None:
    holding = ReportedGrants()
    holding.change((HeldSpan("cart", 2, 2, 4, 9),), ())
    holding.change((), (SlotRun("cart", 0, 3),))
    assert [holding.has_before("cart", slot, since) for slot, since in ((2, 5), (3, 5), (3, 4))] == [False, True, False]


def test_adjacent_equal_grants_are_merged() -> None:
    slots = (("cart", slot, 4, 5) for slot in (0, 2, 3))
    assert merge_held_runs(slots) == (HeldSpan("cart", 0, 1, 4, 5), HeldSpan("cart", 2, 2, 4, 5))


def test_slot_is_regranted_when_retained_actors_change() -> None:
    """The leader must repeat a grant until the new owner reports the actors that the former owner still retains."""
    namespace = HostNamespace(
        Policy.EXCLUSIVE,
        Version(0, 2),
        slot_bits=1,
        tables={"cart": SlotTable((2, 2), (2, 2))},
        grants={"cart": SlotGrants((7, 7), {0: (1,)})},
    )
    index, holding, whole = SlotIndex(namespace), ReportedGrants(), HeldSpan("cart", 1, 1, 2, 7)
    a, both = frozenset({"a"}), frozenset({"a", "b"})
    assert list(index.iter_granted(2, ("cart",), holding, (), {})) == [("cart", 1, 2, 7)]
    assert list(index.iter_granted(2, ("cart",), holding, (), {("cart", 0): both})) == [
        ("cart", 0, 2, 7),
        ("cart", 1, 2, 7),
    ]
    holding.change((HeldSpan("cart", 0, 1, 2, 7, ("b", "a")), whole), ())
    assert list(index.iter_granted(2, ("cart",), holding, (), {})) == []
    assert list(index.iter_granted(2, ("cart",), holding, (), {("cart", 0): both})) == []
    assert list(index.iter_granted(2, ("cart",), holding, (), {("cart", 0): a})) == [("cart", 0, 2, 7)]
    holding.change((HeldSpan("cart", 0, 1, 2, 7),), ())
    assert list(index.iter_granted(2, ("cart",), holding, (), {("cart", 0): NO_ACTORS})) == []


def test_granted_slot_range_is_split_at_slots_with_retained_actors() -> None:
    # The cases include adjacent slots, and the first and last slot of a span.
    spans = HeldSpan("cart", 0, 10, 4, 5), HeldSpan("cart", 20, 1, 4, 5), HeldSpan("lamp", 0, 10, 4, 5)
    actors = {("cart", slot): ("b", "a") for slot in (0, 3, 4, 9, 15)}
    assert exclude_actors(spans, actors) == (
        HeldSpan("cart", 0, 1, 4, 5, ("a", "b")),
        HeldSpan("cart", 1, 2, 4, 5),
        HeldSpan("cart", 3, 1, 4, 5, ("a", "b")),
        HeldSpan("cart", 4, 1, 4, 5, ("a", "b")),
        HeldSpan("cart", 5, 4, 4, 5),
        HeldSpan("cart", 9, 1, 4, 5, ("a", "b")),
        *spans[1:],
    )
