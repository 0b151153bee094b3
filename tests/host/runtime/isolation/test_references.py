"""Tests the count that tells whether anything still refers to a copy of the state."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from types import SimpleNamespace
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

from callboard.host.runtime.isolation.references import SEARCHED_MAX, is_held, is_kept_by


@dataclass
class Plain:
    part: Any


@dataclass(frozen=True)
class Frozen:
    part: Any


@dataclass(unsafe_hash=True, slots=True)
class Hashed:
    part: Any


@attrs.define
class Defined:
    part: Any


class Struct(msgspec.Struct):
    part: Any


class Untracked(msgspec.Struct, gc=False):
    part: Any


class Model(pydantic.BaseModel):
    part: Any


class Named(NamedTuple):
    part: Any


class Color(Enum):
    RED = 1


WRAPPERS: list[Callable[..., Any]] = [Plain, Frozen, Hashed, Defined, Struct, Untracked, Model, Named, dict]


@pytest.mark.parametrize("wrap", WRAPPERS)
def test_value_is_held_exactly_while_a_mutable_part_is_referenced(wrap: Callable[..., Any]) -> None:
    inner = [1]
    outer = wrap(part=inner)
    holder = SimpleNamespace(value=[outer, outer])
    del outer
    assert is_held(holder)
    del inner
    assert not is_held(holder)
    holder.other = holder.value[0]
    assert is_held(holder)


@pytest.mark.parametrize(
    "constant", [(), ("a", (1,)), frozenset({1}), Frozen(1), Named(1), Color.RED, "text"], ids=repr
)
def test_shared_constants_do_not_count(constant: object) -> None:
    holder = SimpleNamespace(value=[constant])
    assert not is_held(holder)


def test_frames_of_the_failed_method_do_not_count_and_stay_intact() -> None:
    def fail(value: list[list[int]]) -> None:
        copies = {"all": [lambda: value, iter(value)], "first": Plain(value[0])}
        raise ValueError(value[0], len(copies))

    holder: Any = SimpleNamespace(value=[[1]])
    with pytest.raises(ValueError, match="1") as failed:
        fail(holder.value)
    assert is_held(holder)
    assert not is_held(holder, failed.value)
    assert "copies" in failed.traceback[-1].locals


def test_search_of_ordinary_attributes_is_bounded() -> None:
    holder: Any = SimpleNamespace(value=[[1]])
    part = holder.value[0]
    assert is_kept_by(SimpleNamespace(index={"a": Plain(part)}), holder)
    assert is_kept_by(SimpleNamespace(find=lambda: part), holder)
    assert not is_kept_by(SimpleNamespace(equal=[[1]]), holder)
    assert not is_kept_by(SimpleNamespace(far=[*([n] for n in range(SEARCHED_MAX)), [part]]), holder)
