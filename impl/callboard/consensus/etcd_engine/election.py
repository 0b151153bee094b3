"""Elects the leader: each replica binds a key to its lease, and the oldest of these keys is the leader's.

The key's create revision is the leader's term: it rises from leader to leader, and every write of a leader compares
it, so that a deposed leader writes nothing. Leadership that is *reported* (`elected_term`) ends earlier still: by this
replica's own clock, counted from the sending of the last renewal that etcd answered, less a tenth of the lease.

A replica goes to the back of the queue, by replacing its lease, if it is ineligible and ahead of an eligible one, or if
its renewals go unanswered: they may still arrive, and would keep a leader in place that does not act as one.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Callable
from contextlib import aclosing, suppress

from attrs import frozen

from callboard.consensus.etcd_engine.client import EtcdClient, compare_create, put, read
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable, HistoryCompacted, WrongEtcd
from callboard.consensus.etcd_engine.layout import Candidate, Head, Keys, decode, encode, end_of
from callboard.consensus.etcd_engine.snapshots import Fence
from callboard.protos.generated import etcd_kv_pb2, etcd_rpc_pb2
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import LogThrottle

logger = logging.getLogger(__name__)

RETRY_PAUSE_S = 0.05


class DuplicateReplica(Exception):
    """Another living process uses this replica's id."""


def read_boot_clock() -> float:
    """Seconds that also count while the computer sleeps, where the system has such a clock."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()


@frozen
class _ObservedCandidate:
    """A candidate and the revision at which its key came to exist."""

    candidate: Candidate
    create_revision: int


class Election:
    """This replica's candidacy and its view of all candidates."""

    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        replica_id: str,
        *,
        ttl_s: int,
        on_lease: Callable[[int], None],
        on_change: Callable[[], None],
        on_head: Callable[[int], None],
        applied_index: Callable[[], int],
        clock: Callable[[], float] = read_boot_clock,
    ) -> None:
        self._client = client
        self._keys = keys
        self._key = keys.candidate(replica_id)
        self._replica_id = replica_id
        self._ttl_s = ttl_s
        self._on_lease = on_lease
        self._on_change = on_change
        self._on_head = on_head
        self._applied_index = applied_index
        self._clock = clock
        self._candidates: dict[bytes, _ObservedCandidate] = {}
        self._view_revision = 0
        self._viewed = asyncio.Event()
        self._wake = asyncio.Event()
        self._valid_until = float("-inf")
        self._fresh_until = float("-inf")
        self._outage = LogThrottle(after_s=0)
        self._eligible = True
        self.lease_id = 0

    @property
    def in_contact(self) -> bool:
        """Whether this replica's lease runs, by its own clock."""
        return self._clock() < self._valid_until

    @property
    def is_fresh(self) -> bool:
        """Whether etcd has answered within the last lease, so that `leader` is up to date."""
        return self._clock() < self._fresh_until

    @property
    def change_due_s(self) -> float | None:
        """Seconds until `in_contact` or else `is_fresh` ends if etcd answers nothing more; None if both have ended."""
        ends = self._valid_until if self.in_contact else self._fresh_until
        return ends - self._clock() if self.in_contact or self.is_fresh else None

    def leader(self) -> tuple[str, int] | None:
        """Replica id and term of the oldest candidate, as last heard."""
        if not self._candidates:
            return None
        oldest = min(self._candidates.values(), key=lambda seen: seen.create_revision)
        return oldest.candidate.replica_id, oldest.create_revision

    def elected_term(self) -> int | None:
        """Our term if we lead and our lease runs by our own clock, else None."""
        mine = self._candidates.get(self._key)
        leader = self.leader()
        if mine is None or leader is None or not self.in_contact:
            return None
        is_ours = mine.candidate.lease_id == self.lease_id and leader[1] == mine.create_revision
        return mine.create_revision if is_ours else None

    def candidates(self) -> tuple[str, ...]:
        """Ids of all replicas that stand for election, which every living replica in reach of etcd does."""
        return tuple(sorted(seen.candidate.replica_id for seen in self._candidates.values()))

    def fence(self, term: int) -> Fence:
        """Return the comparison that every write made in `term` has to pass."""
        return Fence(key=self._key, term=term)

    def set_candidates(self, kvs: list[etcd_kv_pb2.KeyValue], revision: int) -> None:
        """Take over the whole list of candidates as it was at `revision`."""
        if revision < self._view_revision:
            return
        self._candidates = {
            kv.key: _ObservedCandidate(decode(Candidate, kv.key, kv.value), kv.create_revision) for kv in kvs
        }
        self._view_revision = revision
        self._viewed.set()
        self._on_change()

    def set_eligible(self, eligible: bool) -> None:
        """See `Engine.set_eligible`."""
        self._eligible = eligible
        self._wake.set()

    async def resign(self, *, timeout_ms: int) -> None:
        """End our lease, so that the next candidate leads at once. If etcd does not answer, the lease runs out."""
        self._valid_until = float("-inf")
        if not self.lease_id:
            return
        try:
            await self._client.revoke_lease(self.lease_id, timeout_ms=timeout_ms)
        except (EtcdUnreachable, EtcdRejected, WrongEtcd) as error:
            logger.info("the lease could not be ended and will run out by itself: %s", error)

    async def campaign(self) -> None:
        """Stand for election for ever.

        Raises:
            DuplicateReplica: our id is used by another living process.
            CorruptRecord or WrongEtcd: see there.
        """
        while True:
            try:
                await self._grant()
                await self._hold()
                self._valid_until = float("-inf")
                self._on_change()
                await self._revoke()
            except (EtcdUnreachable, EtcdRejected) as error:
                if self._outage.record_failure(self._clock(), passing=False):
                    logger.warning("no lease from etcd: %s", error)
            await asyncio.sleep(self._ttl_s / 3 / 2)

    async def _revoke(self) -> None:
        # etcd rejects this if the user may no longer delete the key. The lease then expires by itself.
        with suppress(EtcdRejected):
            await self._client.revoke_lease(self.lease_id, timeout_ms=self._ttl_s * 1000)

    async def _grant(self) -> None:
        """Get a lease under an id of our own choice, remembered first: after a crash we end it ourselves."""
        if self.lease_id:
            await self._revoke()  # etcd extends all leases after an outage, so the former one may still hold our key
        self.lease_id = secrets.randbits(62) + 1
        self._on_lease(self.lease_id)
        try:
            await self._client.grant_lease(self.lease_id, self._ttl_s, timeout_ms=self._ttl_s * 1000)
        except EtcdRejected as error:
            if not error.may_have_run or "lease already exists" not in str(error):
                raise

    async def _hold(self) -> None:
        """Renew the lease and keep our key, until the lease is gone or has to be given up."""
        blocked_since: float | None = None
        while True:
            sent, pause_s = self._clock(), self._ttl_s / 3
            self._wake.clear()
            timeout_s = min(self._ttl_s / 2, self._valid_until - sent) if self.in_contact else self._ttl_s / 2
            try:
                ttl_s = await self._client.keep_alive(self.lease_id, timeout_ms=math.ceil(1000 * timeout_s))
                if ttl_s <= 0:
                    logger.warning("the lease of replica %s has ended", self._replica_id)
                    return
                # We stop before etcd would, for clocks that run at different rates.
                self._valid_until = max(self._valid_until, sent + ttl_s * 0.9)
                entered = await self._enter()
                await self._poll_candidates()
                if await self._publish_eligibility() and self._should_yield():
                    return
                if self._outage.record_success():
                    logger.info("etcd renews the lease again")
                blocked_since = None if entered else (blocked_since or sent)
            except EtcdUnreachable as error:
                if self._outage.record_failure(self._clock()):
                    logger.warning("the lease is not renewed, will try again: %s", error)
                if not self.in_contact or self._should_yield():
                    return
                pause_s = RETRY_PAUSE_S  # that took its time already
                blocked_since = None  # while etcd is away no lease ends
            except EtcdRejected as error:
                if self._outage.record_failure(self._clock(), passing=False):
                    logger.warning("etcd refuses to renew the lease: %s", error)
                if not self.is_fresh:  # let the lease end: etcd would renew it even for a deleted user
                    return
            # A key of a former life would be gone by now.
            if blocked_since is not None and self._clock() - blocked_since > 4 * self._ttl_s:
                raise DuplicateReplica(f"another process runs as replica {self._replica_id} under {self._keys.prefix}")
            self._on_change()
            try:
                async with TimeLimit(pause_s):
                    await self._wake.wait()
            except TimeoutError:
                pass

    def _should_yield(self) -> bool:
        mine = self._candidates.get(self._key)
        if self._eligible or mine is None or mine.candidate.lease_id != self.lease_id:
            return False
        behind = (each for each in self._candidates.values() if each.create_revision > mine.create_revision)
        return any(each.candidate.eligible for each in behind)

    async def _publish_eligibility(self) -> bool:
        """Update our key in place. Returns False if etcd is full: no successor could write, and we could not return."""
        mine, wanted = self._candidates.get(self._key), Candidate(self._replica_id, self.lease_id, self._eligible)
        if mine is not None and mine.candidate.lease_id == self.lease_id and mine.candidate != wanted:
            try:
                await self._client.txn(
                    [compare_create(self._key, mine.create_revision)],
                    [put(self._key, encode(wanted), lease_id=self.lease_id)],
                    timeout_ms=self._ttl_s * 500,
                )
            except EtcdRejected as error:
                return "database space exceeded" not in str(error)
        return True

    async def _enter(self) -> bool:
        """Make sure that our key exists with our lease. False while an older lease of our id holds it."""
        mine = self._candidates.get(self._key)
        if mine is not None and mine.candidate.lease_id == self.lease_id:
            return True
        value = encode(Candidate(self._replica_id, self.lease_id, self._eligible))
        reply = await self._client.txn(
            [compare_create(self._key, 0)],
            [put(self._key, value, lease_id=self.lease_id)],
            [read(self._key)],
            timeout_ms=self._ttl_s * 500,
        )
        if reply.succeeded:
            return True
        kvs = reply.responses[0].response_range.kvs
        return bool(kvs) and kvs[0].lease == self.lease_id

    async def _poll_candidates(self) -> None:
        """Read all candidates and the log's head, in case the watch has missed a change."""
        start, applied_before = self._keys.election, self._applied_index()
        steps = [read(start, end_of(start)), read(self._keys.head)]
        reply = await self._client.txn([], steps, timeout_ms=self._ttl_s * 500)
        self.apply_reply(reply, applied_before)

    def apply_reply(self, reply: etcd_rpc_pb2.TxnResponse, applied_before: int) -> None:
        """Take over the candidates and the head from an answer of etcd. Raises as `Head.check`."""
        self._fresh_until = self._clock() + self._ttl_s
        candidates, head = (response.response_range.kvs for response in reply.responses)
        self.set_candidates(list(candidates), reply.header.revision)
        if head:
            record = decode(Head, head[0].key, head[0].value)
            record.check(applied_before)
            self._on_head(record.index)

    async def watch(self) -> None:
        """Follow the candidates between two looks, for ever, so that a failover waits for no look. Raises
        CorruptRecord or WrongEtcd."""
        start = self._keys.election
        while True:
            await self._viewed.wait()
            try:
                async with aclosing(
                    self._client.watch(start, end_of(start), self._view_revision + 1, deletions=True)
                ) as replies:
                    async for reply in replies:
                        for event in reply.events:
                            self._apply_event(event)
                        self._on_change()
            except HistoryCompacted:
                self._viewed.clear()  # the next look brings a revision that is not forgotten
            except EtcdUnreachable as error:
                logger.debug("the watch of the election broke, will resume: %s", error)
            except EtcdRejected as error:
                logger.warning("etcd refuses the watch of the election, will ask again: %s", error)
                await asyncio.sleep(self._ttl_s)
            await asyncio.sleep(0.2)

    def _apply_event(self, event: etcd_kv_pb2.Event) -> None:
        key, revision = event.kv.key, event.kv.mod_revision
        if revision <= self._view_revision:
            return
        self._view_revision = revision
        if event.type == etcd_kv_pb2.Event.PUT:
            self._candidates[key] = _ObservedCandidate(decode(Candidate, key, event.kv.value), event.kv.create_revision)
            return
        self._candidates.pop(key, None)
        if key == self._key:
            self._wake.set()
