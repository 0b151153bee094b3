"""Durable messages. tests/properties/reference/ledger.py combines them with overlapping turns and failed commits."""

import asyncio
import re
import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import AsyncMock

import pytest
from attrs import evolve
from prometheus_client import CollectorRegistry

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    ActorQuery,
    CallError,
    Host,
    MemoryStore,
    MessageLimitError,
    Policy,
    Reminder,
    ReminderQuery,
    ReminderSettings,
    RuntimeLimits,
    SaveFailedError,
    StateStore,
    StoreError,
    method,
    persistent,
)
from callboard.host.actor.envelopes import mark_as_message
from callboard.host.runtime.calls.dispatcher import PendingCall
from callboard.host.stores.base import MessageId
from callboard.host.stores.rows.messages import decode_row
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import call_outside, current_process
from tests.properties.reference.faulty_link import FaultyLink

slow = pytest.mark.slow


class Stock(Actor):
    taken = persistent(list[int])
    runs: ClassVar[list[int]]
    fault: ClassVar[str]
    """What happens to number 13."""

    @method
    async def take(self, number: int, padding: bytes = b"") -> None:
        self.runs.append(number)
        self.taken.append(number)
        match self.fault if number == 13 else "":
            case "raises":
                raise ValueError("unlucky")
            case "hangs":
                await asyncio.sleep(60)
            case "is slow":
                await asyncio.sleep(3)
            case "deletes":
                await self.context.delete()
            case "crashes" if process := current_process():
                call_outside(asyncio.get_running_loop().call_soon, process.kill)
                await asyncio.sleep(60)

    @method
    async def work(self, number: int, duration_ms: int) -> None:
        self.runs.append(number)
        await asyncio.sleep(duration_ms / 1000)
        self.taken.append(number)

    @method
    async def read(self) -> list[int]:
        return self.taken

    @method(interleave=True)
    async def poke(self) -> None: ...

    @method
    async def watch(self) -> AsyncIterator[None]:
        yield None


class Tally(Actor):
    batch_turns = True
    count = persistent(int)

    @method
    async def add(self) -> None:
        self.count += 1

    @method
    async def add_slowly(self) -> None:
        await asyncio.sleep(0.2)
        self.count += 1

    @method
    async def read(self) -> int:
        return self.count


class Customer(Actor):
    sends_messages = True
    orders = persistent(int)
    script: ClassVar[Callable[[Any], Any]]

    @method
    async def order(self, article: str, numbers: list[int], after_s: int = 0) -> int:
        await asyncio.sleep(after_s)
        for number in numbers:
            self.orders += 1
            await self.context.send(Stock, article).take(number)
        return self.orders

    @method
    async def assign(self, articles: list[str], number: int, duration_ms: int) -> None:
        for article in articles:
            await self.context.send(Stock, article).work(number, duration_ms)

    @method
    async def bounce(self, other: str, widths: list[int]) -> None:
        """Send `widths[0]` messages to the other customer, which answers each with `widths[1]`, and so on."""
        self.orders += 1
        for _ in range(widths[0] if widths else 0):
            await self.context.send(Customer, other).bounce(self.context.actor_id, widths[1:])
        if widths == [1100]:  # this commit does not complete the message, and must be exempt too
            await self.context.save_state(resumes=True)

    @method
    async def identify(self) -> str:
        return str(vars(self).setdefault("identity", uuid.uuid4()))

    @method
    async def run(self) -> str:
        return repr(await Customer.script(self.context))

    @method(interleave=True)
    async def subscribe(self) -> AsyncIterator[int]:
        await self.context.send(Stock, "tea").take(1)
        yield 1


@pytest.fixture(autouse=True)
def reset() -> None:
    Stock.runs = []
    Stock.fault = ""


async def list_pending(cluster: ActorTestCluster) -> tuple[Reminder, ...]:
    return await cluster.store.list_reminders(ReminderQuery("default", "Customer", with_messages=True))


def list_problems(cluster: ActorTestCluster) -> list[str]:
    return [problem for host in cluster.hosts.values() for problem in host._runtime.describe_problems()]


async def add_receivers(cluster: ActorTestCluster) -> None:
    cluster._actors = [Stock]
    await cluster.add_host()


async def advance_with_restarts(cluster: ActorTestCluster, duration_s: int, sender_hosts: int = 1) -> None:
    """Replace the receivers' host whenever it has crashed."""
    for _ in range(duration_s // 5):
        await cluster.advance(5000)
        if sum(name.startswith("host") for name in cluster.processes) == sender_hosts:
            name = cluster._next_name()
            cluster._start_process(name).start(cluster._start_host(name, None))


@slow
async def test_a_sender_answers_while_its_receiver_is_down() -> None:
    async with ActorTestCluster([Customer]) as cluster:
        alice = cluster.client.actor(Customer, "alice")
        await alice.order("tea", list(range(150)))
        for _ in range(15):
            await cluster.advance(3000)
            began_ms = cluster.clock.now_ms()
            await alice.order("tea", [])
            assert cluster.clock.now_ms() == began_ms
        assert "NotServedError" in list_problems(cluster)[0]
        activation = await alice.identify()
        with pytest.raises(SaveFailedError, match="more than 1000 undelivered") as at_commit:
            await alice.order("milk", [0] * 851)
        assert await alice.identify() == activation, "the limit must not end its timers and subscriptions"
        with pytest.raises(ActorFailedError, match="more than 1000 messages in one commit") as at_send:
            await alice.order("milk", [0] * 1001)
        assert type(at_commit.value.__cause__) is type(at_send.value.__cause__) is MessageLimitError
        assert await alice.order("tea", [150]) == 151
        await add_receivers(cluster)
        await cluster.until(lambda: Stock.runs == list(range(151)))


@slow
@pytest.mark.parametrize(("fault", "error"), [("raises", "ValueError"), ("hangs", "OutcomeUnknownError")])
@pytest.mark.parametrize("remedy", ["fix", "drop"])
async def test_a_failing_message_is_reported_and_blocks_only_its_pair(fault: str, error: str, remedy: str) -> None:
    Stock.fault = fault
    async with ActorTestCluster([Customer]) as cluster:
        await add_receivers(cluster)
        alice = cluster.client.actor(Customer, "alice")
        tea = cluster.client.actor(Stock, "tea", timeout_ms=60_000)
        await alice.order("tea", [13, 14])
        await alice.order("milk", [15])
        await cluster.client.actor(Customer, "bob").order("tea", [16])
        await cluster.advance(60_000)
        assert set(Stock.runs) == {13, 15, 16}
        (problem,) = list_problems(cluster)
        assert re.search(f"from Customer/alice to Stock/tea.take, pending since 20.*Z, .* {error}$", problem)
        await cluster.advance(120_000)
        assert list_problems(cluster) == [problem], "a label that changes would never fire the alert"
        if remedy == "fix":
            Stock.fault = ""
        else:
            row, _ = await list_pending(cluster)
            await cluster.store.delete_reminder(row.key, row.name, fence=0)
        await cluster.advance(71_000)
        assert await tea.read() == ([16, 13, 14] if remedy == "fix" else [16, 14])
        assert list_problems(cluster) == []


@slow
@pytest.mark.parametrize("shares_host", [False, True])
async def test_a_message_that_crashes_its_host_backs_off(shares_host: bool) -> None:
    Stock.fault = "crashes"
    async with ActorTestCluster([Customer, Stock] if shares_host else [Customer]) as cluster:
        if not shares_host:
            await add_receivers(cluster)
        with suppress(CallError):
            await cluster.client.actor(Customer, "alice").order("tea", [13, 14])
        for crashes in (1, 2, 3):
            await cluster.advance(25_000)  # meanwhile, attempts find no host
            assert len(Stock.runs) == crashes
            name = cluster._next_name()
            cluster._start_process(name).start(cluster._start_host(name, None))
            await cluster.advance(40_000)
        assert Stock.runs == [13] * 3
        assert "keeps losing its host" in list_problems(cluster)[0]
        row, _ = await list_pending(cluster)
        await cluster.store.delete_reminder(row.key, row.name, fence=0)
        await cluster.advance(60_000)
        assert Stock.runs[3:] == [14]


@slow
@pytest.mark.parametrize(("hosts", "crashes_max"), [(1, 8), (3, 16)])
async def test_a_receiver_that_crashes_its_host_delays_its_whole_line(hosts: int, crashes_max: int) -> None:
    Stock.fault = "crashes"
    async with ActorTestCluster([Customer], hosts=hosts) as cluster:
        await add_receivers(cluster)
        for number in range(30):
            await cluster.client.actor(Customer, str(number)).order("tea", [13])
            await advance_with_restarts(cluster, 5, hosts)
        await advance_with_restarts(cluster, 450, hosts)
        assert 3 <= len(Stock.runs) <= crashes_max
        Stock.fault = ""
        await advance_with_restarts(cluster, 320, hosts)  # a minute to notice the receiver's last move, and the delay
        assert await cluster.client.actor(Stock, "tea").read() == [13] * 30


@slow
async def test_a_lines_delay_survives_the_crashes_of_its_own_host() -> None:
    """The scan finds the pairs with crashes last. The others must wait too, and then continue their count."""
    Stock.fault = "crashes"
    store = MemoryStore()
    async with ActorTestCluster([Customer], store=store) as cluster:
        for number in range(30):
            await cluster.client.actor(Customer, str(number)).order("tea", [13])
        await cluster.stop("host-1")
        for row in (await list_pending(cluster))[-2:]:
            await store.update_message(evolve(row, unfinished=3))
        cluster._actors = [Customer, Stock]
        await advance_with_restarts(cluster, 115, sender_hosts=0)
        assert Stock.runs == []
        await cluster.advance(400_000)
        assert {row.unfinished for row in await list_pending(cluster)} == {0, 3, 4}


@slow
async def test_a_lines_delay_ends_when_its_receiver_answers() -> None:
    Stock.fault = "crashes"
    async with ActorTestCluster([Customer]) as cluster:
        await add_receivers(cluster)
        for name in ("alice", "bob"):
            await cluster.client.actor(Customer, name).order("tea", [13])
        await advance_with_restarts(cluster, 100)
        Stock.fault = "raises"
        await advance_with_restarts(cluster, 320)
        await cluster.client.actor(Customer, "carol").order("tea", [1])
        await cluster.advance(100)
        assert 1 in Stock.runs


@slow
async def test_one_message_that_crashes_its_host_does_not_delay_the_line() -> None:
    Stock.fault = "crashes"
    async with ActorTestCluster([Customer]) as cluster:
        await add_receivers(cluster)
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        await advance_with_restarts(cluster, 100)
        await cluster.client.actor(Customer, "bob").order("tea", [1])
        await cluster.advance(100)
        assert Stock.runs == [13, 13, 13, 1]


@slow
@pytest.mark.parametrize("hosts", [1, 3])
async def test_a_backlog_drains_at_the_receivers_capacity_and_leaves_room_for_calls(hosts: int) -> None:
    async with ActorTestCluster([Customer], hosts=hosts) as cluster:
        await add_receivers(cluster)
        for number in range(12):
            await cluster.client.actor(Customer, str(number)).assign(["tea"], number, 6000)
        began_ms = cluster.clock.now_ms()
        await cluster.advance(100)
        assert 2 <= sum(row.attempts for row in await list_pending(cluster)) <= 2 * hosts
        while len(await cluster.client.actor(Stock, "tea").read()) < 12:
            await cluster.advance(500)
            assert cluster.clock.now_ms() - began_ms < 13 * 6000
        assert sorted(Stock.runs) == list(range(12))


@slow
async def test_a_standing_queue_of_calls_does_not_starve_messages() -> None:
    async def call() -> None:
        while 1 not in Stock.runs:
            await cluster.client.actor(Stock, "tea").work(0, 500)

    async with ActorTestCluster([Customer, Stock]) as cluster:
        callers = asyncio.gather(*(call() for _ in range(5)))
        await cluster.advance(1000)
        await cluster.client.actor(Customer, "alice").order("tea", [1])
        await asyncio.wait_for(callers, 10)


@slow
@pytest.mark.parametrize("article", ["another", "49"])
async def test_senders_take_turns(article: str) -> None:
    limits = RuntimeLimits(reminders=ReminderSettings(deliveries_max=2))
    async with ActorTestCluster([Customer, Stock], limits=limits) as cluster:
        for name in ("alice", "bob"):
            await cluster.client.actor(Customer, name).assign([str(number) for number in range(50)], 0, 500)
        await cluster.client.actor(Customer, "carol").order(article, [1])
        await cluster.advance(2000)
        assert 1 in Stock.runs


@slow
@pytest.mark.parametrize(
    ("fault", "receivers", "article"),
    [("raises", 30, "tea"), ("raises", 1, "0"), ("hangs", 1, "tea"), ("hangs", 2, "tea"), ("hangs", 3, "tea")],
)
async def test_failing_pairs_leave_room_for_the_others(fault: str, receivers: int, article: str) -> None:
    Stock.fault = fault
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=20))
    async with ActorTestCluster([Customer, Stock], limits=limits) as cluster:
        for number in range(30):
            await cluster.client.actor(Customer, str(number)).order(str(number % receivers), [13])
        await cluster.advance(1000)
        await cluster.client.actor(Customer, "alice").order(article, [1])
        await cluster.advance(100)
        assert 1 in Stock.runs
        Stock.fault = ""
        await cluster.advance(300_000)
        assert await list_pending(cluster) == ()


@slow
async def test_failed_pairs_leave_room_for_a_whole_line() -> None:
    Stock.fault = "raises"
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=20))
    async with ActorTestCluster([Customer, Stock], limits=limits) as cluster:
        for number in range(30):
            await cluster.client.actor(Customer, str(number)).order(str(number), [13])
            await cluster.advance(10)
        for number in range(10):
            await cluster.client.actor(Customer, str(number)).assign(["tea"], 1, 100)
        await cluster.advance(2000)
        assert Stock.runs.count(1) == 10


@slow
async def test_a_long_line_does_not_hold_up_other_receivers() -> None:
    limits = RuntimeLimits(reminders=ReminderSettings(deliveries_max=3))
    async with ActorTestCluster([Customer, Stock], limits=limits) as cluster:
        for number in range(20):
            await cluster.client.actor(Customer, str(number)).assign(["tea"], 0, 500)
        await cluster.client.actor(Customer, "alice").order("milk", [1])
        await cluster.advance(100)
        assert 1 in Stock.runs


@slow
async def test_a_new_message_does_not_wait_for_all_retries_in_its_line() -> None:
    Stock.fault = "hangs"
    async with ActorTestCluster([Customer, Stock]) as cluster:
        for number in range(20):
            await cluster.client.actor(Customer, str(number)).order("tea", [13])
        await cluster.advance(500_000)  # until each has failed once
        await cluster.client.actor(Customer, "alice").order("tea", [1])
        await cluster.advance(60_000)
        assert 1 in Stock.runs


@slow
async def test_a_pair_that_loses_hosts_stays_in_memory() -> None:
    """Each scan that loaded it again would restart its delay, which is longer than the time between scans."""
    Stock.fault = "crashes"
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=1))
    async with ActorTestCluster([Customer], limits=limits) as cluster:
        await add_receivers(cluster)
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        await advance_with_restarts(cluster, 200)
        assert Stock.runs == [13] * 3
        Stock.fault = ""
        await cluster.advance(300_000)
        assert await list_pending(cluster) == ()


@slow
async def test_scans_do_not_always_load_the_same_failing_pairs() -> None:
    Stock.fault = "raises"
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=4))
    *others, last = sorted("abcdefgh", key=lambda name: ActorKey("default", "Customer", name).position)
    async with ActorTestCluster([Customer], limits=limits) as cluster:
        for name in others:
            await cluster.client.actor(Customer, name).order(name, [13])
        await cluster.client.actor(Customer, last).order("tea", [1])
        await add_receivers(cluster)
        await cluster.advance(1_200_000)
        assert 1 in Stock.runs


@slow
async def test_a_senders_host_that_stops_cuts_off_no_method() -> None:
    async with ActorTestCluster([Customer], hosts=2) as cluster:
        await add_receivers(cluster)
        await cluster.client.actor(Customer, "alice").assign(["tea", "tea"], 1, 5000)
        await cluster.advance(100)
        await cluster.stop(cluster.owner(Customer, "alice"))
        await cluster.advance(20_000)
        assert Stock.runs == await cluster.client.actor(Stock, "tea").read() == [1, 1]


@slow
@pytest.mark.parametrize(
    ("pairs", "widths"), [(["aa"], [40, 30]), (["ab", "ba"], [1000, 1]), (["ab"], [1, 1100])], ids=str
)
async def test_the_limit_does_not_apply_to_a_messages_own_turn(pairs: list[str], widths: list[int]) -> None:
    async with ActorTestCluster([Customer]) as cluster:
        await asyncio.gather(*(cluster.client.actor(Customer, pair[0]).bounce(pair[1], widths) for pair in pairs))
        await cluster.advance(5000)
        turns = sum([await cluster.client.actor(Customer, name).order("tea", []) for name in "ab"])
        assert turns == len(pairs) * (1 + widths[0] + widths[0] * widths[1])


@slow
async def test_a_backlog_is_reported_and_its_ages_are_measured() -> None:
    """The pairs wait for their turn for minutes, during which they do not read their rows."""
    async with ActorTestCluster([Customer, Stock]) as cluster:
        for name in "abcdefgh":
            await cluster.client.actor(Customer, name).assign(["tea"] * 20, 0, 6000)
        await cluster.advance(590_000)
        await cluster.client.actor(Customer, "recent").assign(["tea"] * 20, 0, 6000)
        assert list_problems(cluster) == []
        await cluster.advance(45_000)
        expected = [f"messages from Customer/{name} to Stock/tea are falling behind" for name in "abcdefgh"]
        for _ in range(30):
            assert list_problems(cluster) == expected, "a label that changes would never fire the alert"
            await cluster.advance(5000)
        await cluster.advance(400_000)
        assert list_problems(cluster) == []
        registry = CollectorRegistry()
        registry.register(cluster.hosts["host-1"].metrics)
        name = "callboard_host_message_age_seconds_bucket"
        counts = [registry.get_sample_value(name, {"actor_type": "Customer", "le": le}) for le in ("10.0", "+Inf")]
        assert counts == [1, 180]


async def test_a_backlog_keeps_its_order() -> None:
    """Both numbers in the rows' names gain a hexadecimal digit."""
    async with ActorTestCluster([Customer]) as cluster:
        alice = cluster.client.actor(Customer, "alice")
        for number in range(18):
            await alice.order("tea", [number])
        await alice.order("tea", list(range(18, 36)))
        await add_receivers(cluster)
        await cluster.until(lambda: len(Stock.runs) == 36)
        assert Stock.runs == list(range(36))


async def test_a_message_works_only_on_its_own_receiver() -> None:
    async with ActorTestCluster([Customer, Stock]) as cluster:
        Stock.fault = "raises"
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        await cluster.advance(100)
        Stock.fault = ""
        (row,) = await list_pending(cluster)
        arguments = mark_as_message(decode_row(row).arguments, MessageId(row.key, row.name, row.token))
        await cluster.client.call("Stock", "milk", "take", arguments)
        assert (Stock.runs, await list_pending(cluster)) == ([13], (row,))


@slow
async def test_deploys_of_the_sender_do_not_count_as_crashes() -> None:
    async with ActorTestCluster([Customer]) as cluster:
        await cluster.client.actor(Customer, "alice").order("tea", [1])
        for _ in range(5):
            await cluster.advance(3000)
            await cluster.stop(cluster.owner(Customer, "alice"))
            assert [row.unfinished for row in await list_pending(cluster)] == [0]
            await cluster.add_host()


@slow
async def test_a_move_of_the_sender_neither_delays_nor_reruns_a_message() -> None:
    Stock.fault = "is slow"
    async with ActorTestCluster([Customer], hosts=2) as cluster:
        await add_receivers(cluster)
        alice = cluster.client.actor(Customer, "alice")
        await alice.order("tea", [13])
        ordering = asyncio.create_task(alice.order("tea", [14], after_s=6))
        await cluster.advance(100)
        await cluster.move(Customer, "alice")
        await ordering
        await cluster.advance(3000)
        assert Stock.runs == [13, 14]


async def test_a_repeated_message_does_not_bring_back_a_deleted_receiver() -> None:
    Stock.fault = "deletes"
    async with ActorTestCluster([Customer]) as cluster:
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        (row,) = await list_pending(cluster)
        await add_receivers(cluster)
        await cluster.until(lambda: Stock.runs == [13])
        arguments = mark_as_message(decode_row(row).arguments, MessageId(row.key, row.name, row.token))
        await cluster.client.call("Stock", "tea", "take", arguments)
        assert Stock.runs == [13]
        assert await cluster.store.list_actors(ActorQuery("default", "Stock")) == ()


async def test_a_message_that_is_dropped_during_its_method_has_no_effect() -> None:
    Stock.fault = "is slow"
    async with ActorTestCluster([Customer, Stock]) as cluster:
        await cluster.client.actor(Customer, "alice").order("tea", [13, 14])
        await cluster.until(lambda: Stock.runs == [13])
        row, _ = await list_pending(cluster)
        await cluster.store.delete_reminder(row.key, row.name, fence=0)
        await cluster.advance(5000)
        assert await cluster.client.actor(Stock, "tea").read() == [14]


async def test_a_late_commit_cannot_strand_a_message() -> None:
    link: Any = FaultyLink(MemoryStore())
    async with ActorTestCluster([Customer, Stock], store=link) as cluster:
        link.faults = ["delayed"]
        with pytest.raises(SaveFailedError):
            await cluster.client.actor(Customer, "alice").order("tea", [1])
        await cluster.advance(3000)
        with pytest.raises(StoreError, match="has version"):
            await link.store.commit(link.delayed[0])


@slow
async def test_a_pair_stays_in_memory_while_its_commit_may_still_arrive() -> None:
    link: Any = FaultyLink(MemoryStore())
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=1))
    async with ActorTestCluster([Customer, Stock], store=link, limits=limits) as cluster:
        link.choose_fault = lambda _: "delayed"  # also the commits that would supersede the first
        with pytest.raises(SaveFailedError):
            await cluster.client.actor(Customer, "alice").order("tea", [1])
        await cluster.advance(1_000_000)  # by now, periodic scans are many minutes apart
        await link.store.commit(link.delayed[0])
        link.choose_fault = lambda _: "none"
        await cluster.advance(61_000)
        assert Stock.runs == [1]


async def test_subscriptions_and_background_tasks_cannot_send() -> None:
    tasks = []

    async def send_later(context: Any) -> None:
        await asyncio.sleep(1)
        with pytest.raises(RuntimeError, match="only in a turn"):
            await context.send(Stock, "tea").take(1)

    async def start(context: Any) -> None:
        tasks.append(context.start_task(send_later(context)))

    Customer.script = start
    async with ActorTestCluster([Customer]) as cluster:
        alice = cluster.client.actor(Customer, "alice")
        with pytest.raises(ActorFailedError, match="in an interleaving stream"):
            await anext(alice.subscribe())
        await alice.run()
        await tasks[0]


@slow
async def test_a_message_does_not_keep_crashing_beside_another() -> None:
    Stock.fault = "crashes"
    Customer.script = lambda context: context.send(Tally, "all").add_slowly()
    async with ActorTestCluster([Customer]) as cluster:
        cluster._actors = [Stock, Tally]
        await cluster.add_host()
        await cluster.client.actor(Customer, "bob").run()
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        await advance_with_restarts(cluster, 100)
        assert [row.key.actor_id for row in await list_pending(cluster)] == ["alice"]


@slow
async def test_a_late_reply_is_not_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    Stock.fault = "hangs"
    fail = PendingCall.fail
    monkeypatch.setattr(PendingCall, "fail", lambda *call: asyncio.get_running_loop().call_later(1, fail, *call))
    async with ActorTestCluster([Customer]) as cluster:
        await add_receivers(cluster)
        await cluster.client.actor(Customer, "alice").order("tea", [13])
        await cluster.advance(10_500)
        (row,) = await list_pending(cluster)
        assert "timed out waiting for a reply" in decode_row(row).error
        assert row.unfinished == 0


@slow
async def test_a_full_reminder_queue_does_not_hide_messages() -> None:
    class Reminded(Customer):
        async def on_reminder(self, name: str, payload: bytes) -> None: ...

    Customer.script = lambda context: context.remind("tick", due_ms=30_000)
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=1, page=1))
    async with ActorTestCluster([Reminded], limits=limits) as cluster:
        *others, last = sorted("abc", key=lambda name: ActorKey("default", "Reminded", name).position)
        for name in others:
            await cluster.client.actor(Reminded, name).run()
        await cluster.client.actor(Reminded, last).order("tea", [1])
        await cluster.stop("host-1")
        cluster._actors = [Reminded, Stock]
        await cluster.add_host()
        await cluster.advance(1000)
        assert Stock.runs == [1]


async def test_a_corrupt_message_is_reported() -> None:
    store = MemoryStore()
    async with ActorTestCluster([Customer], store=store) as cluster:
        await cluster.client.actor(Customer, "alice").order("tea", [1])
        await cluster.advance(10_500)
        (row,) = await list_pending(cluster)
        await store.update_message(evolve(row, payload=b"corrupt"))
        await cluster.advance(5000)
        assert list_problems(cluster) == ["messages from default/Customer/alice keep failing with StoreError"]


async def test_messages_are_hidden_from_reminders_and_outlive_their_sender() -> None:
    async with ActorTestCluster([Customer]) as cluster:
        alice = cluster.client.actor(Customer, "alice")
        await alice.order("tea", [1])
        assert await cluster.store.list_reminders(ReminderQuery("default", "Customer")) == ()
        Customer.script = lambda context: context.reminders()
        assert await alice.run() == "()"
        Customer.script = lambda context: context.delete()
        await alice.run()
        assert await alice.order("tea", [2]) == 1
        await add_receivers(cluster)
        await cluster.until(lambda: Stock.runs == [1, 2])


async def test_a_receiver_that_batches_turns_applies_each_message_once() -> None:
    Customer.script = lambda context: context.send(Tally, "all").add()
    async with ActorTestCluster([Customer, Tally]) as cluster:
        await asyncio.gather(*(cluster.client.actor(Customer, str(number)).run() for number in range(20)))
        await cluster.advance(100)
        assert (await cluster.client.actor(Tally, "all").read(), await list_pending(cluster)) == (20, ())


@slow
async def test_hanging_receivers_do_not_hold_up_the_others() -> None:
    Stock.fault = "hangs"
    Customer.script = lambda context: context.send(Tally, "all").add()
    limits = RuntimeLimits(reminders=ReminderSettings(deliveries_max=2))
    async with ActorTestCluster([Customer, Stock, Tally], limits=limits) as cluster:
        alice = cluster.client.actor(Customer, "alice")
        for number in range(50):
            await alice.order(str(number), [13])
        await alice.run()
        await cluster.advance(100)
        assert (len(Stock.runs), await cluster.client.actor(Tally, "all").read()) == (2, 1)
        await cluster.advance(30_000)
        await alice.order("tea", [1])
        await cluster.advance(100)
        assert 1 in Stock.runs


@slow
async def test_pairs_beyond_the_hosts_limit_wait_in_the_store() -> None:
    Customer.script = lambda context: context.send(Tally, "all").add()
    limits = RuntimeLimits(reminders=ReminderSettings(loaded_max=4))
    async with ActorTestCluster([Customer, Tally], limits=limits) as cluster:
        for number in range(20):
            await cluster.client.actor(Customer, "alice").order(str(number), [number])
        assert sum(row.attempts for row in await list_pending(cluster)) == 4
        await cluster.client.actor(Customer, "bob").run()
        await cluster.advance(100)
        assert await cluster.client.actor(Tally, "all").read() == 1
        await add_receivers(cluster)
        await cluster.advance(4 * 61_000)
        assert sorted(Stock.runs) == list(range(20))


@pytest.mark.parametrize("has_reminders", [False, True])
@pytest.mark.slow
async def test_messages_outlive_the_declaration(monkeypatch: pytest.MonkeyPatch, has_reminders: bool) -> None:
    store = MemoryStore()
    async with ActorTestCluster([Customer], store=store) as cluster:
        await cluster.client.actor(Customer, "alice").order("tea", [1, 2])

    class Retired(Actor):
        type_name = "Customer"
        orders = persistent(int)

    if has_reminders:
        monkeypatch.setattr(Retired, "on_reminder", lambda *_: asyncio.sleep(0))
    async with ActorTestCluster([Retired, Stock], hosts=2, store=store) as cluster:
        await cluster.advance(2 * ReminderSettings().scan_ms)
        assert (Stock.runs, await list_pending(cluster)) == ([1, 2], ())


async def test_without_the_declaration_a_type_cannot_send_and_is_queried_once(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore()
    monkeypatch.setattr(Customer, "sends_messages", False)
    monkeypatch.setattr(store, "list_reminders", queries := AsyncMock(wraps=store.list_reminders))
    async with ActorTestCluster([Customer], store=store) as cluster:
        with pytest.raises(ActorFailedError, match="sends_messages = True"):
            await cluster.client.actor(Customer, "alice").order("tea", [2])
        assert queries.call_count == 0
        await cluster.advance(10 * ReminderSettings().scan_ms)
    assert queries.call_count == 1


async def send_after_delete(context: Any) -> None:
    await context.delete()
    await context.send(Stock, "tea").take(1)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (lambda context: context.send(Stock, "tea").read(), "Stock.read cannot .* returns a value"),
        (lambda context: context.send(Stock, "tea").poke(), "Stock.poke cannot .* interleaves"),
        (lambda context: context.send(Stock, "tea").watch(), "Stock.watch cannot .* streams"),
        (lambda context: context.send(Stock, "tea").typo(), "no @method 'typo'"),
        (lambda context: context.send(Stock, "tea").take("one"), "argument number of Stock.take"),
        (lambda context: context.send(Stock, "tea").take(1, bytes(65_536)), "limit for a message is 65536"),
        (lambda context: context.send(Stock, "").take(1), "actor id '' is empty"),
        (send_after_delete, "has deleted its state"),
    ],
)
async def test_what_cannot_be_delivered_is_rejected(script: Callable[[Any], Any], error: str) -> None:
    Customer.script = script
    async with ActorTestCluster([Customer]) as cluster:
        with pytest.raises(ActorFailedError, match=error):
            await cluster.client.actor(Customer, "alice").run()
        assert await list_pending(cluster) == ()


def test_a_sender_needs_fencing_and_a_store_with_support() -> None:
    with pytest.raises(ValueError, match="sends_messages needs 'exclusive', not 'eventual'"):
        Host(actors=[Customer], policy=Policy.EVENTUAL, store=MemoryStore())
    older: Any = SimpleNamespace(**{name: print for name in vars(StateStore) if not name.startswith("_")})
    with pytest.raises(ValueError, match="sends_messages needs a store with load_message"):
        Host(actors=[Customer], store=older)
