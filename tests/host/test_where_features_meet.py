"""Keys, held changes, generated defaults and refusals, with the less common kinds of classes."""

import dataclasses
import uuid
from collections import OrderedDict
from dataclasses import dataclass, field
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal

import msgspec
import pytest
from pydantic import BaseModel, Field, create_model

from callboard.host import Actor, ActorFailedError, HostRefusedError, KeyReusedError, entries, method, persistent
from callboard.host.serialization.layouts import build_layout, find_conflict
from callboard.host.serialization.type_hints import build_shape
from callboard.testing import ActorTestCluster


def make_account(kind: Any) -> Any:
    class Account(Actor):
        payments = persistent(int)

        @method(idempotent=timedelta(hours=1))
        async def pay(self, order: kind) -> int:
            self.payments += 1
            return self.payments

    return Account


async def retry(old_kind: Any, first: Any, new_kind: Any, second: Any) -> int:
    old, new = make_account(old_kind), make_account(new_kind)
    async with ActorTestCluster([old]) as cluster:
        await cluster.client.actor(old, "a", idempotency_key="k").pay(first)
    async with ActorTestCluster([new], store=cluster.store) as cluster:
        return int(await cluster.client.actor(new, "a", idempotency_key="k").pay(second))


@dataclass
class Amount:
    cents: int = 0


@dataclass(frozen=True)
class Fee:
    cents: int = field(default=0, compare=False)


@dataclass
class WithFee:
    fee: Fee = Fee()


class Buy(BaseModel):
    side: Literal["buy", "b"] = "buy"


class Sell(BaseModel):
    side: Literal["sell", "s"] = "sell"


class ByCard(BaseModel):
    installments: int = 1


class ByBank(BaseModel):
    days: int = 1


class Lines(BaseModel, frozen=True):
    cents: list[int] = []


class Basket(BaseModel):
    lines: Lines = Field(default_factory=Lines)


def fill_basket() -> Basket:
    basket = Basket()
    basket.lines.cents.append(500)
    return basket


def reorder(cents: int) -> dict[str, Amount]:
    amounts = OrderedDict(ann=Amount(), bob=Amount(cents))
    amounts.move_to_end("ann")
    return amounts


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        (dict[str, Amount], reorder(5), reorder(500)),
        (WithFee, WithFee(Fee(5)), WithFee(Fee(500))),
        (Annotated[Buy | Sell, Field(discriminator="side")], Buy(), Sell()),
        (ByCard | ByBank, ByCard(), ByBank()),
        (Basket, Basket(), fill_basket()),
    ],
)
async def test_other_arguments_get_no_answer(kind: Any, first: Any, second: Any) -> None:
    with pytest.raises(KeyReusedError):
        await retry(kind, first, kind, second)


@pytest.mark.parametrize("kind", [list[str], dict[str, int], Decimal, timedelta])
async def test_added_field_whose_factory_is_its_type_does_not_count(kind: Any) -> None:
    newer = dataclasses.make_dataclass("Newer", [("added", kind, field(default_factory=kind))], bases=(Amount,))
    assert await retry(Amount, Amount(5), newer, newer(5)) == 1


async def test_added_field_within_a_frozendict_does_not_count() -> None:
    newer: Any = dataclasses.make_dataclass("Newer", [("note", str, "")], bases=(Amount,))
    first, second = frozendict(ann=Amount(5)), frozendict(ann=newer(5))
    assert await retry(frozendict[str, Amount], first, frozendict[str, newer], second) == 1


async def test_unset_mutable_field_counts_only_if_it_has_items() -> None:
    empty = create_model("Empty", __base__=ByCard, tags=(list[str], Field(default_factory=lambda: [*()])))
    assert await retry(ByCard, ByCard(), empty, empty()) == 1
    filled = create_model("Filled", __base__=ByCard, tags=(list[str], Field(default_factory=lambda: ["new"])))
    with pytest.raises(KeyReusedError, match=r"as in Filled\.tags"):
        await retry(ByCard, ByCard(), filled, filled())


def make_shelf(kind: Any) -> Any:
    class Shelf(Actor):
        items = persistent(list[kind])
        stock = entries("stock", int, kind)

        @method
        async def put(self, item: kind) -> None:
            self.items.append(item)
            await self.stock.put(1, item)

        @method(read_only=True)
        async def read_state(self) -> kind:
            return self.items[0]

        @method(read_only=True)
        async def read_entry(self) -> kind | None:
            return await self.stock.get(1)

    return Shelf


class Row(msgspec.Struct, array_like=True):
    cents: int


class RowWithId(Row, array_like=True):
    id: uuid.UUID = msgspec.field(default_factory=uuid.uuid4)


@dataclass
class Audit:
    day: date = field(default_factory=date.today)


@dataclass
class Audited(Amount):
    audit: Audit = field(default_factory=Audit)


@pytest.mark.parametrize(("item", "newer"), [(Row(5), RowWithId), (Amount(5), Audited)])
async def test_generated_default_is_pinned_or_refused(item: Any, newer: Any) -> None:
    old, new = make_shelf(type(item)), make_shelf(newer)
    async with ActorTestCluster([old]) as cluster:
        await cluster.client.actor(old, "a").put(item)
    seen = []
    for _ in range(2):
        async with ActorTestCluster([new], store=cluster.store) as cluster:
            seen.append(await cluster.client.actor(new, "a").read_state())
            with pytest.raises(ActorFailedError, match="whose default is generated"):
                await cluster.client.actor(new, "a").read_entry()
    assert seen[0] == seen[1]


def make_orders(bid_tag: str, ask_tag: str, *, bid_has_style: bool = True) -> tuple[Any, Any]:
    literal: Any = Literal
    style: Any = {"style": (Literal["limit", "market"], "limit")}
    bid = create_model("Bid", side=(literal[bid_tag], bid_tag), **(style if bid_has_style else {}))
    ask = create_model("Ask", side=(literal[ask_tag], ask_tag), **({} if bid_has_style else style))
    return make_shelf(Annotated[bid | ask, Field(discriminator="side")]), ask()


async def test_tags_cannot_be_exchanged_beside_another_literal() -> None:
    old, ask = make_orders("a", "b")
    async with ActorTestCluster([old]) as cluster:
        await cluster.client.actor(old, "a").put(ask)
    with pytest.raises(HostRefusedError, match="Restore the former tags"):
        async with ActorTestCluster([make_orders("b", "a")[0]], store=cluster.store):
            pass
    async with ActorTestCluster([make_orders("a", "b", bid_has_style=False)[0]], store=cluster.store):
        pass


def test_enum_cannot_be_renumbered_while_a_tuple_becomes_a_list() -> None:
    old, new = Enum("Side", ["BUY", "SELL"]), Enum("Side", ["SELL", "BUY"])
    for before, after in ((tuple[old, old], list[new]), (list[old], tuple[new, new])):
        assert "would read the stored" in find_conflict(*(build_layout(build_shape(each)) for each in (before, after)))


async def test_argument_of_a_newer_release_is_no_unsaved_change() -> None:
    class Till(Actor):
        reentrant = True
        total = persistent(Audit)

        @method
        async def pay(self, amount: Amount) -> None:
            await self.context.actor(Till, "a").visit()

        @method
        async def visit(self) -> None:
            self.total.day = date(2020, 1, 1)

    async with ActorTestCluster([Till]) as cluster:
        arguments = msgspec.msgpack.encode({"amount": {"cents": 5, "coupon": None}})
        assert await cluster.client.call("Till", "a", "pay", arguments) == msgspec.msgpack.encode(None)
