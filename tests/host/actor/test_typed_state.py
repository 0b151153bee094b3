"""Tests that persistent attributes load before the first turn, and are saved or rolled back after each turn."""

from __future__ import annotations  # applications may still have string annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import count
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    ActorKey,
    CallError,
    Commit,
    DeactivationReason,
    MemoryStore,
    Stored,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.host.actor.definition import ActorType
from callboard.host.actor.state import Persistent
from callboard.host.serialization.declaration import MARK
from callboard.testing import ActorTestCluster


@dataclass
class InDataclass:
    items: dict[str, int] = field(default_factory=dict)


@attrs.define
class InAttrs:
    items: dict[str, int] = attrs.field(factory=dict)


class InStruct(msgspec.Struct):
    items: dict[str, int] = msgspec.field(default_factory=dict)


class InModel(pydantic.BaseModel):
    items: dict[str, int] = pydantic.Field(default_factory=dict)


class Cart(Actor):
    """An actor that `make_cart_class` subclasses for each of the state classes above."""

    cart = persistent(InDataclass)
    reentrant = True

    @method
    async def add(self, sku: str, fail: bool = False) -> int:
        self.cart.items[sku] = self.cart.items.get(sku, 0) + 1
        if fail:
            raise ValueError("out of stock")
        return self.cart.items[sku]

    @method
    async def peek(self) -> dict[str, int]:
        return self.cart.items

    @method
    async def put(self, sku: str, value: Any) -> None:
        self.cart.items[sku] = value

    @method
    async def try_and_fail(self) -> None:
        """Save an attempt although the turn fails."""
        self.cart.items["tries"] = self.cart.items.get("tries", 0) + 1
        await self.context.save_state()
        raise ValueError("no")

    @method
    async def delete(self, then_add: bool = False) -> None:
        self.cart.items["late"] = 1
        await self.context.delete()
        if then_add:
            self.cart.items["later"] = 1

    @method
    async def leave(self) -> None:
        self.context.deactivate()

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        self.cart.items[f"ended: {reason}"] = 1


class Slow(Actor):
    count = persistent(int)

    @method
    async def add_slowly(self) -> int:
        self.count += 1
        await asyncio.sleep(5)
        return self.count

    @method(interleave=True)
    async def peek(self) -> int:
        return self.count


def make_cart_class(kind: type) -> type[Cart]:
    return type("Cart", (Cart,), {"cart": persistent(kind)})


async def load_stored(cluster: ActorTestCluster) -> Stored:
    return await cluster.store.load(ActorKey("default", "Cart", "a"), 0)


@pytest.mark.parametrize("kind", [InDataclass, InAttrs, InStruct, InModel])
async def test_each_kind_of_state_class_survives_crash(kind: type) -> None:
    cart_class = make_cart_class(kind)
    async with ActorTestCluster(actors=[cart_class], hosts=2) as cluster:
        cart = cluster.client.actor(cart_class, "a")
        assert [await cart.add("tea"), await cart.add("tea"), await cart.add("milk")] == [1, 2, 1]
        await cluster.kill(cluster.owner(cart_class, "a"))
        assert await cart.peek() == {"tea": 2, "milk": 1}


async def test_a_failed_turn_changes_nothing() -> None:
    async with ActorTestCluster(actors=[Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.add("tea")
        before = await load_stored(cluster)
        with pytest.raises(ActorFailedError, match="ValueError: out of stock"):
            await cart.add("tea", fail=True)
        assert await cart.peek() == {"tea": 1}
        with pytest.raises(
            ActorFailedError, match=r"StateError: Cart\.cart of default/Cart/a cannot be saved: Expected"
        ):
            await cart.put("tea", "two")
        assert await cart.peek() == {"tea": 1}
        assert await load_stored(cluster) == before, "a failed or read-only turn wrote to the store"
        for _ in range(2):
            with pytest.raises(ActorFailedError):
                await cart.try_and_fail()
        assert await cart.peek() == {"tea": 1, "tries": 2}


async def test_cancelled_turn_rolls_back() -> None:
    async with ActorTestCluster(actors=[Slow]) as cluster:
        with pytest.raises(CallError):
            await cluster.client.actor(Slow, "a", timeout_ms=1000).add_slowly()
        slow = cluster.client.actor(Slow, "a")
        assert [await slow.peek(), await slow.add_slowly(), await slow.peek()] == [0, 1, 1]


class SlowAccessStore(MemoryStore):
    """Takes 150 ms for each access."""

    async def load(self, key: ActorKey, fence: int) -> Stored:
        await asyncio.sleep(0.15)
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        await asyncio.sleep(0.15)
        return await super().commit(commit)


async def test_actor_recovers_from_timeouts_under_load() -> None:
    """The state reload that follows a cancelled commit must not make every later call time out too."""
    async with ActorTestCluster(actors=[Cart], store=SlowAccessStore()) as cluster:
        cart = cluster.client.actor(Cart, "a", timeout_ms=1000)
        await cart.add("tea")
        calls = [asyncio.ensure_future(cart.add("tea")) for _ in range(10)]
        for _ in range(40):
            calls.append(asyncio.ensure_future(cart.add("tea")))
            await cluster.advance(200)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(outcomes[9], CallError)
        assert [each for each in outcomes[-20:] if not isinstance(each, int)] == []


async def test_a_deleted_actor_starts_with_fresh_state() -> None:
    async with ActorTestCluster(actors=[Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.add("tea")
        await cart.delete()
        assert (await load_stored(cluster)).value is None
        assert await cart.peek() == {}
        await cart.leave()
        assert await cart.peek() == {"ended: requested": 1}, "the change made by on_deactivate was not saved"


async def test_a_change_after_delete_fails_the_turn() -> None:
    async with ActorTestCluster(actors=[Cart]) as cluster:
        cart = cluster.client.actor(Cart, "a")
        await cart.add("tea")
        with pytest.raises(ActorFailedError, match="changed after `delete`"):
            await cart.delete(then_add=True)
        assert await cart.peek() == {"tea": 1}
        assert (await load_stored(cluster)).version == 1, "the failed turn or the defaults caused an extra write"


async def test_interleaving_call_after_delete_gets_new_actor() -> None:
    class Room(Actor):
        posts = persistent(list[str])

        @method
        async def close(self) -> None:
            await self.context.delete()
            await self.context.save_state()
            await self.context.actor(Room, "a").read()  # belongs to this turn, so it does not wait
            await asyncio.sleep(1)

        @method
        async def say(self, word: str) -> None:
            self.posts.append(word)

        @method(interleave=True)
        async def read(self) -> list[str]:
            return self.posts

    async with ActorTestCluster(actors=[Room]) as cluster:
        room = cluster.client.actor(Room, "a")
        await room.say("hello")
        closing = asyncio.ensure_future(room.close())
        await cluster.advance(500)
        with pytest.raises(CallError, match="Room/a was still running its last turns at the deadline"):
            await cluster.client.actor(Room, "a", timeout_ms=200).read()
        assert await room.read() == []
        await closing


@dataclass
class Price:
    cents: int = 0
    currency: str = "EUR"


def upgrade(version: int, old: Any) -> Any:
    """Convert an older price: version 0 stored cents as text, and version 1 stored whole euros."""
    if version == 0:
        return {"cents": int(old)}
    return {"cents": 100 * old["euros"]}


class Priced(Actor):
    price = persistent(Price, version=2, upgrade=upgrade)

    @method
    async def cents(self) -> int:
        return self.price.cents


async def test_older_state_is_upgraded_and_newer_is_rejected() -> None:
    store = MemoryStore()
    for actor_id, value in (
        ("blob", b"250"),
        ("old", MARK + msgspec.msgpack.encode((1, {"euros": 3}))),
        ("new", MARK + msgspec.msgpack.encode((3, {}))),
        ("odd", MARK + msgspec.msgpack.encode((2, {"cents": "many"}))),
    ):
        await store.commit(Commit(ActorKey("default", "Priced", actor_id), value, expected_version=0, fence=0))
    async with ActorTestCluster(actors=[Priced], store=store) as cluster:
        assert await cluster.client.actor(Priced, "blob").cents() == 250
        assert await cluster.client.actor(Priced, "old").cents() == 300
        with pytest.raises(ActivationFailedError, match="it has version 3; this host knows versions up to 2"):
            await cluster.client.actor(Priced, "new").cents()
        with pytest.raises(ActivationFailedError, match=r"not fit Priced\.price: Expected `int`, .* higher `version`"):
            await cluster.client.actor(Priced, "odd").cents()
        upgraded = (await store.load(ActorKey("default", "Priced", "old"), 0)).value
        assert upgraded == MARK + msgspec.msgpack.encode((2, {"cents": 300, "currency": "EUR"}))


async def test_added_field_keeps_first_generated_default() -> None:
    @dataclass
    class Account:
        cents: int = 0
        number: int = field(default_factory=count().__next__)  # differs on each call, like `uuid4`
        currency: str = "EUR"

    class Customer(Actor):
        account = persistent(Account)

        @method
        async def number(self) -> int:
            self.context.deactivate()
            return self.account.number

    store, numbered = MemoryStore(), MARK + msgspec.msgpack.encode((1, {"number": 7}))
    for actor_id, value in (("a", MARK + msgspec.msgpack.encode((1, {"cents": 3}))), ("b", numbered)):
        await store.commit(Commit(ActorKey("default", "Customer", actor_id), value, expected_version=0, fence=0))
    async with ActorTestCluster(actors=[Customer], store=store) as cluster:
        customer = cluster.client.actor(Customer, "a")
        assert await customer.number() == await customer.number()
        assert await cluster.client.actor(Customer, "b").number() == 7
        complete = MARK + msgspec.msgpack.encode((1, Account(number=7)))
        assert (await store.load(ActorKey("default", "Customer", "b"), 0)).value == complete


TODAY = [0]


def today() -> int:
    return TODAY[0]


@dataclass
class Trial:
    began: int = field(default_factory=today)


@dataclass
class NestedTrial:
    trial: Trial = field(default_factory=Trial)


@dataclass
class LateTrial:
    began: int = 0

    def __post_init__(self) -> None:
        self.began = self.began or today()


@attrs.define
class AttrsTrial:
    began: int = attrs.Factory(today)


class StructTrial(msgspec.Struct, rename="upper"):
    began: int = msgspec.field(default_factory=today)


class ModelTrial(pydantic.BaseModel):
    began: int = pydantic.Field(default_factory=today)


@pytest.mark.parametrize("kind", [Trial, NestedTrial, LateTrial, AttrsTrial, StructTrial, ModelTrial])
@pytest.mark.parametrize("is_added", [False, True])
async def test_time_dependent_default_is_computed_once(kind: type[Any], is_added: bool) -> None:
    class Customer(Actor):
        trial = persistent(kind)

        @method
        async def show(self) -> str:
            self.context.deactivate()
            return repr(self.trial)

    store = MemoryStore()
    if is_added:
        earlier = MARK + msgspec.msgpack.encode((1, {}))
        await store.commit(Commit(ActorKey("default", "Customer", "a"), earlier, expected_version=0, fence=0))
    async with ActorTestCluster(actors=[Customer], store=store) as cluster:
        TODAY[0] = 1
        first = await cluster.client.actor(Customer, "a").show()
        TODAY[0] = 2
        assert await cluster.client.actor(Customer, "a").show() == first


@dataclass
class Event:
    at: float = 0


@dataclass
class Bought(Event):
    article: str = ""


async def test_fields_that_a_reload_would_lose_are_rejected() -> None:
    # A set that changes its order, or an int in a float field, does not count as data loss.

    @dataclass
    class History:
        events: dict[str, list[Event]] = field(default_factory=dict)
        names: set[str] = field(default_factory=set)

    class Customer(Actor):
        history = persistent(History)

        @method
        async def add(self, article: str) -> int:
            self.history.events.setdefault("all", []).append(Bought(1, article) if article else Event(1))
            self.history.names |= {str(number) for number in range(20)}
            return len(self.history.events["all"])

        @method
        async def overwrite(self) -> None:
            await self.context.save_bytes(b"bytes")

    async with ActorTestCluster(actors=[Customer]) as cluster:
        customer = cluster.client.actor(Customer, "a")
        assert await customer.add("") == 1
        with pytest.raises(ActorFailedError, match=r"history\.events\.all\[\.\.\.\]\.article` would be lost"):
            await customer.add("tea")
        with pytest.raises(
            ActorFailedError, match="save_bytes would replace the persistent attribute of actor type Customer"
        ):
            await customer.overwrite()
        assert await customer.add("") == 2


class Uniform(pydantic.BaseModel):
    values: list[int] | list[str] = []


class Draft(msgspec.Struct, tag=True):
    lines: list[str]


class Order(msgspec.Struct, tag=True):
    lines: list[int]


class Purchase(msgspec.Struct):
    stage: Draft | Order | None = None


def test_unchanged_items_are_revalidated_when_union_member_changes() -> None:
    """A save must reject items that fit only the previous union member, because no host could load that state."""
    texts: Any = ["tea"]
    for former, value in (
        (Uniform(values=[1]), Uniform.model_construct(values=[1, *texts])),
        (Purchase(Draft(texts)), Purchase(Order(texts))),
    ):
        declared = Persistent(type(value), 1, None)
        with pytest.raises((ValueError, msgspec.ValidationError), match="int"):
            declared.check(value, declared.encode(value), declared.encode(former))


def test_misuse_of_persistent_attribute_raises_clear_error() -> None:
    @dataclass
    class Needy:
        name: str

    @dataclass
    class Closed:
        lock: object = field(default_factory=object)

    with pytest.raises(TypeError, match=r"Needy\(\) cannot be the state of a new actor: .*missing 1 required"):
        persistent(Needy)
    with pytest.raises(TypeError, match=r"Closed\(\) cannot be .*values of type object cannot be encoded"):
        persistent(Closed)
    with pytest.raises(TypeError, match="version 2 of Price needs `upgrade`"):
        persistent(Price, version=2)

    class Two(Actor):
        one = persistent(Price)
        two = persistent(Price)

    with pytest.raises(TypeError, match=r"Two has 2 persistent attributes: Two\.one, Two\.two\. Put all"):
        ActorType.from_class(Two)
    with pytest.raises(AttributeError, match=r"Two\.one is not loaded yet"):
        _ = Two().one

    class Counts(Actor):
        count = persistent(int)

    class BeginsWithFive(Counts):
        count = 5

    with pytest.raises(TypeError, match=r"BeginsWithFive overrides Counts\.count, which would then not be stored"):
        ActorType.from_class(BeginsWithFive)


async def test_task_can_call_its_actor_during_commit() -> None:
    class SlowStore(MemoryStore):
        async def commit(self, *arguments: Any, **options: Any) -> Any:
            await asyncio.sleep(1)
            return await super().commit(*arguments, **options)

    class Counter(Actor):
        number = persistent(int)

        @method
        async def add(self, *, again: bool) -> int:
            self.number += 1
            if again:
                tasks.append(asyncio.create_task(add_later()))
            return self.number

        @method
        async def plan(self) -> None:
            await self.context.remind("add", due_ms=0)

        async def on_reminder(self, name: str, payload: bytes) -> None:
            await self.add(again=True)

    async def add_later() -> int:
        return await cluster.client.actor(Counter, "a", idempotency_key=None).add(again=False)

    tasks: list[asyncio.Task[int]] = []
    async with ActorTestCluster(actors=[Counter], store=SlowStore()) as cluster:
        assert await cluster.client.actor(Counter, "a").add(again=True) == 1
        assert await tasks[0] == 2
        await cluster.client.actor(Counter, "a").plan()
        await cluster.until(lambda: len(tasks) == 2)
        assert await tasks[1] == 4


@dataclass
class Special(InDataclass):
    more: int = 0


@dataclass
class Queued:
    item: InDataclass | None = field(default=None, compare=False)


async def test_lossy_subclass_is_rejected_in_field_excluded_from_equality() -> None:
    class Queue(Actor):
        first = persistent(Queued)

        @method
        async def put(self, *, special: bool) -> None:
            self.first.item = Special(more=1) if special else InDataclass()

    async with ActorTestCluster(actors=[Queue]) as cluster:
        await cluster.client.actor(Queue, "a").put(special=False)
        with pytest.raises(ActorFailedError, match=r"more` would be lost"):
            await cluster.client.actor(Queue, "a").put(special=True)


async def test_on_activate_cannot_delete_state() -> None:
    class Session(Actor):
        async def on_activate(self) -> None:
            await self.context.delete()

        @method
        async def use(self) -> None: ...

    async with ActorTestCluster(actors=[Session]) as cluster:
        with pytest.raises(ActivationFailedError, match="cannot be deleted in on_activate"):
            await cluster.client.actor(Session, "a").use()


def test_the_persistent_attribute_cannot_be_named_context() -> None:
    with pytest.raises(TypeError, match=r"Chat\.context: the host sets `context`"):
        ActorType.from_class(type("Chat", (Actor,), {"context": persistent(list[str])}))


@dataclass
class Noted:
    note: str = "old"
    other: str = ""


@dataclass
class Text:
    text: str = ""


class Derived(pydantic.BaseModel):
    text: str = ""

    @pydantic.model_validator(mode="after")
    def derive(self) -> Derived:
        self.text = self.text.strip()
        return self


def rename_note(fields: Any) -> Any:
    return fields | {"text": fields["note"]} if isinstance(fields, dict) and "note" in fields else fields


class Renamed(Derived):
    rename = pydantic.model_validator(mode="before")(rename_note)


RENAMES = pydantic.BeforeValidator(rename_note)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Renamed, Annotated[Derived, RENAMES], Annotated[Text, RENAMES]])
async def test_unknown_fields_are_kept_unless_validator_reads_them(kind: Any) -> None:
    class Before(Actor):
        type_name = "Notes"
        notes = persistent(list[Noted])

        @method
        async def add(self) -> Noted:
            self.notes.append(Noted("first", "kept"))
            return self.notes[0]

    async def extend(self: Any, text: str) -> Any:
        self.notes[0].text += text
        return self.notes[0]

    extend.__annotations__["return"] = kind
    after: Any = type("Notes", (Actor,), {"notes": persistent(list[kind]), "extend": method(extend)})
    store = MemoryStore()
    async with ActorTestCluster([Before], store=store) as cluster:
        await cluster.client.actor(Before, "a").add()
    async with ActorTestCluster([after], hosts=2, store=store) as cluster:
        assert (await cluster.client.actor(after, "a").extend("!")).text == "first!"
        await cluster.move(after, "a")
        assert (await cluster.client.actor(after, "a").extend("?")).text == "first!?"
    stored = await store.load(ActorKey("default", "Notes", "a"), 0)
    assert stored.value == MARK + msgspec.msgpack.encode((1, [{"text": "first!?", "other": "kept"}]))
    async with ActorTestCluster([Before], store=store) as cluster:
        with pytest.raises(ActivationFailedError, match="Noted lacks 'note'"):
            await cluster.client.actor(Before, "a").add()


class Chat(Actor):
    posts = persistent(list[str])

    @method
    async def reply(self) -> AsyncIterator[str]:
        try:
            self.posts.append("a")
            yield "a"
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.posts.append("stopped")

    @method
    async def say(self) -> None:
        self.posts.append("b")

    @method
    async def get(self) -> list[str]:
        await self.context.load_bytes()
        return self.posts


async def test_stream_that_catches_cancellation_frees_actor() -> None:
    async with ActorTestCluster([Chat]) as cluster:
        async for _ in cluster.client.actor(Chat, "a", timeout_ms=60_000).reply():
            break
        assert await cluster.client.actor(Chat, "a").get() == ["a"]


async def test_manual_load_resolves_unknown_commit_outcome() -> None:
    class LosesReply(MemoryStore):
        async def commit(self, *arguments: Any, **options: Any) -> int:
            if (version := await super().commit(*arguments, **options)) == 1:
                raise StoreUnavailableError("the answer is lost")
            return version

    async with ActorTestCluster([Chat], hosts=2, store=LosesReply()) as cluster:
        chat = cluster.client.actor(Chat, "a")
        with pytest.raises(CallError):
            await chat.say()
        seen = await chat.get()
        await cluster.move(Chat, "a")
        assert await chat.get() == seen
