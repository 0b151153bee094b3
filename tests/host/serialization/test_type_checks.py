"""Tests that annotated values either round-trip or are rejected with the field name.

Rejection happens at registration or, if it depends on the value, on save or send. tests/testing/test_property_checks.py
covers generated classes.
"""

from __future__ import annotations  # applications may still have string annotations

import enum
import math
import re
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import date, datetime, time
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeVar
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from pydantic import BaseModel
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from callboard.host import Actor, ActorFailedError, BadCallError, method, persistent
from callboard.host.actor.state import Persistent
from callboard.host.serialization import type_checks
from callboard.host.serialization.inspection import find_stray_attribute
from callboard.host.serialization.round_trip import Codec, describe_encoding_error
from callboard.host.serialization.type_checks import build_codec
from callboard.testing import ActorTestCluster

T = TypeVar("T")
WAY_OUT = "that library's own JSON or bytes"


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Page(BaseModel, Generic[T]):
    items: list[T] = []


@dataclass
class Pair(Generic[T]):
    first: T


class Row(NamedTuple):
    price: Decimal


class Dated(TypedDict):
    day: date


class Sku(str):
    """A subclass of `str`."""

    __slots__ = ()


class Measured(float):
    """A subclass of `float`, like numpy's `float64`."""


class Shown(BaseModel):
    """A model whose `model_dump` has different names and values than its fields."""

    model_config = pydantic.ConfigDict(alias_generator=to_camel, extra="forbid", strict=True)
    two_names: int = pydantic.Field(0, validation_alias="read", serialization_alias="written")
    not_shown: int = pydantic.Field(0, exclude=True)
    parts: list[Shown] = []

    @pydantic.computed_field
    def twice(self) -> int:
        return 2 * self.two_names

    @pydantic.field_serializer("not_shown")
    def stars(self, _: int) -> str:
        return "***"


DAY = date(2026, 1, 2)
ROUND_TRIP_CASES: list[tuple[Any, Any]] = [
    (pydantic.Json[list[int]], [1]),
    (list[pydantic.Json[Any]], [{"a": 1}]),
    (pydantic.Base64Str, "tea"),
    (pydantic.SecretStr, pydantic.SecretStr("a")),
    (pydantic.HttpUrl, pydantic.HttpUrl("https://example.com/a")),
    (pydantic.AwareDatetime, datetime(2026, 1, 2, tzinfo=ZoneInfo("UTC"))),
    (pydantic.ByteSize, pydantic.ByteSize(5)),
    (pydantic.JsonValue, {"a": [1]}),
    (pydantic.conlist(int, min_length=2), [1, 2]),
    (pydantic.RootModel[list[date]], pydantic.RootModel[list[date]]([DAY])),
    (list[Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]], [Dog(), Cat()]),
    (Shown, Shown.model_validate({"read": 5, "notShown": 6, "parts": [{"read": 7}]})),
    (Page[date], Page[date](items=[DAY])),
    (Page[dict[str, int]], Page(items=[{"a": 1}])),
    (Pair[date], Pair(DAY)),
    (Row, Row(Decimal(1))),
    (Dated, {"day": DAY}),
    (NewType("Day", date), DAY),
    (dict[Path, IPv4Address], {Path("a"): IPv4Address(1)}),
    (re.Pattern[str], re.compile("a", re.IGNORECASE)),
    (float, Measured(1.5)),
    (float, math.inf),
    (dict[int, tuple[int, date]], {2**64: (-(10**30), DAY)}),
    (object, {1: [2**64, b"a", None]}),
]


def list_variants(kind: Any, value: Any = None) -> list[tuple[Any, Any]]:
    """Return (annotation, value) pairs for `value` alone, in a dataclass, and in a pydantic model."""
    plain, model = make_dataclass("Plain", [("part", kind)]), pydantic.create_model("Model", part=(kind, ...))
    return [(kind, value), (plain, plain(value)), (model, model.model_construct(part=value))]


@pytest.mark.parametrize(("kind", "value"), ROUND_TRIP_CASES, ids=lambda each: type(each).__name__)
def test_values_round_trip(kind: Any, value: Any) -> None:
    for annotation, whole in list_variants(kind, value):
        for codec in (build_codec(annotation), build_codec(annotation, stored=True)):
            codec.check(whole)
            assert codec.decode(codec.encode(whole)) == whole


@pytest.mark.parametrize(("value", "shown"), [("secret", "***"), (1, 2), (2**70, 2), (1.5, 2.0)])
def test_a_subclass_with_its_own_conversion_keeps_its_value(value: Any, shown: Any) -> None:
    kind = type(value)
    masked = type("Masked", (kind,), {f"__{kind.__name__}__": lambda _: shown})(value)
    proxy = type("Lazy", (), {"__class__": kind, f"__{kind.__name__}__": lambda _: value})()
    for codec in (build_codec(kind), build_codec(kind, stored=True)):
        assert [codec.decode(codec.encode(each)) for each in (masked, proxy)] == [value, value]


def test_dict_update_is_accepted_for_each_key_type() -> None:
    for kind, key in [*ROUND_TRIP_CASES, (int, 2**64), (tuple[int, date], (1, DAY)), (frozenset[int], frozenset({1}))]:
        if isinstance(key, Hashable):
            declared = Persistent(dict[kind, int], 1, None)  # type: ignore[valid-type]
            declared.check({key: 2}, declared.encode({key: 2}), declared.encode({key: 1}))


def test_nan_and_str_subclass_round_trip() -> None:
    for kind, value in ((list[Any], [math.nan]), (Decimal, Decimal("nan")), (Sku, Sku("a"))):
        codec = build_codec(kind, stored=True)
        codec.check(value)
        back = codec.decode(codec.encode(value))
        assert (type(back), repr(back)) == (type(value), repr(value))


class InEuros(BaseModel):
    site: pydantic.HttpUrl
    cents: int = 0

    @pydantic.field_validator("cents", mode="before")
    @classmethod
    def from_euros(cls, euros: int) -> int:
        return 100 * euros


@dataclass
class Counted:
    made: int = 0

    def __post_init__(self) -> None:
        self.made += 1


@dataclass
class Computed:
    total: int = field(default=0, init=False)


class WithComputed(BaseModel):
    computed: Computed = Computed()


class Kitten(Cat):
    """A subclass that adds no fields."""


class Colour(enum.StrEnum):
    RED = "red"


class Size(enum.Enum):
    SMALL = (1, 2)


@dataclass(eq=False)
class Entity:
    number: int = 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.number == other.number

    def __hash__(self) -> int:
        return self.number


@dataclass(eq=False)
class Named(Entity):
    name: str = "a"


class Open(BaseModel, extra="allow"):
    """A model that accepts extra fields."""


@attrs.define
class Hidden:
    _count: int = 0


@dataclass
class Unannotated:
    count = 0


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        (list[InEuros], r"`InEuros\.cents` is 700, and would come back as 70000"),
        (dict[str, Counted | None], r"`Counted\.made` is 8, and would come back as 9"),
        (WithComputed, r"`WithComputed\.computed\.total` is 7, and would come back as 0"),
        (Hidden, r"Hidden\._count is not stored or sent"),
        (Unannotated, r"Unannotated\.count is not a field and would not be stored"),
        (Counter[str], "Counter would not come back as it was: use dict"),
    ],
)
def test_classes_that_do_not_round_trip_are_rejected(kind: Any, message: str) -> None:
    with pytest.raises(TypeError, match=f"{message}.*{WAY_OUT}"):
        build_codec(kind, stored=True)


@pydantic.dataclasses.dataclass
class Styled:
    text: str = ""
    style: InitVar[str | None] = None

    def __post_init__(self, style: str | None) -> None:
        if style == "loud":
            self.text = self.text.upper()
        elif style is not None:
            vars(self)["style"] = style


def test_init_variable_is_accepted_unless_an_object_keeps_it() -> None:
    codec = build_codec(list[Styled], stored=True)
    assert codec.decode(codec.encode([Styled("tea", "loud")])) == [Styled("TEA")]
    assert find_stray_attribute([Styled("tea", "loud")], codec.shape) is None
    assert "style` would be lost" in str(find_stray_attribute([Styled("tea", "bold")], codec.shape))


class Registry(Actor):
    @method
    async def register(self, member: Any) -> None:
        raise NotImplementedError


async def test_rejected_reference_or_foreign_object_gets_advice() -> None:
    async with ActorTestCluster(actors=[Registry]) as cluster:
        registry = cluster.client.actor(Registry, "a")
        with pytest.raises(BadCallError, match="for an actor, use its id"):
            await registry.register({"owner": registry})
        with pytest.raises(BadCallError, match=WAY_OUT):
            await registry.register(object())


@pytest.mark.parametrize(
    "kind",
    [
        Decimal | str,
        date | datetime,
        Cat | Kitten,
        Size,
        Iterable[int],
        Callable[[], int],
        type[Cat],
        pydantic.FutureDate,
        Annotated[datetime, pydantic.FutureDatetime],
        pydantic.FilePath,
        dict[make_dataclass("Point", [("x", int)], frozen=True), int],  # type: ignore[misc]
    ],
)
def test_a_rejection_names_the_field(kind: Any) -> None:
    for annotation, _ in list_variants(kind)[1:]:
        with pytest.raises(TypeError, match=rf"\.part\b(?s:.*){WAY_OUT}"):
            build_codec(annotation, stored=True)


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (dict[str, Any], {"price": Decimal(1)}, r"\.price` has type Decimal, and would come back as str"),
        (list[object], [(1, 2)], r"\[\.\.\.\]` has type tuple, and would come back as list"),
        (Any, Colour.RED, "has type Colour, and would come back as str"),
        (dict[Any, int], {DAY: 1}, r"has the key datetime\.date"),
        (list[Cat], [Kitten()], "has type Kitten, and would come back as Cat"),
        (list[Entity], [Named()], r"\.name` would be lost"),
        (Open, Open.model_validate({"colour": Colour.RED}), "has type Colour, and would come back as str"),
        (dict[str, int], defaultdict(int), "has type defaultdict, and would come back as dict"),
        (time, time(9, tzinfo=ZoneInfo("Europe/Berlin")), "named time zone"),
        *(
            (kind, wrap(datetime(2026, 1, 2, 9, tzinfo=ZoneInfo("Asia/Tokyo"))), "named time zone")
            for kind, wrap in (
                (datetime | None, lambda at: at),
                (pydantic.AwareDatetime, lambda at: at),
                (list[Any], lambda at: [at]),
                (dict[datetime, int], lambda at: {at: 1}),
                (tuple[int, datetime], lambda at: (1, at)),
            )
        ),
        (
            frozenset[time],
            frozenset({time(9, tzinfo=ZoneInfo("UTC")), time(9, tzinfo=ZoneInfo("CET"))}),
            "named time zone",
        ),
    ],
)
def test_values_that_would_change_are_rejected(kind: Any, value: Any, message: str) -> None:
    for annotation, whole in list_variants(kind, value):
        with pytest.raises(TypeError, match=message):
            build_codec(annotation, stored=True).check(whole)


def test_argument_may_be_converted_to_annotated_type() -> None:
    for kind, value in ((dict[str, Any], Counter("ab")), (list[Pair[int]], deque([{"first": 1}]))):
        build_codec(kind).check(value)


class Update(BaseModel):
    name: str | None = None
    email: str | None = None


class Box(Actor, Generic[T]):
    kept = persistent(list[T])

    @method
    async def put(self, item: T) -> list[T]:
        self.kept.append(item)
        return self.kept

    @method
    async def put_own(self) -> None:
        self.kept.append(DAY)


class Boxes(Box[list[T]]):
    """A generic subclass that passes its type variable to its base."""


class Days(Boxes[date]):
    @method
    async def given(self, update: Update) -> list[str]:
        return list(update.model_dump(exclude_unset=True))


async def test_generic_actors_check_arguments_and_state() -> None:
    async with ActorTestCluster(actors=[Box, Days], hosts=2) as cluster:
        days, anything = cluster.client.actor(Days, "a"), cluster.client.actor(Box, "a")
        await days.put([DAY])
        await cluster.move(Days, "a")
        assert await days.put([]) == [[DAY], []]
        assert await days.given(Update(email=None)) == ["email"]
        with pytest.raises(BadCallError, match=r"argument item of Box\.put: `item` has type date, and would come back"):
            await anything.put(DAY)
        with pytest.raises(BadCallError, match=r"type object cannot be encoded .* - at `item\.a\[\.\.\.\]`"):
            await anything.put({"a": [object()]})
        with pytest.raises(ActorFailedError, match=r"cannot be saved: `Box\.kept\[\.\.\.\]` has type date"):
            await anything.put_own()
        assert await anything.put(1) == [1]
        with pytest.raises(TypeError, match=r"Box\[int\] is not a class: write `class MyBox\(Box\[\.\.\.\]\)`"):
            cluster.client.actor(Box[int], "a")


class Room(BaseModel):
    posts: list[Pair[Any]] = []
    by_user: dict[str, list[Any]] = {}
    owners: list[int] | None = pydantic.Field(default=[1], min_length=1)


CHANGES: dict[str, Callable[[Room, Any], Any]] = {
    "append": lambda room, new: room.posts.append(Pair(new)),
    "insert": lambda room, new: room.posts.insert(0, Pair(new)),
    "shift": lambda room, new: setattr(room, "posts", [*room.posts[1:], Pair(new)]),
    "edit": lambda room, new: setattr(room.posts[50], "first", new),
    "add a key": lambda room, new: room.by_user.update(new=[new]),
    "append under a key": lambda room, new: room.by_user["7"].append(new),
}


def check_at_most_two(value: Any) -> Any:
    assert len(getattr(value, "few", value)) <= 2, "at most 2 items"
    return value


def make_limited_classes() -> Iterable[Any]:
    """Yield a class for each way to tell pydantic that the field `few` has at most two items."""
    limit = pydantic.Field(max_length=2)
    yield make_dataclass("InMetadata", [("few", list[int], field(metadata={"max_length": 2}))])
    yield make_dataclass("InUnion", [("few", Annotated[list[int] | str, limit] | None)])

    def body(hook: Any, name: str = "check") -> Callable[[dict[str, Any]], None]:
        return lambda names: names.update({name: hook, "__annotations__": {"few": list[int]}, "__module__": __name__})

    def schema(_: Any, source: Any, handler: Any) -> Any:
        return pydantic.AfterValidator(check_at_most_two).__get_pydantic_core_schema__(source, handler)

    of_field = body(pydantic.field_validator("few")(check_at_most_two))
    own_schema = body(classmethod(schema), "__get_pydantic_core_schema__")
    for base in (
        dataclass(types.new_class("OfField", (), {}, of_field)),
        dataclass(types.new_class("OfObject", (), {}, body(pydantic.model_validator(mode="after")(check_at_most_two)))),
        dataclass(types.new_class("OwnSchema", (), {}, own_schema)),
        types.new_class("ModelWithSchema", (BaseModel,), {}, own_schema),
        types.new_class("InTypedDict", (TypedDict,), {}, of_field),
    ):
        yield base
        yield types.new_class(f"Inherited{base.__name__}", (base,))


@pytest.mark.parametrize("inner", list(make_limited_classes()))
def test_save_checks_constraints_on_whole_value(inner: Any) -> None:
    outer: Any = pydantic.create_model("Outer", inner=(inner, inner(few=[])))
    declared, value = Persistent(outer, 1, None), outer(inner=inner(few=[1, 2]))
    former = declared.encode(value)
    getattr(value.inner, "__dict__", value.inner)["few"].append(3)
    with pytest.raises(Exception, match="at most 2 items"):
        declared.check(value, declared.encode(value), former)


@pytest.mark.parametrize("change", CHANGES)
def test_save_checks_only_changed_parts(change: str, monkeypatch: pytest.MonkeyPatch) -> None:
    declared, checked, check = Persistent(Room, 1, None), [], Codec.check

    def counting(codec: Codec, value: Any) -> None:
        checked.append(len(codec.encode(value)))
        check(codec, value)

    def save(new: Any) -> None:
        texts = [str(number) for number in range(1000)]
        room = Room(posts=list(map(Pair, texts)), by_user={str(user): texts[user:][:100] for user in range(10)})
        former = declared.encode(room)
        CHANGES[change](room, new)
        declared.check(room, declared.encode(room), former)

    monkeypatch.setattr(Codec, "check", counting)
    save("3")
    assert 0 < sum(checked) < 70, "expected only a few of the state's 15,000 bytes to be checked"
    with pytest.raises(TypeError, match="has type Decimal"):
        save(Decimal(3))  # has the same encoding as the existing item "3"


class Listed(NamedTuple):
    items: list[int]


@dataclass(unsafe_hash=True)
class Changeable:
    count: int = 0


@attrs.frozen
class Fixed:
    part: Changeable | None = None


def declare_with_default(library: str, annotation: Any, default: Any) -> Any:
    """Declare a class with the one field `value`."""
    bases: dict[str, Any] = {"NamedTuple": (NamedTuple,), "msgspec": (msgspec.Struct,), "pydantic": (BaseModel,)}
    body = {"__module__": __name__, "__annotations__": {"value": annotation}, "value": default}
    kind = types.new_class("State", bases.get(library, ()), exec_body=lambda namespace: namespace.update(body))
    return attrs.define(kind) if library == "attrs" else dataclass(kind) if library == "dataclass" else kind


@pytest.mark.parametrize("library", ["attrs", "dataclass", "NamedTuple", "msgspec", "pydantic"])
def test_shared_mutable_default_is_rejected(library: str) -> None:
    mutable: list[Any] = [[], {}, set(), bytearray(), Listed([]), Changeable(), Fixed(Changeable())]
    for default in (*mutable, 1, "a", (1,), frozenset({1}), Path("a"), Fixed()):
        try:
            kind = declare_with_default(library, type(default), default)
        except TypeError, ValueError, RuntimeError:  # the library itself rejects the default, or its type
            continue
        if default in mutable and kind().value is kind().value:
            with pytest.raises(TypeError, match=r"State\.value has the mutable default"):
                build_codec(kind, stored=True)
        else:
            build_codec(kind, stored=True)


def test_default_from_factory_or_converter_is_accepted() -> None:
    defaults: list[Any] = [attrs.Factory(list), attrs.field(default=[], converter=list), attrs.field()]
    for default in defaults:
        build_codec(declare_with_default("attrs", list[int], default), stored=True)


def test_shallow_copied_default_is_rejected() -> None:
    defaults: dict[str, list[int]] = {"a": []}
    declared = [("required", int), ("value", dict[str, list[int]], field(default_factory=defaults.copy))]
    with pytest.raises(TypeError, match=r"State\.value has the mutable default \[\]"):
        build_codec(make_dataclass("State", declared), stored=True)  # type: ignore[arg-type]


def test_containers_losing_order_or_factory_are_rejected() -> None:
    with pytest.raises(TypeError, match=r"State\.value: OrderedDict would not come back as it was"):
        build_codec(declare_with_default("pydantic", OrderedDict[str, int], OrderedDict()))
    with pytest.raises(TypeError, match=r"State\.value` is a defaultdict, which would come back with another factory"):
        build_codec(declare_with_default("pydantic", defaultdict[str, int], defaultdict(lambda: 100)), stored=True)
    for factory in (int, lambda: 0):
        build_codec(declare_with_default("pydantic", defaultdict[str, int], defaultdict(factory)), stored=True)


def _positive(number: int) -> int:
    if number <= 0:
        raise ValueError("not positive")
    return number


HOLDERS: dict[str, Callable[[Any], Any]] = {
    "dict": lambda kind: dict.__class_getitem__((str, kind)),
    "dataclass": lambda kind: make_dataclass("Holder", [("n", kind)]),
    "pydantic model": lambda kind: pydantic.create_model("Holder", n=kind),
    "pydantic dataclass": lambda kind: pydantic.dataclasses.dataclass(make_dataclass("Holder", [("n", kind)])),
    "attrs": lambda kind: attrs.make_class("Holder", {"n": attrs.field(type=kind)}),
    "msgspec": lambda kind: msgspec.defstruct("Holder", [("n", kind)]),
}
RULES = {
    "Meta": Annotated[int, msgspec.Meta(gt=0)],
    "PositiveInt": pydantic.PositiveInt,
    "Field": Annotated[int, pydantic.Field(gt=0)],
    "conint": pydantic.conint(gt=0),
    "validator": Annotated[int, pydantic.AfterValidator(_positive)],
}


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("holder", HOLDERS)
def test_no_constraint_is_ignored(holder: str, rule: str) -> None:
    kind = HOLDERS[holder](RULES[rule])
    if holder.startswith("pydantic" if rule == "Meta" else ("attrs", "msgspec")):
        with pytest.raises(TypeError, match=r"Holder\.n: pydantic"):
            build_codec(kind)
        return
    codec = build_codec(kind)
    codec.check(codec.decode(codec.encode({"n": 5})))
    with pytest.raises((ValueError, msgspec.ValidationError)):
        codec.decode(codec.encode({"n": -5}))


@pytest.mark.parametrize("mark", [pydantic.Field(description="pieces"), pydantic.PlainSerializer(str), "pieces"])
def test_non_validating_annotation_is_accepted(mark: Any) -> None:
    build_codec(HOLDERS["attrs"](Annotated[int, mark]))


def test_added_pydantic_dataclass_default_is_saved() -> None:
    @pydantic.dataclasses.dataclass
    class Newer:
        tags: list[str] = pydantic.Field(default_factory=list)
        since: date = pydantic.Field(default_factory=date.today)

    declared = Persistent(Newer, 1, None)
    loaded = declared.decode(stored := declared.encode({}))
    assert loaded.tags == []
    assert declared.encode_baseline(loaded, stored) != declared.encode(loaded)


@pytest.mark.parametrize(
    "default", [pydantic.Field(1, gt=0), field(default=1), attrs.field(), attrs.Factory(int), msgspec.field(default=1)]
)
def test_field_declaration_as_parameter_default_is_rejected(default: Any) -> None:
    class Account(Actor):
        @method
        async def withdraw(self, n: int = default) -> None: ...

    with pytest.raises(TypeError, match="withdraw: the default of `n` declares a field"):
        ActorTestCluster([Account])


def test_field_default_is_accepted_with_validate_call() -> None:
    class Account(Actor):
        @method
        @pydantic.validate_call
        async def withdraw(self, n: int = pydantic.Field(1, gt=0)) -> None: ...

    ActorTestCluster([Account])


@pytest.mark.parametrize("make", [make_dataclass, msgspec.defstruct])
def test_pydantic_field_outside_pydantic_is_rejected(make: Any) -> None:
    kind = make("Holder", [("n", int, pydantic.Field(1, gt=0))])
    with pytest.raises(TypeError, match=r"FieldInfo cannot be encoded .* - at `Holder\.n`"):
        build_codec(kind)


def test_the_path_to_an_unencodable_value_is_truncated() -> None:
    value: object = object()
    for _ in range(50):
        value = {"a_long_name": value}
    assert len(describe_encoding_error(value, TypeError("no"))) < 300


def test_a_recursive_alias_is_rejected_as_recursive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type_checks, "Codec", Mock(side_effect=RecursionError("too deep")))
    with pytest.raises(TypeError, match="a recursive alias"):
        type_checks._build_codec(int, stored=True)
