"""Idempotent methods that delete their actor, end its activation, or are part of a call cycle."""

import asyncio

import pytest

from callboard.host import Actor, ActorFailedError, method, persistent
from callboard.testing import ActorTestCluster
from tests.host.idempotent.accounts import HOUR, RUNS, Account, Bank, DeclinedError, Store, script


async def test_receipts_outlive_a_deletion(bank: Bank) -> None:
    await bank.account("k").add(5)
    await bank.account().erase()
    assert (await bank.account("k").add(5), await bank.store.has_state()) == (5, False)
    assert (await bank.account().add(1), await bank.account("k").add(5)) == (1, 5)


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("saves", [False, True])
async def test_repeat_of_a_deletion_gets_its_answer(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, key: str | None, saves: bool
) -> None:
    async def on_activate(self: Account) -> None:
        await self.notes.put("activated", 1)

    @script
    async def close(actor: Account) -> str:
        await actor.context.delete()
        if saves:
            await actor.context.save_state()
        return "closed"

    monkeypatch.setattr(Account, "on_activate", on_activate)
    await bank.account().plain_add(5)
    commits = bank.store.commits + 1 + saves
    call = asyncio.create_task(bank.account(key).run(close))
    await bank.until(lambda: bank.store.commits == commits)
    await bank.kill_owner()
    assert (await call, RUNS[close]) == ("closed", 1)
    assert (await bank.store.has_state(), bank.store.count_rows()) == (False, 2 if key else 1)


async def test_exception_after_a_saved_deletion_is_the_answer(bank: Bank) -> None:
    @script
    async def close(actor: Account) -> None:
        await actor.context.delete()
        await actor.context.save_state()
        raise DeclinedError

    for _ in range(2):
        with pytest.raises(ActorFailedError, match="DeclinedError"):
            await bank.account("k").run(close)
    assert (await bank.store.has_state(), RUNS[close]) == (False, 1)


@pytest.mark.slow
async def test_sweep_does_not_bring_back_a_deleted_actor(bank: Bank) -> None:
    await bank.account().add(5)
    await bank.account().erase()
    with pytest.raises(ActorFailedError):
        await bank.account().add(-5)
    await bank.advance(300_000)
    assert (await bank.store.has_state(), bank.store.count_rows()) == (False, 0)


class Indexed(Actor):
    items = persistent(list[int])

    async def on_activate(self) -> None:
        RUNS["activations"] += 1
        self.index = self.items

    @method(idempotent=HOUR)
    async def add(self, item: int) -> list[int]:
        RUNS["add"] += 1
        self.items.append(item)
        if item < 0:
            raise DeclinedError(item)
        return self.items


@pytest.mark.parametrize("fates", [[], ["lose reply"], ["lose request"]])
async def test_exception_is_the_answer_although_its_rollback_ends_the_activation(fates: list[str]) -> None:
    RUNS.clear()
    async with ActorTestCluster([Indexed], store=(store := Store())) as cluster:
        await cluster.client.actor(Indexed, "a").add(1)
        store.fates = list(fates)
        for _ in range(2):
            with pytest.raises(ActorFailedError, match="DeclinedError"):
                await cluster.client.actor(Indexed, "a", idempotency_key="k").add(-1)
        assert RUNS["add"] == 2 + ("lose request" in fates)
        assert await cluster.client.actor(Indexed, "a").add(2) == [1, 2]
        assert RUNS["activations"] > 1


class Cycle(Actor):
    reentrant = True
    count = persistent(int)

    @method(idempotent=HOUR)
    async def outer(self, keys: list[str | None]) -> list[int]:
        RUNS["outer"] += 1
        references = [self.context.actor(Cycle, self.context.actor_id, idempotency_key=key) for key in keys]
        counts = await asyncio.gather(*(each.inner() for each in references))
        RUNS["returned"] += 1
        await asyncio.sleep(1)
        self.count += 100
        return counts

    @method(idempotent=HOUR)
    async def inner(self) -> int:
        await asyncio.sleep(1)
        self.count += 1
        return self.count

    @method(read_only=True)
    async def get(self) -> int:
        return self.count


async def test_receipt_does_not_lock_out_a_reentrant_call_and_is_not_stored_by_it() -> None:
    RUNS.clear()
    async with ActorTestCluster([Cycle], hosts=2) as cluster:
        call = asyncio.create_task(cluster.client.actor(Cycle, "a").outer(["inner"]))
        await cluster.until(lambda: RUNS["returned"] > 0)
        await cluster.kill(cluster.owner(Cycle, "a"))
        assert (await call, await cluster.client.actor(Cycle, "a").get(), RUNS["outer"]) == ([1], 101, 2)


async def test_reentrant_duplicates_do_not_overlap() -> None:
    async with ActorTestCluster([Cycle]) as cluster:
        cycle = cluster.client.actor(Cycle, "a")
        assert (await cycle.outer(["same", "same"]), await cycle.get()) == ([1, 1], 101)


@pytest.mark.slow
async def test_receipts_leave_the_actor_all_its_entry_changes_and_timers(bank: Bank) -> None:
    @script
    async def fill(actor: Account) -> None:
        for number in range(1000):
            await actor.notes.put(str(number), number)
        for number in range(100):
            actor.context.start_timer(str(number), lambda: None, due_ms=3_600_000)

    await bank.account().run(fill)
    await bank.advance(300_000)
    assert bank.store.count_rows() == 1000


async def test_idempotent_method_does_not_join_a_batch() -> None:
    class Tally(Actor):
        batch_turns = True
        count = persistent(int)

        @method
        async def plain(self) -> None:
            self.count += 10

        @method(idempotent=HOUR)
        async def once(self) -> None:
            self.count += 1

        @method(read_only=True)
        async def get(self) -> int:
            return self.count

    async with ActorTestCluster([Tally], store=Store()) as cluster:
        plain, keyed = (cluster.client.actor(Tally, "a", idempotency_key=key) for key in (None, "k"))
        await asyncio.gather(*(call() for call in (plain.plain, plain.plain, keyed.once, keyed.once) * 2))
        assert await plain.get() == 41
