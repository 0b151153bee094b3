"""Keys, answers and declarations of idempotent methods."""

import asyncio
import pickle
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import msgspec
import pydantic
import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    KeyReusedError,
    OutcomeUnknownError,
    RetryLaterError,
    SaveFailedError,
    method,
    persistent,
)
from callboard.host.actor.methods import Method
from callboard.host.common.idempotency import KEY_ARGUMENT
from callboard.host.serialization.canonical import make_canonical
from callboard.host.serialization.type_hints import build_shape
from callboard.testing import ActorTestCluster
from tests.host.idempotent.accounts import HOUR, RUNS, Account, Bank, DeclinedError, script

encode = msgspec.msgpack.encode


async def test_key_survives_its_caller(bank: Bank) -> None:
    call = asyncio.create_task(bank.account("k").add(5))
    await bank.until(lambda: bank.store.commits > 0)
    call.cancel()
    await bank.account().add(1)
    assert (await bank.account("k").add(cents=5), await bank.account().get()) == (5, 6)


async def test_duplicates_wait_for_the_first_and_commit_nothing(bank: Bank) -> None:
    assert await asyncio.gather(*(bank.account("k").add(5, 2) for _ in range(5))) == [5] * 5
    assert (RUNS["a"], bank.store.commits) == (1, 1)


async def test_key_is_rejected_with_other_arguments_or_another_method(bank: Bank) -> None:
    await bank.account("k").add(5)
    for call in (bank.account("k").add(6), bank.account("k").run("x")):
        with pytest.raises(KeyReusedError, match="'k' of Account/a was used for another"):
            await call
    assert (await bank.account("k").add(5), await bank.account("k", "b").add(6)) == (5, 6)


async def test_order_of_keywords_sets_and_maps_is_ignored(bank: Bank) -> None:
    async def call(arguments: object) -> bytes:
        return await bank.client.call("Account", "a", "tag", encode(arguments), idempotency_key="k")

    assert await bank.account("k").tag({"x", "y"}, {1: "a", 2: "b"}) == 1
    assert await call({"extra": {2: "b", 1: "a"}, "tags": ["y", "x"]}) == b"\x01"
    assert await call({"tags": ["x", "y"], "extra": {1: "a", 2: "b"}}) == b"\x01"
    with pytest.raises(KeyReusedError):
        await call({"tags": ["x", "y"], "extra": {1: "b", 2: "a"}})


@dataclass(frozen=True)
class Cell:
    x: int


async def test_arguments_of_any_shape_are_compared() -> None:
    class Sheet(Actor):
        count = persistent(int)

        @method(idempotent=HOUR)
        async def fill(self, cells: dict[tuple[int, int], Cell], order: list[int]) -> int:
            self.count += 1
            return self.count

    async with ActorTestCluster([Sheet]) as cluster:
        sheet = cluster.client.actor(Sheet, "a", idempotency_key="k")
        cells, order = {(0, 1): Cell(1)}, [1, 1 << 70]
        assert [await sheet.fill(cells, order) for _ in range(2)] == [1, 1]
        for other in (({(1, 0): Cell(1)}, order), ({(0, 1): Cell(2)}, order), (cells, order[::-1])):
            with pytest.raises(KeyReusedError):
                await sheet.fill(*other)
        unknown = msgspec.Raw(b"\x81\x80\x01")  # a map whose key is a map
        arguments = encode({"cells": {(0, 1): {"x": 1, "y": unknown}}, "order": []})
        for _ in range(2):
            assert await cluster.client.call("Sheet", "a", "fill", arguments, idempotency_key="new") == b"\x02"


class Move(msgspec.Struct, rename="camel"):
    route: tuple[str, str]
    all_tags: set[str] | None = None


class Pair(NamedTuple):
    ordered: list[str]
    unordered: frozenset[str]


@pytest.mark.parametrize(
    ("annotation", "first", "second", "is_same"),
    [
        (Move, {"route": ["a", "b"]}, {"route": ["b", "a"]}, False),
        (Move, {"route": ["a", "b"], "allTags": ["x", "y"]}, {"allTags": ["y", "x"], "route": ["a", "b"]}, True),
        (Pair, [["a", "b"], ["x", "y"]], [["a", "b"], ["y", "x"]], True),
        (Pair, [["a", "b"], []], [["b", "a"], []], False),
        (set[tuple[int, int]], [[1, 2], [3, 4]], [[3, 4], [1, 2]], True),
        (set[tuple[int, int]], [[1, 2]], [[2, 1]], False),
        (list[set[int]], [[1], [2]], [[2], [1]], False),
        (dict[frozenset[int], set[int]], {(1, 2): [3, 4]}, {(2, 1): [4, 3]}, True),
        (pydantic.RootModel[set[int]], [1, 2], [2, 1], True),
        (list[int] | set[int], [1, 2], [2, 1], False),
        (float, 1, 1.0, True),
        (float, 1, 1.5, False),
    ],
)
def test_only_sets_lose_their_order(annotation: Any, first: Any, second: Any, is_same: bool) -> None:
    shape = build_shape(annotation)
    assert (encode(make_canonical(first, shape)) == encode(make_canonical(second, shape))) == is_same


async def test_derived_keys_differ_by_actor_type_and_step() -> None:
    class Shop(Actor):
        sales = persistent(int)

        @method(idempotent=HOUR)
        async def sell(self, cents: int) -> None:
            for step in ("price", "price", "tip"):
                await self.context.actor(Account, "seller", idempotency_key=self.context.derive_key(step)).add(cents)

    class Kiosk(Shop): ...

    async with ActorTestCluster([Shop, Kiosk, Account]) as cluster:
        for kind in (Shop, Kiosk):
            await cluster.client.actor(kind, "berlin", idempotency_key="k" * 255).sell(5)
        assert await cluster.client.actor(Account, "seller").get() == 20


async def test_declining_after_a_save_gets_the_answer_of_its_repeats(bank: Bank) -> None:
    @script
    async def decline_late(actor: Account) -> None:
        await actor.context.save_state()
        raise RetryLaterError("too late")

    for _ in range(2):
        with pytest.raises(OutcomeUnknownError, match="saved and was then interrupted"):
            await bank.account("k").run(decline_late)
    assert RUNS[decline_late] == 1


async def test_own_exception_is_final_and_rolls_back(bank: Bank) -> None:
    for _ in range(2):
        with pytest.raises(ActorFailedError) as raised:
            await bank.account("k").add(-5)
        assert isinstance(raised.value.__cause__, DeclinedError)
        assert raised.value.__cause__.args == (-5,)
        await bank.account().add(100)
        await bank.kill_owner()
    assert (await bank.account().add(0), RUNS["a"]) == (200, 4)


async def test_exception_does_not_create_the_actor(bank: Bank) -> None:
    for _ in range(2):
        with pytest.raises(ActorFailedError, match="DeclinedError"):
            await bank.account("k").add(-5)
        await bank.move(Account, "a")
    assert (await bank.store.has_state(), RUNS["a"]) == (False, 1)


@pytest.mark.parametrize("kind", [SystemExit, asyncio.CancelledError, TimeoutError])
async def test_any_exception_of_the_application_is_final(bank: Bank, kind: type[BaseException]) -> None:
    @script
    async def leave(_: Account) -> None:
        raise kind

    for _ in range(2):
        with pytest.raises(ActorFailedError, match=kind.__name__):
            await bank.account("k").run(leave)
    assert RUNS[leave] == 1


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("kind", [RetryLaterError, type("UnknownRetryLaterError", (RetryLaterError,), {})])
async def test_retry_later_leaves_the_key_free(bank: Bank, is_nested: bool, kind: type[Exception]) -> None:
    @script
    async def limit(_: Account) -> None:
        if RUNS["limit"] == 1:
            raise kind("rate limit")

    @script
    async def forward(actor: Account) -> None:
        await actor.context.actor(Account, "b", idempotency_key=actor.context.idempotency_key).run(limit)

    with pytest.raises(ActorFailedError, match="RetryLaterError: rate limit"):
        await bank.account("k").run(forward if is_nested else limit)
    await bank.account("k").run(forward if is_nested else limit)
    assert (await bank.account().get(), RUNS[limit]) == (1, 2)


async def test_state_that_cannot_be_saved_is_reported_and_leaves_the_key_free(bank: Bank) -> None:
    @script
    async def spoil(actor: Account) -> None:
        actor.cents = "text" if RUNS["spoil"] == 1 else 7

    with pytest.raises(SaveFailedError):
        await bank.account("k").run(spoil)
    await bank.account("k").run(spoil)
    assert (await bank.account().get(), RUNS[spoil]) == (7, 2)


async def test_large_result_fails_and_large_exception_is_cut(bank: Bank) -> None:
    @script
    async def large(_: Account) -> str:
        return "x" * 70_000

    @script
    async def loud(_: Account) -> None:
        raise DeclinedError("x" * 70_000)

    for name, error in ((large, "ResultError.*the limit is 65536"), (loud, "DeclinedError")) * 2:
        with pytest.raises(ActorFailedError, match=error):
            await bank.account(name).run(name)
    assert (await bank.account().get(), RUNS[large], RUNS[loud]) == (0, 1, 1)


async def test_nested_calls_that_say_how_they_repeat_count_once(bank: Bank) -> None:
    @script
    async def derived(actor: Account) -> None:
        await actor.context.actor(Account, "b", idempotency_key=f"a/{actor.context.idempotency_key}/fee").add(1)
        await actor.context.actor(Account, "b", idempotency_key=None).get()
        await actor.context.actor(Account, "b").peek()
        await actor.context.send(Account, "c").plain_add(1)
        RUNS["nested"] += 1
        await asyncio.sleep(1)

    call = asyncio.create_task(bank.account().run(derived))
    await bank.until(lambda: RUNS["nested"] > 0)
    await bank.kill_owner()
    await call
    await bank.advance(10_000)
    assert [RUNS[derived], *[await bank.account(None, each).get() for each in "abc"]] == [2, 1, 1, 1]


async def test_messages_and_background_tasks_are_not_nested_calls(bank: Bank) -> None:
    @script
    async def early(actor: Account) -> None:
        await actor.context.send(Account, "b").plain_add(1)
        await actor.context.save_state()
        actor.context.start_task(actor.context.actor(Account, "c").plain_add(1))
        await asyncio.sleep(5)

    await bank.account().run(early)
    assert [await bank.account(None, each).get() for each in "bc"] == [1, 1]


async def test_no_key_is_derived_from_a_missing_one(bank: Bank) -> None:
    @script
    async def derive(actor: Account) -> str:
        return f"{actor.context.idempotency_key}/fee"

    assert await bank.account("k").run(derive) == "k/fee"
    with pytest.raises(ActorFailedError, match="has no idempotency_key here"):
        await bank.client.call("Account", "a", "run", encode({"script": derive}))


async def test_invalid_keys_and_keys_for_other_methods_are_rejected(bank: Bank) -> None:
    with pytest.raises(BadCallError, match="plain_add takes no idempotency_key"):
        await bank.account("k").plain_add(1)
    with pytest.raises(BadCallError, match="follow takes no idempotency_key"):
        await anext(bank.account("k").follow())
    for key in ("", "x" * 256, "é" * 128, 5, b"k", "a\0", "k\n", "\ud800"):
        with pytest.raises(BadCallError, match=r"must be printable text of 1 to 255|pass str\(key\)"):
            bank.account(key)
    assert await bank.account("é" * 127 + "x").add(1) == 1
    with pytest.raises(BadCallError, match="Expected `object`"):
        await bank.client.call("Account", "a", "add", b"\x01", idempotency_key="k")
    with pytest.raises(BadCallError, match="bytes with the idempotency key; the limit is 1048576"):
        await bank.account().run("x" * (1024 * 1024 - 20))


async def test_deploy_that_adds_the_mark(bank: Bank) -> None:
    class Newer(Actor):
        type_name = "Account"
        cents = persistent(int)

        @method(idempotent=HOUR)
        async def plain_add(self, cents: int) -> None: ...

    class Older(Actor):
        type_name = "Account"

        @method
        async def add(self, cents: int) -> int: ...

    await bank.client.actor(Newer, "a").plain_add(1)
    with pytest.raises(BadCallError):
        await bank.client.actor(Newer, "a", idempotency_key="k").plain_add(1)
    assert await bank.client.actor(Older, "a").add(1) == 2

    bank.store.fates = ["lose reply"]
    with pytest.raises(CallError) as raised:  # the call without a key is not repeated
        await bank.client.actor(Newer, "a").plain_add(1)
    assert (raised.value.definite, await bank.account().get()) == (False, 3)


async def test_repeat_keeps_its_key_at_a_host_without_the_mark(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    decode = Method.decode_arguments

    def decode_as_unmarked(self: Method, payload: bytes) -> dict[str, Any]:
        if KEY_ARGUMENT in (arguments := decode(self, payload)):
            raise BadCallError("it is not `idempotent`")
        return arguments

    adding = asyncio.create_task(bank.account().add(5))
    await bank.until(lambda: bank.store.commits > 0)
    monkeypatch.setattr(Method, "decode_arguments", decode_as_unmarked)
    await bank.kill_owner()
    with pytest.raises(OutcomeUnknownError, match="not `idempotent`"):
        await adding
    assert (RUNS["a"], await bank.account().get()) == (1, 5)


def test_invalid_declarations_are_rejected() -> None:
    async def stream(self) -> AsyncIterator[int]:
        yield 1

    async def unary(self) -> None: ...

    for function, options in ((stream, {}), (unary, {"interleave": True}), (unary, {"read_only": True})):
        with pytest.raises(TypeError, match="cannot be idempotent"):
            method(idempotent=HOUR, **options)(function)
    for period in (True, False, 3600, timedelta(0), timedelta.max):
        with pytest.raises(TypeError, match="not a timedelta of 1 second to 100 years"):
            method(idempotent=period)(unary)
    marked = {"unary": method(idempotent=HOUR)(unary)}
    with pytest.raises(TypeError, match="need a persistent attribute"):
        ActorTestCluster([type("Stateless", (Actor,), marked)])
    with pytest.raises(TypeError, match="idempotent methods cannot be batched"):
        ActorTestCluster([type("Batched", (Actor,), marked | {"count": persistent(int), "batch_turns": True})])


@pytest.mark.parametrize(
    ("error", "is_free"), [(BusyError("full"), True), (RetryLaterError("later"), True), (DeclinedError(), False)]
)
async def test_error_says_whether_to_call_again(bank: Bank, error: Exception, is_free: bool) -> None:
    @script
    async def fail(_: Account) -> None:
        raise error from BusyError("full")

    async def is_retryable(call: Awaitable[object]) -> bool:
        with pytest.raises(CallError) as raised:
            await call
        assert pickle.loads(pickle.dumps(raised.value)).retryable == raised.value.retryable  # noqa: S301
        return raised.value.retryable

    assert [await is_retryable(bank.account("k").run(fail)) for _ in range(2)] == [is_free] * 2
    assert RUNS[fail] == 1 + is_free
    assert await is_retryable(bank.account().peek(fail)) == is_free
    assert not await is_retryable(bank.account().run(fail)), "the next call would have another key"
    assert not await is_retryable(bank.account("k").plain_add(1))
    bank.store.is_down = True
    assert not await is_retryable(bank.account().plain_add(1))
    assert await is_retryable(bank.account("other", timeout_ms=1000).add(1))
