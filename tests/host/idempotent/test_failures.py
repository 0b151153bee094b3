"""Idempotent calls through failures of hosts, connections and the store."""

import asyncio
from contextlib import aclosing

import pytest

from callboard.host import ActorFailedError, OutcomeUnknownError, StoreError
from callboard.protos.generated import admin_pb2
from tests.host.idempotent.accounts import RUNS, Account, Bank, DeclinedError, script


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.slow
async def test_crash_is_invisible(bank: Bank, key: str | None, fault: str, is_committed: bool) -> None:
    call = asyncio.create_task(bank.account(key).add(5, 0 if is_committed else 3))
    await bank.until(lambda: (bank.store.commits if is_committed else RUNS["a"]) > 0)
    await getattr(bank, fault)(bank.owner(Account, "a"))
    assert (await call, await bank.account().get(), RUNS["a"]) == (5, 5, 1 if is_committed else 2)


@pytest.mark.parametrize("fate", ["lose request", "lose reply"])
@pytest.mark.parametrize("cents", [5, 0, -5])
async def test_commit_without_a_response(bank: Bank, fate: str, cents: int) -> None:
    await bank.account().plain_add(1)
    bank.store.fates = [fate]
    [outcome] = await asyncio.gather(bank.account("k").add(cents), return_exceptions=True)
    assert isinstance(outcome.__cause__, DeclinedError) if cents < 0 else outcome == 1 + cents
    assert (await bank.account().get(), RUNS["a"]) == (1 + max(0, cents), 2 if fate == "lose request" else 1)


async def test_outage_of_the_store_is_no_answer(bank: Bank) -> None:
    @script
    async def read(actor: Account) -> None:
        bank.store.is_down = RUNS["read"] < 3
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(actor.notes.get("x"))
        finally:
            bank.store.is_down = False

    await bank.account().plain_add(1)
    await bank.account("k").run(read)
    assert (await bank.account().get(), RUNS[read]) == (2, 3)


async def test_method_does_not_run_while_its_receipt_cannot_be_read(bank: Bank) -> None:
    await bank.account("k").add(5)
    bank.store.is_down = True
    call = asyncio.create_task(bank.account("k").add(5))
    await bank.advance(3_000)
    bank.store.is_down = False
    assert (await call, RUNS["a"]) == (5, 1)


async def test_failed_activation_of_another_actor_is_no_answer(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    async def on_activate(self: Account) -> None:
        if self.context.actor_id == "b" and RUNS["nested"] == 1:
            raise ConnectionError

    @script
    async def nested(actor: Account) -> None:
        await actor.context.actor(Account, "b", idempotency_key=None).get()

    monkeypatch.setattr(Account, "on_activate", on_activate)
    with pytest.raises(ActorFailedError, match="ConnectionError"):
        await bank.account("k").run(nested)
    await bank.account("k").run(nested)
    assert RUNS[nested] == 2


async def test_exception_caused_by_cancellation_is_no_answer(bank: Bank) -> None:
    @script
    async def convert(_: Account) -> None:
        try:
            await asyncio.sleep(5 if RUNS["convert"] == 1 else 0)
        except asyncio.CancelledError:
            raise DeclinedError from None

    with pytest.raises(OutcomeUnknownError):
        await bank.account("k", timeout_ms=2_000).run(convert)
    await bank.account("k").run(convert)
    assert await bank.account().get() == 1


async def test_method_that_turns_its_move_into_an_exception_is_repeated(bank: Bank) -> None:
    @script
    async def convert(_: Account) -> None:
        try:
            await asyncio.sleep(20 if RUNS["convert"] == 1 else 0)
        except asyncio.CancelledError:
            raise DeclinedError from None

    call = asyncio.create_task(bank.account().run(convert))
    await bank.until(lambda: RUNS[convert] > 0)
    host = bank.owner(Account, "a")
    for replica in bank.replicas:
        bank.network.cut(host, replica)
    await call
    assert (await bank.account().get(), RUNS[convert]) == (1, 2)


async def test_no_error_is_definite_after_an_unanswered_attempt(bank: Bank) -> None:
    call = asyncio.create_task(bank.account("k", timeout_ms=3_000).add(5))
    await bank.until(lambda: bank.store.commits > 0)
    await bank.kill_owner()
    with pytest.raises(OutcomeUnknownError, match="has no answer, and cannot wait longer"):
        await call
    assert (await bank.account("k").add(5), RUNS["a"]) == (5, 1)


@pytest.mark.parametrize("cents", [0, 1])
async def test_method_that_has_saved_is_never_run_again(bank: Bank, cents: int) -> None:
    @script
    async def half(actor: Account) -> None:
        actor.cents = cents
        await actor.context.save_state()
        await asyncio.sleep(5)

    await bank.account().get()
    call = asyncio.create_task(bank.account("k").run(half))
    await bank.advance(1_600)
    await bank.kill_owner()
    with pytest.raises(OutcomeUnknownError, match="not run again"):
        await call
    assert (await bank.account().get(), RUNS[half]) == (cents, 1)


async def test_commit_in_doubt_is_not_replaced_by_an_exception(bank: Bank) -> None:
    @script
    async def swallow(actor: Account) -> None:
        bank.store.fates = ["lose reply"]
        try:
            await actor.context.save_state()
        except StoreError:
            raise DeclinedError from None

    for _ in range(2):
        with pytest.raises(OutcomeUnknownError, match="not run again"):
            await bank.account("k").run(swallow)
    assert (await bank.account().get(), RUNS[swallow]) == (1, 1)


@pytest.mark.parametrize("cents", [5, -5])
async def test_subscriber_stores_nothing_of_a_method(bank: Bank, cents: int) -> None:
    call = asyncio.create_task(bank.account("k").add(cents, 5))
    await bank.advance(100)
    async with aclosing(bank.account().follow()) as results:
        assert [await anext(results) for _ in range(3)] == [0] * 3
    await bank.kill_owner()
    [outcome] = await asyncio.gather(call, return_exceptions=True)
    assert isinstance(outcome.__cause__, DeclinedError) if cents < 0 else outcome == 5
    assert await bank.account().get() == max(0, cents)


async def test_delayed_first_attempt_finds_the_exception(bank: Bank) -> None:
    owner = bank.owner(Account, "a")
    slow, fast = (name for name in bank.hosts if name != owner)
    first, second = (bank.hosts[name].client.actor(Account, "a", idempotency_key="k") for name in (slow, fast))
    await bank.hosts[slow].client.actor(Account, "a").get()
    bank.network.cut(slow, owner)
    delayed = asyncio.create_task(first.add(-5))
    with pytest.raises(ActorFailedError, match="Declined"):
        await second.add(-5)
    await bank.account().add(100)
    assert not delayed.done()
    bank.network.heal(slow, owner)
    with pytest.raises(ActorFailedError, match="Declined"):
        await delayed
    assert await bank.account().get() == 100


@pytest.mark.parametrize("name", ["run", "peek"])
async def test_call_that_loses_two_hosts_stops(bank: Bank, name: str) -> None:
    @script
    async def poison(_: Account) -> None:
        await asyncio.sleep(1)

    call = asyncio.create_task(getattr(bank.account(timeout_ms=120_000), name)(poison))
    for runs in (1, 2):
        await bank.until(lambda runs=runs: RUNS[poison] == runs)
        await bank.kill_owner()
    with pytest.raises(OutcomeUnknownError, match="lost 2 hosts" if name == "run" else "broke"):
        await call
    assert RUNS[poison] == 2


async def test_closed_client_stops_repeating(bank: Bank) -> None:
    client = next(host.client for name, host in bank.hosts.items() if name != bank.owner(Account, "a"))
    call = asyncio.create_task(client.actor(Account, "a").add(5))
    await bank.until(lambda: bank.store.commits > 0)
    await bank.kill_owner()
    await client._invoker.close()
    await bank.advance(3_000)
    assert isinstance(call.exception(), OutcomeUnknownError)


async def test_call_that_an_operator_cancels_is_not_repeated(bank: Bank) -> None:
    call = asyncio.create_task(bank.account(timeout_ms=600_000).add(5, 300))
    await bank.advance(100)
    host = bank.owner(Account, "a")
    await bank.operate("MarkHost", admin_pb2.MarkHostRequest(namespace="default", host=host, draining=True))
    await bank.advance(5_000)
    await bank.operate(
        "CancelTurn", admin_pb2.CancelTurnRequest(namespace="default", actor_type="Account", actor_id="a")
    )
    with pytest.raises(OutcomeUnknownError, match="operator"):
        await call
    assert RUNS["a"] == 1
