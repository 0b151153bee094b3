"""Tests the check of a value's changed parts. tests/properties/optimizations/saves.py generates more cases."""

from typing import Any

import msgspec
import pytest

from callboard.host.serialization.changed_parts import extract_changes
from callboard.host.serialization.round_trip import Codec


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        (dict[int, str], 1, 1.0),
        (dict[int, str], 1, True),
        (dict[bool, str], True, 1),
        (dict[tuple[int, int], str], (1, 2), (1, 2.0)),
    ],
)
def test_equal_key_of_wrong_type_is_rejected(kind: Any, old: object, new: object) -> None:
    codec = Codec(kind, stored=True)
    former = codec.encode({old: "a"})
    codec.check_change({old: "b"}, codec.encode({old: "b"}), former)
    with pytest.raises(msgspec.ValidationError, match="key"):
        codec.check_change({new: "a"}, codec.encode({new: "a"}), former)


@pytest.mark.parametrize("length", [0, 15, 16, 65_535, 65_536])  # the limits of msgpack's three headers
@pytest.mark.parametrize("make", [list, dict.fromkeys])
def test_only_the_new_item_is_checked(make: Any, length: int) -> None:
    old, new = make(range(length)), make(range(length + 1))
    codec = Codec(type(new), stored=True)
    assert extract_changes(new, codec.shape, codec.encode(new), codec.encode(old)) == make([length])
