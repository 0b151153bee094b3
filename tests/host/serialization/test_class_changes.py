"""A release that would empty or swap stored data is refused, and the releases of correct programs start."""

import asyncio
from dataclasses import dataclass, make_dataclass
from enum import Enum, Flag
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from unittest.mock import AsyncMock

import msgspec
import pydantic
import pytest

from callboard.host import Actor, HostRefusedError, MemoryStore, StoreError, entries, method, persistent
from callboard.host.actor import schemas
from callboard.host.actor.definition import build_actor_types, get_type_name
from callboard.host.actor.state import Persistent
from callboard.host.serialization.declaration import MARK
from callboard.host.serialization.encoding import encode
from callboard.host.serialization.layouts import build_layout, find_conflict
from callboard.host.serialization.type_hints import build_shape
from callboard.testing import ActorTestCluster
from tests.support.releases import declare, deploy, fill


def counter(name, **body):
    return declare(int, lambda count: count + 1, name=name, body=body)


def register(store, *classes):
    return schemas.register_classes(store, "default", build_actor_types(classes), AsyncMock(return_value=False))


class Mailbox(Actor):
    count = persistent(int)

    @method
    async def post(self) -> None: ...


class Totals(NamedTuple):
    debit: int = 0
    credit: int = 0


class Reordered(NamedTuple):
    credit: int = 0
    debit: int = 0


@dataclass
class Balance:
    cents: int = 0


# -- classes


async def test_renamed_class_is_refused():
    store = await fill(counter("Account"))
    for _ in range(2):  # a restart does not get through
        with pytest.raises(HostRefusedError, match=r'Ledger is new, and resembles Account.*type_name = "Account"'):
            await deploy(store, counter("Ledger"))
    assert await deploy(store, counter("Ledger", type_name="Account")) == "1"


async def test_renamed_class_with_other_methods_is_recognized_by_its_fields():
    store = await fill(declare(Balance, lambda _: Balance(1), name="Account"))
    assert "resembles Account" in await register(store, type("Ledger", (Actor,), {"money": persistent(Balance)}))


@pytest.mark.parametrize("kind", [Balance, list[str]])
async def test_class_with_the_same_methods_is_another_type_unless_it_could_read_the_state(kind):
    store = await fill(counter("Counter"))
    assert "resembles Counter" in await register(store, declare(kind, version=2, upgrade=lambda *_: kind()))
    assert await register(store, declare(kind)) is None


async def test_retired_type_second_application_and_rollback_are_accepted():
    store = await fill(counter("Account"))
    releases = [
        [Mailbox],
        [counter("Twin"), counter("Account")],
        [counter("Twin")],
        [counter("Other", type_name="Other")],
        [counter("Account")],
    ]
    assert [await register(store, *classes) for classes in releases] == [None] * 5


async def test_anything_may_change_before_an_actor_is_stored():
    store = MemoryStore()
    assert await register(store, counter("Account"), declare(Totals)) is None
    assert await register(store, counter("Ledger"), declare(Reordered)) is None


def named(class_name, type_name, *intended):
    return counter(class_name, type_name=type_name, intended_schema_changes=intended)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (counter("Account"), ("Account", "account")),
        (named("Account", "acct"), ("Account", "account")),
        (named("Account", "acct"), ("Account", "Account")),
        (named("AccountV1", "Account"), ("AccountV2", "account")),
    ],
)
async def test_changed_type_name_is_refused_unless_it_is_intended(old, new):
    store, label = await fill(old), f"type_name:{get_type_name(old)}"
    with pytest.raises(HostRefusedError, match=rf'would start empty.*intended_schema_changes = \["{label}"\]'):
        await deploy(store, named(*new))
    assert await deploy(store, named(*new, label)) == "0"
    assert await register(store, named(*new)) is None, "the declaration is needed only once"


async def test_removed_type_name_is_refused():
    store = await fill(named("Account", "acct"))
    assert 'intended_schema_changes = ["type_name:acct"]' in await register(store, counter("Account"))


async def test_exchanged_type_names_are_refused():
    store = await fill(named("Debit", "a"), named("Credit", "b"))
    assert "exchanged their `type_name`" in await register(store, named("Debit", "b"), named("Credit", "a"))
    assert await register(store, named("Debit", "b", "type_name:a"), named("Credit", "a")) is None


async def test_classes_of_one_name_may_serve_several_types():
    store = await fill(named("Shard", "a"), named("Shard", "b"))
    assert await register(store, *(named("Shard", each) for each in "abc")) is None
    assert await register(store, named("Shard", "b")) is None


def test_intended_changes_must_be_a_list():
    with pytest.raises(TypeError, match="intended_schema_changes: 'type_name:a' is not a list"):
        build_actor_types([counter("Box", intended_schema_changes="type_name:a")])


# -- maps


def room(*names, key=int):
    return counter("Room", **{name: entries(name, key, str) for name in names})


async def test_renamed_map_or_another_key_type_is_refused():
    store = await fill(room("history"))
    assert "replaces its entries 'history' with int keys by entries 'log'" in await register(store, room("log"))
    assert "by entries 'history' with str keys" in await register(store, room("history", key=str))


async def test_maps_are_added_replaced_and_rolled_back():
    store = await fill(room("a"))
    for names in ("ab", "b", "a", "b", "", "c"):
        assert await register(store, room(*names)) is None


# -- positions and codes


async def test_reordered_tuple_is_refused_until_the_version_rises():
    store = await fill(declare(list[Totals], lambda _: [Totals(5)]))
    with pytest.raises(HostRefusedError, match=r"Reordered would read the stored `debit` as `credit`.*`upgrade`"):
        await deploy(store, declare(list[Reordered]))
    new = declare(list[Reordered], version=2, upgrade=lambda _, stored: [each[::-1] for each in stored])
    assert await deploy(store, new) == "[Reordered(credit=0, debit=5)]"


async def test_list_cannot_become_a_set_until_the_version_rises():
    store = await fill(declare(list[str], lambda _: ["tea", "tea"]))
    with pytest.raises(HostRefusedError, match="a set would drop the order and the duplicates of a stored list"):
        await deploy(store, declare(set[str]))
    assert await deploy(store, declare(set[str], version=2, upgrade=lambda _, stored: stored)) == "{'tea'}"


async def test_reordered_tuple_in_entries_is_refused():
    store = await fill(counter("Box", log=entries("log", int, Totals)))
    assert "version 1 of its entries 'log'" in await register(store, counter("Box", log=entries("log", int, Reordered)))


async def test_release_in_between_does_not_hide_a_reordering():
    store = await fill(declare(list[Totals], lambda _: [Totals(5)]))
    assert await register(store, declare(list[tuple[int, int]])) is None
    assert "would read" in await register(store, declare(list[Reordered]))


async def test_rollback_to_an_order_that_stored_nothing_is_refused():
    await register(store := MemoryStore(), declare(Totals))
    await deploy(store, declare(Reordered, lambda _: Reordered(5)), call="change")
    assert "would read" in await register(store, declare(Totals))
    assert await register(store, declare(Reordered)) is None


def row(*names):
    return NamedTuple("Row", [(name, int) for name in names])


def array(*names, tag="Row"):
    return msgspec.defstruct(tag, [(name, int) for name in names], array_like=True, tag=True)


def holder(**fields):
    return make_dataclass("Holder", list(fields.items()))


def open_model(*names):
    return pydantic.create_model("Open", __config__={"extra": "allow"}, **dict.fromkeys(names, (int, 0)))


def optional_keys(*names):
    return TypedDict("Options", dict.fromkeys(names, str), total=False)


def renamed(**names):
    return msgspec.defstruct("Totals", [("debit", int, 0), ("credit", int, 0)], rename=names)


def tagged(name, tag, **fields):
    return msgspec.defstruct(name, list(fields.items()), tag=tag)


def literal(name, tag):
    return pydantic.create_model(name, kind=(Literal[tag], tag))


def members(**values):
    return Literal[*Enum("Side", values)]


@dataclass
class Tree:
    totals: Totals
    children: list[Tree]


def compare(old, new):
    return find_conflict(*(build_layout(build_shape(each)) for each in (old, new)))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (row("a", "b"), row("c", "a")),
        (row("a", "b"), row("b", "c")),
        (array("a", "b"), array("b", "a")),
        (array("a", "b") | array("x", tag="Other"), array("x", tag="Other") | array("b", "a")),
        (dict[Totals, int], dict[Reordered, int]),
        (list[Totals], tuple[Reordered | None, ...]),
        (list[Totals], pydantic.RootModel[list[Reordered]]),
        (holder(a=Totals, b=Totals), holder(a=Totals, b=Reordered)),
        (Tree, holder(totals=Totals, children=list[holder(totals=Reordered)])),
        (Enum("Step", {"A": 1, "B": 2}), Enum("Step", {"A": 1, "C": 2, "B": 3})),
        (open_model("count"), open_model("total")),
        (optional_keys("coupon"), optional_keys("voucher")),
        (holder(coupon=str | msgspec.UnsetType), holder(voucher=str | msgspec.UnsetType)),
        (holder(a=list[str] | None), holder(a=set[str] | None)),
        (dict[str, tuple[int, ...]], dict[str, frozenset[int]]),
        (renamed(debit="a", credit="b"), renamed(debit="b", credit="a")),
        (renamed(), renamed(debit="credit", credit="debit")),
        (tagged("Paid", 1) | tagged("Refunded", 2), tagged("Paid", 2) | tagged("Refunded", 1)),
        (tagged("Paid", "p") | None, tagged("Paid", "q") | tagged("Planned", "p")),
        (tagged("A", 1, x=Totals) | tagged("B", 2), tagged("C", 1, x=Reordered) | tagged("D", 2)),
        (literal("Paid", 1) | literal("Refunded", 2), literal("Paid", 2) | literal("Refunded", 1)),
        (members(BUY=1, SELL=2), members(SELL=1, BUY=2)),
    ],
)
def test_change_of_meaning_is_found(old, new):
    assert compare(old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (Tree, Tree),
        (row("a", "b"), row("renamed", "b")),
        (tuple[row("x", "y"), row("id", "x", "y")], tuple[row("east", "y"), row("id", "east", "y")]),
        (holder(a=Totals), holder(a=Totals, b=Reordered)),
        (holder(a=Totals, b=Reordered), holder(b=Reordered, a=Totals)),
        (Enum("Step", {"A": 1, "B": 2}), Enum("Step", {"B": 2, "RENAMED": 1, "C": 3})),
        (Enum("Plan", {"V1": 1, "LATEST": 1}), Enum("Plan", {"V1": 1, "V2": 2, "LATEST": 2})),
        (Flag("Right", {"R": 1, "W": 2, "ALL": 3}), Flag("Right", {"R": 1, "W": 2, "X": 4, "RW": 3, "ALL": 7})),
        (open_model("count"), open_model("count", "total")),
        (optional_keys("coupon"), optional_keys("coupon", "voucher")),
        (optional_keys("coupon", "voucher"), optional_keys("coupon")),
        (holder(a=list[str]), holder(a=tuple[str, ...], b=set[str])),
        (set[str], list[str]),
        (renamed(), msgspec.defstruct("Totals", [("spent", int), ("credit", int)], rename={"spent": "debit"})),
        (tagged("Paid", 1) | tagged("Refunded", 2), tagged("New", 3) | tagged("Returned", 2) | tagged("Paid", 1)),
        (literal("Paid", 1) | literal("Refunded", 2), literal("Refunded", 2) | literal("Paid", 1)),
    ],
)
def test_harmless_change_is_accepted(old, new):
    assert compare(old, new) is None


# -- the record


async def test_stored_record_is_stable():
    store = await fill(declare(Totals, lambda _: Totals(5)))
    nodes = [{"name": "", "parts": {"": [1]}}, {"name": "Totals", "codes": {"debit": "0", "credit": "1"}}]
    assert msgspec.json.decode((await store.load_classes("default"))["Box"]) == {
        "methods": ["change", "show"],
        "state": "",
        "fields": ["credit", "debit"],
        "maps": [],
        "maps_ever": [],
        "layouts": {"version 1 of its state": [nodes]},
        "releases": ["57d758db3f538d9a"],
    }


async def test_record_of_release_2_0_gains_the_tags():
    events = list[(paid := tagged("Paid", 1)) | tagged("Refunded", 2)]
    store = await fill(declare(events, lambda _: [paid()]))
    nodes = [{"name": "", "parts": {"": [1]}}, {"name": "list", "array": "sequence"}]
    record = {"methods": ["change", "show"], "state": "list", "fields": [], "maps": [], "maps_ever": []}
    former = msgspec.json.encode(record | {"layouts": {"version 1 of its state": [nodes]}})
    assert await store.save_class("default", "Box", former, replaces=(await store.load_classes("default"))["Box"])
    assert await register(store, declare(events)) is None
    problem = await register(store, declare(list[tagged("Paid", 2) | tagged("Refunded", 1)]))
    assert "a stored `Paid` would be read as `Refunded`" in problem
    assert "`version`" in problem


async def test_record_keeps_a_limited_number_of_layouts():
    store = MemoryStore()
    for number in range(schemas.LAYOUTS_MAX + 1):
        await register(store, declare(list[row(f"name{number}")]))
    [layouts] = msgspec.json.decode((await store.load_classes("default"))["Box"])["layouts"].values()
    assert [each[-1]["codes"] for each in layouts] == [{f"name{n + 1}": "0"} for n in range(schemas.LAYOUTS_MAX)]


class SlowStore(MemoryStore):
    async def save_class(self, *arguments, replaces):
        await asyncio.sleep(0)
        return await super().save_class(*arguments, replaces=replaces)


async def test_hosts_that_start_together_both_record_their_maps():
    store = SlowStore()
    assert await asyncio.gather(register(store, room("a")), register(store, room("b"))) == [None, None]
    assert len(msgspec.json.decode((await store.load_classes("default"))["Room"])["maps_ever"]) == 2


async def test_hosts_with_many_new_classes_start_together():
    async def ping(self) -> None: ...

    async with ActorTestCluster(
        [type(f"T{n}", (Actor,), {"ping": method(ping)}) for n in range(25)], hosts=2
    ) as cluster:
        assert len(await cluster.store.load_classes("default")) == 25


async def test_host_gives_up_if_it_never_gets_its_record_written():
    class Contended(MemoryStore):
        async def save_class(self, *_, replaces):
            return False

    with pytest.raises(StoreError, match="keep changing"):
        await register(Contended(), Mailbox)


async def test_damaged_record_is_named():
    await (store := MemoryStore()).save_class("default", "Box", b"{", replaces=None)
    with pytest.raises(StoreError, match="record of actor type Box is damaged"):
        async with ActorTestCluster([Mailbox], store=store):
            pass


# -- renamed fields behind validators


def migrate_count(fields):
    fields = dict(fields) if isinstance(fields, dict) else fields
    if "count" in fields:
        fields["total"] = fields.pop("count")
    return fields


def build_model(migrate):
    validator = pydantic.model_validator(mode="before")(staticmethod(migrate))
    return pydantic.create_model("New", __validators__={"migrate": validator}, total=(int, 0), name=(str, ""))


def build_dataclass(migrate):
    kind = make_dataclass("New", [("total", int, 0), ("name", str, "")])
    return Annotated[kind, pydantic.BeforeValidator(migrate)]


def load(kind, plain: Any):
    declared, stored = Persistent(list[kind], 1, None), MARK + encode((1, [plain]))
    value = declared.decode(stored)
    declared.find_unknown_fields(value, stored).check_not_renamed(declared.codec.shape)
    return value[0].total, value[0].name


@pytest.mark.parametrize("build", [build_model, build_dataclass])
@pytest.mark.parametrize(
    ("migrate", "stored", "ignored"),
    [
        (lambda fields: fields, {"count": 5, "name": "a"}, "count"),
        (lambda fields: {"total": 0, **fields}, {"count": 5, "name": "a"}, "count"),
        (migrate_count, {"count": 5, "title": "a"}, "title"),
    ],
)
def test_rename_that_no_validator_handles_is_refused(build, migrate, stored, ignored):
    with pytest.raises(ValueError, match=rf"has the undeclared \['{ignored}'\]"):
        load(build(migrate), stored)


@pytest.mark.parametrize("build", [build_model, build_dataclass])
@pytest.mark.parametrize(
    ("stored", "expected"),
    [({"count": 5}, (5, "")), ({"count": 0}, (0, "")), ({"count": 5, "name": "a", "newer": 1}, (5, "a"))],
)
def test_rename_that_a_validator_handles_is_accepted(build, stored, expected):
    assert load(build(migrate_count), stored) == expected
