"""Tests that a job that finishes its reminder in its own transaction takes effect exactly once."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar

import asyncpg
import pytest

from callboard.host import Actor, ActorFailedError, CallError, ReminderQuery, StoreUnavailableError, method, persistent
from callboard.host.runtime.context.transaction import ActivationTransaction
from callboard.host.runtime.reminders.delivery import ReminderDelivery
from callboard.testing import ActorTestCluster
from tests.host.stores.databases import Database

HOUR_MS = 3_600_000
REJECTED = (sqlite3.IntegrityError, asyncpg.RaiseError)


class Job(Actor):
    """A job whose first attempt runs the function in `FIRST_ATTEMPTS` that its actor id names. Retries just commit."""

    count = persistent(int)
    database: ClassVar[Database]
    tasks: ClassVar[list[asyncio.Future[Any]]] = []

    @method
    async def plan(self, period_ms: int | None) -> None:
        await self.context.remind("'r' %s :a ?", due_ms=1000, period_ms=period_ms)

    @method
    async def add(self, amount: int) -> int:
        self.count += amount
        return self.count

    @method(interleave=True)
    async def look(self) -> int:
        return self.count

    @method
    async def finish(self) -> None:
        self.database.store.finish(self.context)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        self.count += 1
        self.name = name
        await (FIRST_ATTEMPTS[self.context.actor_id] if self.context.attempt == 1 else commits)(self)

    def statements(self) -> tuple[str, str]:
        finish = self.database.store.finish(self.context)
        assert not set(finish) & set("%:?$"), "the SQL contains characters that drivers treat as placeholders"
        return f"INSERT INTO result VALUES ('{self.context.actor_id}')", finish  # noqa: S608


FIRST_ATTEMPTS: dict[str, Callable[[Job], Awaitable[None]]] = {}


def end(function: Callable[[Job], Awaitable[None]]) -> Callable[[Job], Awaitable[None]]:
    FIRST_ATTEMPTS[function.__name__] = function
    return function


@end
async def commits(job: Job) -> None:
    await job.database.run(*job.statements())


@end
async def loses_the_reply(job: Job) -> None:
    await commits(job)
    raise ConnectionError


@end
async def loses_the_reply_and_tries_again(job: Job) -> None:
    await commits(job)
    job.count += 1
    with suppress(*REJECTED):
        await commits(job)


@end
async def rolls_back_silently(job: Job) -> None:
    await job.database.run(*job.statements(), end="ROLLBACK")


@end
async def rolls_back_and_tries_again(job: Job) -> None:
    await rolls_back_silently(job)
    await commits(job)


@end
async def gives_up_and_commits_late(job: Job) -> None:
    async def late(statements: tuple[str, str]) -> None:
        await asyncio.sleep(0.5)
        with suppress(*REJECTED):
            await job.database.run(*statements)

    Job.tasks.append(asyncio.ensure_future(late(job.statements())))
    raise TimeoutError


@end
async def saves_afterwards(job: Job) -> None:
    await commits(job)
    job.count += 1
    await job.context.save_state()
    job.count -= 1


@end
async def cancels_the_reminder_first(job: Job) -> None:
    await job.context.cancel_reminder(job.name)
    await commits(job)


async def _sets_itself_again(job: Job) -> None:
    await job.context.remind(job.name, due_ms=HOUR_MS, payload=b"successor")
    assert [each.payload for each in await job.context.reminders()] == [b"successor"]


def _after_setting_itself_again(ending: Callable[[Job], Awaitable[None]]) -> None:
    async def both(job: Job) -> None:
        await _sets_itself_again(job)
        await ending(job)

    FIRST_ATTEMPTS[f"reschedules and {ending.__name__}"] = both


for each in (commits, rolls_back_silently, gives_up_and_commits_late):
    _after_setting_itself_again(each)


@_after_setting_itself_again
async def commits_twice_without_state(job: Job) -> None:
    job.count -= 1
    await commits(job)
    with suppress(*REJECTED):
        await commits(job)
    job.count += 1


@end
async def rolls_back_and_sets_itself_again(job: Job) -> None:
    await rolls_back_silently(job)
    await _sets_itself_again(job)
    await commits(job)


@end
async def commits_and_sets_itself_again(job: Job) -> None:
    await commits(job)
    await _sets_itself_again(job)
    await job.context.save_state()
    with suppress(*REJECTED):
        await commits(job)
    raise ConnectionError


@end
async def loses_the_store_with_the_reply(job: Job) -> None:
    load = job.database.store.load_reminder

    async def fail_once(key: Any, name: str, *, fence: int) -> Any:
        if key.actor_id != job.context.actor_id:
            return await load(key, name, fence=fence)
        del job.database.store.load_reminder
        raise StoreUnavailableError("no answer")

    await commits(job)
    job.database.store.load_reminder = fail_once  # type: ignore[method-assign]
    raise ConnectionError


async def _while_a_caller_looks(job: Job, how: str) -> None:
    async def look() -> None:
        with suppress(CallError):
            seen = await job.context.actor(Job, job.context.actor_id).look()
            assert how == "COMMIT", f"a caller has seen {seen}, which was rolled back"

    statements = job.statements()
    Job.tasks.append(asyncio.ensure_future(look()))
    await asyncio.sleep(0.1)
    await job.database.run(*statements, end=how)


@end
async def commits_while_a_caller_looks(job: Job) -> None:
    await _while_a_caller_looks(job, "COMMIT")


@end
async def rolls_back_while_a_caller_looks(job: Job) -> None:
    await _while_a_caller_looks(job, "ROLLBACK")


@pytest.fixture
async def cluster(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[ActorTestCluster]:
    place = tmp_path / "state.db" if kind == "sqlite" else request.getfixturevalue("database_server").new_database()
    Job.database, Job.tasks = Database(place), []
    await Job.database.run("CREATE TABLE result (job TEXT)")
    async with ActorTestCluster(actors=[Job], hosts=2, store=Job.database.store) as cluster:
        yield cluster


async def check_each_job_commits_once(cluster: ActorTestCluster, period_ms: int | None) -> None:
    jobs = {name: cluster.client.actor(Job, name) for name in FIRST_ATTEMPTS}
    for job in jobs.values():
        await job.plan(period_ms)
    await cluster.advance(10_000)
    await asyncio.gather(*Job.tasks)
    once = dict.fromkeys(FIRST_ATTEMPTS, 1)
    assert dict(await Job.database.run("SELECT job, count(*) FROM result GROUP BY job")) == once
    assert {name: await job.add(0) for name, job in jobs.items()} == once, "an activation's state is wrong"
    assert [await job.add(1) for job in jobs.values()] == [2] * len(FIRST_ATTEMPTS), "an activation has a stale version"
    left = await cluster.store.list_reminders(ReminderQuery("default", "Job"))
    successors = {"reschedules and commits", "reschedules and commits_twice_without_state"}
    successors |= {"rolls_back_and_sets_itself_again", "commits_and_sets_itself_again"}
    assert {each.key.actor_id: each.period_ms for each in left if each.payload} == dict.fromkeys(successors)
    assert [each.attempts for each in left] == [0] * (len(FIRST_ATTEMPTS) - 1 if period_ms else len(successors))
    assert all(each.due_at_ms > cluster.clock.wall_ms() for each in left)


@pytest.mark.slow
@pytest.mark.parametrize("period_ms", [None, HOUR_MS])
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_reminder_finished_in_application_transaction_takes_effect_once(
    cluster: ActorTestCluster, period_ms: int | None
) -> None:
    await check_each_job_commits_once(cluster, period_ms)
    with pytest.raises(ActorFailedError, match="finish is only available in on_reminder, which default/Job/a"):
        await cluster.client.actor(Job, "a").finish()


@pytest.mark.parametrize("kind", ["sqlite"])
@pytest.mark.parametrize("bug", ["the host does not ask what is stored", "the host believes in each commit"])
async def test_host_that_assumes_outcome_of_application_transaction_is_detected(
    cluster: ActorTestCluster, bug: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "ask" in bug:
        monkeypatch.setattr(ActivationTransaction, "resolve_finish", lambda *_: asyncio.sleep(0))
    else:

        async def only_load(transaction: ActivationTransaction, *_versions: int) -> Any:
            return await transaction._get_store().load(transaction._activation.key, 0), False

        load = ReminderDelivery.load

        async def nothing_left(reminders: ReminderDelivery, activation: Any, name: str) -> Any:
            return None if activation.delivery else await load(reminders, activation, name)

        monkeypatch.setattr(ActivationTransaction, "_supersede", only_load)
        monkeypatch.setattr(ReminderDelivery, "load", nothing_left)
    with pytest.raises(AssertionError):
        await check_each_job_commits_once(cluster, None)


@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_finish_commits_all_pending_changes(cluster: ActorTestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    async def on_reminder(job: Job, _name: str, _payload: bytes) -> None:
        how = job.context.actor_id
        await job.context.remind("old", due_ms=HOUR_MS)
        await job.context.save_state()
        job.count = 1
        if how == "too many":
            for number in range(100):
                await job.context.remind(str(number), due_ms=HOUR_MS)
        else:
            await job.context.cancel_reminder("old")
            await job.context.remind("new", due_ms=HOUR_MS)
        if how == "delete":
            await job.context.delete()
        await job.database.run(*job.statements(), end="ROLLBACK" if how == "rollback" else "COMMIT")
        raise ConnectionError  # so only the application's transaction can have stored anything

    monkeypatch.setattr(Job, "on_reminder", on_reminder)
    unchanged = 0, ["'r' %s :a ?", "old"]
    expected = {"commit": (1, ["new"]), "delete": (0, []), "rollback": unchanged, "too many": unchanged}
    for how in expected:
        await cluster.client.actor(Job, how).plan(None)
    await cluster.advance(1500)
    for how, outcome in expected.items():
        count = await cluster.client.actor(Job, how).add(0)
        left = await cluster.store.list_reminders(ReminderQuery("default", "Job"))
        assert (count, [each.name for each in left if each.key.actor_id == how]) == outcome, how
