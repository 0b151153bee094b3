"""Methods that store nothing, and that the client repeats without a receipt."""

import asyncio
from contextlib import aclosing
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, SaveFailedError, method, persistent
from callboard.testing import ActorTestCluster
from tests.host.idempotent.accounts import RUNS, Account, Bank, DeclinedError, script


async def test_unknown_actor_shows_its_defaults_and_is_not_created(bank: Bank) -> None:
    assert await bank.account().peek() == 0
    async with aclosing(bank.account().follow()) as results:
        assert await anext(results) == 0
    await bank.move(Account, "a")
    assert bank.store.commits == 0


async def test_read_interleaves_and_ignores_the_key_of_its_reference(bank: Bank) -> None:
    account = bank.account("k")
    call = asyncio.create_task(account.add(5, 3))
    await bank.advance(100)
    assert (await account.peek(), call.done()) == (0, False)
    assert (await call, await account.peek()) == (5, 5)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_crash_is_invisible(bank: Bank, fault: str) -> None:
    @script
    async def wait(_: Account) -> None:
        await asyncio.sleep(1)

    await bank.account().plain_add(5)
    call = asyncio.create_task(bank.account().peek(wait))
    await bank.until(lambda: RUNS[wait] > 0)
    await getattr(bank, fault)(bank.owner(Account, "a"))
    assert (await call, RUNS[wait], bank.store.commits) == (5, 2, 1)


async def test_outage_of_the_store_is_repeated_until_the_timeout(bank: Bank) -> None:
    @script
    async def read(actor: Account) -> None:
        await actor.notes.get("x")

    await bank.account().plain_add(5)
    bank.store.is_down = True
    with pytest.raises(ActorFailedError, match="StoreUnavailableError"):
        await bank.account(timeout_ms=2_000).peek(read)
    call = asyncio.create_task(bank.account().peek(read))
    await bank.advance(15_000)
    bank.store.is_down = False
    assert await call == 5


async def test_own_exception_is_not_repeated(bank: Bank) -> None:
    @script
    async def decline(_: Account) -> None:
        raise DeclinedError

    with pytest.raises(ActorFailedError, match="DeclinedError"):
        await bank.account().peek(decline)
    assert RUNS[decline] == 1


async def test_exception_shows_only_stored_state() -> None:
    class Seat(Actor):
        holder = persistent(str)

        @method(interleave=True)
        async def nudge(self) -> None:
            await self.context.remind("r", due_ms=10**7)

        @method
        async def take(self, name: str) -> None:
            self.holder = name

        @method(read_only=True)
        async def check_free(self) -> None:
            if self.holder:
                raise DeclinedError(self.holder)

        async def on_reminder(self, name: str, payload: bytes) -> None: ...

    async with ActorTestCluster([Seat]) as cluster:
        seat = cluster.client.actor(Seat, "s")
        await seat.take("")
        await cluster.cut_store()
        doomed = [asyncio.create_task(seat.nudge())]
        await cluster.advance(100)
        await cluster.heal_store()
        doomed.append(asyncio.create_task(seat.take("alice")))  # its commit waits behind the other, and is never sent
        await cluster.advance(100)
        await seat.check_free()
        assert all(isinstance(each, SaveFailedError) for each in await asyncio.gather(*doomed, return_exceptions=True))


ATTEMPTS: dict[str, Any] = {
    "remind": lambda actor: actor.context.remind("new", due_ms=1),
    "cancel": lambda actor: actor.context.cancel_reminder("old"),
    "send": lambda actor: actor.context.send(Account, "b").plain_add(1),
    "entry": lambda actor: actor.notes.put("x", 1),
    "delete": lambda actor: actor.context.delete(),
    "task": lambda actor: actor.context.start_task(actor.context.remind("new", due_ms=1)),
    "timer": lambda actor: actor.context.start_timer("t", actor.context.delete, due_ms=0),
    "timer of a task": lambda actor: actor.context.start_task(start_timer(actor)),
}


async def start_timer(actor: Account) -> None:
    ATTEMPTS["timer"](actor)


@pytest.mark.parametrize("attempt", ATTEMPTS)
async def test_nothing_can_be_stored(bank: Bank, attempt: str) -> None:
    @script
    async def remind(actor: Account) -> None:
        await actor.context.remind("old", due_ms=3_600_000)

    @script
    async def write(actor: Account) -> None:
        await ATTEMPTS[attempt](actor)

    await bank.account().run(remind)
    with pytest.raises(ActorFailedError, match=r"RuntimeError: .*(read_only|does not interleave)"):
        await bank.account().peek(write)
    await bank.advance(2_000)
    assert bank.store.commits == 1


async def test_raw_state_can_be_loaded_but_not_saved() -> None:
    class Raw(Actor):
        @method(read_only=True)
        async def copy(self) -> None:
            await self.context.save_bytes(await self.context.load_bytes() or b"x")

    async with ActorTestCluster([Raw]) as cluster:
        with pytest.raises(ActorFailedError, match="cannot store anything in a method with `read_only=True`"):
            await cluster.client.actor(Raw, "a").copy()
