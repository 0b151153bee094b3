"""Tests every way in which a call can fail.

Local calls, remote calls and `callboard.testing` must raise the same error, and it must be `definite` if and only if
the method did not start.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import msgspec
import pytest
from attrs import evolve, frozen

from callboard.host import (
    ActivationFailedError,
    Actor,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    Client,
    MemoryStore,
    NotServedError,
    OutcomeUnknownError,
    Router,
    method,
)
from callboard.testing import ActorTestCluster
from tests.support.replicas import host_of, memory_settings, serving, until

SHORT_MS = 500


class MuteError(Exception):
    """Has no text."""

    def __str__(self) -> str:
        raise RuntimeError("no words")


class OutcomeError(BaseException):
    """Not for `except Exception`, like those with which test frameworks and task groups end what runs."""


class Line(msgspec.Struct):
    item: str
    pieces: int


class Shop(Actor):
    """Notes which of its methods began. Those of an actor whose id begins with "held" wait at the end of a turn."""

    mailbox_max = 1
    began: ClassVar[set[tuple[str, str]]] = set()
    door: ClassVar[asyncio.Event]

    def _begins(self, name: str) -> None:
        Shop.began.add((self.context.actor_id, name))

    async def on_activate(self) -> None:
        if self.context.actor_id.startswith("broken"):
            raise OSError("no database")
        if self.context.actor_id.startswith("slow"):
            await Shop.door.wait()

    @method
    async def buy(self, item: str) -> str:
        self._begins("buy")
        return item

    @method
    async def anything(self, item: Any) -> Any:
        self._begins("anything")
        return item

    @method
    async def order(self, street: str, lines: list[Line]) -> None:
        self._begins("order")

    @method
    async def hold(self) -> None:
        self._begins("hold")
        await Shop.door.wait()

    @method
    async def fail(self, how: str) -> int:
        self._begins("fail")
        match how:
            case "text":
                raise FileNotFoundError("caf\udce9.txt")
            case "long":
                raise ValueError("x" * 2_000_000)
            case "mute":
                raise MuteError
            case "cancelled":
                raise asyncio.CancelledError
            case "outcome":
                raise OutcomeError("skipped")
            case "type":
                return "order-17"  # type: ignore[return-value]
            case "size":
                return "x" * 2_000_000  # type: ignore[return-value]
            case "await":
                forgotten = self.helped()
                asyncio.get_running_loop().call_soon(forgotten.close)  # else Python warns in a later test
                return forgotten  # type: ignore[return-value]
            case _:
                return object()  # type: ignore[return-value]

    async def helped(self) -> int:
        """Never runs, because `fail` forgets to await it."""
        raise NotImplementedError


def shop_of_another_release() -> type[Actor]:
    """As a caller has it that was not updated yet."""

    class Shop(Actor):
        @method
        async def buy(self, item: str) -> int:
            raise NotImplementedError

    return Shop


@frozen
class Ending:
    """One call to an actor of its own, and what it ends with. `method`: the one that may or may not begin."""

    actor_id: str
    method: str
    call: Callable[[Client, str], Awaitable[Any]]
    error: type[CallError]
    text: str


def raw(actor_id: str, called: str, payload: bytes, text: str) -> Ending:
    """Make a call that no reference would send."""
    return Ending(actor_id, called, lambda client, name: client.call("Shop", name, called, payload), BadCallError, text)


def fails(how: str, text: str) -> Ending:
    return Ending(how, "fail", lambda client, name: client.actor(Shop, name).fail(how), ActorFailedError, text)


def buys(actor_id: str, error: type[CallError], text: str, *, timeout_ms: int = 10_000, item: Any = "tea") -> Ending:
    def call(client: Client, name: str) -> Awaitable[str]:
        return client.actor(Shop, name, timeout_ms=timeout_ms).buy(item)

    return Ending(actor_id, "buy", call, error, text)


def calls_from_another_release(client: Client, name: str) -> Awaitable[Any]:
    return client.actor(shop_of_another_release(), name).buy("tea")  # type: ignore[attr-defined, no-any-return]


def holds_too_long(client: Client, name: str) -> Awaitable[None]:
    return client.actor(Shop, name, timeout_ms=SHORT_MS).hold()


ENDINGS = [
    raw(
        "argument of another type",
        "buy",
        msgspec.msgpack.encode({"item": 5}),
        "argument item of Shop.buy: Expected `str`, got `int`",
    ),
    raw(
        "part of another type",
        "order",
        msgspec.msgpack.encode({"street": "Main St", "lines": [{"item": "tea", "pieces": "2"}]}),
        "argument lines of Shop.order: Expected `int`, got `str` - at `lines[0].pieces`",
    ),
    buys("unsendable", BadCallError, "argument item of Shop.buy: values of type object cannot", item=object()),
    raw("argument that is no UTF-8", "buy", b"\x81\xa4item\xa1\xff", "utf-8"),
    raw("arguments that are no msgpack", "buy", b"\xc1", "malformed"),
    raw("deep argument", "anything", b"\x81\xa4item" + b"\x91" * 200_000 + b"\xc0", "while deserializing"),
    raw("no such method", "sell", b"\x80", "has no method 'sell'"),
    buys("", BadCallError, "actor id '' is empty"),
    buys("id that is no UTF-8 \udce9", BadCallError, "is not valid Unicode"),
    buys("large argument", BadCallError, "2000011 bytes; the limit is", item="x" * 2_000_000),
    fails("text", r"FileNotFoundError: caf\udce9.txt"),
    fails("long", "ValueError: xxx"),
    fails("mute", "MuteError: cannot format the message"),
    fails("cancelled", "CancelledError: "),
    fails("outcome", "OutcomeError: skipped"),
    fails("type", "ResultError: result of Shop.fail: Expected `int`, got `str`"),
    fails("size", "ResultError: result of Shop.fail: 2000005 bytes; the limit"),
    fails("object", "ResultError: result of Shop.fail: values of type object cannot be encoded"),
    fails("await", "ResultError: result of Shop.fail: Shop.helped was not awaited: `await` is missing"),
    Ending("old caller", "buy", calls_from_another_release, ActorFailedError, "ResultError: result of "),
    buys("broken", ActivationFailedError, "OSError: no database"),
    buys("slow", NotServedError, "did not start before the call's deadline", timeout_ms=SHORT_MS),
    buys("held", NotServedError, "was busy with other calls until the deadline", timeout_ms=SHORT_MS),
    buys("held, with one that waits", BusyError, "1 calls are waiting for"),
    Ending(
        "too long",
        "hold",
        holds_too_long,
        OutcomeUnknownError,
        "was still running at the call's deadline, and was cancelled",
    ),
]


@asynccontextmanager
async def in_test_cluster() -> AsyncIterator[Client]:
    async with ActorTestCluster(actors=[Shop], hosts=2) as cluster:
        yield cluster.client


@asynccontextmanager
async def in_one_host() -> AsyncIterator[Client]:
    async with serving(memory_settings()) as replica, host_of(replica, "h", Shop, store=MemoryStore()) as host:
        yield host.client


@asynccontextmanager
async def between_processes() -> AsyncIterator[Client]:
    """The router shares nothing with the host but the connection."""
    async with serving(memory_settings()) as replica:
        host = host_of(replica, "h", Shop, store=MemoryStore())
        async with host, Router(cluster=f"127.0.0.1:{replica.grpc_port}") as router:
            yield router.client


async def ending(client: Client, expected: Ending) -> str:
    """Return what is wrong with the end of this call, or nothing."""
    try:
        return f"{expected}: returned {await expected.call(client, expected.actor_id)!r}"
    except Exception as error:  # noqa: BLE001  # anything but a CallError is a finding
        began = (expected.actor_id, expected.method) in Shop.began
        alike = type(error) is expected.error and expected.text in str(error) and error.definite is not began
        if isinstance(error, ActorFailedError):  # an exception that cannot be printed is not rebuilt
            alike &= type(error.__cause__).__name__ == error.error_type.replace("MuteError", "NoneType")
        if alike:
            return ""
        return f"{expected}: {error!r:.300}, definite: {getattr(error, 'definite', None)}, the method began: {began}"


async def ending_as_expected(client: Client, expected: Ending) -> str:
    """On a busy machine a host's answer may come after the caller's deadline: then another actor is called, since the
    first one may still be busy with this call."""
    for _ in range(20):
        problem = await ending(client, expected)
        if "timed out waiting for a reply" not in problem:
            break
        if expected not in HELD:
            expected = evolve(expected, actor_id=f"{expected.actor_id}, once more")
    return problem


@pytest.mark.parametrize("place", [in_test_cluster, in_one_host, between_processes])
async def test_call_outcomes_are_the_same_locally_remotely_and_in_tests(place: Callable[[], Any]) -> None:
    Shop.began, Shop.door = set(), asyncio.Event()
    async with place() as client:
        held = [asyncio.ensure_future(client.actor(Shop, each.actor_id, timeout_ms=60_000).hold()) for each in HELD]
        await until(lambda: len(Shop.began) == len(held), "their turns have begun")
        waits = asyncio.ensure_future(client.actor(Shop, HELD[1].actor_id, timeout_ms=60_000).buy("tea"))
        await asyncio.sleep(0)
        problems = [await ending_as_expected(client, expected) for expected in ENDINGS]
        Shop.door.set()
        await asyncio.gather(*held, waits)
        assert [problem for problem in problems if problem] == []
        assert await client.actor(Shop, "slow").buy("tea") == "tea"
        assert ("held", "buy") not in Shop.began, "a call was run after its caller was told that it was not"


HELD = [each for each in ENDINGS if each.actor_id.startswith("held")]
