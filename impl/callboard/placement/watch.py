"""Follows the placement tables of a namespace, for a process that routes by them."""

import asyncio
from collections.abc import Callable, Sequence

from attrs import frozen
from google.protobuf.message import DecodeError

from callboard.core.hosts.replicas import ReplicaAddresses
from callboard.core.hosts.tables import TableDelta, patch
from callboard.core.state.table_view import TableError, TableView, empty_view
from callboard.placement.mismatches import MismatchLog
from callboard.placement.quorum_probe import AddressLearner, find_replica
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport import Code, StatusError, StreamCall
from callboard.transport.tls import CertificateReloader
from callboard.util.addresses import add_advice
from callboard.util.log_throttle import LogThrottle
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier

log = get_logger(__name__)

WATCH = "/callboard.host.v1.Placement/Watch"
NOT_STARTED = "this process has not started its host or router: use `async with`"
WATCH_START_S = 3.0
"""Timeout for a replica's first response. Once a call needs a retry, this much silence also ends the watch."""
WATCH_SILENCE_S = 7.0
"""How long a replica may be silent before the router switches to another, unless the replica sets its own limit."""
OLDER_TABLES_S = 10.0
"""A router drops its table after replicas with a known leader have offered only older tables for this long."""


@frozen
class Watched:
    """The freshness of a router's placement tables, as of the last message from the watched replica.

    Attributes:
        replica: The replica's address.
        applied_index: The last log index that the replica has applied.
        leader_known: False if the replica has lost its leader and may be stale. The router then switches replicas.
        heard_ms: When the message arrived, on the lease clock. Replicas send one after every change, and about once per
            lease renewal interval.
    """

    replica: str
    applied_index: int
    leader_known: bool
    heard_ms: int


class TableWatch:
    """Watches one namespace's placement tables without joining it."""

    incarnation = 0
    """Always 0, because a router is not a host."""

    def __init__(
        self,
        namespace: str,
        cluster: Sequence[str],
        certificates: CertificateReloader | None,
        system: System,
        installed: Callable[[TableView, int], None] = lambda _view, _leave_ms: None,
        *,
        may_be_missing: bool = False,
    ) -> None:
        """Create the watch. `installed` receives each new table and the namespace's `leave_ms`.

        With `may_be_missing`, the watch does not warn while the namespace has yet to be created.
        """
        self.namespace = namespace
        self._system = system
        # Start at a random replica, so that a frozen one delays only a few routers.
        self._replicas = ReplicaAddresses(cluster, system.random.randrange(len(cluster)))
        self._certificates = certificates
        self._learner = AddressLearner(self._replicas, system, certificates)
        self._installed = installed
        self._may_be_missing = may_be_missing
        self._changes = ChangeNotifier()
        self.view: TableView | None = None
        """The newest table; None before the first."""
        self._leave_ms = 0
        self._watching: asyncio.Task[None] | None = None
        self.timeout: asyncio.Timeout | None = None
        """Timeout for the watched replica's next message. None until its first message, because `watched` still
        describes the previous replica, whose silence must not end this watch."""
        self._contact_throttle = LogThrottle(after_s=0)
        self._mismatches = MismatchLog()
        self._older_since_s: float | None = None
        """When replicas with a known leader started offering only tables older than ours."""
        self.watched: Watched | None = None
        """None before the first message of any replica."""
        self.last_error = NOT_STARTED
        """Why the last watch ended."""

    @property
    def cluster_id(self) -> str:
        """The id of the watched cluster; empty until the first response."""
        return self._replicas.cluster_id

    def start(self, cluster_id: str = "") -> None:
        """Start watching the given cluster, or by default the first one that responds. Idempotent."""
        if self._watching is None:
            self._replicas.cluster_id = cluster_id
            self.view, self.last_error = None, "no replica has responded"
            self._watching = asyncio.ensure_future(self._watch())

    def cancel(self) -> asyncio.Task[None] | None:
        """End the watch. Returns its task, which closes the connection. Idempotent."""
        watching, self._watching = self._watching, None
        if watching is not None:
            watching.cancel()
        return watching

    async def stop(self) -> None:
        """End the watch, and wait until it has closed its connection. Idempotent."""
        watching = self.cancel()
        if watching is not None:
            await asyncio.gather(watching, return_exceptions=True)

    async def changed(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a new table. The client calls this before a retry."""
        self._leave_if_silent()
        await self._changes.wait(timeout_s)

    def _leave_if_silent(self) -> None:
        """Switch replicas if the current one has gone silent, since it may be frozen or partitioned."""
        if self.watched is None or self.timeout is None or self.timeout.expired():
            return
        if self._system.clock.now_ms() - self.watched.heard_ms >= 1000 * WATCH_START_S:
            self.timeout.reschedule(asyncio.get_running_loop().time())

    async def _watch(self) -> None:
        self._prefetch()
        try:
            await self._watch_each_replica()
        finally:
            await self._learner.stop()

    async def _watch_each_replica(self) -> None:
        failures = 0
        address = self._replicas.next()
        while True:
            watched_before = self.watched
            candidates: Sequence[str] = ()
            is_expected = False
            try:
                await self._watch_at(address)
                self.last_error = f"{address} has lost its leader"
                candidates = self._replicas.addresses
            except (StatusError, TableError, DecodeError, ValueError, TimeoutError) as error:
                reason = error.text if isinstance(error, StatusError) else str(error)
                self.last_error = f"{address}: {add_advice(reason) or 'silent'}"
                if isinstance(error, StatusError) and self._replicas.follow(error.status.addresses):
                    failures = 0
                is_expected = self._may_be_missing and isinstance(error, StatusError) and error.code is Code.NOT_FOUND
                if isinstance(error, TimeoutError):
                    candidates = [each for each in self._replicas.addresses if each != address]
            log.debug("a watch ended", namespace=self.namespace, reason=self.last_error)
            knew_leader = self.watched is not None and self.watched is not watched_before and self.watched.leader_known
            failures = 0 if knew_leader else failures + 1
            if failures >= len(self._replicas) and not is_expected:
                self._warn_of_no_contact()
            await asyncio.sleep(0.05 if address in self._replicas.former else min(0.05 * 2 ** min(failures, 5), 1.0))
            address = await self._probe(candidates) or self._replicas.next(avoid=address)

    def _prefetch(self) -> None:
        """Resolve the names of all replicas, so that a failover is not the first lookup of one."""
        for address in self._replicas.addresses:
            self._system.transport.prefetch(address)

    async def _probe(self, addresses: Sequence[str]) -> str | None:
        """Return the first replica to confirm a quorum, or None. Round-robin could pick another frozen replica."""
        if not addresses or self.view is None:  # a first table is useful even from a replica without a quorum
            return None
        try:
            async with asyncio.timeout(WATCH_SILENCE_S):
                address, channel = await find_replica(addresses, self.view, self._system, self._certificates)
        except TimeoutError:
            self._warn_of_no_contact()
            return None
        await channel.close()
        return address

    def _warn_of_no_contact(self) -> None:
        if self._contact_throttle.record_failure(asyncio.get_running_loop().time()):
            log.warning(
                "cannot get placement tables from any replica", namespace=self.namespace, reason=self.last_error
            )

    async def _watch_at(self, address: str) -> None:
        """Follow one replica for as long as it knows a leader."""
        channel = self._system.transport.dial(
            address, message_bytes=convert.MESSAGE_BYTES_MAX, certificates=self._certificates
        )
        try:
            await self._follow(address, channel.stream(WATCH))
        finally:
            await channel.close()

    async def _follow(self, address: str, call: StreamCall) -> None:
        view = self.view
        request = host_pb2.WatchRequest(
            namespace=self.namespace,
            cluster_id=self.cluster_id,
            addresses_given=self._replicas.given_count,
            protocol_version=convert.PROTOCOL_VERSION,
            have_version=view.version if view is not None else 0,
            have_digest=view.digest if view is not None else b"",
        )
        try:
            async with asyncio.timeout(WATCH_START_S):
                await call.write(request.SerializeToString())
                await call.end_writing()
            async with asyncio.timeout(WATCH_START_S):
                payload = await call.read()
            while payload is not None:
                update = host_pb2.WatchUpdate.FromString(payload)
                self._check_cluster(address, update)
                if not update.policy:  # only the cluster's id: a redirect follows
                    async with asyncio.timeout(WATCH_START_S):
                        await call.read()
                    return
                self._leave_ms = update.leave_ms
                if update.HasField("replicas"):
                    self._learner.learn(convert.decode_replicas(update.replicas), self.view)
                if update.HasField("table"):
                    delta = convert.decode_delta(update.table)
                    if update.leader_known:
                        self._drop_obsolete_table(delta)
                    self._install(delta)
                if update.leader_known:
                    self._older_since_s = None
                    if self._contact_throttle.record_success():
                        log.warning("receiving placement tables again", replica=address)
                now_ms = self._system.clock.now_ms()
                self.watched = Watched(address, update.applied_index, update.leader_known, now_ms)
                if not update.leader_known:
                    return
                async with asyncio.timeout(update.silence_ms / 1000) as self.timeout:
                    payload = await call.read()
        finally:
            self.timeout = None
            call.close()

    def _check_cluster(self, address: str, update: host_pb2.WatchUpdate) -> None:
        """Raise ValueError for an update from another cluster. Drop the table if that cluster replaces this one."""
        if update.cluster_id == self.cluster_id and not update.leader_known:
            return  # a survivor of a lost cluster must not keep routers from its restored successor
        mismatch = self._replicas.find_mismatch(update.cluster_id)
        if self._replicas.record_cluster(address, update.cluster_id):
            log.warning("the replicas belong to a new cluster; dropping the table", cluster=update.cluster_id)
            self.view = None
        if mismatch is not None:
            self._mismatches.report(address, mismatch)
            raise ValueError(mismatch)

    def _drop_obsolete_table(self, delta: TableDelta) -> None:
        """Drop the installed table if the cluster was rolled back under the same id, for example by disk snapshots.

        A replica that merely lags behind its leader catches up within OLDER_TABLES_S.
        """
        if self.view is None or delta.to_version > self.view.version:
            return
        now_s = asyncio.get_running_loop().time()
        if self._older_since_s is None:
            self._older_since_s = now_s
        if now_s - self._older_since_s >= OLDER_TABLES_S:
            log.warning("the cluster has lost its data; dropping the table", reason=self.last_error)
            self.view = None

    def _install(self, delta: TableDelta) -> None:
        before = self.view if self.view is not None else empty_view(delta.slot_bits)
        # A namespace that no host has joined has the empty table, which no delta produces.
        self.view = empty_view(delta.slot_bits) if delta.to_version == before.version == 0 else patch(before, delta)
        self._changes.notify()
        self._installed(self.view, self._leave_ms)
