"""An error can be found in the log and the store, and says what it is."""

import asyncio
import logging

import pytest
from attrs import evolve

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    RetryLaterError,
    StoreError,
    StoreLimitError,
    entries,
    method,
    persistent,
)
from callboard.host.common.logs import CAUSES_PER_MINUTE, RECORDS_PER_MINUTE, TurnWarnings
from callboard.host.stores.base import REMINDER_PAYLOAD_BYTES_MAX, REMINDERS_PER_ACTOR_MAX, VALUE_BYTES_MAX
from callboard.host.stores.rows.reminder_errors import get_error
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster
from tests.examples.loading import load_example

live = load_example("game/live.py")
PLACES = ["reminder", "message", "timer", "task"]


class Job(Actor):
    sends_messages = True
    runs = persistent(int)

    @method
    async def start(self, place: str, failure: str) -> None:
        match place:
            case "reminder":
                await self.context.remind(failure, due_ms=0)
            case "message":
                await self.context.send(Job, self.context.actor_id).work(failure)
            case "timer":
                self.context.start_timer("t", lambda: self.work(failure), due_ms=0)
            case "task":
                self.context.start_task(self.work(failure))

    @method
    async def work(self, failure: str) -> None:
        match failure:
            case "frequent":
                raise KeyError(self.context.actor_id)
            case "rare":
                raise KeyError("the real cause")
            case "declined":
                raise RetryLaterError("the provider is down") from ConnectionError("refused")
            case "nested":
                async with asyncio.TaskGroup() as group:
                    group.create_task(self.context.actor(Job, "other", idempotency_key=None).work("declined"))

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.work(name)


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.slow
async def test_frequent_error_does_not_hide_a_rare_one(place: str, caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Job], hosts=1) as cluster:
        for number in range(RECORDS_PER_MINUTE + 5):
            await cluster.client.actor(Job, str(number)).start(place, "frequent")
        await cluster.advance(100)
        await cluster.client.actor(Job, "broken").start(place, "rare")
        await cluster.advance(5000)
    logged = [each.exc_info[1].args[0] for each in caplog.records if each.exc_info]
    assert logged[RECORDS_PER_MINUTE:] == ["the real cause"]


async def test_causes_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    warnings = TurnWarnings()
    for _ in range(2):  # each minute begins with no causes
        caplog.clear()
        for number in range(CAUSES_PER_MINUTE + 3):
            warnings.log_failure("turn", type(f"Error{number}", (Exception,), {})(), reaches_caller=False)
        warnings.flush()
        assert (len(caplog.records), caplog.messages[-1][-10:]) == (CAUSES_PER_MINUTE + 1, "left_out=3")


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("failure", "turns"), [("declined", 1), ("nested", 2)])
async def test_request_for_a_retry_is_one_warning(
    place: str, failure: str, turns: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Job], hosts=1) as cluster:
        for actor_id in "abc":
            await cluster.client.actor(Job, actor_id).start(place, failure)
        await cluster.advance(5000)
    records = [each for each in caplog.records if each.levelno >= logging.WARNING]
    assert [(each.levelname, each.exc_info) for each in records] == [("WARNING", None)] * turns
    assert all(
        "RetryLaterError: the provider is down, after ConnectionError: refused" in each.message for each in records
    )


async def test_bug_beside_a_request_for_a_retry_is_an_error(caplog: pytest.LogCaptureFixture) -> None:
    warnings = TurnWarnings()
    warnings.log_failure("turn", ExceptionGroup("", [RetryLaterError(), KeyError()]), reaches_caller=False)
    warnings.flush()
    assert [each.levelname for each in caplog.records] == ["ERROR"]


async def test_reminder_keeps_its_error_through_a_move_until_it_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    class Periodic(Job):
        @method
        async def plan(self) -> None:
            await self.context.remind("rare", due_ms=0, period_ms=3_600_000)

    async with ActorTestCluster([Periodic], hosts=2) as cluster:

        async def read_error() -> str:
            [reminder] = await list_actor_reminders(cluster.store, ActorKey("default", "Periodic", "a"))
            return get_error(reminder)

        await cluster.client.actor(Periodic, "a").plan()
        await cluster.advance(2000)
        await cluster.stop(cluster.owner(Periodic, "a"))
        for _ in range(20):
            assert await read_error() == "KeyError: 'the real cause'"
            await cluster.advance(250)
        monkeypatch.setattr(Periodic, "on_reminder", lambda *_: asyncio.sleep(0))
        await cluster.advance(61_000)
        assert await read_error() == ""


class Event(Actor):
    seats = entries("seats", int, bool)
    notes = persistent(bytes)

    @method
    async def exceed(self, limit: str) -> None:
        match limit:
            case "entries":
                for seat in range(1001):
                    await self.seats.put(seat, True)
            case "reminders":
                for number in range(REMINDERS_PER_ACTOR_MAX + 1):
                    await self.context.remind(str(number), due_ms=60_000)
            case "payload":
                await self.context.remind("r", due_ms=60_000, payload=bytes(REMINDER_PAYLOAD_BYTES_MAX + 1))
            case "name":
                await self.context.remind("r" * 10_000, due_ms=60_000)
            case "state":
                self.notes = bytes(VALUE_BYTES_MAX + 1)
            case "invalid name":
                await self.context.remind("\0", due_ms=60_000)

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


@pytest.mark.parametrize("limit", ["entries", "reminders", "payload", "name", "state"])
async def test_limit_is_no_outage(limit: str) -> None:
    async with ActorTestCluster([Event], hosts=1) as cluster:
        with pytest.raises(ActorFailedError) as caught:
            await cluster.client.actor(Event, "a").exceed(limit)
    assert (type(caught.value.__cause__), live.is_final(caught.value)) == (StoreLimitError, True)
    # A caller whose release lacks the class still sees an error of the store.
    renamed = evolve(caught.value.raised, class_name="callboard.host.common.errors:UnknownError")
    assert type(renamed.to_exception()) is StoreError


async def test_only_a_failure_of_the_store_may_pass() -> None:
    async with ActorTestCluster([Event], hosts=1) as cluster:
        with pytest.raises(ActorFailedError) as invalid:
            await cluster.client.actor(Event, "a").exceed("invalid name")
        await cluster.cut_store()
        with pytest.raises(ActorFailedError) as outage:
            await cluster.client.actor(Event, "b").exceed("entries")
    assert (live.is_final(invalid.value), live.is_final(outage.value)) == (True, False)
