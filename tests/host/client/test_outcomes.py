"""Tests every way in which a call can fail.

Local calls, remote calls and `callboard.testing` must raise the same error, and it must be `definite` if and only if
the method did not start.
"""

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
from tests.support.replicas import make_host, memory_settings, run_replica, until

SHORT_MS = 500


class MuteError(Exception):
    """An exception whose `__str__` raises."""

    def __str__(self) -> str:
        raise RuntimeError("no words")


class OutcomeError(BaseException):
    """Bypasses `except Exception`, like the control-flow exceptions of test frameworks and task groups."""


class Line(msgspec.Struct):
    item: str
    pieces: int


class Shop(Actor):
    """Records in `began` which methods started. `hold`, and activating a "slow" actor, block until `door` is set."""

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
                asyncio.get_running_loop().call_soon(forgotten.close)  # prevents a warning in a later test
                return forgotten  # type: ignore[return-value]
            case _:
                return object()  # type: ignore[return-value]

    async def helped(self) -> int:
        """Never runs, because `fail` forgets to await it."""
        raise NotImplementedError


def make_outdated_shop_class() -> type[Actor]:
    """Return `Shop` as a caller on an older release declares it, with a different result type."""

    class Shop(Actor):
        @method
        async def buy(self, item: str) -> int:
            raise NotImplementedError

    return Shop


@frozen
class FailureCase:
    """A call and its expected error. The error must be definite if and only if `method` did not start."""

    actor_id: str
    method: str
    call: Callable[[Client, str], Awaitable[Any]]
    error: type[CallError]
    text: str


def make_raw_case(actor_id: str, called: str, payload: bytes, text: str) -> FailureCase:
    """Return a case that sends a payload that an actor reference would never produce."""
    return FailureCase(
        actor_id, called, lambda client, name: client.call("Shop", name, called, payload), BadCallError, text
    )


def make_fail_case(how: str, text: str) -> FailureCase:
    return FailureCase(how, "fail", lambda client, name: client.actor(Shop, name).fail(how), ActorFailedError, text)


def make_buy_case(
    actor_id: str, error: type[CallError], text: str, *, timeout_ms: int = 10_000, item: Any = "tea"
) -> FailureCase:
    def call(client: Client, name: str) -> Awaitable[str]:
        return client.actor(Shop, name, timeout_ms=timeout_ms).buy(item)

    return FailureCase(actor_id, "buy", call, error, text)


def call_from_older_release(client: Client, name: str) -> Awaitable[Any]:
    return client.actor(make_outdated_shop_class(), name).buy("tea")  # type: ignore[attr-defined, no-any-return]


def hold_past_deadline(client: Client, name: str) -> Awaitable[None]:
    return client.actor(Shop, name, timeout_ms=SHORT_MS).hold()


CASES = [
    make_raw_case(
        "argument of another type",
        "buy",
        msgspec.msgpack.encode({"item": 5}),
        "argument item of Shop.buy: Expected `str`, got `int`",
    ),
    make_raw_case(
        "part of another type",
        "order",
        msgspec.msgpack.encode({"street": "Main St", "lines": [{"item": "tea", "pieces": "2"}]}),
        "argument lines of Shop.order: Expected `int`, got `str` - at `lines[0].pieces`",
    ),
    make_buy_case("unsendable", BadCallError, "argument item of Shop.buy: values of type object cannot", item=object()),
    make_raw_case("argument that is no UTF-8", "buy", b"\x81\xa4item\xa1\xff", "argument item of Shop.buy"),
    make_raw_case("arguments that are no msgpack", "buy", b"\xc1", "malformed"),
    make_raw_case("deep argument", "anything", b"\x81\xa4item" + b"\x91" * 200_000 + b"\xc0", "while deserializing"),
    make_raw_case("no such method", "sell", b"\x80", "has no method 'sell'"),
    make_buy_case("", BadCallError, "actor id '' is empty"),
    make_buy_case("id that is no UTF-8 \udce9", BadCallError, "is not valid Unicode"),
    make_buy_case("large argument", BadCallError, "2000011 bytes; the limit is", item="x" * 2_000_000),
    make_fail_case("text", r"FileNotFoundError: caf\udce9.txt"),
    make_fail_case("long", "ValueError: xxx"),
    make_fail_case("mute", "MuteError: cannot format the message"),
    make_fail_case("cancelled", "CancelledError: "),
    make_fail_case("outcome", "OutcomeError: skipped"),
    make_fail_case("type", "ResultError: result of Shop.fail: Expected `int`, got `str`"),
    make_fail_case("size", "ResultError: result of Shop.fail: 2000005 bytes; the limit"),
    make_fail_case("object", "ResultError: result of Shop.fail: values of type object cannot be encoded"),
    make_fail_case("await", "ResultError: result of Shop.fail: Shop.helped was not awaited: `await` is missing"),
    FailureCase("old caller", "buy", call_from_older_release, ActorFailedError, "ResultError: result of "),
    make_buy_case("broken", ActivationFailedError, "OSError: no database"),
    make_buy_case("slow", NotServedError, "did not start before the call's deadline", timeout_ms=SHORT_MS),
    make_buy_case("held", NotServedError, "was busy with other calls until the deadline", timeout_ms=SHORT_MS),
    make_buy_case("held, with one that waits", BusyError, "1 calls are waiting for"),
    FailureCase(
        "too long",
        "hold",
        hold_past_deadline,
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
    async with run_replica(memory_settings()) as replica, make_host(replica, "h", Shop, store=MemoryStore()) as host:
        yield host.client


@asynccontextmanager
async def between_processes() -> AsyncIterator[Client]:
    """Yield the client of a router, which reaches the host only over gRPC."""
    async with run_replica(memory_settings()) as replica:
        host = make_host(replica, "h", Shop, store=MemoryStore())
        async with host, Router(cluster=f"127.0.0.1:{replica.grpc_port}") as router:
            yield router.client


async def check_case(client: Client, expected: FailureCase) -> str:
    """Make the call, and describe how its outcome differs from the expected one. Return "" if they match."""
    try:
        return f"{expected}: returned {await expected.call(client, expected.actor_id)!r}"
    except Exception as error:  # noqa: BLE001  # any other type is reported as a mismatch
        began = (expected.actor_id, expected.method) in Shop.began
        alike = type(error) is expected.error and expected.text in str(error) and error.definite is not began
        if isinstance(error, ActorFailedError):  # an exception that cannot be printed is not rebuilt
            alike &= type(error.__cause__).__name__ == error.error_type.replace("MuteError", "NoneType")
        if alike:
            return ""
        return f"{expected}: {error!r:.300}, definite: {getattr(error, 'definite', None)}, the method began: {began}"


async def check_case_with_retries(client: Client, expected: FailureCase) -> str:
    """Run `check_case`, and retry if a busy machine delayed the reply past the caller's deadline.

    A retry uses another actor if possible, because the first one may still be running the call.
    """
    for _ in range(20):
        problem = await check_case(client, expected)
        if "timed out waiting for a reply" not in problem:
            break
        if expected not in HELD:
            expected = evolve(expected, actor_id=f"{expected.actor_id}, once more")
    return problem


@pytest.mark.parametrize("place", [in_test_cluster, in_one_host, between_processes])
async def test_call_errors_are_the_same_on_every_transport(place: Callable[[], Any]) -> None:
    Shop.began, Shop.door = set(), asyncio.Event()
    async with place() as client:
        held = [asyncio.ensure_future(client.actor(Shop, each.actor_id, timeout_ms=60_000).hold()) for each in HELD]
        await until(lambda: len(Shop.began) == len(held), "the blocking turns have started")
        waits = asyncio.ensure_future(client.actor(Shop, HELD[1].actor_id, timeout_ms=60_000).buy("tea"))
        await asyncio.sleep(0)
        problems = [await check_case_with_retries(client, expected) for expected in CASES]
        Shop.door.set()
        await asyncio.gather(*held, waits)
        assert [problem for problem in problems if problem] == []
        assert await client.actor(Shop, "slow").buy("tea") == "tea"
        assert ("held", "buy") not in Shop.began, "a call ran after it failed with a definite error"


HELD = [each for each in CASES if each.actor_id.startswith("held")]
