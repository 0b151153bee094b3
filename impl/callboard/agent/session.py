"""One process of the service, and the membership that the agent keeps for it.

The agent is a member only while a process polls. Each process therefore gets new fences, and one that hangs loses its
shards when the agent leaves.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from functools import partial

from callboard.agent.contract import Poll
from callboard.agent.settings import AgentSettings
from callboard.core.hosts.connection import ClusterReplaced, ConnectionEffect
from callboard.core.hosts.host_events import Drained, TableInstalled
from callboard.core.hosts.lending import NOTHING, Lending, Offer
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.versions import Policy
from callboard.placement.driver import HostRefusedError
from callboard.placement.membership import Membership
from callboard.placement.usage import UsageReporter
from callboard.placement.watch import TableWatch
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport.tls import CertificateReloader
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier
from callboard.util.tick_timer import TickTimer
from callboard.version import VERSION

log = get_logger(__name__)

HOLD_MS = 2000
"""The longest that a poll is held."""
RELEASING_HOLD_MS = 5
"""The same while a release waits for the service, because only its next poll can confirm it."""
LEAVE_TIMEOUT_MS = 20_000
"""How long the agent waits for its shards to move. After that, they move when its lease has expired."""
ABSENT = "the service has stopped polling"
DEAD = "the service has died"
LOSSES = frozenset({ABSENT, DEAD})
"""The ends that operators see as a crash."""


class ShardMeter:
    """Turns the totals of CPU time that polls report into the time used since the last reading."""

    def __init__(self) -> None:
        self.totals_ms: Mapping[int, float] | None = None
        self._taken_ms: Mapping[int, float] = {}

    def take(self) -> Mapping[tuple[str, str], int]:
        """Return the milliseconds that each shard has used since the last call."""
        before, self._taken_ms = self._taken_ms, self.totals_ms or {}
        return {
            (SHARD_TYPE, str(shard)): round(total_ms - before[shard])
            for shard, total_ms in self._taken_ms.items()
            if total_ms > before.get(shard, total_ms)
        }


class Session:
    """Holds grants on behalf of one client, from `run` until that returns.

    Args:
        client: The client's number in its tokens.
        settings: The agent's.
        system: The clock, transport and randomness.
        certificates: Credentials for mutual TLS.
        counts: Receives the number of `released` shards, and of those that were `unconfirmed`.
    """

    def __init__(
        self,
        client: int,
        settings: AgentSettings,
        system: System,
        certificates: CertificateReloader | None,
        counts: Counter[str],
    ) -> None:
        self.client = client
        self.lending = Lending()
        self._watch = TableWatch(settings.namespace, settings.cluster, certificates, system)
        """Started by the membership, while another process has this agent's name."""
        self.membership = Membership(
            namespace=settings.namespace,
            policy=Policy.EXCLUSIVE,
            cluster=settings.cluster,
            create_claim=None,
            certificates=certificates,
            system=system,
            watch=self._watch,
            apply_effect=self._apply_effect,
            load=self._report_load,
            on_loop_end=self._stop,
        )
        self.is_descendant = True
        """Whether every poll has provably come from a descendant of the agent."""
        self.end_reason = ""
        """Why the session is ending; empty until then."""
        self.is_over = False
        self._settings = settings
        self._system = system
        self._counts = counts
        self._meter = ShardMeter()
        self._usage = UsageReporter(system.clock, self.membership, self._meter, [SHARD_TYPE], {})
        self._changes = ChangeNotifier()
        self._ending = asyncio.Event()
        self._timer = TickTimer(self._settle)
        self._last_offer = NOTHING
        self._seen = -1
        """The newest reply that the service is known to have taken."""
        self._fresh_polls = 0
        """The held polls that were the first to confirm their reply. Only such polls show that the service works."""
        self._absent_ms = 0
        """When the session ends, unless a fresh poll is held."""

    # -- life cycle --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Be a member until `end`, or until the service stops polling. Raises HostRefusedError."""
        serving, ending = asyncio.ensure_future(self._serve()), asyncio.ensure_future(self._ending.wait())
        try:
            await asyncio.wait((serving, ending), return_when=asyncio.FIRST_COMPLETED)
            await self.membership.stop_rejoining()
            serving.cancel()
            await asyncio.wait((serving,))
            if self._settings.hands_off and self.membership.has_started:
                await self.membership.leave(LEAVE_TIMEOUT_MS, has_crashed=self.end_reason in LOSSES)
            if not serving.cancelled():
                serving.result()
        finally:
            serving.cancel()
            ending.cancel()
            await self._stop()

    async def _serve(self) -> None:
        settings = self._settings
        description = host_pb2.HostDescription(
            address=settings.address,
            actor_types=[SHARD_TYPE],
            shards=settings.shards,
            labels=settings.labels,
            weight=settings.weight,
            callboard_version=VERSION,
            process_id=self._system.process_id(),
        )
        await self.membership.start(convert.build_host_record(settings.name, description, process="-"))
        log.info("joined", host=settings.name, namespace=settings.namespace)
        raise HostRefusedError((await self.membership.stopped()).reason)

    async def _stop(self) -> None:
        self.is_over = True
        self._timer.cancel()
        self._changes.notify()
        await self.membership.stop()
        await self._watch.stop()

    def end(self, reason: str) -> None:
        """Begin to hand off all shards, and to leave. Idempotent."""
        if not self.end_reason:
            self.end_reason = reason
            write_log = log.warning if reason in LOSSES else log.info
            write_log("leaving" if self._settings.hands_off else "stopping without a handoff", reason=reason)
            self._ending.set()

    def record_death(self) -> None:
        """Note that all descendants of the agent are dead. If the service was one of them, free its shards, and end."""
        if self.is_descendant:
            self.lending.void()
            self.end(DEAD)
            self._settle()

    # -- polls -------------------------------------------------------------------------------------------

    async def answer(self, poll: Poll, seen: int) -> tuple[int, Offer, int]:
        """Hold a poll until there is news.

        Args:
            poll: The poll.
            seen: The number of the reply that its sender had taken.

        Returns:
            The reply's number, its offer, and `valid_ms`. After the session's end, the offer is empty.
        """
        clock, lending = self._system.clock, self.lending
        arrived_ms, is_fresh = clock.now_ms(), seen > self._seen
        self._fresh_polls += is_fresh
        valid_ms = 0
        try:
            self._record(poll, seen)
            while not self.is_over:
                now_ms, hold_ms = clock.now_ms(), RELEASING_HOLD_MS if lending.awaits_return(poll.holding) else HOLD_MS
                if self.membership.has_started:
                    host = self.membership.protocol
                    offer = lending.build_offer(host, seen, poll.holding, now_ms)
                    if seen < lending.replies or now_ms >= arrived_ms + hold_ms or self._is_news(offer):
                        valid_ms = lending.lend(offer, arrived_ms, host.settings)
                        self._log_change(offer)
                        return lending.replies, offer, valid_ms
                await self._changes.wait(max(1, arrived_ms + hold_ms - now_ms) / 1000)
            return seen, NOTHING, 0
        finally:
            self._fresh_polls -= is_fresh
            if is_fresh:
                self._expect_poll(arrived_ms + valid_ms)

    def _record(self, poll: Poll, seen: int) -> None:
        self.lending.record_poll(seen, poll.holding)
        if seen >= self._seen:  # otherwise, the poll is late
            self._seen, self._meter.totals_ms = seen, poll.cpu_ms
            self.membership.report_fault(poll.unhealthy or None)
        if poll.leaving:
            self.end("the service is leaving")
        self._settle()

    def _is_news(self, offer: Offer) -> bool:
        """Compare with the last reply. A shorter `release` is no news: the service has dropped those shards itself."""
        return (offer.shards, offer.until_ms) != (self._last_offer.shards, self._last_offer.until_ms)

    def _log_change(self, offer: Offer) -> None:
        if len(offer.shards) != len(self._last_offer.shards):  # logged after the reply, for which the shards wait
            write_log = partial(log.info, "lending shards", count=len(offer.shards), of=self._settings.shards)
            asyncio.get_running_loop().call_soon(write_log)
        self._last_offer = offer

    def _expect_poll(self, deadline_ms: int) -> None:
        """End the session if no fresh poll comes by the service's deadline. Without one, it gets half a lease."""
        grace_ms = self.membership.protocol.settings.lease_ms // 2 if self.membership.has_started else HOLD_MS
        self._absent_ms = max(self._absent_ms, deadline_ms, self._system.clock.now_ms() + grace_ms)
        self._settle()

    # -- the membership ----------------------------------------------------------------------------------

    def _apply_effect(self, effect: ConnectionEffect) -> None:
        self.lending.follow(effect, self.membership.protocol, self._system.clock.now_ms())
        if isinstance(effect, TableInstalled | ClusterReplaced):
            self.membership.adopt_table()
        self._changes.notify()
        if self.lending.count_loans():  # after the event's other effects, which may already end these loans
            asyncio.get_running_loop().call_soon(self._settle)

    def _settle(self) -> None:
        """Release the shards that are free, notice an absent service, and set the timer."""
        if self.is_over:
            return
        now_ms = self._system.clock.now_ms()
        if free := self.lending.list_free(now_ms):
            if unconfirmed := self.lending.count_unconfirmed(free):
                log.warning("releasing shards at their deadline, since the service did not confirm", count=unconfirmed)
            self._counts.update(released=len(free), unconfirmed=unconfirmed)
            self.membership.handle(Drained(SHARD_TYPE, free))
        self._timer.set(self.lending.find_next_free_ms(), now_ms)
        if not self._fresh_polls and not self.end_reason:
            if now_ms >= self._absent_ms:
                self.end(ABSENT)
            else:
                self._timer.set(self._absent_ms, now_ms)

    def _report_load(self) -> host_pb2.Load:
        return host_pb2.Load(usage=None if self._meter.totals_ms is None else self._usage.report())
