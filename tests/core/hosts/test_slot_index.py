"""Tests that the slot index identifies the hosts affected by a slot move."""

from __future__ import annotations

import pytest
from attrs import evolve

from callboard.core.hosts.messages import HeldSpan, SlotRun
from callboard.core.hosts.slot_index import NO_ACTORS, ReportedGrants, SlotIndex, exclude_actors, merge_held_runs
from callboard.core.state.slot_records import NOBODY, HostNamespace, SlotGrants, SlotTable
from callboard.core.state.versions import Policy, Version


def shop(owner: int = 2, since: int = 2, fence: int = 7, pending: tuple[int, ...] = (1,)) -> HostNamespace:
    """The arguments describe slot 0. Slot 1 is granted to incarnation 9."""
    table, grants = SlotTable((owner, 9), (since, 2)), SlotGrants((fence, 7), {0: pending} if pending else {})
    return HostNamespace(Policy.EXCLUSIVE, Version(0, 3), 1, tables={"cart": table}, grants={"cart": grants})


@pytest.mark.parametrize(
    ("after", "affected"),
    [
        (shop(), set()),
        (shop(owner=3, since=3), {2, 3}),
        (shop(owner=NOBODY, since=3), {2}),
        (shop(fence=8), {2}),
        (shop(pending=()), {2}),
    ],
    ids=["nothing", "the owner", "no owner", "the fence", "clear"],
)
def test_a_change_of_a_slot_concerns_only_its_owner_and_its_former_one(
    after: HostNamespace, affected: set[int]
) -> None:
    index = SlotIndex(shop())
    assert index.waiting == {1: {"cart": (0,)}}
    assert index.update(after) == affected


def test_under_eventual_slots_have_owners_but_no_grants() -> None:
    before = evolve(shop(), policy=Policy.EVENTUAL, grants={})
    index = SlotIndex(before)
    assert index.update(evolve(before, tables=shop(owner=3, since=3).tables)) == set()
    assert (index.list_owned("cart", 3), list(index.iter_granted(3, ("cart",), ReportedGrants(), {}))) == ([0], [])


def test_a_holding_tracks_acquired_slots_and_their_versions() -> None:
    holding = ReportedGrants()
    holding.change((HeldSpan("cart", 2, 2, 4, 9),), ())
    holding.change((), (SlotRun("cart", 0, 3),))
    assert [holding.has_before("cart", slot, since) for slot, since in ((2, 5), (3, 5), (3, 4))] == [False, True, False]


def test_neighbours_with_equal_grants_are_one_run() -> None:
    slots = (("cart", slot, 4, 5) for slot in (0, 2, 3))
    assert merge_held_runs(slots) == (HeldSpan("cart", 0, 1, 4, 5), HeldSpan("cart", 2, 2, 4, 5))


def test_an_owner_is_granted_a_slot_without_the_actors_that_earlier_owners_retain() -> None:
    """It gets the slot again when its report lacks other actors than these; not before earlier owners have let go."""
    namespace = HostNamespace(
        Policy.EXCLUSIVE,
        Version(0, 2),
        slot_bits=1,
        tables={"cart": SlotTable((2, 2), (2, 2))},
        grants={"cart": SlotGrants((7, 7), {0: (1,)})},
    )
    index, holding, whole = SlotIndex(namespace), ReportedGrants(), HeldSpan("cart", 1, 1, 2, 7)
    a, both = frozenset({"a"}), frozenset({"a", "b"})
    assert list(index.iter_granted(2, ("cart",), holding, {})) == [("cart", 1, 2, 7)]
    assert list(index.iter_granted(2, ("cart",), holding, {("cart", 0): both})) == [
        ("cart", 0, 2, 7),
        ("cart", 1, 2, 7),
    ]
    holding.change((HeldSpan("cart", 0, 1, 2, 7, ("b", "a")), whole), ())
    assert list(index.iter_granted(2, ("cart",), holding, {})) == []
    assert list(index.iter_granted(2, ("cart",), holding, {("cart", 0): both})) == []
    assert list(index.iter_granted(2, ("cart",), holding, {("cart", 0): a})) == [("cart", 0, 2, 7)]
    holding.change((HeldSpan("cart", 0, 1, 2, 7),), ())
    assert list(index.iter_granted(2, ("cart",), holding, {("cart", 0): NO_ACTORS})) == []


def test_a_span_is_split_around_slots_without_some_of_their_actors() -> None:
    """Also where these slots are neighbours, or the first or the last of their span."""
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
