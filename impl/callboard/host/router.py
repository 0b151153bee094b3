"""`Router`, which calls actors without hosting any, and the table watch that it routes by."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Self

from attrs import frozen
from google.protobuf.message import DecodeError

from callboard.core.hosts.replicas import ReplicaAddresses, find_cluster_mismatch
from callboard.core.hosts.tables import TableDelta, patch
from callboard.core.state.table_view import TableError, TableView, empty_view
from callboard.host.client.client import NOT_STARTED, Client
from callboard.host.client.settings import CallSettings
from callboard.host.common.errors import NotServedError
from callboard.host.common.logs import MismatchLog, get_logger
from callboard.host.common.quorum_probe import find_replica
from callboard.host.settings import HostTls, check_certificate, check_namespace, parse_cluster
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.system import System
from callboard.transport import StatusError, StreamCall
from callboard.transport.tls import CertificateReloader
from callboard.util.addresses import add_advice
from callboard.util.changes import ChangeNotifier
from callboard.util.forks import check_not_forked, check_threads
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import LogThrottle

log = get_logger(__name__)

WATCH = "/callboard.host.v1.Placement/Watch"
WATCH_BEGIN_S = 3.0
"""A router leaves a replica that does not answer its request within this time, or that has been silent for this time
when a call is not served."""
WATCH_SILENCE_S = 7.0
"""A router leaves a replica that is silent for this time, unless the replica names another limit."""
OLDER_TABLES_S = 10.0
"""A router drops its table once replicas that know their leader have had only older ones for this time."""


@frozen
class Watched:
    """How old a router's tables may be, by the last message of the replica that sends them.

    `applied_index`: of its log. `leader_known`: False if it has lost its leader, so that its tables may be older than
    others'; the router goes on to another replica. `heard_ms`: when its last message came, on the clock of leases. It
    sends one when something has changed, and about as often as hosts renew their leases.
    """

    replica: str
    applied_index: int
    leader_known: bool
    heard_ms: int


class TableWatch:
    """Follows the tables of one namespace at some replica, without being a member."""

    incarnation = 0
    """A router is no host."""

    def __init__(
        self,
        namespace: str,
        cluster: Sequence[str],
        certificates: CertificateReloader | None,
        system: System,
        installed: Callable[[TableView, int], None],
    ) -> None:
        """`installed` is called with each new table, and with the milliseconds for which turns go on in a host that
        leaves."""
        self.namespace = namespace
        self._system = system
        # At random, so that one frozen replica holds up few routers.
        self._replicas = ReplicaAddresses(cluster, system.random.randrange(len(cluster)))
        self._certificates = certificates
        self._installed = installed
        self._changes = ChangeNotifier()
        self.view: TableView | None = None
        """The newest table; None before the first."""
        self._leave_ms = 0
        self._watching: asyncio.Task[None] | None = None
        self._timeout: asyncio.Timeout | None = None
        """Limits the wait for the next message of the watched replica. None before its first one: until then `watched`
        is of the former replica, whose silence must not end this watch."""
        self._unheard = LogThrottle(after_s=0)
        self._mismatches = MismatchLog()
        self._older_since_s: float | None = None
        """Since when replicas that know their leader have had only older tables than this router."""
        self.watched: Watched | None = None
        """None before the first message of any replica."""
        self.last_error = NOT_STARTED
        """Why the last watch ended."""

    @property
    def cluster_id(self) -> str:
        """The cluster whose tables this watch follows; empty before the first answer."""
        return self._replicas.cluster_id

    def start(self, cluster_id: str = "") -> None:
        """Begin to follow the tables of this cluster, by default of the first one that answers. Idempotent."""
        if self._watching is None:
            self._replicas.cluster_id = cluster_id
            self.view, self.last_error = None, "no replica has answered"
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
        """Wait until another table is installed, or the time is over. The client does so when a call was not served."""
        self._leave_if_silent()
        await self._changes.wait(timeout_s)

    def _leave_if_silent(self) -> None:
        """Watch another replica if the present one has been silent for a while: it may be frozen or cut off."""
        if self.watched is None or self._timeout is None or self._timeout.expired():
            return
        if self._system.clock.now_ms() - self.watched.heard_ms >= 1000 * WATCH_BEGIN_S:
            self._timeout.reschedule(asyncio.get_running_loop().time())

    async def _watch(self) -> None:
        failures, address = 0, self._replicas.next()
        while True:
            heard = self.watched
            candidates: Sequence[str] = ()
            try:
                await self._watch_at(address)
                self.last_error = f"{address} has lost its leader"
                candidates = self._replicas.addresses
            except (StatusError, TableError, DecodeError, ValueError, TimeoutError) as error:
                reason = error.text if isinstance(error, StatusError) else str(error)
                self.last_error = f"{address}: {add_advice(reason) or 'silent'}"
                if isinstance(error, StatusError) and self._replicas.follow(error.text):
                    failures = 0
                if isinstance(error, TimeoutError):
                    candidates = [each for each in self._replicas.addresses if each != address]
            log.debug("a watch ended", namespace=self.namespace, reason=self.last_error)
            spoke = self.watched is not None and self.watched is not heard and self.watched.leader_known
            failures = 0 if spoke else failures + 1
            if failures >= len(self._replicas):
                self._warn_of_no_contact()
            await asyncio.sleep(0.05 if address in self._replicas.former else min(0.05 * 2 ** min(failures, 5), 1.0))
            address = await self._probe(candidates) or self._replicas.next(avoid=address)

    async def _probe(self, addresses: Sequence[str]) -> str | None:
        """Return the first replica that confirms a quorum, if one does in time. The next in turn may be frozen too."""
        if not addresses or self.view is None:  # a first table is useful even from a replica without a quorum
            return None
        try:
            async with TimeLimit(WATCH_SILENCE_S):
                return await find_replica(addresses, self.view, self._system, self._certificates)
        except TimeoutError:
            self._warn_of_no_contact()
            return None

    def _warn_of_no_contact(self) -> None:
        if self._unheard.record_failure(asyncio.get_running_loop().time()):
            log.warning("no replica sends this router tables", namespace=self.namespace, reason=self.last_error)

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
            protocol_version=convert.PROTOCOL_VERSION,
            have_version=view.version if view is not None else 0,
            have_digest=view.digest if view is not None else b"",
        )
        try:
            async with TimeLimit(WATCH_BEGIN_S):
                await call.write(request.SerializeToString())
                await call.end_writing()
            async with TimeLimit(WATCH_BEGIN_S):
                payload = await call.read()
            while payload is not None:
                update = host_pb2.WatchUpdate.FromString(payload)
                self._check_cluster(address, update)
                if not update.policy:  # only the cluster's id: a redirect follows
                    async with TimeLimit(WATCH_BEGIN_S):
                        await call.read()
                    return
                self._leave_ms = update.leave_ms
                if update.HasField("table"):
                    delta = convert.decode_delta(update.table)
                    if update.leader_known:
                        self._drop_obsolete_table(delta)
                    self._install(delta)
                if update.leader_known:
                    self._older_since_s = None
                    if self._unheard.record_success():
                        log.warning("a replica sends this router tables now", replica=address)
                now_ms = self._system.clock.now_ms()
                self.watched = Watched(address, update.applied_index, update.leader_known, now_ms)
                if not update.leader_known:
                    return
                async with TimeLimit(update.silence_ms / 1000) as self._timeout:
                    payload = await call.read()
        finally:
            self._timeout = None
            call.close()

    def _check_cluster(self, address: str, update: host_pb2.WatchUpdate) -> None:
        """Raise ValueError for an update from another cluster. Drop the table if that cluster replaces this one."""
        if update.cluster_id == self.cluster_id and not update.leader_known:
            return  # a survivor of a lost cluster must not keep routers from its restored successor
        mismatch = find_cluster_mismatch(update.cluster_id, self.cluster_id)
        if self._replicas.record_cluster(address, update.cluster_id):
            log.warning("the replicas belong to a new cluster; dropping the table", cluster=update.cluster_id)
            self.view = None
        if mismatch is not None:
            self._mismatches.report(address, mismatch)
            raise ValueError(mismatch)

    def _drop_obsolete_table(self, delta: TableDelta) -> None:
        """Forget the installed table if the cluster's data was rolled back, as by disk snapshots, which keep its
        id. A replica that only lags behind its leader catches up in OLDER_TABLES_S."""
        if self.view is None or delta.to_version > self.view.version:
            return
        now_s = asyncio.get_running_loop().time()
        if self._older_since_s is None:
            self._older_since_s = now_s
        if now_s - self._older_since_s >= OLDER_TABLES_S:
            log.warning("the cluster has lost its data, and this router begins anew", reason=self.last_error)
            self.view = None

    def _install(self, delta: TableDelta) -> None:
        before = self.view if self.view is not None else empty_view(delta.slot_bits)
        # No host has joined a new namespace yet: its table is the empty one, to which no delta leads.
        self.view = empty_view(delta.slot_bits) if delta.to_version == before.version == 0 else patch(before, delta)
        self._changes.notify()
        self._installed(self.view, self._leave_ms)


class Router:
    """Calls actors of one namespace without hosting any: watches the tables at some replica.

        async with Router() as router:
            count = await router.client.actor(Cart, "alice").add("sku-1", quantity=2)

    `cluster`: as for `Host`.
    """

    def __init__(
        self,
        *,
        cluster: str | None = None,
        namespace: str = "default",
        tls: HostTls | None = None,
        calls: CallSettings | None = None,
        system: System | None = None,
    ) -> None:
        certificates, system = CertificateReloader(tls) if tls is not None else None, system or System()
        if certificates is not None:
            check_certificate(certificates, check_namespace(namespace))
        self._watch = TableWatch(
            check_namespace(namespace), parse_cluster(cluster), certificates, system, self._on_table_installed
        )
        self.client = Client(namespace, self._watch, system, calls or CallSettings(), certificates)

    async def __aenter__(self) -> Self:
        check_not_forked()
        check_threads()  # here, because nobody sees what the watch raises
        self.client.bind_loop()
        self._watch.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._watch.stop()
        finally:
            await self.client.close()

    def _on_table_installed(self, view: TableView, leave_ms: int) -> None:
        self.client.set_cluster(self._watch.cluster_id)
        self.client.follow(view, leave_ms)

    @property
    def view(self) -> TableView | None:
        """The newest table; None before the first."""
        return self._watch.view

    @property
    def watched(self) -> Watched | None:
        """How old the tables may be; None before the first message of any replica."""
        return self._watch.watched

    @property
    def last_error(self) -> str:
        """Why the last connection to a replica ended."""
        return self._watch.last_error

    async def ready(self, timeout_ms: int = 10_000) -> None:
        """Return once this router knows where actors are. Calls wait for that by themselves, within their deadlines.

        Raises:
            NotServedError: it does not know that in time. The message says why.
        """
        ends = asyncio.get_running_loop().time() + timeout_ms / 1000
        while self.view is None:
            left_s = ends - asyncio.get_running_loop().time()
            if left_s <= 0:
                text = f"no placement server has answered in {timeout_ms} ms: {self.last_error}"
                raise NotServedError(text)
            await self._watch.changed(left_s)
