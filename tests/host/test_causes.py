"""Tests that common mistakes and cancelled turns are reported promptly, with their actual cause."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import pytest
from typing_extensions import TypeAliasType

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    BadCallError,
    Host,
    MemoryStore,
    NotServedError,
    OutcomeUnknownError,
    Router,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.host.actor.definition import ActorType
from callboard.testing import ActorTestCluster

tenant, language = ContextVar("tenant", default="none"), ContextVar("language", default="none")


class Mail(Actor):
    def __init__(self) -> None:
        language.set("de")
        self.woken: list[float] = []

    async def on_activate(self) -> None:
        tenant.set(self.context.actor_id)
        if self.context.actor_id == "hangs":
            await asyncio.Event().wait()

    @method
    async def whose(self) -> str:
        found = f"{tenant.get()} {language.get()}"
        tenant.set("of this turn")
        return found

    @method
    async def fetch(self, *, gives_up: bool = False) -> None:
        task = asyncio.current_task()
        if gives_up and task is not None:  # as the timeout of a library does
            asyncio.get_running_loop().call_later(1, task.cancel)
        await asyncio.sleep(3600)

    @method
    async def retire(self) -> None:
        await self.context.remind("now", due_ms=100)
        self.context.deactivate()
        await asyncio.sleep(0.2)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.woken.append(asyncio.get_running_loop().time())

    @method
    async def was_woken(self) -> bool:
        return bool(self.woken)


async def test_each_turn_begins_with_the_context_variables_of_its_activation() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        for name in ("acme", "acme", "other", "acme"):
            assert await cluster.hosts["host-1"].client.actor(Mail, name).whose() == f"{name} de"
        assert (tenant.get(), language.get()) == ("none", "none")


async def test_a_turn_that_cancels_itself_has_failed(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        with pytest.raises(ActorFailedError, match="CancelledError: code in the actor cancelled") as failed:
            await cluster.client.actor(Mail, "a").fetch(gives_up=True)
    assert "asyncio.sleep(3600)" in failed.value.traceback
    assert [each.message.partition(":")[0] for each in caplog.records] == ["an actor raised an exception"]


@pytest.mark.parametrize(("fault", "cause"), [("isolate", "could not renew its lease"), ("stop", "is stopping")])
async def test_a_turn_that_its_host_cancels_reports_why(fault: str, cause: str) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        call = asyncio.ensure_future(cluster.client.actor(Mail, "a", timeout_ms=60_000).fetch())
        await cluster.advance(1)
        await getattr(cluster, fault)("host-1")
        with pytest.raises(OutcomeUnknownError, match=f"fetch was cancelled: its host {cause}$"):
            await call


async def test_a_hook_that_takes_too_long_is_reported() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        with pytest.raises(ActivationFailedError, match=r"hangs\.on_activate was still running after 600000 ms"):
            await cluster.client.actor(Mail, "hangs", timeout_ms=700_000).whose()


async def test_a_reminder_does_not_mistake_deactivation_for_a_move() -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        await cluster.client.actor(Mail, "a").retire()
        await cluster.advance(1)
        assert await cluster.client.actor(Mail, "a").was_woken()


class Unhosted(Mail):
    """Was left out of `actors`."""


async def test_an_unservable_call_is_logged_once_before_its_deadline(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Mail]) as cluster:
        router = Router(cluster="nowhere:1", system=cluster._make_system("router"))
        host = Host(
            listen="a:1", cluster="nowhere:1", actors=[Mail], store=MemoryStore(), system=cluster._make_system("a")
        )
        for client, cause in (
            (cluster.client, "no host serves actor type Unhosted in namespace test: its hosts serve Mail"),
            (router.client, "has not started its host or router: use `async with`"),
            (host.client, "has not started its host or router: use `async with`"),
        ):
            caplog.clear()
            calls = [asyncio.ensure_future(client.actor(Unhosted, name).whose()) for name in "ab"]
            await cluster.advance(2000)
            assert cause in caplog.text
            for call in calls:
                with pytest.raises(NotServedError, match=cause):
                    await call
            assert len(caplog.records) == 1


def with_user(function: Callable[..., Awaitable[Any]], *, wraps: bool = True, hides: bool = False) -> Any:
    """A decorator that adds an argument."""

    async def wrapper(actor: Actor, *arguments: Any) -> Any:
        return await function(actor, *arguments, user="ann")

    if hides:
        signature = inspect.signature(function)
        wrapper.__signature__ = signature.replace(parameters=list(signature.parameters.values())[:-1])  # type: ignore[attr-defined]
    return functools.wraps(function)(wrapper) if wraps else wrapper


async def greet(self: Actor, user: str) -> str:
    return user


async def query(self: Actor, user: asyncio.Lock) -> None:
    """Its added argument cannot travel."""


def actor_class(**methods: Any) -> Any:
    return type("Desk", (Actor,), methods)


async def test_errors_about_a_decorated_method_name_the_decorator() -> None:
    with pytest.raises(TypeError, match=r"user cannot be serialized: .* if its decorator adds or removes an argument"):
        ActorType.from_class(actor_class(query=method(with_user(query))))
    with pytest.raises(TypeError, match=r"the decorator of Desk\.greet needs functools\.wraps"):
        ActorType.from_class(actor_class(greet=method(with_user(greet, wraps=False))))
    desk = actor_class(greet=method(with_user(greet)), advised=method(with_user(query, hides=True)))
    async with ActorTestCluster(actors=[desk]) as cluster:
        with pytest.raises(BadCallError, match=r"missing a required argument: 'user'; if its decorator adds"):
            await cluster.client.actor(desk, "a").greet()
        await cluster.client.actor(desk, "a").advised()


@dataclass
class Totals:
    count: int = 0


class Careless(Actor):
    totals = persistent(Totals)

    @method
    async def misspell(self) -> None:
        self.totals.cuont = 1  # type: ignore[attr-defined]


async def test_a_misspelled_field_of_the_state_is_not_lost_silently() -> None:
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


async def test_a_misspelled_field_in_a_part_of_the_state_is_not_lost_silently() -> None:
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


async def yields(self: Actor) -> int:  # type: ignore[misc]
    yield 1


async def takes_actor(self: Actor, mail: Mail) -> None:
    """Wants a reference."""


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda: Mail().context, r"Mail\.context is not set yet: use it in on_activate or later, not in __init__"),
        (lambda: persistent(Totals()), r"persistent takes a class .* not Totals\(count=0\)"),  # type: ignore[arg-type]
        (lambda: ActorType.from_class(actor_class(on_reminder=greet)), r"needs the parameters \(self, name, payload\)"),
        (lambda: ActorType.from_class(actor_class(yields=method(yields))), "needs the result AsyncIterator"),  # type: ignore[type-var]
        (
            lambda: ActorType.from_class(actor_class(take=method(takes_actor))),
            "Mail is an actor class: pass the actor's id",
        ),
    ],
)
def test_mistakes_in_a_class_are_reported(mistake: Callable[[], object], text: str) -> None:
    with pytest.raises((TypeError, AttributeError), match=text):
        mistake()


Numbers = TypeAliasType("Numbers", AsyncIterator[int])


def test_an_alias_of_a_stream_is_not_a_mistake() -> None:
    async def count(self: Actor) -> Numbers:
        yield 1

    assert ActorType.from_class(actor_class(count=method(count))).methods["count"].streams


class Tally(Actor):
    count = persistent(int)

    @method
    async def add(self, number: int) -> int:
        self.count += number
        return self.count


async def test_a_store_that_is_down_is_logged_once_and_no_actor_is_blamed(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def down(*_: object, **__: object) -> None:
        raise StoreUnavailableError("no database")

    async with ActorTestCluster(actors=[Tally], hosts=1) as cluster:
        reader, writer, new = (cluster.client.actor(Tally, name) for name in ("reader", "writer", "new"))
        await asyncio.gather(reader.add(1), writer.add(1))
        with monkeypatch.context() as patched:
            patched.setattr(cluster.store, "load", down)
            patched.setattr(cluster.store, "commit", down)
            for number in (1, 0, 0):  # after a failed save no method begins until the outcome is known
                with pytest.raises(ActorFailedError, match="StoreUnavailableError: no database") as failed:
                    await writer.add(number)
                assert failed.value.definite == (number == 0)
                with pytest.raises(ActivationFailedError, match="StoreUnavailableError: no database"):
                    await new.add(1)
                assert await reader.add(0) == 1
                await cluster.advance(2_000)
        assert await writer.add(0) == 1
    (line,) = caplog.messages
    assert line == "turns fail because the state store is unavailable: turn='test/Tally/writer.add' error='no database'"
