"""The gRPC services for native hosts (callboard.host.v1.Placement) and of relays (callboard.relays.v1.Relays)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import islice

from google.protobuf.message import DecodeError

from callboard.consensus.interface import ProposalError
from callboard.core.hosts.leases import watch_heartbeat_ms, watch_timeout_ms
from callboard.core.state.records import NAME_LENGTH_MAX
from callboard.core.state.slot_records import HostNamespace
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.server.group import GroupView
from callboard.server.hosts.admission import AdmissionQueue, QuorumProbes
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.relay import PARTS_BYTES, Relay, serve_relay
from callboard.server.hosts.stream import (
    HostSender,
    HostStream,
    LeaderContact,
    LeaderRoute,
    LocalRoute,
    RelayedRoute,
    make_malformed_status,
)
from callboard.server.hosts.watches import Watches
from callboard.server.leader.epoch import LeaderEpoch, NamespaceRejectedError
from callboard.server.leader.manager import EpochManager
from callboard.server.leader_address import UnknownLeaderAddressError
from callboard.server.logs import get_logger
from callboard.server.rejected_callers import RejectedCallers
from callboard.server.requests import make_unary_handler, read_request
from callboard.server.settings import HostServiceSettings
from callboard.transport import Code, ServerCall, Service, Status, StatusError, Transport
from callboard.transport.identity import READERS, CertificateError, Claim, HostIdentity, ReplicaIdentity, check
from callboard.transport.tls import CertificateReloader
from callboard.util.futures import TimeLimit
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.permits import Permits

log = get_logger(__name__)

SERVICE = "callboard.host.v1.Placement"
RELAY_SERVICE = "callboard.relays.v1.Relays"
RETRY_PAUSE_S = 0.05
CLOSES_PER_SECOND = 10
"""Host streams that a replica without a quorum closes. The bound matters when no replica has one, so that every host
comes back; otherwise the remaining hosts find another replica by probing."""
NO_QUORUM = Status(Code.UNAVAILABLE, "no leader is known: this replica cannot reach a quorum")
DIRECT_HOSTS_MAX = 10
"""A leader sends further hosts on to other replicas, since gRPC takes more processor time for a host's messages than
the leader takes for relayed ones."""
REDIRECTS_PER_SECOND = 20
"""The highest rate. A new stream costs a relay as much as many renewals, so the rate drops to zero while all followers
are saturated or unfit, and then rises by one each second."""
GATHERED_PART_OF_TICK = 0.4
"""For this part of a tick a relay gathers renewals without news. The leader answers only once a tick anyway."""
REJECTIONS = frozenset({Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.FAILED_PRECONDITION})
SHUTTING_DOWN = Status(Code.UNAVAILABLE, "this replica is shutting down")
STEPPED_DOWN = Status(Code.UNAVAILABLE, "this replica is unfit to lead and has stepped down")


class HostService:
    """Handlers of both services."""

    def __init__(
        self,
        group: GroupView,
        epochs: EpochManager,
        settings: HostServiceSettings,
        transport: Transport,
        *,
        rejected: RejectedCallers,
        contact: LeaderContact,
        admissions: AdmissionQueue,
        probes: QuorumProbes,
        has_fit_peer: Callable[[], bool],
        tls: CertificateReloader | None,
    ) -> None:
        self._group = group
        self._epochs = epochs
        self._settings = settings
        self._transport = transport
        self._tls = tls
        self._host_streams: dict[HostStream, None] = {}
        self._leaders: dict[tuple[str, str], Relay] = {}
        """The way to each leader, by its id and address."""
        self._contact = contact
        self._admissions = admissions
        self._probes = probes
        self._has_fit_peer = has_fit_peer
        self._redirect_rate = REDIRECTS_PER_SECOND
        self._no_route = ""
        """Why a stream last found no route to the leader."""
        self._unrouted = 0
        """How many streams wait for one."""
        self._rejected = rejected
        self._rejections = RejectionThrottle()
        self._sent_on: dict[tuple[str, str], None] = {}
        """Hosts, by namespace and name, that this leader sent on. Those that come back reach no other replica. Former
        members stay here too: if no replica can relay, a host may lose its lease each time it is sent on."""
        self._sending_on: asyncio.TimerHandle | None = None
        self.watches = Watches()
        self._watch_permits = Permits("watches", self._settings.streams_max)

    def services(self) -> Sequence[Service]:
        """The methods of both services, by who may call them, for `Transport.bind`."""
        await_quorum = make_unary_handler(host_pb2.AwaitQuorumRequest, self.await_quorum)
        return (
            Service(SERVICE, streams={"Session": self.host_stream}, callers=(HostIdentity,)),
            Service(SERVICE, unary={"AwaitQuorum": await_quorum}, streams={"Watch": self.watch}, callers=READERS),
            Service(RELAY_SERVICE, streams={"Relay": self.relay}, callers=(ReplicaIdentity,)),
        )

    def on_step_down(self) -> None:
        """Send hosts to other replicas: whatever made this one a bad leader probably makes it a bad relay."""
        for host_stream in self._host_streams:
            host_stream.end(STEPPED_DOWN)

    def end_streams(self) -> None:
        """End all host streams and watches, so that hosts and routers go to another replica. The replica is
        stopping."""
        for host_stream in self._host_streams:
            host_stream.end(SHUTTING_DOWN)
        self.watches.wake()
        self._probes.close()

    def check_streams(self) -> None:
        """Report streams that wait for a leader, and close some if there is no quorum. Call this once a second."""
        if self._unrouted:
            self._contact.record_failure(self._no_route)
        if self._host_streams and not self._group.reaches_quorum():
            for host_stream in islice(self._host_streams, CLOSES_PER_SECOND):
                host_stream.end(NO_QUORUM)

    def leader_changed(self, leader: str) -> None:
        """Find new routes for hosts whose streams this replica relayed to another leader than `leader`."""
        self._sent_on.clear()
        self._contact.address = ""
        for host_stream in self._host_streams:
            host_stream.leader_changed(leader)

    async def close(self) -> None:
        if self._sending_on is not None:
            self._sending_on.cancel()
        for leader in list(self._leaders.values()):
            await leader.close()

    # -- host streams ------------------------------------------------------------------------------------

    async def host_stream(self, call: ServerCall) -> Status:
        if self._epochs.stopped:
            raise SHUTTING_DOWN.error()
        if len(self._host_streams) >= self._settings.streams_max:
            text = f"this replica holds {len(self._host_streams)} host streams, the most allowed"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        host_stream = HostStream(call, self._settings.waiting_messages_max, self._contact, self._epochs.changes)
        self._host_streams[host_stream] = None
        try:
            hello = await self._read_first_hello(call)
            end = self._validate_hello(hello, call)
            end = end or await self._check_cluster(hello.cluster_id, call, host_pb2.ServerMessage)
            end = end or await host_stream.serve(hello, lambda later: self._validate_hello(later, call), self._attach)
        finally:
            del self._host_streams[host_stream]
        if end.code in REJECTIONS:
            caller = str(call.peer or f"host {hello.name[:NAME_LENGTH_MAX]!r}")
            self._rejected.record(caller, end.text, Claim(HostIdentity.role))
            if self._rejections.is_due(caller, end.text, asyncio.get_running_loop().time()):
                log.warning("refused a host", caller=caller, reason=end.text)
        return end

    async def await_quorum(self, _request: host_pb2.AwaitQuorumRequest, _call: ServerCall) -> host_pb2.AwaitQuorumReply:
        """Answer a probe once this replica has reached a quorum."""
        if self._probes.waiting >= self._settings.streams_max:
            text = f"this replica holds {self._probes.waiting} probes, the most allowed"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        if not await self._probes.wait():
            raise (SHUTTING_DOWN if self._epochs.stopped else NO_QUORUM).error()
        return host_pb2.AwaitQuorumReply()

    async def _read_first_hello(self, call: ServerCall) -> host_pb2.Hello:
        timeout_s = self._settings.hello_timeout_ms / 1000
        try:
            async with TimeLimit(timeout_s):
                payload = await call.read()
        except TimeoutError:
            raise StatusError(Code.DEADLINE_EXCEEDED, f"no hello within {timeout_s:g} s") from None
        if payload is None:
            raise StatusError(Code.INVALID_ARGUMENT, "the stream ended before a hello")
        try:
            message = host_pb2.HostMessage.FromString(payload)
        except DecodeError:
            raise make_malformed_status(payload).error() from None
        if not message.HasField("hello"):
            kind = message.WhichOneof("message") or "unknown"
            raise StatusError(Code.INVALID_ARGUMENT, f"the first message is no hello but {kind}")
        return message.hello

    def _validate_hello(self, hello: host_pb2.Hello, call: ServerCall) -> Status | None:
        """Return the refusal of a hello that every leader would refuse, or None."""
        try:
            convert.decode_hello(hello)
        except ValueError as error:
            return Status(Code.INVALID_ARGUMENT, str(error))
        if call.peer is None:
            return None
        try:
            check(call.peer, HostIdentity.for_host(hello.namespace, hello.name))
        except CertificateError as error:
            return Status(Code.PERMISSION_DENIED, f"the certificate {error}")
        return None

    async def _check_cluster(
        self, expected: str, call: ServerCall, reply: type[host_pb2.ServerMessage | host_pb2.WatchUpdate]
    ) -> Status | None:
        """Return the rejection of a caller from another cluster, or the redirect of one that knows no cluster yet.

        Both callers first get this cluster's id: to notice a restore, and to check where the redirect leads.
        """
        state, awaited = self._group.state, self._group.restore_awaited()
        # A group that awaits a state is about to get another id.
        if state.cluster_id in {"", expected} or (awaited is not None and state.successor is None):
            return None
        if mismatch := self._group.find_cluster_mismatch(expected):
            end = Status(Code.ABORTED, mismatch)
        elif awaited is not None:
            end = Status(Code.UNAVAILABLE, awaited)
        else:
            return None
        await call.write(reply(cluster_id=state.cluster_id).SerializeToString())
        return end

    async def _attach(self, hello: host_pb2.Hello, to_host: HostSender) -> LeaderRoute | Status:
        """Return a route to the leader; wait for a leader if there is none. A Status ends the host's stream."""
        try:
            async with TimeLimit(self._settings.leader_timeout_ms / 1000):
                while True:
                    await self._admissions.admit()
                    route = await self._route_to_leader(hello, to_host)
                    if isinstance(route, str):
                        await self._wait_for_route(route)
                    elif route is None:
                        await asyncio.sleep(RETRY_PAUSE_S)
                    else:
                        return route
        except TimeoutError:
            return Status(Code.UNAVAILABLE, f"no leader within {self._settings.leader_timeout_ms} ms")

    async def _wait_for_route(self, reason: str) -> None:
        self._contact.record_failure(reason)
        self._no_route = reason
        self._unrouted += 1
        try:
            await self._epochs.changes.wait()
        finally:
            self._unrouted -= 1

    async def _route_to_leader(self, hello: host_pb2.Hello, to_host: HostSender) -> LeaderRoute | Status | str | None:
        """Return the route to the leader; a Status, which ends the host's stream, if there will be none; a text that
        says why there is none until the leadership changes; or None if this attempt failed."""
        self._contact.address = ""
        awaited = self._group.restore_awaited()
        if awaited is not None:
            return Status(Code.UNAVAILABLE, awaited)
        cluster_id = self._group.state.cluster_id
        if cluster_id and (mismatch := self._group.find_cluster_mismatch(hello.cluster_id)):
            return Status(Code.ABORTED, mismatch)  # this replica has learned its id since the stream began
        leader_epoch, leader = self._epochs.current, self._group.leader_id()
        if leader_epoch is not None and not leader_epoch.closed:
            runner = await _get_runner(leader_epoch, hello.namespace)
            if isinstance(runner, LeaderRunner):
                if self._sending_on is None and len(self._group.replica_ids()) > 1:
                    self._sending_on = asyncio.get_running_loop().call_later(1, self._shed_hosts)
                return LocalRoute(runner, to_host)
            if runner is None:
                self._contact.record_failure(f"namespace {hello.namespace} could not be created yet")
            return runner
        if leader is None or not cluster_id:
            return "no leader is known"
        if leader == self._group.replica_id:
            return "this replica was elected, but its epoch has not begun"
        return await self._relay_to(leader, hello, to_host)

    async def _relay_to(
        self, leader: str, hello: host_pb2.Hello, to_host: HostSender
    ) -> LeaderRoute | Status | str | None:
        try:
            address = self._group.leader_address(leader)
        except UnknownLeaderAddressError as error:
            self._contact.record_failure(str(error), passing=False)
            return Status(Code.UNAVAILABLE, str(error))
        if address is None:
            return f"the leader {leader} has not announced where it serves (--advertise-address sets it there)"
        self._contact.address = address
        if (leader, address) not in self._leaders:
            message_bytes = convert.MESSAGE_BYTES_MAX + 2 * PARTS_BYTES  # a table, and what is written with it
            expects = ReplicaIdentity(frozenset({leader}))
            channel = self._transport.dial(
                address, message_bytes=message_bytes, certificates=self._tls, expects=expects
            )
            self._leaders[leader, address] = Relay(channel)
        elif self._leaders[leader, address].is_silent():
            await self._leaders.pop((leader, address)).close()
            self._contact.record_failure(f"the leader {leader} does not answer at {address}")
            return None
        namespace = self._group.state.native.get(hello.namespace)
        tick_ms = (self._settings.handoff if namespace is None else namespace.settings).tick_ms
        gather_s = tick_ms * GATHERED_PART_OF_TICK / 1000
        return RelayedRoute(self._leaders[leader, address], self._group.state.cluster_id, leader, to_host, gather_s)

    def _shed_hosts(self) -> None:
        """End the streams of some hosts, so that they dial other replicas, until few are connected to the leader."""
        self._sending_on = None
        own = [each for each in self._host_streams if each.is_of_leader]
        others = [each for each in own if each.host not in self._sent_on][: max(0, len(own) - DIRECT_HOSTS_MAX)]
        self._redirect_rate = min(self._redirect_rate + 1, REDIRECTS_PER_SECOND) if self._has_fit_peer() else 0
        for host_stream in others[: self._redirect_rate]:
            self._sent_on[host_stream.host] = None
            if len(self._sent_on) > self._settings.streams_max:
                del self._sent_on[next(iter(self._sent_on))]
            host_stream.end(Status(Code.UNAVAILABLE, "this replica leads, and other replicas relay its hosts"))
        if len(others) > self._redirect_rate:
            self._sending_on = asyncio.get_running_loop().call_later(1, self._shed_hosts)

    # -- relayed streams ---------------------------------------------------------------------------------

    async def relay(self, call: ServerCall) -> Status:
        """Serve the host streams that another replica holds and relays."""
        return await serve_relay(call, self._get_relay_runner, self._settings.streams_max)

    async def _get_relay_runner(self, cluster_id: str, namespace: str) -> LeaderRunner | Status:
        if mismatch := self._group.find_cluster_mismatch(cluster_id):
            return Status(Code.UNAVAILABLE, mismatch)  # the relay logs it, and keeps its hosts for the next leader
        # Relays learn of an election before the epoch begins. A rejection would make each of their streams retry.
        while not (self._epochs.leads() or self._epochs.stopped) and self._group.leader_id() == self._group.replica_id:
            await self._epochs.changes.wait()
        leader_epoch = self._epochs.current
        if leader_epoch is None or leader_epoch.closed:
            return Status(Code.UNAVAILABLE, f"{self._group.replica_id} does not lead")
        return await _get_runner(leader_epoch, namespace) or Status(Code.UNAVAILABLE, "the epoch ended")

    # -- tables for others -------------------------------------------------------------------------------

    async def watch(self, call: ServerCall) -> Status:
        """Send a router the tables that this replica has applied, and then each change."""
        request = await read_request(host_pb2.WatchRequest, call)
        try:
            convert.check_protocol_version(request.protocol_version)
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
        if end := await self._check_cluster(request.cluster_id, call, host_pb2.WatchUpdate):
            return end
        namespace = self._get_namespace(request.namespace)
        if self._watch_permits.exhausted:
            text = f"this replica holds {self._watch_permits.held} watches, the most allowed"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        watch = self.watches.open(request.namespace, namespace)
        watch.version, watch.digest = request.have_version, request.have_digest
        sign_of_life_s = watch_heartbeat_ms(namespace.policy, namespace.settings) / 1000
        with closing(watch), self._watch_permits.hold():
            while request.namespace in self._group.state.native and self._check_available() is None:
                for table in watch.changes() or [b""]:
                    await call.write(table + self._encode_staleness(namespace))
                await watch.wait(sign_of_life_s)
        return self._check_available() or Status(Code.NOT_FOUND, f"namespace {request.namespace} was deleted")

    def _check_available(self) -> Status | None:
        """Return why this replica has no tables to show, or None."""
        if self._epochs.stopped:
            return SHUTTING_DOWN
        awaited = self._group.restore_awaited()
        return None if awaited is None else Status(Code.UNAVAILABLE, awaited)

    def _encode_staleness(self, namespace: HostNamespace) -> bytes:
        """The fields of a WatchUpdate beside its tables."""
        update = host_pb2.WatchUpdate(
            cluster_id=namespace.cluster_id,
            policy=namespace.policy.value,
            applied_index=self._group.state.applied_index,
            leader_known=self._group.leader_id() is not None,
            leave_ms=namespace.settings.leave_ms,
            silence_ms=watch_timeout_ms(namespace.policy, namespace.settings),
        )
        return update.SerializeToString()

    def _get_namespace(self, name: str) -> HostNamespace:
        state, awaited = self._group.state, self._group.restore_awaited()
        if awaited is not None:
            raise StatusError(Code.UNAVAILABLE, awaited)
        if name in state.namespaces:
            raise StatusError(Code.FAILED_PRECONDITION, f"namespace {name} is for sidecars")
        if name not in state.native:
            if self._group.leader_id() is None:  # this replica's log may lack the namespace
                raise StatusError(Code.UNAVAILABLE, "no leader is known")
            raise StatusError(Code.NOT_FOUND, f"no namespace {name}: the first host that joins it creates it")
        return state.native[name]


async def _get_runner(leader_epoch: LeaderEpoch, namespace: str) -> LeaderRunner | Status | None:
    """Return the namespace's runner, or the refusal of its hosts; None if the caller has to try again."""
    try:
        runner = await leader_epoch.leader_runner(namespace)
    except NamespaceRejectedError as error:
        return Status(Code.FAILED_PRECONDITION, str(error))
    except ProposalError as error:
        log.info("a namespace could not be created yet", namespace=namespace, reason=str(error))
        return None
    return None if leader_epoch.closed else runner
