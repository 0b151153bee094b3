"""Tests host metrics, call spans and warnings."""

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import aiohttp
import pytest
from attrs import evolve
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

from callboard.host import (
    Actor,
    ActorFailedError,
    CallError,
    Host,
    HostSettings,
    MemoryStore,
    OwnedKey,
    PostgresStore,
    ReminderQuery,
    method,
    owned,
)
from callboard.host.common.errors import GrantLostError, StaleFenceError, StoreUnavailableError, VersionConflictError
from callboard.host.common.logs import TurnWarnings
from callboard.host.common.stats import Histogram
from callboard.host.monitoring.health import RECENT_MS, SAMPLE_MS
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import advance, compute
from harness.cluster.processes import HOST, PortLease
from tests.support.cart import Cart
from tests.support.replicas import memory_settings, run_replica
from tests.support.single_host import SingleHost


class Stock(Actor):
    @method
    async def take(self, fail: bool = False) -> int:
        if fail:
            raise LookupError("sold out")
        return 1


class Order(Actor):
    @method
    async def place(self, fail: bool = False) -> int:
        return await self.context.actor(Stock, "tea").take(fail)

    @method
    async def work(self, duration_ms: int) -> None:
        await asyncio.sleep(duration_ms / 1000)

    @method
    async def resist(self) -> None:
        """Run for 100 s, ignoring cancellation."""
        ends = asyncio.get_running_loop().time() + 100
        while (left := ends - asyncio.get_running_loop().time()) > 0:
            try:
                await asyncio.sleep(left)
            except asyncio.CancelledError:
                continue

    @method
    async def later(self) -> None:
        self.context.start_timer("stock", self.place, due_ms=1000)


@pytest.mark.slow
async def test_a_host_serves_prometheus_metrics() -> None:
    ports = PortLease(3)
    cluster, listen, metrics = (f"{HOST}:{port}" for port in ports.ports)
    settings, store = HostSettings(metrics=metrics), MemoryStore()
    host = Host(listen=listen, cluster=cluster, actors=[Order, Stock], store=store, settings=settings)
    registry = CollectorRegistry()
    registry.register(host.metrics)
    assert registry.get_sample_value("callboard_host_connected") == 0
    async with run_replica(evolve(memory_settings(), port=ports.ports[0])), host, aiohttp.ClientSession() as browser:
        assert await host.client.actor(Order, "a").place() == 1
        with pytest.raises(ActorFailedError):
            await host.client.actor(Order, "a").place(fail=True)
        async with browser.get(f"http://{metrics}/metrics") as reply:
            text = await reply.text()
        assert 'callboard_host_turn_seconds_count{actor_type="Order",method="place"} 2.0' in text
        assert 'callboard_host_failed_turns_total{actor_type="Stock",method="take"} 1.0' in text
        assert 'callboard_host_active_actors{actor_type="Order"} 1.0' in text
        assert "callboard_host_connected 1.0" in text
        lease_s = registry.get_sample_value("callboard_host_lease_remaining_seconds")
        assert lease_s is not None
        assert lease_s > 0
    with pytest.raises(aiohttp.ClientConnectionError):
        async with aiohttp.ClientSession() as browser, browser.get(f"http://{metrics}/metrics"):
            pass
    ports.release()


async def test_waiting_calls_are_counted() -> None:
    async with ActorTestCluster(actors=[Order, Stock]) as cluster:
        order = cluster.client.actor(Order, "a")
        works = [asyncio.ensure_future(order.work(100)) for _ in range(3)]  # take 300 ms
        await cluster.advance(50)
        (host,) = cluster.hosts.values()
        stats = host._runtime.stats.types["Order"]
        assert (stats.waiting, stats.active) == (2, 1)
        await cluster.advance(300)
        assert all(work.done() for work in works)
        assert (stats.waiting, sum(stats.waits.counts)) == (0, 2)
        assert stats.waits.total_s == pytest.approx(0.3)
        assert stats.methods["work"].runs.total_s == pytest.approx(0.3)


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    provider.shutdown()


@pytest.mark.usefixtures("spans")
async def test_tracing_baggage_is_propagated_through_calls() -> None:
    seen: list[object] = []

    class Relay(Actor):
        @method
        async def forward(self, hops: int = 0) -> None:
            seen.append(baggage.get_baggage("request"))
            if hops:
                self.context.start_timer("later", self.forward, due_ms=1000)
                await self.context.actor(Relay, "inner").forward(hops - 1)
                task = self.context.start_task(self.forward())
                await self.context.save_state()
                await task

    async with ActorTestCluster(actors=[Relay]) as cluster:
        for request in ("first", "second"):
            token = context.attach(baggage.set_baggage("request", request))
            await cluster.client.actor(Relay, "a").forward(1)
            context.detach(token)
        await cluster.client.actor(Relay, "a").forward()
        await cluster.advance(2000)
    assert seen == ["first", "first", None, "second", "second", None, None, None]


@pytest.mark.slow
async def test_a_chain_of_calls_is_one_trace(spans: InMemorySpanExporter) -> None:
    async with ActorTestCluster(actors=[Order, Stock], hosts=4) as cluster:
        order = cluster.client.actor(Order, "a")
        await order.place()
        found = {(span.name, span.kind.name): span for span in spans.get_finished_spans()}
        chain = [(name, kind) for name in ("Order/place", "Stock/take") for kind in ("CLIENT", "SERVER")]
        assert found.keys() == set(chain)
        parents = [None, *(found[name].context.span_id for name in chain[:-1])]
        assert [span.parent and span.parent.span_id for span in map(found.__getitem__, chain)] == parents
        spans.clear()
        with pytest.raises(CallError):
            await order.place(fail=True)
        errors = [(span.attributes or {})["error.type"] for span in spans.get_finished_spans()]
        assert errors == ["LookupError", "LookupError", "ActorFailedError", "ActorFailedError"], "wrong error types"
        spans.clear()
        await order.later()
        await cluster.advance(2000)
        named = {span.name: span for span in spans.get_finished_spans() if span.kind.name == "SERVER"}
        assert named["Order/timer"].parent is None, "the timer joined the trace of the turn that started it"


async def test_a_message_links_to_its_sender_and_carries_no_baggage(spans: InMemorySpanExporter) -> None:
    seen: list[object] = []

    class Relay(Actor):
        sends_messages = True

        @method
        async def send(self) -> None:
            await self.context.send(Relay, "b").receive()

        @method
        async def receive(self) -> None:
            seen.append(baggage.get_baggage("request"))
            if len(seen) == 1:
                raise ConnectionError

    async with ActorTestCluster(actors=[Relay], hosts=2) as cluster:
        if cluster.owner(Relay, "a") == cluster.owner(Relay, "b"):
            await cluster.move(Relay, "b")
        for _ in range(2):
            token = context.attach(baggage.set_baggage("request", "secret"))
            await cluster.client.actor(Relay, "a").send()
            context.detach(token)
        rows = await cluster.store.list_reminders(ReminderQuery("default", "Relay", with_messages=True))
        assert [b"secret" in row.payload for row in rows] == [False, False]
        await cluster.advance(2000)
    first, second = (span.context.span_id for span in spans.get_finished_spans() if span.kind.name == "SERVER")
    received = [span for span in spans.get_finished_spans() if span.kind.name == "CONSUMER"]
    assert [[link.context.span_id for link in span.links] for span in received] == [[first], [first], [second]]
    assert {(span.name, span.parent) for span in received} == {("process Relay/receive", None)}
    assert seen == [None] * 3


@pytest.mark.slow
async def test_turn_that_ignores_deadline_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Order, Stock]) as cluster:
        with pytest.raises(CallError):
            await cluster.client.actor(Order, "a", timeout_ms=1000).resist()
        await cluster.advance(20_000)
        (line,) = [record.getMessage() for record in caplog.records if "long after its deadline" in record.message]
        assert "turn='default/Order/a.resist'" in line
        await cluster.advance(100_000)


@pytest.mark.slow
async def test_stall_warning_distinguishes_busy_from_frozen(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster(actors=[Order, Stock]) as cluster:
        process = cluster.processes["host-1"]
        await cluster.advance(3_000)
        process.call(compute, 4_000)
        await cluster.advance(10_000)
        process.freeze()
        await cluster.advance(4_000)
        process.thaw()
        await cluster.advance(1_000)
    computed, frozen = [record.getMessage() for record in caplog.records if "the event loop stalled" in record.message]
    assert "cpu_seconds=0.0" not in computed
    assert "CPU-bound code outside of turns" in computed
    assert "cpu_seconds=0.0 times_in_10_minutes=2 cause='the process was frozen" in frozen


def test_histogram_tracks_sum_and_count() -> None:
    durations = Histogram()
    for seconds in (0.25, 2):
        durations.add(seconds)
    assert (durations.total_s, durations.list_buckets()[-1]) == (2.25, ("+Inf", 2))


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_health_report_covers_about_a_minute_of_turns() -> None:
    host, renewal_ms = SingleHost(Cart), 2000
    host.give()
    for _ in range(3 * RECENT_MS // renewal_ms):
        await advance(renewal_ms)
        await host.actor(Cart).add(1)
        host._report_load()
    assert RECENT_MS - 2 * SAMPLE_MS <= host._health.report().turns * renewal_ms <= RECENT_MS


async def test_a_turn_that_holds_the_event_loop_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    class Busy(Actor):
        @method
        async def crunch(self, duration_ms: int) -> str:
            await asyncio.sleep(0)
            compute(duration_ms)
            await asyncio.sleep(0)
            return "done"

    async with ActorTestCluster(actors=[Busy]) as cluster:
        assert await cluster.client.actor(Busy, "a").crunch(499) == "done"
        assert caplog.records == []
        assert await cluster.client.actor(Busy, "b").crunch(500) == "done"
        text = "a turn held the event loop and blocked its host; move blocking work to asyncio.to_thread"
        assert [record.getMessage() for record in caplog.records] == [f"{text}: turn='default/Busy/b.crunch' ms=500"]


def find_log_entries(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [caplog.handler.format(record) for record in caplog.records if text in record.getMessage()]


@pytest.mark.slow
async def test_actor_exception_is_logged_once_with_traceback(caplog: pytest.LogCaptureFixture) -> None:
    class Fails(Actor):
        @method
        async def fail(self) -> None:
            raise KeyError("no such thing")

        @method
        async def fail_later(self) -> None:
            self.context.start_timer("t", self.fail, due_ms=10)

        @method
        async def forget_the_function(self) -> None:
            self.context.start_timer("t", "fail", due_ms=10)  # type: ignore[arg-type]

    async with ActorTestCluster(actors=[Fails]) as cluster:
        calls: list[Callable[[], Any]] = [cluster.client.actor(Fails, f"a{n}").fail for n in range(70)]
        for call in calls:
            with pytest.raises(ActorFailedError, match="KeyError: 'no such thing'"):
                await call()
        entries = find_log_entries(caplog, "an actor raised")
        assert len(entries) == 60
        assert "default/Fails/a0.fail" in entries[0]
        assert 'raise KeyError("no such thing")\n' in entries[0], "the log entry has no readable traceback"
        await cluster.advance(60_000)
        assert len(find_log_entries(caplog, "left_out=10")) == 1
        with pytest.raises(ActorFailedError, match="TypeError: timer 't' of default/Fails/a: 'fail' is not callable"):
            await cluster.client.actor(Fails, "a").forget_the_function()
        caplog.clear()
        await cluster.client.actor(Fails, "a").fail_later()
        await cluster.advance(10)
        (entry,) = caplog.records
        assert "default/Fails/a.timer 't'" in entry.getMessage()


class Faulty(Actor):
    """Raises in the place that its id names."""

    async def fail_in(self, place: str) -> None:
        if self.context.actor_id == place:
            raise KeyError(place)

    @method
    async def start(self) -> None:
        await self.fail_in("method")
        self.context.start_timer("t", partial(self.fail_in, "timer"), due_ms=10)
        self.context.start_task(self.fail_in("task"))
        await self.context.remind("r", due_ms=10)
        try:
            await asyncio.sleep(60 if self.context.actor_id == "abandoned call" else 0)
        finally:
            await self.fail_in("abandoned call")

    async def on_activate(self) -> None:
        await self.fail_in("on_activate")

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.fail_in("reminder")

    async def on_deactivate(self, reason: object) -> None:
        await self.fail_in("on_deactivate")


def list_logged_exceptions(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    return [(each.levelname, repr(each.exc_info[1])) for each in caplog.records if each.exc_info]


@pytest.mark.parametrize(
    "place", ["method", "on_activate", "timer", "reminder", "task", "on_deactivate", "abandoned call"]
)
async def test_exception_is_an_error_unless_a_caller_gets_it(place: str, caplog: pytest.LogCaptureFixture) -> None:
    level = "ERROR"
    async with ActorTestCluster(actors=[Faulty], hosts=1) as cluster:
        try:
            await cluster.client.actor(Faulty, place, timeout_ms=1000).start()
        except CallError as error:
            level = "WARNING" if isinstance(error, ActorFailedError) else level
        await cluster.advance(2000)
        await cluster.stop(cluster.owner(Faulty, place))
    assert set(list_logged_exceptions(caplog)) == {(level, repr(KeyError(place)))}


@pytest.mark.parametrize("hook", ["__init__", "on_activate"])
async def test_failed_activation_for_a_reminder_is_an_error(
    hook: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Sleeper(Faulty):
        @method
        async def start(self) -> None:
            await self.context.remind("r", due_ms=5000)
            self.context.deactivate()

    async with ActorTestCluster(actors=[Sleeper], hosts=1) as cluster:
        await cluster.client.actor(Sleeper, "a").start()
        monkeypatch.setattr(Sleeper, hook, lambda _: dict[str, None]()[hook])
        await cluster.advance(10_000)
    assert set(list_logged_exceptions(caplog)) == {("ERROR", repr(KeyError(hook)))}


@pytest.mark.slow
async def test_exceptions_of_owned_function_and_key_query_are_errors(caplog: pytest.LogCaptureFixture) -> None:
    results = {"query": ["one"]}

    @owned("Worker", keys=lambda: results.pop("query"))
    async def work(key: OwnedKey) -> None:
        raise KeyError("function")

    async with ActorTestCluster(actors=[work], hosts=1) as cluster:
        await cluster.advance(60_000)
    assert set(list_logged_exceptions(caplog)) == {("ERROR", "KeyError('function')"), ("ERROR", "KeyError('query')")}


async def test_errors_have_their_own_rate_limit(caplog: pytest.LogCaptureFixture) -> None:
    warnings = TurnWarnings()
    for reaches_caller in [True] * 70 + [False] * 65:
        warnings.log_failure("turn", KeyError(), reaches_caller=reaches_caller)
    warnings.flush()
    assert [level for level, _ in list_logged_exceptions(caplog)] == ["WARNING"] * 60 + ["ERROR"] * 60
    assert caplog.messages[-1] == "suppressed further errors about turns in the last minute: left_out=5"


@pytest.mark.parametrize(
    "kind", [asyncio.CancelledError, GrantLostError, StaleFenceError, StoreUnavailableError, VersionConflictError]
)
async def test_failure_that_is_not_a_bug_stays_a_warning(
    kind: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    warnings = TurnWarnings()
    warnings.log_failure("turn", kind("cause"), reaches_caller=False)
    warnings.flush()
    assert [(each.levelname, each.exc_info) for each in caplog.records] == [("WARNING", None)]


async def test_outage_in_a_task_group_stays_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warnings = TurnWarnings()
    for others in ([], [KeyError()]):
        warnings.log_failure("turn", ExceptionGroup("", [StoreUnavailableError(), *others]), reaches_caller=False)
    warnings.flush()
    assert [each.levelname for each in caplog.records] == ["WARNING", "ERROR"]


async def test_handlers_get_a_bounded_and_encodable_traceback(caplog: pytest.LogCaptureFixture) -> None:
    warnings = TurnWarnings()
    warnings.log_failure("turn", ValueError("\udcff" + "x" * 900_000), reaches_caller=True)
    warnings.flush()
    assert 0 < len(caplog.text.encode()) < 20_000


@pytest.mark.parametrize("query", ["", "?sslmode=bogus"])
def test_rejected_store_setting_leaves_no_password_in_frames(query: str) -> None:
    with pytest.raises(ValueError, match=r"sslmode|connections_max") as raised:
        PostgresStore(f"postgresql://app:hunter2@db/shop{query}", connections_max=0)
    assert "hunter2" not in repr([dict(each.locals) for each in raised.traceback[1:]])
