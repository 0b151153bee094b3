"""The gRPC services for hosts (callboard.host.v1.Placement) and relays (callboard.relays.v1.Relays).

A follower relays to a new leader as soon as it knows of it, because a frozen leader never ends its streams. Each term
gets a new connection, even to the same replica, which may have returned on another machine.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import islice
from weakref import WeakValueDictionary

from callboard.consensus.interface import ProposalError
from callboard.core.hosts.leases import watch_heartbeat_ms, watch_timeout_ms
from callboard.core.hosts.spreading import plan_redirects
from callboard.core.state.records import NAME_LENGTH_MAX
from callboard.core.state.shards import find_level_problem
from callboard.core.state.slot_records import HostNamespace
from callboard.protos import convert
from callboard.protos.generated import host_pb2
from callboard.server.group import GroupView
from callboard.server.hosts.admission import AdmissionQueue, QuorumProbes
from callboard.server.hosts.directory import ReplicaDirectory
from callboard.server.hosts.driver import LeaderRunner
from callboard.server.hosts.limits import parse_host_message
from callboard.server.hosts.relay import PARTS_BYTES, Relay, serve_relay
from callboard.server.hosts.stream import HostSender, HostStream, LeaderContact, LeaderRoute, LocalRoute, RelayedRoute
from callboard.server.hosts.table_streams import TableStreams
from callboard.server.leader.epoch import LeaderEpoch, NamespaceRejectedError
from callboard.server.leader.manager import EpochManager
from callboard.server.leader.port_probes import PortProber
from callboard.server.leader_address import LeaderEndpoint, UnknownLeaderAddressError
from callboard.server.logs import get_logger
from callboard.server.rejected_callers import RejectedCallers
from callboard.server.requests import make_unary_handler, read_request
from callboard.server.settings import HostServiceSettings
from callboard.transport import Code, ServerCall, Service, Status, StatusError, Transport
from callboard.transport.identity import READERS, CertificateError, Claim, HostIdentity, ReplicaIdentity, check
from callboard.transport.listener import is_other_machine
from callboard.transport.tls import CertificateReloader
from callboard.util.addresses import is_loopback
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.permits import Permits

log = get_logger(__name__)

SERVICE = "callboard.host.v1.Placement"
RELAY_SERVICE = "callboard.relays.v1.Relays"
RETRY_PAUSE_S = 0.05
CLOSES_PER_SECOND = 10
"""Rate at which a replica that has no quorum closes host streams.

The limit prevents a reconnect storm when no replica has a quorum. If one does, the remaining hosts find it by probing.
"""
NO_QUORUM = Status(Code.UNAVAILABLE, "no leader is known: this replica cannot reach a quorum")
REDIRECTS_PER_SECOND = 20
"""The highest redirect rate. New streams are expensive, and could keep an overloaded cluster from recovering, so the
rate halves each second while a peer is saturated or unfit, and otherwise rises by one (AIMD, as in TCP)."""
GATHERED_PART_OF_TICK = 0.4
"""Fraction of a tick for which a relay batches unchanged renewals. The leader replies only once per tick."""
REJECTIONS = frozenset({Code.INVALID_ARGUMENT, Code.PERMISSION_DENIED, Code.FAILED_PRECONDITION})
SHUTTING_DOWN = Status(Code.UNAVAILABLE, "this replica is shutting down")


class HostService:
    """Handles host streams, table watches, quorum probes and relay calls."""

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
        peers: PortProber,
        tls: CertificateReloader | None,
    ) -> None:
        self._group = group
        self._epochs = epochs
        self._settings = settings
        self._transport = transport
        self._tls = tls
        self._host_streams: dict[HostStream, None] = {}
        self._relay: Relay | None = None
        self._relay_endpoint: LeaderEndpoint | None = None
        self._large_messages = WeakValueDictionary[str, asyncio.Lock]()
        """By namespace. See `HostStream.serve`."""
        self._contact = contact
        self._admissions = admissions
        self._probes = probes
        self._peers = peers
        self._redirect_rate = REDIRECTS_PER_SECOND
        self._answering: set[str] = set()
        """The peers that answered probes when `_redirected` was last cleared."""
        self._no_route = ""
        """Why a stream last found no route to the leader."""
        self._unrouted = 0
        """Number of streams waiting for a route."""
        self._rejected = rejected
        self._rejections = RejectionThrottle()
        self._redirected: dict[tuple[str, str], None] = {}
        """(namespace, name) of redirected hosts. One that comes back cannot use another replica and may stay.

        Removed members are remembered too, because each futile redirect could cost a host its lease.
        """
        self._directory = ReplicaDirectory(group)
        self.table_streams = TableStreams()
        self._watch_permits = Permits("watches", self._settings.streams_max)

    def services(self) -> Sequence[Service]:
        """Return the gRPC service definitions, grouped by permitted caller."""
        await_quorum = make_unary_handler(host_pb2.AwaitQuorumRequest, self.await_quorum)
        return (
            Service(SERVICE, streams={"Session": self.host_stream}, callers=(HostIdentity,)),
            Service(SERVICE, unary={"AwaitQuorum": await_quorum}, streams={"Watch": self.watch}, callers=READERS),
            Service(RELAY_SERVICE, streams={"Relay": self.relay}, callers=(ReplicaIdentity,)),
        )

    def end_streams(self) -> None:
        """Close all host streams and watches on shutdown, so that their clients switch replicas."""
        for host_stream in self._host_streams:
            host_stream.end(SHUTTING_DOWN)
        self.table_streams.wake()
        self._probes.close()

    def check_streams(self) -> None:
        """Send new addresses, report streams that wait for a leader, and close or redirect some. Call each second."""
        if self._directory.refresh():
            self.table_streams.wake()
            for host_stream in self._host_streams:
                host_stream.send_replicas()
        if self._unrouted:
            self._contact.record_failure(self._no_route)
        if self._host_streams and not self._group.reaches_quorum():
            for host_stream in islice(self._host_streams, CLOSES_PER_SECOND):
                host_stream.end(NO_QUORUM)
        else:
            self._spread_hosts()

    def leader_changed(self) -> None:
        """Reroute the relayed streams if the leader has another endpoint now."""
        self._redirected.clear()
        self._contact.address = ""
        with suppress(UnknownLeaderAddressError):  # the rerouted streams report it
            if self._group.find_leader_endpoint() == self._relay_endpoint:
                return
        if self._relay is not None:
            self._relay.reroute()

    async def close(self) -> None:
        """Close the relay."""
        former, self._relay = self._relay, None
        if former is not None:
            await former.close()

    # -- host streams ------------------------------------------------------------------------------------

    async def host_stream(self, call: ServerCall) -> Status:
        """Serve a host's Session stream and return its final status."""
        if self._epochs.stopped:
            raise SHUTTING_DOWN.error()
        if len(self._host_streams) >= self._settings.streams_max:
            text = f"this replica has reached its limit of {len(self._host_streams)} host streams"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        host_stream = HostStream(
            call, self._settings.waiting_messages_max, self._contact, self._epochs.changes, self._directory
        )
        self._host_streams[host_stream] = None
        try:
            hello = await self._read_first_hello(call)
            end = self._validate_hello(hello, call)
            end = end or await self._check_cluster(hello.cluster_id, call, host_pb2.ServerMessage)
            large_messages = self._large_messages.setdefault(hello.namespace, asyncio.Lock())
            end = end or await host_stream.serve(
                hello, lambda later: self._validate_hello(later, call), self._attach, large_messages
            )
        finally:
            del self._host_streams[host_stream]
        if end.code in REJECTIONS:
            caller = str(call.peer or f"host {hello.name[:NAME_LENGTH_MAX]!r}")
            self._rejected.record(caller, end.text, Claim(HostIdentity.role))
            if self._rejections.is_due(caller, end.text, asyncio.get_running_loop().time()):
                log.warning("rejected a host", caller=caller, reason=end.text)
        return end

    async def await_quorum(self, _request: host_pb2.AwaitQuorumRequest, _call: ServerCall) -> host_pb2.AwaitQuorumReply:
        """Reply to a probe once this replica has reached a quorum."""
        if self._probes.waiting >= self._settings.streams_max:
            text = f"this replica has reached its limit of {self._probes.waiting} probes"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        if not await self._probes.wait():
            raise (SHUTTING_DOWN if self._epochs.stopped else NO_QUORUM).error()
        return host_pb2.AwaitQuorumReply(for_development=self._settings.for_development)

    async def _read_first_hello(self, call: ServerCall) -> host_pb2.Hello:
        timeout_s = self._settings.hello_timeout_ms / 1000
        try:
            async with asyncio.timeout(timeout_s):
                payload = await call.read()
        except TimeoutError:
            raise StatusError(Code.DEADLINE_EXCEEDED, f"no hello within {timeout_s:g} s") from None
        if payload is None:
            raise StatusError(Code.INVALID_ARGUMENT, "the stream ended before a hello")
        try:
            return parse_host_message(payload, is_first=True).hello
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None

    def _find_address_problem(self, hello: host_pb2.Hello) -> str | None:
        """Return which host would advertise a loopback address to other machines if this one joined."""
        own = hello.host.address.rpartition(":")[0]
        problem = f"the host advertises {hello.host.address}, which other machines cannot dial"
        if self._group.spans_machines():
            return problem if is_loopback(own) else None
        # The replicas share a machine, but the hosts may not. Members are spared, so that only a newcomer fails.
        namespace = self._group.state.host_namespaces.get(hello.namespace)
        if namespace is None or hello.incarnation:
            return None
        others = {
            member.host.address.rpartition(":")[0]: name
            for name, member in namespace.members.items()
            if name != hello.name
        }
        if is_loopback(own):
            return problem if any(not is_loopback(each) and is_other_machine(each) for each in others) else None
        if (local := next(filter(is_loopback, others), None)) and is_other_machine(own):
            return f"member {others[local]} advertises {local}, which this host cannot dial"
        return None

    def _validate_hello(self, hello: host_pb2.Hello, call: ServerCall) -> Status | None:
        """Return an error status if the hello is malformed, or does not fit the cluster or the certificate."""
        try:
            convert.decode_hello(hello)
        except ValueError as error:
            return Status(Code.INVALID_ARGUMENT, str(error))
        # The leader checks this too. But one of an earlier release would first create a namespace of actors.
        state = self._group.state
        if hello.host.shards and not state.is_new and (problem := find_level_problem(state.feature_level)):
            return Status(Code.FAILED_PRECONDITION, problem)
        if problem := self._find_address_problem(hello):
            options = "--advertise" if hello.host.shards else "CALLBOARD_ADDRESS, `listen` or `advertise`"
            advice = f"use no loopback address in {options}"
            return Status(Code.FAILED_PRECONDITION, f"{problem}, and this cluster spans machines: {advice}")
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
        """Check the caller's expected cluster ID.

        Before a rejection or redirect, this cluster's ID is sent so that the caller can detect a restore and verify the
        redirect target.

        Returns:
            A rejection if the IDs conflict, a redirect if the caller has no ID and the cluster has moved, or None.
        """
        state, rejection = self._group.state, self._group.check_open()
        # A pending restore will change the cluster ID.
        if state.cluster_id in {"", expected} or (rejection is not None and state.successor is None):
            return None
        if mismatch := self._group.find_cluster_mismatch(expected):
            end = Status(Code.ABORTED, mismatch)
        elif rejection is not None:
            end = rejection
        else:
            return None
        await call.write(reply(cluster_id=state.cluster_id).SerializeToString())
        return end

    async def _attach(self, hello: host_pb2.Hello, to_host: HostSender) -> LeaderRoute | Status:
        """Wait for a route to the leader. Return it, or a Status with which to close the stream."""
        try:
            async with asyncio.timeout(self._settings.leader_timeout_ms / 1000):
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
        """Make one attempt to route a stream to the leader.

        Returns:
            A route on success; a Status to close the stream; a reason string to wait for a leadership change; or None
            to retry.
        """
        self._contact.address = ""
        rejection = self._group.check_open()
        if rejection is not None:
            return rejection
        cluster_id = self._group.state.cluster_id
        if cluster_id and (mismatch := self._group.find_cluster_mismatch(hello.cluster_id)):
            return Status(Code.ABORTED, mismatch)  # this replica has learned its id since the stream began
        leader_epoch, leader = self._epochs.current, self._group.leader_id()
        if leader_epoch is not None and not leader_epoch.closed:
            runner = await _get_runner(leader_epoch, hello)
            if isinstance(runner, LeaderRunner):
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
            endpoint = self._group.find_leader_endpoint()
        except UnknownLeaderAddressError as error:
            self._contact.record_failure(str(error), passing=False)
            return Status(Code.UNAVAILABLE, str(error))
        if endpoint is None:
            return f"the leader {leader} has not announced its address (set --advertise-address on that replica)"
        self._contact.address = endpoint.address
        if self._relay is None:
            message_bytes = convert.MESSAGE_BYTES_MAX + 2 * PARTS_BYTES  # a table plus the rest of its batch
            expects = ReplicaIdentity(frozenset({leader}))
            channel = self._transport.dial(
                endpoint.address, message_bytes=message_bytes, certificates=self._tls, expects=expects
            )
            self._relay, self._relay_endpoint = Relay(channel), endpoint
        elif self._relay_endpoint != endpoint:
            await self.close()
            return None
        elif self._relay.is_silent():
            await self.close()
            self._contact.record_failure(f"the leader {leader} is not responding at {endpoint.address}")
            return None
        namespace = self._group.state.host_namespaces.get(hello.namespace)
        tick_ms = (self._settings.handoff if namespace is None else namespace.settings).tick_ms
        gather_s = tick_ms * GATHERED_PART_OF_TICK / 1000
        return RelayedRoute(self._relay, self._group.state.cluster_id, to_host, gather_s)

    def _spread_hosts(self) -> None:
        """Redirect hosts beyond this replica's share, and publish how many it has."""
        own, leader, loads = self._group.replica_id, self._group.leader_id(), self._peers.list_loads()
        self._peers.host_streams = len(self._host_streams)
        if loads.keys() != self._answering:  # hosts that came back from a crashed replica may return to it
            self._answering = set(loads)
            self._redirected.clear()
        is_calm = all(load.is_fit for load in loads.values())
        self._redirect_rate = (
            min(self._redirect_rate + 1, REDIRECTS_PER_SECOND) if is_calm else self._redirect_rate // 2
        )
        if leader is None:
            return
        streams = {name: load.host_streams for name, load in loads.items() if load.is_fit}
        members = sum(len(each.members) for each in self._group.state.host_namespaces.values())
        targets = plan_redirects(own, leader, {**streams, own: len(self._host_streams)}, members, self._redirect_rate)
        movable = (each for each in self._host_streams if each.is_settled and each.host not in self._redirected)
        for target, host_stream in zip(targets, movable, strict=False):
            self._redirected[host_stream.host] = None
            if len(self._redirected) > self._settings.streams_max:
                del self._redirected[next(iter(self._redirected))]
            host_stream.redirect(loads[target].address)

    # -- relayed streams ---------------------------------------------------------------------------------

    async def relay(self, call: ServerCall) -> Status:
        """Serve the host streams that another replica holds and relays."""
        return await serve_relay(call, self._get_relay_runner, self._settings.streams_max)

    async def _get_relay_runner(self, cluster_id: str, hello: host_pb2.Hello) -> LeaderRunner | Status:
        if mismatch := self._group.find_cluster_mismatch(cluster_id):
            return Status(Code.UNAVAILABLE, mismatch)  # the relay logs it, and keeps its hosts for the next leader
        # Relays learn of an election before the epoch begins. A rejection would make each of their streams retry.
        while not (self._epochs.leads() or self._epochs.stopped) and self._group.leader_id() == self._group.replica_id:
            await self._epochs.changes.wait()
        leader_epoch = self._epochs.current
        if leader_epoch is None or leader_epoch.closed:
            return Status(Code.UNAVAILABLE, f"{self._group.replica_id} is not the leader")
        return await _get_runner(leader_epoch, hello) or Status(Code.UNAVAILABLE, "the epoch ended")

    # -- tables for others -------------------------------------------------------------------------------

    async def watch(self, call: ServerCall) -> Status:
        """Stream the locally applied tables and their updates to a router."""
        request = await read_request(host_pb2.WatchRequest, call)
        try:
            convert.check_protocol_version(request.protocol_version)
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
        if end := await self._check_cluster(request.cluster_id, call, host_pb2.WatchUpdate):
            return end
        namespace = self._get_namespace(request.namespace)
        if self._watch_permits.exhausted:
            text = f"this replica has reached its limit of {self._watch_permits.held} watches"
            raise StatusError(Code.RESOURCE_EXHAUSTED, text)
        watch = self.table_streams.open(request.namespace, namespace)
        watch.version, watch.digest = request.have_version, request.have_digest
        sign_of_life_s = watch_heartbeat_ms(namespace.policy, namespace.settings) / 1000
        with closing(watch), self._watch_permits.hold():
            while request.namespace in self._group.state.host_namespaces and self._check_available() is None:
                for table in watch.changes() or [b""]:
                    await call.write(table + self._encode_staleness(namespace, request))
                await watch.wait(sign_of_life_s)
        return self._check_available() or Status(Code.NOT_FOUND, f"namespace {request.namespace} was deleted")

    def _check_available(self) -> Status | None:
        """Return an error status if this replica cannot serve tables."""
        if self._epochs.stopped:
            return SHUTTING_DOWN
        return self._group.check_open()

    def _encode_staleness(self, namespace: HostNamespace, request: host_pb2.WatchRequest) -> bytes:
        """Encode every WatchUpdate field except the table."""
        update = host_pb2.WatchUpdate(
            cluster_id=namespace.cluster_id,
            policy=namespace.policy.value,
            applied_index=self._group.state.applied_index,
            leader_known=self._group.leader_id() is not None,
            leave_ms=min(namespace.settings.leave_ms, convert.DURATION_MS_MAX),
            silence_ms=min(watch_timeout_ms(namespace.policy, namespace.settings), convert.DURATION_MS_MAX),
            replicas=self._directory.get(request.addresses_given),
        )
        return update.SerializeToString()

    def _get_namespace(self, name: str) -> HostNamespace:
        state, rejection = self._group.state, self._group.check_open()
        if rejection is not None:
            raise rejection.error()
        if name in state.namespaces:
            raise StatusError(Code.FAILED_PRECONDITION, f"namespace {name} is for sidecars")
        if name not in state.host_namespaces:
            if self._group.leader_id() is None:  # this replica's log may lack the namespace
                raise StatusError(Code.UNAVAILABLE, "no leader is known")
            raise StatusError(Code.NOT_FOUND, f"no namespace {name}: it is created when its first host joins")
        return state.host_namespaces[name]


async def _get_runner(leader_epoch: LeaderEpoch, hello: host_pb2.Hello) -> LeaderRunner | Status | None:
    """Return the namespace's runner, a rejection, or None if the caller should retry."""
    try:
        runner = await leader_epoch.leader_runner(hello.namespace, hello.host.shards)
    except NamespaceRejectedError as error:
        return Status(Code.FAILED_PRECONDITION, str(error))
    except ProposalError as error:
        log.info("a namespace could not be created yet", namespace=hello.namespace, reason=str(error))
        return None
    return None if leader_epoch.closed else runner
