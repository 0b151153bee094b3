"""Values and class changes that could alter data unnoticed either work or are rejected."""

from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from enum import Enum, Flag, StrEnum, auto
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    ActorKey,
    BadCallError,
    Commit,
    MemoryStore,
    method,
    persistent,
)
from callboard.host.actor.state import Persistent
from callboard.host.serialization.declaration import MARK
from callboard.testing import ActorTestCluster
from callboard.testing.property_checks import check_releases


def encode_state(plain: Any) -> bytes:
    return MARK + msgspec.msgpack.encode((1, plain))


@pytest.mark.parametrize("stored", [None, {}, {"display": {}}, {"display": {}, "newer": "theme"}])
async def test_a_new_default_does_not_change_a_chosen_value(stored: Any) -> None:
    def release(default: str) -> Any:
        display = make_dataclass("Display", [("theme", str, default)])

        class Profile(Actor):
            state: Any = persistent(make_dataclass("State", [("display", display, field(default_factory=display))]))

            @method
            async def choose(self, theme: str) -> str:
                before, self.state.display.theme = self.state.display.theme, theme
                return str(before)

        return Profile

    store = MemoryStore()
    if stored is not None:
        await store.commit(
            Commit(ActorKey("default", "Profile", "a"), encode_state(stored), expected_version=0, fence=0)
        )
    for kind in (release("light"), release("dark")):
        async with ActorTestCluster([kind], store=store) as cluster:
            assert await cluster.client.actor(kind, "a").choose("light") == "light"


def test_every_field_of_a_received_dataclass_is_stored() -> None:
    kind = make_dataclass("Item", [("sent", int, 1), ("late", int, field(default=2, init=False))])
    declared = Persistent(list.__class_getitem__(kind), 1, None)
    assert declared.encode([msgspec.convert({}, kind), kind()]) == encode_state([{"sent": 1, "late": 2}] * 2)


def test_omit_defaults_is_rejected() -> None:
    with pytest.raises(TypeError, match="Sparse has omit_defaults=True"):
        persistent(msgspec.defstruct("Sparse", [("limit", int, 1)], omit_defaults=True))


class Size(pydantic.BaseModel):
    width: int = 1
    height: int = 1


class Offer(pydantic.BaseModel):
    pieces: int = 1
    sizes: dict[int, list[Size]] = {}
    tags: list[str] = []


@dataclass
class Price:
    cents: int = 0


@dataclass
class Validated:
    price: Price = field(default_factory=Price)

    def __post_init__(self) -> None:
        assert self.price.cents >= 0


class Product(Actor):
    state = persistent(Validated)

    @method
    async def patch(self, offer: Offer) -> tuple[dict[str, Any], list[str]]:
        return offer.model_dump(exclude_unset=True), offer.tags

    @method
    async def put(self, state: Validated, at: datetime | None = None) -> None:
        self.state = state

    @method
    async def delete_and_set(self, cents: int) -> None:
        await self.context.remind("expiry", due_ms=1000)
        await self.context.delete()
        assert not await self.context.cancel_reminder("expiry")
        self.state.price.cents = cents

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def misspell(self) -> None:
        self.state.price.cnets = 1  # type: ignore[attr-defined]


async def test_unset_argument_fields_stay_unset() -> None:
    offer = Offer(sizes={7: [Size(width=1), Size(height=2)]})
    offer.tags.append("changed in place")
    async with ActorTestCluster([Product]) as cluster:
        assert await cluster.client.actor(Product, "a").patch(offer) == (
            offer.model_dump(exclude_unset=True),
            offer.tags,
        )


async def test_a_turn_may_only_clean_up_after_delete() -> None:
    async with ActorTestCluster([Product]) as cluster:
        product = cluster.client.actor(Product, "a")
        await product.put(Validated(Price(1)))
        with pytest.raises(ActorFailedError, match="changed after `delete`"):
            await product.delete_and_set(2)
        await product.delete_and_set(0)
        assert (await cluster.store.load(ActorKey("default", "Product", "a"), 0)).value is None


async def test_an_undeclared_key_in_a_dict_argument_is_rejected() -> None:
    async with ActorTestCluster([Product]) as cluster:
        product: Any = cluster.client.actor(Product, "a")
        await product.put({"price": {"cents": 1}})
        with pytest.raises(BadCallError, match=r"state\.price\.cnets` would be lost"):
            await product.put({"price": {"cnets": 1}})


async def test_an_argument_with_a_named_zone_is_rejected() -> None:
    async with ActorTestCluster([Product]) as cluster:
        with pytest.raises(BadCallError, match="`at` has a named time zone"):
            await cluster.client.actor(Product, "a").put(Validated(), datetime(2026, 1, 2, tzinfo=ZoneInfo("CET")))


@pytest.mark.slow
async def test_misspelled_attribute_fails_despite_post_init() -> None:
    async with ActorTestCluster([Product]) as cluster:
        with pytest.raises(ActorFailedError, match=r"state\.price\.cnets` would be lost"):
            await cluster.client.actor(Product, "a").misspell()


def test_attribute_set_only_in_post_init_is_rejected() -> None:
    @dataclass
    class Counted:
        def __post_init__(self) -> None:
            self.visits = 0

    with pytest.raises(TypeError, match=r"Counted\.visits` would be lost"):
        persistent(list[Counted])


def test_upgrade_cannot_add_undeclared_keys() -> None:
    def load(name: str) -> Any:
        return Persistent(Price, 2, lambda _, old: old | {name: 100 * old["euros"]}).decode(encode_state({"euros": 3}))

    assert load("cents") == Price(300)
    with pytest.raises(ValueError, match="Price has no field 'cnets'"):
        load("cnets")


class Point(NamedTuple):
    x: int
    y: int


class Swapped(NamedTuple):
    y: int
    x: int


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (list[make_dataclass("Price", [("amount", int, 0)])], list[Price], "'amount'.*'cents'.*rename"),  # type: ignore[misc]
        (dict[str, int], Price, "a dict became a class"),
        (list[Point], list[Swapped], "stored by position"),
        (Price, make_dataclass("Price", []), "after removing .'cents'."),
        (*(list.__class_getitem__(Enum("Step", names)) for names in ("A B C", "A C B")), "values of .'B', 'C'."),
    ],
)
def test_check_releases_rejects_incompatible_changes(old: Any, new: Any, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        check_releases(*(type("Cart", (Actor,), {"state": persistent(kind)}) for kind in (old, new)))


async def read_prices(kind: Any, store: MemoryStore) -> list[int]:
    class Catalog(Actor):
        prices: Any = persistent(list.__class_getitem__(kind))  # type: ignore[arg-type]

        @method
        async def read(self) -> list[int]:
            return [each.cents for each in self.prices]

    async with ActorTestCluster([Catalog], store=store) as cluster:
        return await cluster.client.actor(Catalog, "a").read()


CATALOG = ActorKey("default", "Catalog", "a")


@pytest.mark.parametrize(
    "kind", [Price, msgspec.defstruct("Price", [("cents", int, 0)]), pydantic.create_model("Price", cents=(int, 0))]
)
async def test_renamed_field_fails_activation_and_keeps_state(kind: Any) -> None:
    store, stored = MemoryStore(), encode_state([{"cents": 1}, {"amount": 3}])
    await store.commit(Commit(CATALOG, stored, expected_version=0, fence=0))
    with pytest.raises(ActivationFailedError, match=r"Price lacks 'cents' and has the undeclared \['amount'.*upgrade"):
        await read_prices(kind, store)
    assert (await store.load(CATALOG, 0)).value == stored


async def test_state_from_mixed_releases_is_not_mistaken_for_field_rename() -> None:
    store = MemoryStore()
    await store.commit(Commit(CATALOG, encode_state([{}, {"cents": 1, "newer": 2}]), expected_version=0, fence=0))
    assert await read_prices(Price, store) == [0, 1]


@pytest.mark.slow
async def test_new_field_is_rejected_until_rolled_back_field_is_declared_again() -> None:
    def release(*added: str) -> type:
        return make_dataclass("Price", [(name, int, 0) for name in ("cents", *added)])

    store = MemoryStore()
    await store.commit(Commit(CATALOG, encode_state([{"cents": 1}]), expected_version=0, fence=0))
    assert await read_prices(release("tax"), store) == await read_prices(release(), store) == [1]
    with pytest.raises(ActivationFailedError, match=r"\['tax'\].*declare them again"):
        await read_prices(release("discount"), store)
    assert await read_prices(release("tax", "discount"), store) == [1]


async def test_rename_with_migration_only_logs_warning(caplog: pytest.LogCaptureFixture) -> None:
    class Migrating(pydantic.BaseModel):
        cents: int = 0

        @pydantic.model_validator(mode="before")
        @classmethod
        def migrate(cls, fields: Any) -> Any:
            return {"cents": fields.get("amount", 0), **fields}

    store = MemoryStore()
    await store.commit(Commit(CATALOG, encode_state([{"amount": 3}, {"amount": 4}]), expected_version=0, fence=0))
    assert await read_prices(Migrating, store) == [3, 4]
    assert caplog.text.count("missing='cents' unknown='amount'") == 1


def test_auto_numbered_enum_in_state_is_rejected() -> None:
    class Status(Enum):
        OPEN = auto()

    class Access(Flag):
        READ = auto()

    class Named(StrEnum):
        OPEN = auto()

    class Numbered(Enum):
        OPEN = 1  # not OPEN = auto()

    persistent(dict[Named, Numbered])
    kind: Any
    for kind in (Status, Access):
        with pytest.raises(TypeError, match=rf"Order\.status: .*{kind.__name__} is numbered by auto"):
            persistent(pydantic.create_model("Order", status=(kind | None, None)))


@dataclass
class Totals:
    count: int = 0


class Careless(Actor):
    totals = persistent(Totals)

    @method
    async def misspell(self) -> None:
        self.totals.cuont = 1  # type: ignore[attr-defined]


async def test_misspelled_state_field_fails_turn() -> None:
    async with ActorTestCluster(actors=[Careless]) as cluster:
        with pytest.raises(
            ActorFailedError, match=r"`Careless\.totals\.cuont` would be lost: Totals has no such field"
        ):
            await cluster.client.actor(Careless, "a").misspell()


@dataclass
class Derived:
    totals: Totals = field(default_factory=Totals)

    def __post_init__(self) -> None:
        self._doubled = 0
        vars(self.totals)["_parent"] = self


@dataclass
class Books:
    note: str = ""
    derived: Derived = field(default_factory=Derived)
    years: dict[str, list[Totals | None]] = field(default_factory=lambda: {"last": [None, Totals()]})


class Bookkeeper(Actor):
    books = persistent(Books)

    @method
    async def set(self, name: str, note: str = "") -> None:
        self.books.note = note
        setattr(self.books.years["last"][1], name, 1)


async def test_misspelled_nested_field_fails_turn() -> None:
    async with ActorTestCluster(actors=[Bookkeeper]) as cluster:
        keeper = cluster.client.actor(Bookkeeper, "a")
        with pytest.raises(
            ActorFailedError, match=r"books\.years\[\.\.\.\]\[\.\.\.\]\.cuont` would be lost: Totals has no"
        ):
            await keeper.set("cuont")
        await keeper.set("count")
        await keeper.set("_cache")
        with pytest.raises(ActorFailedError, match="cuont` would be lost"):
            await keeper.set("cuont", note="x" * 100_000)
