"""Prometheus host metrics, exported through the application's registry or a dedicated HTTP port.

Each web worker has its own port from a range, and so is an ordinary target. `prometheus_client`'s multiprocess mode has
no custom collectors, and one worker that scraped the others would hide them all when it stalls.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from callboard.host.common.limits import Stats
from callboard.host.common.stats import CallStats
from callboard.host.monitoring.health import Health
from callboard.host.runtime.owned.supervisor import KeySupervisor
from callboard.host.runtime.turns.blocks import TurnBlocks
from callboard.host.settings import PORT_RETRY_S
from callboard.placement.membership import Membership
from callboard.placement.monitoring import collect_certificate, collect_membership
from callboard.placement.settings import parse_port_range
from callboard.transport.http import HttpPort
from callboard.transport.listener import AddressError, PortInUseError
from callboard.util.logs import get_logger

log = get_logger(__name__)

type Deliveries = Callable[[], tuple[int, int]]
"""See `ReminderDelivery.count_running`."""


class HostMetrics(Collector):
    """A `prometheus_client` collector. It only reads state, so any thread may call it."""

    def __init__(
        self,
        stats: Stats,
        calls: CallStats,
        membership: Membership,
        reminders: Deliveries,
        health: Health,
        *,
        failure: Callable[[], str | None],
        owned: Sequence[KeySupervisor],
        blocks: TurnBlocks,
    ) -> None:
        """Create the collector. `failure` returns the RPC server's fatal error, if any."""
        self._failure = failure
        self._owned = owned
        self._blocks = blocks
        self._health = health
        self._stats = stats
        self._calls = calls
        self._membership = membership
        self._reminders = reminders

    def collect(self) -> Iterable[Metric]:
        """Yield the metrics for one scrape."""
        stats, calls = self._stats, self._calls
        yield from collect_membership(self._membership, is_healthy=self._failure() is None)
        yield from collect_certificate(*self._health.inspect_certificate())
        running = GaugeMetricFamily(
            "callboard_host_reminder_deliveries",
            "Reminder deliveries in progress; waiting and long-running ones do not count toward deliveries_max",
            labels=["state"],
        )
        for state, count in zip(("running", "waiting_or_long"), self._reminders(), strict=True):
            running.add_metric([state], count)
        yield running
        yield from _collect_actor_types(stats)
        yield from _collect_owned_keys(self._owned)
        yield _collect_paused_requests(self._blocks)
        ended = CounterMetricFamily("callboard_host_deactivations", "Activations that ended", labels=["reason"])
        for reason, count in tuple(stats.deactivations.items()):
            ended.add_metric([reason], count)
        yield ended
        for name, what, count in (
            (
                "callboard_host_late_turns",
                "Turns that finished after the host had lost the actor",
                stats.failed_lease_checks,
            ),
            (
                "callboard_host_stale_fences",
                "State store operations rejected for a stale fencing token",
                stats.stale_rejected,
            ),
            ("callboard_host_cancelled_turns", "Turns cancelled because their actors had to move", stats.cancelled),
        ):
            yield CounterMetricFamily(name, what, value=count)
        made = CounterMetricFamily("callboard_host_call_attempts", "Attempts to call actors", labels=["to"])
        for where, count in (("local", calls.local), ("remote", calls.remote)):
            made.add_metric([where], count)
        yield made
        yield CounterMetricFamily("callboard_host_call_retries", "Call attempts that were retried", calls.retried)
        what = "Repeats of calls to idempotent and read-only methods, after a failure"
        yield CounterMetricFamily("callboard_host_call_repeats", what, calls.repeated)
        yield from self._collect_errors()

    def _collect_errors(self) -> Iterable[Metric]:
        what = "Calls for which this host returned an error"
        failed = CounterMetricFamily("callboard_host_failed_calls", what, labels=["reason"])
        for reason, count in self._stats.failed_calls.items():
            failed.add_metric([reason], count)
        what = "Calls that admission control rejected before they ran"
        shed = CounterMetricFamily("callboard_host_shed_calls", what, labels=["reason"])
        for reason, count in self._stats.shed_calls.items():
            shed.add_metric([reason], count)
        what = "Total duration of event loop stalls of one second or longer"
        stalls = CounterMetricFamily("callboard_host_stall_seconds", what, labels=["cause"])
        for cause, total_ms in self._health.stalls.total_ms.items():
            stalls.add_metric([cause], total_ms / 1000)
        yield from (failed, shed, stalls)
        what = "Outgoing calls that were not served or got no reply"
        yield CounterMetricFamily("callboard_host_unanswered_calls", what, self._calls.unanswered)


async def start_port(server: HttpPort, address: str) -> asyncio.Task[None] | None:
    """Listen on `HostSettings.metrics`: its port, or the first free one of its range.

    A full range does not fail the host, because a web server may start a new worker before it stops the old one. With
    spare ports instead, Prometheus could not tell an unused port from a dead worker.

    Returns:
        None, or a task that waits for a free port. Cancel it before stopping the server.

    Raises:
        AddressError: The address is unusable, or its single port is in use.
    """
    host, first, last = parse_port_range(address)

    async def try_ports() -> bool:
        for port in range(first, (last or first) + 1):
            try:
                await server.start("metrics", host, port)
            except PortInUseError as error:
                if last is None:
                    advice = f"For several workers, set a range of ports, such as {address}-{first + 1}"
                    raise PortInUseError(f"{error}. {advice}") from None
            else:
                return True
        return False

    async def wait_for_port() -> None:
        while not server.port:
            await asyncio.sleep(PORT_RETRY_S)
            with suppress(AddressError):  # such as a lack of descriptors; the address itself was usable
                await try_ports()

    if await try_ports():
        return None
    log.warning("all metrics ports are in use; this host has no metrics until one is free", metrics=address)
    return asyncio.ensure_future(wait_for_port())


def _collect_owned_keys(supervisors: Iterable[KeySupervisor]) -> Iterable[Metric]:
    what = "Keys that this host owns, by whether their function is running or waiting to start"
    keys = GaugeMetricFamily("callboard_host_owned_keys", what, labels=["actor_type", "state"])
    what = "1 if the last key query failed"
    failing = GaugeMetricFamily("callboard_host_key_query_failing", what, labels=["actor_type"])
    for each in supervisors:
        for state, count in zip(("running", "waiting"), each.count_keys(), strict=True):
            keys.add_metric([each.type_name, state], count)
        failing.add_metric([each.type_name], bool(each.keys.error))
    return keys, failing


def _collect_paused_requests(blocks: TurnBlocks) -> Metric:
    what = "Requests that this host rejects because they have blocked its event loop repeatedly"
    paused = GaugeMetricFamily("callboard_host_paused_requests", what, labels=["actor_type", "actor_id", "method"])
    labels = ((each.actor_type, each.actor_id or "", each.what) for each in blocks.list_paused())
    for values, count in Counter(labels).items():
        paused.add_metric(values, count)
    return paused


def _collect_actor_types(stats: Stats) -> Iterable[Metric]:
    by_type, by_method = ["actor_type"], ["actor_type", "method"]
    active = GaugeMetricFamily("callboard_host_active_actors", "Active actors", labels=by_type)
    waiting = GaugeMetricFamily("callboard_host_waiting_calls", "Calls that wait for their turn", labels=by_type)
    waits = HistogramMetricFamily("callboard_host_wait_seconds", "How long calls waited", labels=by_type)
    runs = HistogramMetricFamily("callboard_host_turn_seconds", "How long turns ran", labels=by_method)
    failed = CounterMetricFamily("callboard_host_failed_turns", "Turns that raised an exception", labels=by_method)
    what = "Turns that were interrupted because they blocked the event loop"
    interrupted = CounterMetricFamily("callboard_host_interrupted_turns", what, labels=by_method)
    what = "Calls that got their answer from a receipt"
    replayed = CounterMetricFamily("callboard_host_replayed_answers", what, labels=by_method)
    for kind, of_type in stats.types.items():
        active.add_metric([kind], of_type.active)
        waiting.add_metric([kind], of_type.waiting)
        waits.add_metric([kind], of_type.waits.list_buckets(), of_type.waits.total_s)
        for name, method in tuple(of_type.methods.items()):
            runs.add_metric([kind, name], method.runs.list_buckets(), method.runs.total_s)
            failed.add_metric([kind, name], method.failed)
            interrupted.add_metric([kind, name], method.interrupted)
            replayed.add_metric([kind, name], method.replayed)
    what = "Time from sending a message until it took effect, by the sender's type"
    ages = HistogramMetricFamily("callboard_host_message_age_seconds", what, labels=by_type)
    for kind, histogram in stats.message_ages.items():
        ages.add_metric([kind], histogram.list_buckets(), histogram.total_s)
    return active, waiting, waits, runs, failed, interrupted, replayed, ages
