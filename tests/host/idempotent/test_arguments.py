"""Which arguments count as the same for a key."""

import dataclasses
from datetime import UTC, datetime, timedelta, timezone
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.host import Actor, KeyReusedError, MemoryStore, method, persistent
from callboard.host.serialization.canonical import make_canonical
from callboard.host.serialization.type_hints import build_shape
from callboard.testing import ActorTestCluster
from tests.host.idempotent.accounts import HOUR

encode = msgspec.msgpack.encode
CET = timezone(timedelta(hours=1))


@dataclasses.dataclass(frozen=True)
class Old:
    cents: int


@dataclasses.dataclass(frozen=True)
class Address:
    city: str = ""


@dataclasses.dataclass
class Data:
    cents: int
    coupon: str | None = None
    since: datetime = datetime(2020, 1, 1, tzinfo=CET)
    tags: list[str] = dataclasses.field(default_factory=list)
    address: Address = dataclasses.field(default_factory=Address)


@dataclasses.dataclass(frozen=True)
class Frozen:
    cents: int
    currency: str = "EUR"


@dataclasses.dataclass
class OtherDefault:
    cents: int
    currency: str = "USD"


@attrs.define
class Attrs:
    cents: int
    coupon: str | None = None
    tags: dict[str, int] = attrs.Factory(dict)


class Struct(msgspec.Struct, rename="camel"):
    cents: int
    gift_note: str = "none"
    tags: list[str] = []


class Model(pydantic.BaseModel):
    cents: int
    count: int = 1
    tags: list[str] = []
    request: UUID = pydantic.Field(default_factory=uuid4)
    at: datetime = pydantic.Field(default_factory=lambda: datetime.now(UTC))


@pydantic.dataclasses.dataclass
class Validated:
    cents: int
    count: int = pydantic.Field(default=1, gt=0)


class Row(NamedTuple):
    cents: int
    count: int = 1


class Array(msgspec.Struct, array_like=True):
    cents: int
    first: int = 0
    second: int = 0


@dataclasses.dataclass
class Generated:
    cents: int
    request: UUID = dataclasses.field(default_factory=uuid4)


class Buy(pydantic.BaseModel):
    kind: Literal["buy"] = "buy"


class Sell(pydantic.BaseModel):
    kind: Literal["sell"] = "sell"


def make_release(annotation: Any) -> type[Actor]:
    async def pay(self, payment, note: str = "") -> int:
        self.runs += 1
        return self.runs

    pay.__annotations__ = {"payment": annotation, "note": str, "return": int}
    return type("Account", (Actor,), {"runs": persistent(int), "pay": method(idempotent=HOUR)(pay)})


async def pay(store: MemoryStore, host: Any, caller: Any, *arguments: Any) -> int:
    async with ActorTestCluster([make_release(host)], store=store) as cluster:
        return await cluster.client.actor(make_release(caller), "a", idempotency_key="k").pay(*arguments)


DEPLOYS = [
    *((Old, Old(5), kind, kind(cents=5)) for kind in (Data, Attrs, Struct, Model, Validated)),
    (Frozen, Frozen(5), OtherDefault, OtherDefault(5)),
    (Frozen, Frozen(5, "EUR"), OtherDefault, OtherDefault(5, "EUR")),
    (Model, Model(cents=5), Model, Model(cents=5)),
    (dict[str, list[Old | None]], {"a": [Old(5), None]}, dict[str, list[Data | None]], {"a": [Data(5), None]}),
    (set[Old], {Old(5), Old(6)}, set[Frozen], {Frozen(6), Frozen(5)}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("old", "first", "new", "second"), DEPLOYS)
async def test_defaults_do_not_count_across_a_deploy_and_a_rollback(old, first, new, second) -> None:
    for host in (old, new):  # during a deploy, a caller of either release reaches a host of either
        for calls in (((old, first), (new, second)), ((new, second), (old, first))):
            store = MemoryStore()
            assert [await pay(store, host, *each) for each in calls] == [1, 1]


def change_in_place() -> Model:
    model = Model(cents=5)
    model.tags.append("gift")
    return model


@pytest.mark.parametrize(
    ("annotation", "first", "second"),
    [
        (Data, Data(5), Data(5, "SALE")),
        (Data, Data(5), Data(5, address=Address("Oslo"))),
        (Struct, Struct(5), Struct(5, tags=["gift"])),
        (Model, Model(cents=5), Model(cents=5, count=2)),
        (Model, Model(cents=5), change_in_place()),
        (Row, Row(5), Row(5, 2)),
        (Array, Array(5, 1, 0), Array(5, 0, 1)),
        (Annotated[Buy | Sell, pydantic.Field(discriminator="kind")], Buy(), Sell()),
    ],
)
async def test_what_the_caller_chose_counts(annotation, first, second) -> None:
    async with ActorTestCluster([release := make_release(annotation)]) as cluster:
        account = cluster.client.actor(release, "a", idempotency_key="k")
        await account.pay(first)
        with pytest.raises(KeyReusedError):
            await account.pay(second)


async def test_parameter_that_equals_its_default_does_not_count() -> None:
    async with ActorTestCluster([release := make_release(Row)]) as cluster:
        account = cluster.client.actor(release, "a", idempotency_key="k")
        raw = await cluster.client.call("Account", "a", "pay", encode({"payment": [5]}), idempotency_key="k")
        assert (raw, await account.pay(Row(5)), await account.pay(Row(5), note="")) == (b"\x01", 1, 1)


async def test_error_names_a_factory_and_advises_no_other_key() -> None:
    store = MemoryStore()
    await pay(store, Generated, Generated, Generated(5))
    with pytest.raises(KeyReusedError, match=r"keep the key.* default factory .* Generated\.request"):
        await pay(store, Generated, Generated, Generated(5))
    with pytest.raises(KeyReusedError, match=r"keep the key.* default factory"):
        await pay(store, Generated, Old, Old(5))


def convert_as_specified(plain: Any, set_depth: int | None) -> Any:
    """The rule of spec/protocol.md, for an annotation whose arrays at one depth are sets."""
    below = None if set_depth is None else set_depth - 1
    if isinstance(plain, dict):
        pairs = ((convert_as_specified(key, None), convert_as_specified(each, None)) for key, each in plain.items())
        return {"": sorted(map(encode, pairs))}
    if isinstance(plain, list):
        items = [convert_as_specified(each, below) for each in plain]
        return sorted(map(encode, items)) if set_depth == 0 else items
    return int(plain) if isinstance(plain, float) and plain.is_integer() and abs(plain) < 2**63 else plain


SCALAR = st.none() | st.booleans() | st.integers(-9, 300) | st.floats() | st.text(max_size=2) | st.binary(max_size=2)
PLAIN = st.recursive(SCALAR, lambda part: st.lists(part, max_size=4) | st.dictionaries(SCALAR, part, max_size=4))


@pytest.mark.slow
@given(st.lists(st.lists(PLAIN, max_size=3), max_size=3))
def test_canonical_form_follows_the_protocol(plain: Any) -> None:
    for annotation, set_depth in ((Any, None), (set[Any], 0), (list[set[Any] | None], 1)):
        assert encode(make_canonical(plain, build_shape(annotation))) == encode(convert_as_specified(plain, set_depth))
