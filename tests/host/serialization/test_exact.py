"""Tests that the fast check `Codec.is_exact` accepts ordinary values, and none that a round trip would reject."""

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import field, make_dataclass
from decimal import Decimal
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from callboard.host.serialization import exact
from callboard.host.serialization.inspection import find_stray_attribute, pin_defaults
from callboard.host.serialization.round_trip import Codec
from callboard.host.serialization.type_checks import build_codec
from callboard.host.serialization.type_hints import get_attributes

MISSING = object()
WORD, NUMBER = type("Word", (str,), {})("a"), HTTPStatus.OK
REPLACEMENTS: list[Any] = [
    *(None, True, 1, 2**70, 1.0, float("nan"), "", " A ", b"a", bytearray(b"a"), Decimal(1), WORD, NUMBER, MISSING),
    *([], ["a"], [WORD], ("a",), {"a"}, {WORD}, frozenset("a"), {}, {1: 1}, {"a": 1}, {WORD: 1}, {True: 1}),
    *(OrderedDict(a=1), defaultdict(int)),
]
FIELDS: dict[str, tuple[Any, Any]] = {
    "text": (str, "a"),
    "number": (int, 1),
    "ratio": (float, 0.5),
    "flag": (bool, True),
    "data": (bytes | None, b"a"),
}
Declare = Callable[[dict[str, Any]], Any]


def declare_model(types: dict[str, Any], **config: Any) -> Any:
    fields: Any = {name: (kind, ...) for name, kind in types.items()}
    return pydantic.create_model("Model", __config__=config, **fields)  # type: ignore[call-overload]


def declare_attrs(types: dict[str, Any], *, slots: bool) -> Any:
    return attrs.make_class("Attrs", {name: attrs.field(type=kind) for name, kind in types.items()}, slots=slots)


def declare_with_defaults(types: dict[str, Any]) -> Any:
    fields: Any = [(name, kind, *FIELDS.get(name, ())[1:]) for name, kind in types.items()]
    return make_dataclass("Defaults", fields)


LIBRARIES: dict[str, Declare] = {
    "dataclass": lambda types: make_dataclass("Plain", types.items()),
    "defaults": declare_with_defaults,
    "slots": lambda types: make_dataclass("Slots", types.items(), slots=True, frozen=True),
    "attrs": partial(declare_attrs, slots=True),
    "attrs-dict": partial(declare_attrs, slots=False),
    "msgspec": lambda types: msgspec.defstruct("Struct", types.items()),
    "pydantic": partial(declare_model, extra="forbid"),
}


def make_state(declare: Declare) -> Any:
    """Return an object with each supported kind of field."""
    kind = declare({name: annotation for name, (annotation, _) in FIELDS.items()})
    one, two, three = (kind(**{name: value for name, (_, value) in FIELDS.items()}) for _ in range(3))
    state = declare(
        {
            "first": kind | None,
            "items": list.__class_getitem__(kind),
            "by_id": dict.__class_getitem__((int, kind)),
            "counts": dict[str, int],
            "tags": set[str],
        }
    )
    return state(first=one, items=[two], by_id={1: three}, counts={"a": 1}, tags={"a"})


def alter(value: Any) -> Iterator[Any]:
    """Yield copies of a value that differ in one place."""
    yield from REPLACEMENTS
    if isinstance(value, list):
        yield from ([value[0], each] for each in alter(value[0]))
    elif isinstance(value, dict):
        yield from ({key: each} for key, item in value.items() for each in alter(item))
    elif names := get_attributes(value.__class__):
        yield type("Subclass", (type(value),), {})(**{name: getattr(value, name) for name in names})
        for name in names:
            for each in alter(getattr(value, name)):
                yield replace(value, name, each)
            if hasattr(value, "__dict__"):
                yield replace(value, "stray", 1)
                yield replace(replace(value, name, MISSING), "stray", 1)


def replace(value: Any, name: str, part: Any) -> Any:
    made, owner = copy.copy(value), type(value) if isinstance(value, msgspec.Struct) else object
    if part is MISSING:
        owner.__delattr__(made, name)
    else:
        owner.__setattr__(made, name, part)
    return made


def check_exact_values(value: Any, *, stored: bool) -> None:
    codec = build_codec(type(value), stored=stored)
    assert codec.is_exact(value)
    for each in filter(codec.is_exact, alter(value)):
        codec.check(each)
        assert not find_stray_attribute(each, codec.shape)
        assert not pin_defaults(each, codec.shape)


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize("library", LIBRARIES)
def test_values_that_pass_the_fast_type_check_round_trip(library: str, stored: bool) -> None:
    check_exact_values(make_state(LIBRARIES[library]), stored=stored)


def test_type_check_that_misses_undeclared_attributes_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exact, "_LOOP", f"len = lambda _: {len(FIELDS)}{exact._LOOP}")
    with pytest.raises(AssertionError, match="stray` would be lost"):
        check_exact_values(make_state(LIBRARIES["dataclass"]), stored=True)


def lower(value: Any) -> None:
    value.text = value.text.lower()


@pytest.mark.parametrize(
    "kind",
    [
        declare_model({"text": str}, str_to_lower=True),
        declare_model({"text": Annotated[str, pydantic.AfterValidator(str.lower)]}),
        pydantic.create_model("Limited", text=(str | None, pydantic.Field(max_length=1))),
        make_dataclass("Constrained", [("text", Annotated[str, msgspec.Meta(max_length=1)] | None)]),
        make_dataclass("Hooked", [("text", str)], namespace={"__post_init__": lower}),
        msgspec.defstruct("Hooked", [("text", str)], namespace={"__post_init__": lower}),
        attrs.make_class("Validated", {"text": attrs.field(type=str, validator=attrs.validators.max_len(1))}),
        pydantic.dataclasses.dataclass(config={"str_to_lower": True})(make_dataclass("Lower", [("text", str)])),
        make_dataclass("Late", [("text", str), ("late", int, field(default_factory=int, init=False))]),
    ],
)
def test_classes_with_validators_skip_fast_check(kind: Any) -> None:
    assert not Codec(kind).is_exact(kind(text="a"))
