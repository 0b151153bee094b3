"""Tests serialization invariants on generated classes, and the property checks offered to applications."""

import subprocess
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from callboard.host import Actor, method, persistent
from callboard.testing.property_checks import check_releases, check_values
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching
from tests.testing.generated_classes import releases

TRIALS = settings(deadline=None, suppress_health_check=list(HealthCheck))


def check_round_trip(data: st.DataObject) -> None:
    check_values(data.draw(releases())[1], data=data)


def check_fields_are_preserved(data: st.DataObject) -> None:
    with pytest.MonkeyPatch.context() as patched:  # hosts must also preserve fields when a change looks like a rename
        for check in ("_compare_fields", "find_misreading"):
            patched.setattr(f"callboard.testing.property_checks.{check}", lambda *_: None)
        check_releases(*data.draw(releases()), data=data)


@pytest.mark.slow
@TRIALS
@given(st.data())
def test_saved_and_sent_values_round_trip(data: st.DataObject) -> None:
    check_round_trip(data)


@pytest.mark.slow
@TRIALS
@given(st.data())
def test_releases_preserve_unknown_fields(data: st.DataObject) -> None:
    check_fields_are_preserved(data)


@pytest.mark.parametrize(
    ("bug", "invariant"),
    [
        catching("models_are_read_by_aliases", check_round_trip),
        catching("unknown_fields_are_dropped", check_fields_are_preserved),
    ],
)
def test_property_checks_detect_seeded_serialization_bugs(bug: str, invariant: Callable[[st.DataObject], None]) -> None:
    # A TypeError also counts, because registering a generated class may already detect the bug.
    first_failure = settings(TRIALS, phases=[Phase.generate], max_examples=2000, report_multiple_bugs=False)
    with inject_bug(BUGS[bug]), pytest.raises((AssertionError, TypeError), match=r"Drawn.*field_\d"):
        first_failure(given(st.data())(invariant))()


class Order(pydantic.BaseModel):
    number: str = pydantic.Field(pattern=r"^A\d{3}$")
    pieces: pydantic.PositiveInt
    site: pydantic.HttpUrl
    options: pydantic.Json[list[int]]
    extra: pydantic.JsonValue
    tags: defaultdict[str, list[int]]
    counts: Counter[str]
    recent: deque[int]
    any_counts: Counter  # type: ignore[type-arg]
    any_recent: deque  # type: ignore[type-arg]
    parts: list[Order] = []


class Shop(Actor):
    @method
    async def order(self, order: Order, rank: Annotated[int, msgspec.Meta(gt=3, le=9, multiple_of=2)]) -> None: ...


class Price(pydantic.BaseModel):
    cents: int = 0

    @pydantic.field_validator("cents")
    @classmethod
    def with_discount(cls, cents: int) -> int:
        return cents - 1 if cents > 100 else cents


class Article(Actor):
    price = persistent(Price)


@dataclass
class Code:
    text: str

    def __post_init__(self) -> None:
        if self.text != "open sesame":
            raise ValueError("wrong")


class Door(Actor):
    @method
    async def open(self, code: Code) -> None: ...


@pytest.mark.slow
@settings(TRIALS, max_examples=20)
@given(st.data())
def test_generated_values_keep_constraints(data: st.DataObject) -> None:
    check_values(Shop, data=data)


@pytest.mark.slow
def test_a_validator_that_changes_only_some_values_is_found() -> None:
    with pytest.raises(AssertionError, match=r"^`Article\.price\.cents` is \d+, and would come back as \d+"):
        check_values(Article)


@pytest.mark.slow
def test_a_check_without_examples_does_not_pass() -> None:
    with pytest.raises(ValueError, match="failed validation: pass `strategies`"):
        check_values(Door)
    check_values(Door, strategies={Code: st.just(Code("open sesame"))})


def make_release(kind: type, **options: Any) -> type[Actor]:
    return type("Cart", (Actor,), {"state": persistent(kind, **options)})


@dataclass
class Counts:
    items: list[int] = field(default_factory=list)


@dataclass
class Names:
    items: list[str] = field(default_factory=list)


@pytest.mark.slow
def test_renamed_actor_type_is_detected() -> None:
    renamed = type("Basket", (make_release(Counts),), {})
    with pytest.raises(TypeError, match='Basket would not find the state of Cart: set `type_name = "Cart"`'):
        check_releases(make_release(Counts), renamed)


@pytest.mark.slow
def test_releases_that_cannot_read_each_other_are_found() -> None:
    with pytest.raises(AssertionError, match=r"release: Expected `\w+`, got `\w+` - at `Cart\.state\.items\[0\]`"):
        check_releases(make_release(Counts), make_release(Names))
    with pytest.raises(AssertionError, match=r"stored: Cart\.state: `upgrade` of version 1 raised KeyError: 'itms'"):
        check_releases(make_release(Counts), make_release(Names, version=2, upgrade=lambda _, stored: stored["itms"]))
    with pytest.raises(AssertionError, match="in the result of `upgrade` of version 1: Expected `object`, got `None`"):
        check_releases(make_release(Counts), make_release(Names, version=2, upgrade=lambda *_: None))


@pytest.mark.parametrize(("before", "after"), [(None, 10), (200, 20), (100, 200)])
@pytest.mark.parametrize("is_model", [True, False])
def test_changed_length_limit_is_detected(before: int | None, after: int, is_model: bool) -> None:
    def limited(length: int | None) -> type[Actor]:
        body = {"__annotations__": {"name": str}, "name": pydantic.Field("", max_length=length)}
        kind = type("Item", (pydantic.BaseModel,) * is_model, body)
        items: Any = list.__class_getitem__(kind if is_model else pydantic.dataclasses.dataclass(kind))
        return make_release(items)

    with pytest.raises(AssertionError, match=f"Cart.state.name: max_length was {before} and is {after}"):
        check_releases(limited(before), limited(after))


@pytest.mark.slow
@given(st.data())
@settings(TRIALS, max_examples=3)
def test_the_spelling_of_an_optional_limit_does_not_matter(data: st.DataObject) -> None:
    def spellings(length: int) -> list[type[Actor]]:
        limit = pydantic.Field(max_length=length)
        text: Any = Annotated[str, limit]
        kinds: Any = (Annotated[str | None, limit], text | None, None | text)
        return [make_release(pydantic.create_model("Item", name=(kind, None))) for kind in kinds]

    for older in spellings(50):
        for same, shorter in zip(spellings(50), spellings(40), strict=True):
            check_releases(older, same, data=data)
            with pytest.raises(AssertionError, match=r"Cart\.state\.name: max_length was 50 and is 40"):
                check_releases(older, shorter, data=data)


@pytest.mark.slow
def test_only_property_checks_need_hypothesis() -> None:
    program = (
        "import sys; sys.modules['hypothesis'] = None; "
        "import callboard.testing; import callboard.testing.property_checks"
    )
    stderr = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False).stderr
    assert stderr.endswith("callboard.testing.property_checks needs Hypothesis: pip install hypothesis\n")


@pytest.mark.slow
def test_generated_arguments_keep_the_rules_of_pydantic() -> None:
    class Tagged(Actor):
        @method
        async def tag(self, key: pydantic.UUID4, name: Annotated[str, pydantic.AfterValidator(str.lower)]) -> None: ...

    check_values(Tagged)


@pytest.mark.slow
def test_numbers_are_generated_between_close_or_inexact_limits() -> None:
    rate = Annotated[Decimal, pydantic.Field(gt=Decimal("0.001"), lt=Decimal("0.002"))]

    class Fee(Actor):
        state = persistent(pydantic.create_model("State", rate=(rate, Decimal("0.0015"))))

        @method
        async def charge(self, amount: Annotated[float, pydantic.Field(ge=0, le=2**63 - 1)]) -> None: ...

    check_values(Fee)


def test_a_pattern_that_python_cannot_read_needs_a_strategy() -> None:
    class Badge(Actor):
        state = persistent(pydantic.create_model("State", name=(str, pydantic.Field("a", pattern=r"^\p{L}+$"))))

    with pytest.raises(ValueError, match=r"\\p\{L\}.*pass `strategies`"):
        check_values(Badge)
    check_values(Badge, strategies={str: st.just("é")})
