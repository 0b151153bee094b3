"""A pydantic result keeps its unset fields, and every decoder reads the same values as without them."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, NamedTuple
from uuid import UUID, uuid4

import msgspec
import pytest
from pydantic import AfterValidator, BaseModel, Field, RootModel, create_model

from callboard.host import Actor, MemoryStore, method, persistent
from callboard.host.actor.definition import ActorType
from callboard.host.serialization.encoding import decode_plain, encode_message
from callboard.host.serialization.object_marks import ObjectMarks, apply_marks
from callboard.host.serialization.paths import list_steps
from callboard.testing import ActorTestCluster


class Patch(BaseModel, extra="forbid"):
    name: str = ""
    email: str = "none"
    note: str | None = None
    tags: list[str] = Field(default_factory=list)
    id: UUID = Field(default_factory=uuid4)


class Outer(BaseModel):
    patch: Patch = Patch(name="default")
    number: int = 0
    data: bytes = b""
    when: datetime | None = None


@dataclass
class Held:
    patch: Patch


class Row(msgspec.Struct, array_like=True, tag=True):
    patch: Patch


class Renamed(msgspec.Struct, rename={"patch": "p"}):
    patch: Patch


class Named(NamedTuple):
    number: int
    patch: Patch


class Color(StrEnum):
    RED = "red"


def inspect_method(kind):
    async def get(self) -> kind: ...

    return ActorType.from_class(type("Box", (Actor,), {"get": method(get)})).methods["get"]


@pytest.mark.parametrize(
    ("kind", "wrap", "unwrap"),
    [
        (Patch | None, lambda each: each, lambda each: each),
        (list[Patch], lambda each: [Patch(email="a")] * 20 + [each], lambda each: each[20]),
        (dict[str, Patch], lambda each: {"email": Patch(), "x" * 300: each}, lambda each: each["x" * 300]),
        (dict[int, Patch], lambda each: {1: Patch(), 0: each}, lambda each: each[0]),
        (dict[Color, Patch], lambda each: {Color.RED: each}, lambda each: each[Color.RED]),
        (frozendict[str, Patch], lambda each: frozendict(a=each), lambda each: each["a"]),
        (RootModel[list[Patch]], lambda each: RootModel[list[Patch]]([each]), lambda each: each.root[0]),
        (list[RootModel[Patch]], lambda each: [RootModel[Patch](each)], lambda each: each[0].root),
        (Named, lambda each: Named(1, each), lambda each: each.patch),
        *((kind, kind, lambda each: each.patch) for kind in (Held, Row, Renamed)),
    ],
)
def test_model_keeps_its_unset_fields_anywhere(kind, wrap, unwrap):
    called, patch = inspect_method(kind), Patch(name="")
    patch.tags.append("changed in place")
    payload = called.encode_result(value := wrap(patch))
    back = called.decode_result(payload)
    assert back == value
    assert unwrap(back).model_fields_set == {"name"}
    assert decode_plain(payload) == decode_plain(encode_message(value)), "other callers see no difference"


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"number": 2**70},
        {"data": b"\xda\x00\x06number"},
        {"when": datetime.fromisoformat("2027-01-01T00:00+02:00")},
    ],
)
def test_unset_field_may_hold_a_model_beside_any_value(given):
    called = inspect_method(Outer)
    back = called.decode_result(called.encode_result(Outer(**given)))
    assert (back.model_dump(exclude_unset=True), back.patch.model_fields_set) == (given, {"name"})


def test_caller_with_another_default_gets_the_value_of_the_host():
    old, new = (create_model("Page", size=(int, size)) for size in (10, 20))
    back = inspect_method(new).decode_result(inspect_method(old).encode_result(old()))
    assert (back.size, back.model_fields_set) == (10, set())


class Draft(Actor):
    runs = persistent(int)

    @method(idempotent=timedelta(hours=1))
    async def take(self) -> Patch:
        self.runs += 1
        return Patch(name=str(self.runs))

    @method
    async def stream(self) -> AsyncIterator[Patch]:
        yield await self.context.actor(Draft, "other", idempotency_key="k").take()


async def test_answer_from_a_receipt_and_a_stream_keep_them_too():
    async with ActorTestCluster([Draft], hosts=2) as cluster:
        draft = cluster.client.actor(Draft, "a", idempotency_key="k")
        first = await draft.take()
        await cluster.move(Draft, "a")
        repeated = await draft.take()
        streamed = [each async for each in cluster.client.actor(Draft, "a").stream()]
    assert repeated == first
    assert [each.model_dump(exclude_unset=True) for each in (first, repeated, *streamed)] == [{"name": "1"}] * 3


class Seat(BaseModel, frozen=True):
    row: str
    number: int = 0
    tags: frozenset[str] = frozenset()


class Block(BaseModel):
    seats: set[tuple[int, Seat]]


SEATS = [Seat(row=f"r{row}", **({"number": 0} if row % 2 else {"tags": frozenset("abc")})) for row in range(20)]


def list_set_fields(seats):
    return {each.row: each.model_fields_set for each in seats}


@pytest.mark.parametrize(
    ("kind", "value", "unwrap"),
    [
        (frozenset[Seat], frozenset(SEATS), list),
        (dict[int, set[Seat]], {7: set(SEATS)}, lambda each: each[7]),
        (RootModel[set[Seat]], RootModel[set[Seat]](set(SEATS)), lambda each: each.root),
        (Block, Block(seats=set(enumerate(SEATS))), lambda each: [seat for _, seat in each.seats]),
    ],
)
def test_members_of_a_set_keep_their_unset_fields(kind, value, unwrap):
    async def echo(self, given: kind) -> kind: ...

    called = ActorType.from_class(type("Box", (Actor,), {"echo": method(echo)})).methods["echo"]
    argument = called.decode_arguments(called.encode_arguments((value,), {}))["given"]
    result = called.decode_result(called.encode_result(value))
    assert list_set_fields(unwrap(argument)) == list_set_fields(SEATS)
    assert list_set_fields(unwrap(result)) == list_set_fields(SEATS)


def test_caller_with_another_class_marks_the_right_members():
    class NewerSeat(BaseModel, frozen=True):
        number: int = 0
        tags: frozenset[str] = frozenset()
        row: str

    payload = inspect_method(list[Seat]).encode_result(SEATS)
    assert list_set_fields(inspect_method(set[NewerSeat]).decode_result(payload)) == list_set_fields(SEATS)


class Edit(BaseModel, frozen=True, extra="allow"):
    price: float = 0
    fee: Decimal | None = Field(default=0)
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class Edits(BaseModel):
    edits: set[Edit] = Field(default_factory=set)


EDITS = [
    pytest.param(
        {Edit(price=1, fee=None, **{name: (str(tag),)}) for tag in range(40) for name in ("add", "remove")},
        id="the same values in other fields",
    ),
    pytest.param({Edit(fee=None, price=1, note=1), Edit(fee=None, price=1, add=(), note=2)}, id="only extras differ"),
    pytest.param({Edit(fee=None, add=("b",)), Edit(fee=None, price=0, add=("a",))}, id="an int default of a float"),
    pytest.param({Edit(price=1, add=("b",)), Edit(price=1, fee=0, add=("a",))}, id="an int default of a Decimal"),
]


def list_edits(edits):
    return sorted((each.add, each.remove, sorted(each.model_fields_set)) for each in edits)


@pytest.mark.parametrize("edits", EDITS)
def test_similar_members_of_an_argument_keep_their_own_unset_fields(edits):
    async def apply(self, given: set[Edit]) -> None: ...

    called = ActorType.from_class(type("Box", (Actor,), {"apply": method(apply)})).methods["apply"]
    assert list_edits(called.decode_arguments(called.encode_arguments((edits,), {}))["given"]) == list_edits(edits)


@pytest.mark.parametrize("edits", EDITS)
async def test_similar_members_of_a_state_keep_their_own_unset_fields(edits):
    class Box(Actor):
        state = persistent(Edits)

        @method
        async def fill(self) -> None:
            others = {Edit(price=-1 - number) for number in range(1000)}
            self.state.edits = {each.model_copy() for each in edits} | others
            for each in others:  # the set keeps its large table, so its loaded copy has another order
                self.state.edits.remove(each)

        @method
        async def read(self) -> list[Edit]:
            return list(self.state.edits)

    store = MemoryStore()
    async with ActorTestCluster([Box], store=store) as cluster:
        await cluster.client.actor(Box, "a").fill()
    async with ActorTestCluster([Box], store=store) as cluster:
        assert list_edits(await cluster.client.actor(Box, "a").read()) == list_edits(edits)


class Tags(BaseModel, frozen=True):
    add: tuple[int, ...] = ()
    remove: tuple[int, ...] = ()


def test_marks_that_break_no_ties_follow_the_order_of_iteration():
    for tag in range(20):
        loaded = {Tags(add=(tag,), remove=()), Tags(add=(), remove=(tag,))}
        unset = [(("remove",) if each.add else ("add",), [(~rank,)]) for rank, each in enumerate(loaded)]
        apply_marks(loaded, b"", ObjectMarks(unset=unset))  # as 2.0.0 stored them
        assert list_edits(loaded) == list_edits({Tags(add=(tag,)), Tags(remove=(tag,))})


def test_an_int_that_a_validator_returns_keeps_its_place_in_a_stored_set():
    class Rounded(BaseModel, frozen=True):
        value: Annotated[float, AfterValidator(round)]

    steps = dict(zip(members := {Rounded(value=-1), Rounded(value=-2)}, list_steps(members), strict=True))
    assert steps == {Rounded(value=-2): ~0, Rounded(value=-1): ~1}
