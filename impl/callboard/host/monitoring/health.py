"""Health reports for `callboard doctor`: lease, clock, certificate, stalls, blocking turns, failed calls and store."""

from collections import Counter, deque
from collections.abc import Callable, Container, Iterable

from callboard.host.client.pool import ConnectionPool
from callboard.host.common.errors import StoreTakenError
from callboard.host.common.limits import Stats
from callboard.host.execution.turn import Turn
from callboard.host.runtime.activations.activation import NAMED_MAX, Activation
from callboard.host.settings import Endpoint
from callboard.host.stores.base import StateStore
from callboard.placement.membership import Membership
from callboard.placement.settings import inspect_own_certificate
from callboard.placement.stalls import Stalls, get_loop_stalls, list_recent_stalls
from callboard.protos.generated import actors_pb2
from callboard.system import Clock
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import TlsFiles

RECENT_MS = 60_000
"""The window over which a report counts turns and failed calls."""
SAMPLE_MS = 10_000
LONG_TURN_MS = 60_000
"""A turn that has run for this long is reported if calls to its actor have failed meanwhile."""


class Health:
    """Builds one host's health reports."""

    def __init__(
        self,
        *,
        namespace: str,
        endpoint: Endpoint,
        tls: TlsFiles | None,
        clock: Clock,
        membership: Membership,
        stats: Stats,
        pool: ConnectionPool,
        activations: Iterable[Activation],
        blocking_turns: Container[Turn],
        describe_problems: Callable[[], list[str]],
        store: StateStore,
    ) -> None:
        self._namespace = namespace
        self._endpoint = endpoint
        self._tls = tls
        self._clock = clock
        self._membership = membership
        self._stats = stats
        self._pool = pool
        self._activations = activations
        self._blocking_turns = blocking_turns
        self._describe_problems = describe_problems
        self._store = store
        self._samples = deque([(clock.now_ms(), 0, Counter[str]())], maxlen=RECENT_MS // SAMPLE_MS)
        """Timestamps with the cumulative counts of turns and failed calls."""
        self.stalls = Stalls()
        """Event loop stalls. Metrics may read them from any thread."""
        self.is_stopping = False

    def bind_loop(self) -> None:
        """Report the stalls of the running event loop."""
        self.stalls = get_loop_stalls()

    def sample(self, turns: int) -> None:
        """Sample the counters every SAMPLE_MS, so that reports can exclude anything older than RECENT_MS."""
        now_ms = self._clock.now_ms()
        if now_ms - self._samples[-1][0] >= SAMPLE_MS:
            self._samples.append((now_ms, turns, self._stats.failed_calls.copy()))

    def explain_unready(self) -> str | None:
        """Return why the host cannot serve actors now, or None. Any thread may call it."""
        return "this host is shutting down" if self.is_stopping else self._membership.explain_unready()

    def inspect_certificate(self) -> tuple[int, list[str]]:
        """Return the certificate's expiry time in Unix seconds (0 without TLS) and a list of its problems."""
        identity = HostIdentity.for_host(self._namespace, self._endpoint.name)
        return inspect_own_certificate(self._tls, identity, self._clock)

    def report(self) -> actors_pb2.HostHealth:
        """Build the response for `callboard doctor`."""
        stats, now_ms = self._stats, self._clock.now_ms()
        # Samples come with renewals, which are rare with long leases and stop without a replica.
        _, turns, failed = next((each for each in self._samples if now_ms - each[0] <= RECENT_MS), self._samples[-1])
        failed_ms, store_error = stats.store_error
        if now_ms - failed_ms >= RECENT_MS:
            store_error = ""
        runner = self._membership.runner
        return actors_pb2.HostHealth(
            cluster_id=self._membership.cluster_id,
            namespace=self._namespace,
            name=self._endpoint.name,
            wall_ms=self._clock.wall_ms(),
            has_lease=self._membership.protocol.lease_remaining_ms(now_ms) != 0,
            no_contact=runner.no_contact,
            certificate_problems=self.inspect_certificate()[1],
            stalls=[
                actors_pb2.Stall(
                    ago_ms=now_ms - each.ended_ms, ms=each.ms, cause=each.cause, method=each.method, cpu_ms=each.cpu_ms
                )
                for each in list_recent_stalls(now_ms)
            ],
            turns=stats.turns - turns,
            failed=[
                actors_pb2.FailedCalls(
                    reason=reason,
                    count=count,
                    last=": ".join(stats.last_failed[reason]),
                    store_taken=stats.last_failed[reason][1] == StoreTakenError.__name__,
                )
                for reason, count in (stats.failed_calls - failed).most_common()
            ],
            store_error=runner.store.error or store_error,
            store_taken=stats.store_taken and bool(store_error) and not runner.store.error,
            store_risks=self._list_store_risks(),
            unreached=self._pool.list_unreachable(),
            problems=self._describe_problems(),
            blocking_turns=self._list_blocking_turns(now_ms),
        )

    def _list_store_risks(self) -> list[str]:
        # Look at the class: a proxy for a store, as in a test cluster, takes any name for that of a coroutine function.
        list_risks = getattr(type(self._store), "list_risks", None)
        return [] if list_risks is None else list(list_risks(self._store))

    def _list_blocking_turns(self, now_ms: int) -> list[actors_pb2.BlockingTurn]:
        """Return the longest turns that have made calls fail. A long turn alone is fine: handlers have no deadline."""
        blocking = []
        for activation in self._activations:
            turn = activation.turns.running
            if turn is None or turn.task is None:  # it has no start time before its task's first step
                continue
            runs_ms = now_ms - turn.timing.since_ms
            if turn in self._blocking_turns and runs_ms >= LONG_TURN_MS:
                blocking.append(
                    actors_pb2.BlockingTurn(
                        actor_type=activation.key.actor_type,
                        actor_id=activation.key.actor_id,
                        method=activation.method,
                        runs_ms=runs_ms,
                    )
                )
        blocking.sort(key=lambda turn: turn.runs_ms, reverse=True)
        return blocking[:NAMED_MAX]
