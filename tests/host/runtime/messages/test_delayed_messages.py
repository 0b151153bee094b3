"""Delayed messages. tests/properties/together combines them with the other features."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import Any, ClassVar, cast

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    CallError,
    MemoryStore,
    MessageLimitError,
    PostgresStore,
    ReminderQuery,
    SqliteStore,
    StateStore,
    method,
    persistent,
)
from callboard.host.runtime.reminders.backlog import Backlog
from callboard.host.stores.base import EntryStore
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows import delayed
from callboard.host.stores.rows.messages import name_queue
from callboard.host.stores.rows.receipts import RESERVED_END, RESERVED_FIRST
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching

slow = pytest.mark.slow
SECOND, MINUTE, DAY = 1_000, 60_000, 86_400_000
SENDER = ActorKey("default", "Sender", "s")

type Plan = list[tuple[int, int | None]]
"""The number and the delay of each message."""


class Inbox(Actor):
    numbers = persistent(list[int])
    late_ms: ClassVar[dict[int, float]]
    """On the event loop's clock, which never steps."""
    is_broken: ClassVar[bool]

    @method
    async def take(self, number: int, due_s: float) -> None:
        if self.is_broken and self.context.actor_id.startswith("broken"):
            raise KeyError(number)
        self.late_ms.setdefault(number, (asyncio.get_running_loop().time() - due_s) * 1000)
        self.numbers.append(number)

    @method(read_only=True)
    async def read(self) -> list[int]:
        return self.numbers


class Sender(Actor):
    sends_messages = True
    sent = persistent(list[int])
    activations: ClassVar[int]

    async def on_activate(self) -> None:
        Sender.activations += 1

    @method
    async def post(self, plan: Plan, to: str = "a", then: str = "") -> None:
        for number, delay_ms in plan:
            due = None if delay_ms is None else timedelta(milliseconds=delay_ms)
            due_s = asyncio.get_running_loop().time() + (delay_ms or 0) / 1000
            await self.context.send(Inbox, to, due=due).take(number, due_s)
            self.sent.append(number)
        match then:
            case "raise":
                raise ValueError
            case "delete":
                await self.context.delete()
            case "hang":
                await self.context.save_state()
                await asyncio.sleep(5)
            case "remind":
                for name in range(100):
                    await self.context.remind(str(name), due_ms=99 * DAY)

    async def on_reminder(self, name: str, payload: bytes) -> None: ...

    @method
    async def post_at(self, number: int, delay_ms: int) -> None:
        due = self.context.now() + timedelta(milliseconds=delay_ms)
        await self.context.send(Inbox, "a", due=due).take(number, asyncio.get_running_loop().time() + delay_ms / 1000)

    @method
    async def post_to_each(self, receivers: list[str]) -> None:
        for each in receivers:
            await self.context.send(Inbox, each, due=timedelta(seconds=1)).take(0, 0)

    @method
    async def post_by_message(self, plan: Plan) -> None:
        await self.context.send(Sender, self.context.actor_id).post(plan)

    @method
    async def post_invalid(self, index: int) -> None:
        due: Any = (datetime.now(UTC).replace(tzinfo=None), 600, timedelta.max)[index]
        await self.context.send(Inbox, "a", due=due).take(0, 0)

    @method(read_only=True)
    async def read(self) -> list[int]:
        return self.sent


class PipelinedSender(Sender):
    pipeline_turns = True


ACTORS = [Inbox, Sender, PipelinedSender]
on_each_store = pytest.mark.parametrize("store", ["memory", "sqlite", "postgres"], indirect=True)


@pytest.fixture(autouse=True)
def reset_classes() -> None:
    Inbox.late_ms, Inbox.is_broken, Sender.activations = {}, True, 0


@pytest.fixture
def store(request: pytest.FixtureRequest, tmp_path: Path) -> StateStore:
    match getattr(request, "param", "memory"):
        case "sqlite":
            return SqliteStore(tmp_path / "state.db")
        case "postgres":
            return PostgresStore(request.getfixturevalue("database_server").new_database())
    return MemoryStore()


@pytest.fixture
async def cluster(store: StateStore) -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster(ACTORS, hosts=2, store=store) as started:
        yield started


async def read(cluster: ActorTestCluster, name: str = "a") -> list[int]:
    assert min(Inbox.late_ms.values(), default=0) > -1, "DelayedAreNeverEarly"
    return await cluster.client.actor(Inbox, name).read()


async def assert_nothing_is_left(store: StateStore) -> None:
    assert not await store.list_reminders(ReminderQuery("default", "Sender", with_messages=True))
    assert not (await cast("EntryStore", store).peek_entries(SENDER, EntryRange(RESERVED_FIRST, RESERVED_END, 9)))[1]


@slow
@on_each_store
async def test_messages_are_sent_by_time_through_a_crash(cluster: ActorTestCluster, store: StateStore) -> None:
    sender = cluster.client.actor(Sender, "s")
    await sender.post([(6, 10 * MINUTE), (4, MINUTE), (5, MINUTE), (1, None)])
    await sender.post([(3, SECOND), (2, 0)])
    await cluster.advance(2 * MINUTE)
    assert await read(cluster) == [1, 2, 3, 4, 5]
    await cluster.kill(cluster.owner(Sender, "s"))
    await cluster.advance(9 * MINUTE)
    assert await read(cluster) == [1, 2, 3, 4, 5, 6]
    assert max(Inbox.late_ms.values()) < SECOND
    await assert_nothing_is_left(store)


async def test_a_failed_turn_sends_nothing(cluster: ActorTestCluster, store: StateStore) -> None:
    with pytest.raises(ActorFailedError):
        await cluster.client.actor(Sender, "s").post([(1, SECOND)], then="raise")
    await assert_nothing_is_left(store)


@on_each_store
async def test_messages_outlive_their_sender_without_reviving_it(cluster: ActorTestCluster, store: StateStore) -> None:
    sender = cluster.client.actor(Sender, "s")
    await sender.post([(2, 5 * SECOND)])
    await sender.post([(1, SECOND)], then="delete")
    await cluster.advance(2 * SECOND)
    assert await read(cluster) == [1]
    await cluster.advance(4 * SECOND)
    assert (await read(cluster), Sender.activations, (await store.load(SENDER, 0)).value) == ([1, 2], 1, None)


async def test_sending_does_not_wait_for_a_turn(cluster: ActorTestCluster) -> None:
    call = asyncio.create_task(cluster.client.actor(Sender, "s").post([(1, SECOND)], then="hang"))
    await cluster.advance(1_100)
    assert await read(cluster) == [1]
    await call


async def test_a_read_after_sending_does_not_hold_back_a_hook(cluster: ActorTestCluster) -> None:
    class Visited(Sender):
        async def on_activate(self) -> None:
            self.sent.append(0)

    host = await cluster.add_host(actors=[Visited])
    sender = cluster.client.actor(Visited, "s")
    await sender.post([(1, MINUTE)])
    await cluster.stop(next(name for name, each in cluster.hosts.items() if host in {name, each}))
    await cluster.add_host(actors=[Visited])
    await cluster.advance(2 * MINUTE)
    before = await cluster.store.load(ActorKey("default", "Visited", "s"), 0)
    assert await sender.read() == [0, 1, 0]
    assert (await cluster.store.load(ActorKey("default", "Visited", "s"), 0)).value != before.value


@slow
@on_each_store
async def test_waiting_messages_count_toward_no_other_limit(cluster: ActorTestCluster) -> None:
    sender = cluster.client.actor(Sender, "s")
    await sender.post([(0, DAY)], then="remind")
    await cluster.client.actor(Sender, "full").post([], then="remind")
    await cluster.client.actor(Sender, "full").post([(0, DAY)])
    await sender.post([(number, None) for number in range(1_000)], to="broken")
    await sender.post([(0, SECOND)])
    await cluster.advance(2 * SECOND)
    assert await read(cluster) == [0]


async def test_a_sender_has_a_limit_of_its_own(cluster: ActorTestCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delayed, "DELAYED_PER_ACTOR_MAX", 3)
    sender = cluster.client.actor(Sender, "s")
    await sender.post([(1, SECOND), (2, SECOND), (4, DAY)])
    await cluster.move(Sender, "s")
    with pytest.raises(ActorFailedError, match="has 3 delayed messages, the most allowed") as caught:
        await sender.post([(0, SECOND)])
    assert isinstance(caught.value.__cause__, MessageLimitError)
    await sender.post_by_message([(3, SECOND)])
    await cluster.advance(5 * SECOND)
    await sender.post([(5, DAY)])
    assert await read(cluster) == [1, 2, 3]


@pytest.mark.parametrize(("index", "text"), list(enumerate(["has no time zone", "nor a timedelta", "the year 9999"])))
async def test_invalid_times_are_rejected(cluster: ActorTestCluster, index: int, text: str) -> None:
    with pytest.raises(ActorFailedError, match=text):
        await cluster.client.actor(Sender, "s").post_invalid(index)


async def check_failing_receivers(cluster: ActorTestCluster) -> None:
    sender = cluster.client.actor(Sender, "s")
    for name in ("broken-1", "broken-2", "broken-3"):
        await sender.post([(number, SECOND) for number in range(350)], to=name)
    await sender.post([(number, 2 * SECOND) for number in range(250)])
    await cluster.advance(10 * SECOND)
    assert await read(cluster) == list(range(250)), "DelayedArrive"
    await sender.post([(number, None) for number in range(700)], to="broken-4")


@slow
@on_each_store
async def test_failing_receivers_hold_up_no_other(cluster: ActorTestCluster, caplog: pytest.LogCaptureFixture) -> None:
    await check_failing_receivers(cluster)
    assert "reminders are late" not in caplog.text


async def check_many_failing_receivers(cluster: ActorTestCluster, count: int = 450) -> None:
    sender = cluster.client.actor(Sender, "s")
    for first in range(0, count, 450):
        await sender.post_to_each([f"broken-{number}" for number in range(first, first + 450)])
    await cluster.advance(2 * SECOND)
    await sender.post([(number, 0) for number in range(150)])
    await cluster.advance(SECOND)
    assert await read(cluster) == list(range(150)), "DelayedArrive"


@slow
async def test_more_failing_receivers_than_any_limit_hold_up_no_other(cluster: ActorTestCluster) -> None:
    await check_many_failing_receivers(cluster, 1_350)
    await cluster.client.actor(Sender, "s").post([(150, None)])
    await cluster.advance(SECOND)
    assert await read(cluster) == list(range(151))


async def check_recovery(cluster: ActorTestCluster) -> None:
    sender = cluster.client.actor(Sender, "s")
    await sender.post([(number, SECOND) for number in range(320)], to="broken")
    await cluster.advance(5 * SECOND)
    await cluster.kill(cluster.owner(Sender, "s"))
    Inbox.is_broken = False
    await sender.post([(320, 0)], to="broken")
    await cluster.advance(2 * MINUTE)
    assert await read(cluster, "broken") == list(range(321)), "DelayedKeepOrder"


@slow
async def test_parked_messages_arrive_in_order(cluster: ActorTestCluster, store: StateStore) -> None:
    await check_recovery(cluster)
    await assert_nothing_is_left(store)


def test_each_receiver_and_type_leaves_room_for_others() -> None:
    def fill(kind: str, name: str, most: int) -> int:
        queue, count = name_queue(kind, name), 0
        while count < most and backlog.has_room(queue):
            backlog.add(queue, 0)
            count += 1
        return count

    backlog = Backlog([])
    assert [fill("Mailer", f"busy-{number}", 999) for number in range(3)] == [100, 67, 45]
    assert [sum(fill(kind, str(number), 1) for number in range(999)) for kind in ("Mailer", "Stock")] == [188, 200]
    assert all(sum(fill(f"Type-{kind}", str(number), 1) for number in range(200)) for kind in range(20))


async def check_overlapping_commits(cluster: ActorTestCluster) -> None:
    """Commit a message at each moment of the sending of an earlier one."""
    sender = cluster.client.actor(Sender, "s")
    await cluster.delay_store_responses(100)
    for number, wait_ms in enumerate(range(700, 1_400, 100)):
        await sender.post([(2 * number, SECOND)])
        await cluster.advance(wait_ms)
        await sender.post([(2 * number + 1, 2 * SECOND)])
        await cluster.advance(5 * SECOND)
        assert await read(cluster) == list(range(2 * number + 2)), "AlarmIsInTime"


@slow
async def test_a_message_is_not_missed_while_others_are_sent(cluster: ActorTestCluster) -> None:
    await check_overlapping_commits(cluster)


@slow
async def test_a_delay_from_a_clock_that_was_ahead_is_counted_again(
    cluster: ActorTestCluster, store: StateStore, caplog: pytest.LogCaptureFixture
) -> None:
    sender, owner = cluster.client.actor(Sender, "s"), cluster.owner(Sender, "s")
    cluster.processes[owner].wall_offset_ms = 365 * DAY
    await sender.post([(-2, 0)], to="b")  # the host notices the step, and follows it once it has persisted
    await cluster.advance(10 * SECOND)
    await sender.post([(number, 2 * MINUTE) for number in range(250)])
    await sender.post([(250, 20 * MINUTE)])
    await cluster.kill(owner)
    await sender.post([(-1, MINUTE), (251, 30 * MINUTE)])
    with caplog.at_level(logging.WARNING):
        await cluster.advance(21 * MINUTE)
    assert await read(cluster) == list(range(-1, 251))
    assert "sent by a clock that was ahead" in caplog.text
    await cluster.advance(10 * MINUTE)
    assert await read(cluster) == list(range(-1, 252))
    await assert_nothing_is_left(store)


@slow
@pytest.mark.parametrize("offset_ms", [DAY, -DAY])
async def test_a_short_clock_step_makes_nothing_early(cluster: ActorTestCluster, offset_ms: int) -> None:
    sender, process = cluster.client.actor(Sender, "s"), cluster.processes[cluster.owner(Sender, "s")]
    await sender.post([(1, 2 * MINUTE)])
    await cluster.advance(MINUTE)
    process.wall_offset_ms = offset_ms
    await sender.post([(2, 2 * MINUTE)])
    await sender.post_at(0, 10 * SECOND)
    await cluster.advance(20 * SECOND)
    process.wall_offset_ms = 0
    await cluster.advance(2 * MINUTE)
    assert await read(cluster) == ([1, 2] if offset_ms > 0 else [0, 1, 2])


@slow
async def test_costs_do_not_grow_with_the_waiting_messages(tmp_path: Path) -> None:
    async def measure(thousands: int) -> list[int]:
        """Count SQLite's instructions."""
        store, steps, costs = SqliteStore(tmp_path / f"{thousands}.db"), list[int](), []
        async with ActorTestCluster(ACTORS, store=store) as cluster:
            sender = cluster.client.actor(Sender, "s")
            for _ in range(thousands):
                await sender.post([(0, DAY)] * 1_000)
            await store._database._run(
                lambda: cast("Any", store._database._connection).set_progress_handler(lambda: steps.append(0), 1)
            )
            for then in ("", "delete", ""):  # the last call activates the actor
                await sender.post([(0, SECOND)], then=then)
                await cluster.advance(2 * SECOND)
                costs.append(len(steps))
        return costs

    assert await measure(4) == pytest.approx(await measure(1), rel=0.2)


@slow
@pytest.mark.parametrize("seed", range(3))
async def test_each_stored_message_arrives_once_through_faults(seed: int) -> None:
    random = Random(seed)
    async with ActorTestCluster(ACTORS, hosts=3, seed=seed, latency_ms=(0, 5)) as cluster:
        senders = [cluster.client.actor(kind, "s") for kind in (Sender, PipelinedSender)]

        async def post(first: int) -> None:
            for number in range(first, first + 30):
                await asyncio.sleep(random.random())
                with suppress(CallError):
                    await random.choice(senders).post([(number, random.choice([0, 20, 300, 5_000, 40_000]))])

        await cluster.delay_store_responses(20)
        async with cluster.faults(seed):
            await asyncio.gather(*map(post, range(0, 120, 30)))
        await cluster.advance(10 * MINUTE)
        sent = sorted([number for each in senders for number in await each.read()])
        assert sent
        assert sorted(await read(cluster)) == sent


def test_the_alarm_has_an_id_that_an_earlier_release_refuses_to_drop() -> None:
    alarms = [delayed.change_alarm(SENDER, 1, 1, version).reminder for version in range(5)]
    assert len({alarm.token for alarm in alarms if alarm and alarm.token.isspace()}) == 5


def test_a_corrupt_entry_becomes_a_message_that_blocks_no_receiver() -> None:
    row = delayed.decode_entry(SENDER, delayed.encode_time(7) + b"0" * 24 + b"later-1", b"corrupt")
    assert (row.name, row.token, row.due_at_ms, row.payload) == (name_queue("", ""), "later-1", 7, b"corrupt")


@slow
@pytest.mark.parametrize(
    ("bug", "check", "broken"),
    [
        catching("alarms_forget_overlapping_commits", check_overlapping_commits, "AlarmIsInTime"),
        catching("receivers_share_one_backlog", check_failing_receivers, "DelayedArrive"),
        catching("failing_messages_take_room", check_many_failing_receivers, "DelayedArrive"),
        catching("due_messages_overtake_parked_ones", check_recovery, "DelayedKeepOrder"),
    ],
)
async def test_seeded_bug_is_found(bug: str, check: Any, broken: str) -> None:
    with inject_bug(BUGS[bug]):
        async with ActorTestCluster(ACTORS, hosts=2) as cluster:
            with pytest.raises(AssertionError, match=broken):
                await check(cluster)
