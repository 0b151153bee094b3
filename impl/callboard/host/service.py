"""The host's RPC server: it accepts calls from other processes and health requests from `callboard doctor`."""

from __future__ import annotations

import asyncio
from functools import partial

from google.protobuf.message import DecodeError

from callboard.core.state.table_view import HostEntry
from callboard.host.client.client import Client
from callboard.host.client.stream import ServerCallStream, compute_message_limit, create_reply_buffer
from callboard.host.common.errors import CallError, NotOwnerError, NotServedError
from callboard.host.common.invocation import Invocation, encode_failure
from callboard.host.common.limits import compute_reply_margin_ms, shorten_for_drift
from callboard.host.common.results import Sink
from callboard.host.health import Health
from callboard.host.membership import Membership
from callboard.host.runtime.dispatcher import Dispatcher
from callboard.host.settings import CALLERS, Endpoint, HostSettings, check_certificate, may_call
from callboard.protos import convert
from callboard.protos.generated.actors_pb2 import CallerMessage, InvokeReply, InvokeRequest, PingRequest
from callboard.system import System
from callboard.transport import Code, Server, ServerCall, ServerLimits, Service, Status, StatusError, read_first_message
from callboard.transport.identity import READERS
from callboard.transport.listener import descriptor_limit
from callboard.transport.tls import CertificateReloader
from callboard.util.addresses import parse_host_port
from callboard.util.permits import Permits

SERVICE = "callboard.actors.v1.Actors"


class ActorService:
    """Authorizes callers, passes their calls to the dispatcher, and redirects calls to actors that have moved."""

    def __init__(
        self,
        *,
        namespace: str,
        endpoint: Endpoint,
        settings: HostSettings,
        certificates: CertificateReloader | None,
        system: System,
        membership: Membership,
        dispatcher: Dispatcher,
        client: Client,
        health: Health,
    ) -> None:
        self._namespace = namespace
        self._endpoint = endpoint
        self._settings = settings
        self._certificates = certificates
        self._system = system
        self._membership = membership
        self._dispatcher = dispatcher
        self._client = client
        self._health = health
        self._server: Server | None = None
        self._last_call_ms = 0
        self._callers: dict[ServerCallStream, str] = {}
        """The open streams, each with the cluster id of its caller."""

    @property
    def is_listening(self) -> bool:
        """Whether the port is bound."""
        return self._server is not None

    def get_failure(self) -> str | None:
        """Return the error that keeps the server from accepting connections until a restart, if any."""
        return None if self._server is None else self._server.failure()

    async def start(self) -> None:
        """Bind the port and accept calls. Raises OSError, TlsFileError."""
        host, port = parse_host_port(self._endpoint.listen, port_min=0)
        self._server = self._system.transport.bind(
            host,
            port,
            [
                Service(SERVICE, streams={"Exchange": self._exchange}, callers=CALLERS),
                Service(SERVICE, {"Health": self._report_health, "Ping": self._handle_ping}, callers=READERS),
            ],
            ServerLimits(
                message_bytes=compute_message_limit(self._settings.calls.payload_bytes_max),
                connections=descriptor_limit() // 2,  # the other half is the program's, and for calls that it makes
            ),
            flag="listen",
            certificates=self._certificates,
        )
        self._endpoint.set_port(self._server.port)
        if self._certificates is not None:
            check_certificate(self._certificates, self._namespace, self._endpoint.name)
        await self._server.start()

    async def linger(self) -> None:
        """Keep redirecting callers with stale tables until calls stop arriving.

        A stopping gRPC server drops calls that it has not accepted, which would leave their outcome unknown.
        """
        now_ms = self._system.clock.now_ms
        self._last_call_ms, end_ms = now_ms(), now_ms() + self._settings.leave_timeout_ms
        while True:
            left_ms = min(self._last_call_ms + self._settings.linger_ms, end_ms) - now_ms()
            if left_ms <= 0:
                return
            await asyncio.sleep(left_ms / 1000)

    async def stop(self, calls_grace_ms: int) -> None:
        """Accept no more calls, and wait up to `calls_grace_ms` until callers have their replies. Idempotent."""
        for caller in self._callers:
            caller.retire()
        if self._server is not None:
            await self._server.stop(calls_grace_ms)
            self._server = None

    async def _exchange(self, call: ServerCall) -> Status:
        """Serve the calls of another process."""
        try:
            opening = CallerMessage.FromString(await read_first_message(call) or b"")
        except DecodeError:
            raise StatusError(Code.INVALID_ARGUMENT, "the first message is not a CallerMessage") from None
        self._check_caller(opening, call)
        limit = self._settings.calls.payload_bytes_max
        unread_bytes = create_reply_buffer()
        handle = partial(self._handle_call, opening.cluster_id, unread_bytes)
        calls = ServerCallStream(call, handle, limit, opening.payload_bytes_max, unread_bytes, screen=self._screen)
        self._callers[calls] = opening.cluster_id
        try:
            return await calls.serve()
        finally:
            del self._callers[calls]

    async def _report_health(self, _request: bytes, _call: ServerCall) -> bytes:
        if not self._membership.has_started:
            raise StatusError(Code.UNAVAILABLE, "this host is still starting")
        return self._health.report().SerializeToString()

    def _screen(self, call: InvokeRequest) -> str | None:
        return self._dispatcher.screen(call.actor_type, call.actor_id, call.method, call.timeout_ms, call.path)

    async def _handle_ping(self, request: bytes, _call: ServerCall) -> bytes:
        try:
            ping = PingRequest.FromString(request)
        except DecodeError:
            raise StatusError(Code.INVALID_ARGUMENT, "the request is not a PingRequest") from None
        is_intended = (ping.namespace, ping.host) == (self._namespace, self._endpoint.name)
        if not is_intended or self._find_cluster_mismatch(ping.cluster_id):
            raise StatusError(Code.FAILED_PRECONDITION, "this address belongs to another host")
        return b""

    async def _handle_call(
        self,
        cluster_id: str,
        unread_bytes: Permits,
        request: InvokeRequest,
        result_bytes_max: int,
        results: Sink | None,
    ) -> InvokeReply:
        """Run a call that came from another process."""
        self._last_call_ms = now_ms = self._system.clock.now_ms()
        try:
            if self._membership.view is None:
                raise NotServedError("this host has not joined yet")
            if mismatch := self._find_cluster_mismatch(cluster_id):  # the stream is older than the membership
                self._retire_callers(cluster_id)
                raise NotServedError(mismatch)
            timeout_ms = shorten_for_drift(request.timeout_ms, self._membership.protocol.settings.rate_error_ppm)
            transit_s = asyncio.get_running_loop().time() - request.issued_s if request.issued_s else 0
            transit_ms = int(min(transit_s * 1000, timeout_ms)) if transit_s > 0 else 0
            timeout_ms -= transit_ms
            deadline_ms = now_ms - compute_reply_margin_ms(request.timeout_ms) + timeout_ms
            if transit_ms and deadline_ms <= now_ms:
                raise NotServedError("the call reached its host too late to start before the deadline")
            clock_error_ms = request.timeout_ms - timeout_ms
            call = Invocation.from_request(request, deadline_ms, clock_error_ms, result_bytes_max, results)
            call.transit_ms, call.timeout_ms, call.unread_bytes = transit_ms, request.timeout_ms, unread_bytes
            result = await self._dispatcher.call(call)
        except CallError as error:
            if isinstance(error, NotOwnerError) and not error.at_turn:
                error.owner = self._find_successor(request.actor_type, request.actor_id)
                error.version = 0 if self._membership.view is None else self._membership.view.version
            # The traceback's frames hold the future that holds the error. This cycle would keep each shed call in
            # memory until a full garbage collection.
            return InvokeReply(failure=encode_failure(error.with_traceback(None)))
        return InvokeReply(result=result)

    def _check_caller(self, message: CallerMessage, call: ServerCall) -> None:
        """Raise StatusError if the caller is unauthorized, intended another host, or sent invalid names."""
        try:
            convert.check_names(message)
        except ValueError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from None
        if not may_call(call.peer, self._namespace):
            text = f"the certificate identifies {call.peer}, but this host is in namespace {self._namespace}"
            raise StatusError(Code.PERMISSION_DENIED, text)
        if (message.namespace, message.host) != (self._namespace, self._endpoint.name):
            own, intended = f"{self._namespace}/{self._endpoint.name}", f"{message.namespace}/{message.host}"
            raise StatusError(Code.FAILED_PRECONDITION, f"this address belongs to host {own}, not {intended}")
        if mismatch := self._find_cluster_mismatch(message.cluster_id):
            raise StatusError(Code.FAILED_PRECONDITION, mismatch)

    def _find_cluster_mismatch(self, expected: str) -> str | None:
        """Describe a cluster id mismatch. A joining host reports none, since tables may overtake its welcome."""
        own = self._membership.cluster_id
        return None if own in {"", expected} else f"this address belongs to a host of cluster {own!r}, not {expected!r}"

    def _retire_callers(self, cluster_id: str) -> None:
        for caller, expected in self._callers.items():
            if expected == cluster_id:
                caller.retire()

    def _find_successor(self, actor_type: str, actor_id: str) -> HostEntry | None:
        """Return the actor's owner in the local table, or None if this host is still releasing the slot."""
        owner = self._client.owner(actor_type, actor_id)
        return None if owner is None or owner.incarnation == self._membership.protocol.incarnation else owner
