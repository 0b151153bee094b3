"""The index of slots names whom a move of slots concerns."""

from __future__ import annotations

from callboard.core.log.slot_records import NativeNamespace, SlotRights, SlotTable
from callboard.core.log.versions import Policy, Version
from callboard.core.native.messages import Held
from callboard.core.native.slot_index import NO_ACTORS, Holding, SlotIndex, excepting


def test_an_owner_is_granted_a_slot_without_the_actors_that_earlier_owners_retain() -> None:
    """It gets the slot again when its report lacks other actors than these; not before earlier owners have let go."""
    namespace = NativeNamespace(
        Policy.EXCLUSIVE,
        Version(0, 2),
        slot_bits=1,
        tables={"cart": SlotTable((2, 2), (2, 2))},
        rights={"cart": SlotRights((7, 7), {0: (1,)})},
    )
    index, holding, whole = SlotIndex(namespace), Holding(), Held("cart", 1, 1, 2, 7)
    a, both = frozenset({"a"}), frozenset({"a", "b"})
    assert list(index.granted(2, ("cart",), holding, {})) == [("cart", 1, 2, 7)]
    assert list(index.granted(2, ("cart",), holding, {("cart", 0): both})) == [("cart", 0, 2, 7), ("cart", 1, 2, 7)]
    holding.change((Held("cart", 0, 1, 2, 7, ("b", "a")), whole), ())
    assert list(index.granted(2, ("cart",), holding, {})) == []
    assert list(index.granted(2, ("cart",), holding, {("cart", 0): both})) == []
    assert list(index.granted(2, ("cart",), holding, {("cart", 0): a})) == [("cart", 0, 2, 7)]
    holding.change((Held("cart", 0, 1, 2, 7),), ())
    assert list(index.granted(2, ("cart",), holding, {("cart", 0): NO_ACTORS})) == []


def test_a_span_is_split_around_slots_without_some_of_their_actors() -> None:
    """Also where these slots are neighbours, or the first or the last of their span."""
    spans = Held("cart", 0, 10, 4, 5), Held("cart", 20, 1, 4, 5), Held("lamp", 0, 10, 4, 5)
    actors = {("cart", slot): ("b", "a") for slot in (0, 3, 4, 9, 15)}
    assert excepting(spans, actors) == (
        Held("cart", 0, 1, 4, 5, ("a", "b")),
        Held("cart", 1, 2, 4, 5),
        Held("cart", 3, 1, 4, 5, ("a", "b")),
        Held("cart", 4, 1, 4, 5, ("a", "b")),
        Held("cart", 5, 4, 4, 5),
        Held("cart", 9, 1, 4, 5, ("a", "b")),
        *spans[1:],
    )
