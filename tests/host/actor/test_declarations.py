"""Tests that invalid actor classes and addresses are rejected before a host starts."""

import asyncio
import functools
import inspect
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import attrs
import pydantic
import pytest

from callboard.host import (
    ActivationFailedError,
    Actor,
    BadCallError,
    CallSettings,
    Host,
    HostSettings,
    ReminderSettings,
    RuntimeLimits,
    method,
    owned,
    persistent,
    run,
)
from callboard.host.actor.definition import ActorType
from callboard.testing import ActorTestCluster

if TYPE_CHECKING:
    from asyncpg import Pool


class Account(Actor):
    @method
    async def owner(self) -> str:
        return "billing"


def make_crm_account_class(named: str = "") -> type[Actor]:
    class Account(Actor):
        type_name = named

        @method
        async def owner(self) -> str:
            return "crm"

    return Account


class Forgot(Account):
    async def owner(self) -> str:
        return "nobody"


class Many(Actor):
    @method
    async def add(self, *skus: str) -> None: ...


class Nameless(Actor):
    @method
    async def add(self, sku: str, /) -> None: ...


class Unclear(Actor):
    @method
    async def add(self, sku) -> None: ...  # type: ignore[no-untyped-def]


class Shelf:
    """A plain class, which cannot be serialized."""


class Keeps(Actor):
    @method
    async def put(self, shelves: dict[str, list[Shelf]]) -> None: ...


class Lends(Actor):
    @method
    async def take(self) -> AsyncIterator[Shelf]:
        yield Shelf()


class Static(Actor):
    @staticmethod
    @method
    async def add(sku: str) -> None: ...


class Selfless(Actor):
    @method
    async def add() -> None: ...  # type: ignore[misc]


class Abstract(Actor, ABC):
    @method
    @abstractmethod
    async def add(self) -> None: ...


def make_class_with_local_type() -> type[Actor]:
    class Hidden: ...

    class Local(Actor):
        @method
        async def put(self, hidden: "Hidden") -> None: ...  # noqa: UP037

    return Local


@pytest.mark.parametrize(
    ("actors", "text"),
    [
        (
            [Account, make_crm_account_class()],
            r"two actor classes are named Account: .*\.Account and .*crm.*Account; give",
        ),
        ([Forgot], r"^Forgot\.owner overrides a method and needs @method too$"),
        ([Many], r"^Many\.add: `\*skus: str` cannot be passed by name$"),
        ([Nameless], r"^Nameless\.add: `sku: str` cannot be passed by name$"),
        ([Static], r"^Static\.add is a static or class method: @method requires an instance method$"),
        ([Selfless], r"^Selfless\.add has no parameter `self`$"),
        ([Abstract], r"^Abstract is abstract and cannot be instantiated: it lacks add$"),
        ([Unclear], r"^Unclear\.add needs annotations for sku$"),
        (
            [Keeps],
            r"^Keeps\.put: shelves cannot be serialized: Shelf is not a dataclass, attrs class, msgspec Struct or",
        ),
        ([Lends], r"^Lends\.take: its result cannot be serialized: Shelf is not a dataclass"),
        (
            [make_class_with_local_type()],
            r"Local\.put: name 'Hidden' is not defined; names in annotations must be defined",
        ),
    ],
)
def test_classes_that_cannot_be_called_are_rejected(actors: Sequence[type[Actor]], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        Host(listen="127.0.0.1:7301", cluster="127.0.0.1:50005", actors=actors)
    with pytest.raises(TypeError, match=text):
        ActorTestCluster(actors)


def test_sync_method_is_rejected() -> None:
    # Type checkers must reject the method too: otherwise mypy reports the unused ignore comment below.
    with pytest.raises(TypeError, match="add is not async: declare it with"):

        @method  # type: ignore[type-var]
        def add(actor: Account) -> int:
            return 1

    for hook in ("on_activate", "on_deactivate", "on_reminder"):
        with pytest.raises(TypeError, match=f"^Cart.{hook} is not async: declare it with"):
            type("Cart", (Account,), {hook: lambda *_: None})


class Address(pydantic.BaseModel):
    city: str = pydantic.Field(alias="town")
    since: datetime


class Customer(Actor):
    @method
    async def move(self, address: Address, others: list[Address | None]) -> dict[str, Address]:
        return {address.city: address}


async def test_pydantic_models_with_aliases_round_trip() -> None:
    address = Address(town="Ulm", since=datetime(2026, 1, 2, tzinfo=UTC))
    async with ActorTestCluster(actors=[Customer], hosts=2) as cluster:
        customer = cluster.client.actor(Customer, "a")
        assert await customer.move(address, [None, address]) == {"Ulm": address}
        with pytest.raises(AttributeError, match="has no @method: only the actor itself can use it"):
            await customer.on_activate()
        assert dir(customer) == ["move"], "dir() must list exactly the methods, for completion and suggestions"
        with pytest.warns(RuntimeWarning, match=r"^coroutine 'Customer\.move' was never awaited$"):
            customer.move(address, [])  # type: ignore[unused-coroutine]


async def test_common_mistakes_report_the_value_and_the_fix() -> None:
    class Credit(Account):
        cents = persistent(int)

        def __init__(self) -> None:
            self.cents = 500

    wrong: Any
    async with ActorTestCluster(actors=[Credit]) as cluster:
        with pytest.raises(ActivationFailedError, match=r"__init__ sets Credit\.cents, which the stored state would"):
            await cluster.client.actor(Credit, "a").owner()
        for function, wrong, text in (
            (cluster.client.actor, (Credit, 17), "^actor id 17 is of type int: it has to be a str"),
            (cluster.client.owner, (Credit, "a"), "^actor_type: <class .* is not a str"),
            (cluster.owner, (Credit, 17), "^actor_id: 17 is not a str"),
            (cluster.owner, ("Credit", "a"), "^'Credit' is not an Actor subclass"),
        ):
            with pytest.raises((BadCallError, TypeError), match=text):
                function(*wrong)
        wrong = timedelta(minutes=1)
        with pytest.raises(TypeError, match=r"^duration_ms: .* is not a number of milliseconds"):
            await cluster.advance(wrong)
        with pytest.raises(ValueError, match=r"^duration_ms: -1 is negative"):
            await cluster.advance(-1)


async def test_persistent_attribute_can_be_dataclass_field() -> None:
    @dataclass
    class Credit(Account):
        cents: int = persistent(int)

    async with ActorTestCluster(actors=[Credit]) as cluster:
        assert await cluster.client.actor(Credit, "a").owner() == "billing"


@pytest.mark.parametrize("decorate", [attrs.define, attrs.define(slots=False), dataclass(slots=True)])
async def test_field_hiding_persistent_attribute_is_rejected(decorate: Any) -> None:
    class Annotated(Account):
        cents: int = persistent(int)

    class Plain(Account):
        cents = persistent(int)

        @method
        async def add(self) -> int:
            self.cents += 1
            return self.cents

    with pytest.raises(TypeError, match=r"write `cents = persistent\(...\)` without an annotation"):
        ActorTestCluster(actors=[decorate(Annotated)])
    plain = decorate(Plain)
    async with ActorTestCluster(actors=[plain]) as cluster:
        assert await cluster.client.actor(plain, "a").add() == 1
        with pytest.raises(AttributeError, match=r"Plain\.cents is not a method: callers need a @method"):
            _ = cluster.client.actor(plain, "a").cents
        with pytest.raises(AttributeError, match=r"a reference cannot set Plain\.cents: callers need a @method"):
            cluster.client.actor(plain, "a").cents = 3


async def test_type_name_distinguishes_classes_with_same_name() -> None:
    other = make_crm_account_class("CrmAccount")
    async with ActorTestCluster(actors=[Account, other]) as cluster:
        assert await cluster.client.actor(Account, "a").owner() == "billing"
        assert await cluster.client.actor(other, "a").owner() == "crm"  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("listen", "advertise", "text"),
    [
        ("10.0.0.1:7301", "0.0.0.0:7301", "advertise: other hosts cannot dial 0.0.0.0:7301"),
        ("0.0.0.0:7301", "10.0.0.1:0", "advertise: '10.0.0.1:0' is not host:port with a port from 1"),
        ("0.0.0.0:7301", "10.0.0.1", "advertise: '10.0.0.1' is not host:port"),
        ("0.0.0.0:7301", "a..b:1", "advertise: 'a..b:1': invalid host name"),
    ],
)
def test_undialable_addresses_are_rejected(listen: str, advertise: str | None, text: str) -> None:
    with pytest.raises(ValueError, match=text.replace("[", r"\[")):
        Host(listen=listen, advertise=advertise, cluster="127.0.0.1:50005", actors=[Account])


INVALID_NAME = "is not a name of 1 to 255 bytes without control characters"


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({"name": "h\n1"}, rf"^name: 'h\\n1' {INVALID_NAME}"),
        ({"namespace": "caf\udce9"}, rf"^namespace: 'caf\\udce9' {INVALID_NAME}"),  # not valid UTF-8
        ({"namespace": ""}, rf"^namespace: '' {INVALID_NAME}"),
        ({"namespace": "my shop"}, "^namespace: 'my shop' has spaces or slashes"),
        ({"policy": "exclusiv"}, "^policy 'exclusiv' is neither eventual nor exclusive"),
        ({"listen": "127.0.0.1"}, "^listen: .* is not host:port"),
        ({"listen": "7301-7306"}, "^listen: .* HOST:FIRST-LAST"),
        ({"listen": "127.0.0.1:7301..7306"}, "^listen: .* HOST:FIRST-LAST"),
        ({"cluster": "127.0.0.1:50005,"}, "^cluster: .* is not host:port"),
        ({"cluster": ["10.0.0.1:50005"]}, "^cluster: .* is not host:port"),
        ({"cluster": None}, "^CALLBOARD_ADDRESS: 'here' is not host:port"),
        ({"actors": Account}, "^actors: expected a list of classes, got the class Account"),
        ({"actors": [Account()]}, "Account object .* is not a subclass of Actor"),
        (
            {"actors": [type("Cart", (Account,), {"idle_timeout_ms": "5m"})]},
            "^Cart.idle_timeout_ms: '5m' is not a whole",
        ),
        ({"actors": [type("Cart", (Account,), {"type_name": "\0"})]}, rf"^Cart.type_name: '\\x00' {INVALID_NAME}"),
        (
            {"actors": [type("Cart", (Account,), {"__init__": lambda _, sku: sku})]},
            "^Cart: .* without arguments: .*'sku'",
        ),
    ],
)
def test_a_host_reports_invalid_arguments(given: dict[str, Any], text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_ADDRESS", "here")
    with pytest.raises((TypeError, ValueError), match=text):
        Host(**{"listen": "127.0.0.1:7301", "cluster": "127.0.0.1:50005", "actors": [Account]} | given)


@pytest.mark.parametrize(
    ("settings", "given", "text"),
    [
        (HostSettings, {"metrics": "9464"}, "^metrics: '9464' is not host:port"),
        (HostSettings, {"weight": -1}, "^weight: -1 is not a whole number of at least 1"),
        (HostSettings, {"weight": 20_000}, "^weight: 20000 is above 10000"),
        (HostSettings, {"leave_timeout_ms": "20s"}, "^leave_timeout_ms: '20s' is not a whole number of at least 0"),
        (HostSettings, {"labels": {"zone": 1}}, "^labels: {'zone': 1} is not a mapping of strings to strings"),
        (CallSettings, {"timeout_ms": 0.5}, "^timeout_ms: 0.5 is not a whole number of at least 1: give an int"),
        (CallSettings, {"payload_bytes_max": 2**31}, "^payload_bytes_max: 2147483648 is above 1073741824"),
        (RuntimeLimits, {"retain_ms": None}, "^retain_ms: None is not a whole number of at least 0"),
        (ReminderSettings, {"page": 0}, "^page: 0 is not a whole number of at least 1"),
    ],
)
def test_invalid_setting_error_names_the_setting(settings: Any, given: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=text):
        settings(**given)


def test_wildcard_listen_works_with_advertise() -> None:
    host = Host(listen="0.0.0.0:7301", advertise="10.0.0.1:7301", cluster="127.0.0.1:50005", actors=[Account])
    assert host.address == "10.0.0.1:7301"


def test_startup_failure_exits_with_one_line_error() -> None:
    async def main() -> None:
        async with Host(listen="7301", cluster="127.0.0.1:1", actors=[Account]):
            raise NotImplementedError

    with pytest.raises(SystemExit) as ended:
        run(main())
    assert ended.value.code == "listen: '7301' is not host:port with a port from 0 to 65535"


def test_unused_annotations_are_not_evaluated() -> None:
    """Annotations outside `@method` may use names that are imported only for type checking."""

    class Job(Actor):
        pool: Pool

        def __init__(self, pool: Pool | None = None) -> None: ...

        async def on_deactivate(self, reason: Pool) -> None: ...

    @owned("Feed", keys=["news"])
    async def follow(key: Pool) -> None: ...

    assert [ActorType.from_class(each).name for each in (Job, follow)] == ["Job", "Feed"]


async def test_state_declared_in_init_is_rejected() -> None:
    class Late(Account):
        def __init__(self) -> None:
            self.cents = persistent(int)

    async with ActorTestCluster(actors=[Late]) as cluster:
        with pytest.raises(ActivationFailedError, match="declare cents in the body of the class"):
            await cluster.client.actor(Late, "a").owner()


def with_user(function: Callable[..., Awaitable[Any]], *, wraps: bool = True, hides: bool = False) -> Any:
    """Decorate `function` so that it receives a `user` argument."""

    async def wrapper(actor: Actor, *arguments: Any) -> Any:
        return await function(actor, *arguments, user="ann")

    if hides:
        signature = inspect.signature(function)
        wrapper.__signature__ = signature.replace(parameters=list(signature.parameters.values())[:-1])  # type: ignore[attr-defined]
    return functools.wraps(function)(wrapper) if wraps else wrapper


async def greet(self: Actor, user: str) -> str:
    return user


async def query(self: Actor, user: asyncio.Lock) -> None:
    """Take an argument that cannot be serialized, and that the decorator supplies."""


def make_actor_class(**methods: Any) -> Any:
    return type("Desk", (Actor,), methods)


async def test_decorated_method_errors_mention_decorator() -> None:
    with pytest.raises(TypeError, match=r"user cannot be serialized: .* if its decorator adds or removes an argument"):
        ActorType.from_class(make_actor_class(query=method(with_user(query))))
    with pytest.raises(TypeError, match=r"the decorator of Desk\.greet needs functools\.wraps"):
        ActorType.from_class(make_actor_class(greet=method(with_user(greet, wraps=False))))
    desk = make_actor_class(greet=method(with_user(greet)), advised=method(with_user(query, hides=True)))
    async with ActorTestCluster(actors=[desk]) as cluster:
        with pytest.raises(BadCallError, match=r"missing a required argument: 'user'; if its decorator adds"):
            await cluster.client.actor(desk, "a").greet()
        await cluster.client.actor(desk, "a").advised()


@dataclass
class Totals:
    count: int = 0


async def yields(self: Actor) -> int:  # type: ignore[misc]
    yield 1


class Mail(Actor):
    pass


async def takes_actor(self: Actor, mail: Mail) -> None:
    """Take an actor as an argument, which is not allowed."""


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda: Mail().context, r"Mail\.context is not set yet: use it in on_activate or later, not in __init__"),
        (lambda: persistent(Totals()), r"persistent takes a class .* not Totals\(count=0\)"),  # type: ignore[arg-type]
        (
            lambda: ActorType.from_class(make_actor_class(on_reminder=greet)),
            r"needs the parameters \(self, name, payload\)",
        ),
        (lambda: ActorType.from_class(make_actor_class(yields=method(yields))), "needs the result AsyncIterator"),  # type: ignore[type-var]
        (
            lambda: ActorType.from_class(make_actor_class(take=method(takes_actor))),
            "Mail is an actor class: pass the actor's id",
        ),
    ],
)
def test_mistakes_in_a_class_are_reported(mistake: Callable[[], object], text: str) -> None:
    with pytest.raises((TypeError, AttributeError), match=text):
        mistake()


type Numbers = AsyncIterator[int]


def test_stream_type_alias_is_accepted() -> None:
    async def count(self: Actor) -> Numbers:
        yield 1

    assert ActorType.from_class(make_actor_class(count=method(count))).methods["count"].streams
