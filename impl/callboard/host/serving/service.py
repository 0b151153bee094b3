"""The host's RPC server: it accepts calls from other processes and health requests from `callboard doctor`.

A stopping gRPC server drops queued calls, and their callers cannot tell that they never ran. So a host that has left
redirects callers until they stop arriving.

Callers echo the host's own clock, which gives a call's time in transit without synchronized clocks. The estimate only
decides whether a method may begin.

The limit on a caller's unread replies counts their real size. Reserving an expected size would let one large reply
limit the concurrency of a whole actor type.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from attrs import define, field
from google.protobuf.message import DecodeError

from callboard.core.state.table_view import HostEntry
from callboard.host.client import tracing
from callboard.host.client.invoker import Invoker
from callboard.host.common.errors import CallError, NotOwnerError, NotServedError, OutcomeUnknownError
from callboard.host.common.exchange import compute_message_limit
from callboard.host.common.invocation import NO_CHAIN, Chain, Invocation, encode_failure
from callboard.host.common.limits import compute_reply_margin_ms, shorten_for_drift
from callboard.host.monitoring.health import Health
from callboard.host.runtime.calls.dispatcher import Dispatcher, PendingCall
from callboard.host.serving.stream import ServedCall, ServerCallStream, create_reply_buffer
from callboard.host.settings import PORT_RETRY_S, Endpoint, HostSettings
from callboard.placement.membership import Membership
from callboard.placement.settings import CALLERS, check_certificate, may_call, parse_port_range
from callboard.protos import convert
from callboard.protos.generated.actors_pb2 import CallerMessage, Failure, InvokeRequest, PingRequest
from callboard.system import Clock, System
from callboard.transport import Code, Server, ServerCall, ServerLimits, Service, Status, StatusError, read_first_message
from callboard.transport.identity import READERS
from callboard.transport.listener import PortInUseError
from callboard.transport.tls import CertificateReloader
from callboard.util.log_throttle import LogThrottle
from callboard.util.logs import get_logger
from callboard.util.notifier import ChangeNotifier
from callboard.util.portability import descriptor_limit

log = get_logger(__name__)

SERVICE = "callboard.actors.v1.Actors"


class _CallHandler:
    """The `CallHandler` of one stream. It converts requests to invocations with deadlines on the host's clock."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        dispatcher: Dispatcher,
        result_bytes_max: int,
        *,
        check: Callable[[], str | None],
        describe: Callable[[InvokeRequest, Exception], Failure],
    ) -> None:
        self._clock = clock
        self._membership = membership
        self._dispatcher = dispatcher
        self._result_bytes_max = result_bytes_max
        self._check = check
        self._is_traced = tracing.is_enabled()
        self._problem: str | None = None
        self._arrived_ms, self._arrived_s, self._rate_error_ppm = 0, 0.0, 0
        self.unread_bytes = create_reply_buffer()
        self.abandon, self.describe = dispatcher.abandon, describe

    def begin_message(self) -> None:
        self._arrived_ms, self._arrived_s = self._clock.now_ms(), asyncio.get_running_loop().time()
        self._problem = self._check()
        if self._problem is None:
            self._rate_error_ppm = self._membership.protocol.settings.rate_error_ppm

    def start(self, served: ServedCall) -> PendingCall | str:
        request, dispatcher, now_ms = served.request, self._dispatcher, self._arrived_ms
        actor_type, actor_id, method, sent_ms = request.actor_type, request.actor_id, request.method, request.timeout_ms
        chain = NO_CHAIN
        if request.chain_id or request.HasField("lost_hosts"):
            chain = Chain(request.chain_id, request.depth, tuple(request.path), served.share_lost_hosts())
        if dispatcher.may_shed(now_ms) and (reason := dispatcher.screen(actor_type, actor_id, method, sent_ms, chain)):
            return reason
        timeout_ms = shorten_for_drift(sent_ms, self._rate_error_ppm)
        transit_ms = 0
        if 0 < (issued_s := request.issued_s) < self._arrived_s:
            transit_ms = int(min(1000 * (self._arrived_s - issued_s), timeout_ms))
            timeout_ms -= transit_ms
        left_ms = timeout_ms - compute_reply_margin_ms(sent_ms)
        call = Invocation(
            actor_type,
            actor_id,
            method,
            request.arguments,
            now_ms + left_ms,
            chain,
            self._result_bytes_max,
            served.results,
            dict(request.trace_context) if self._is_traced else None,
            sent_ms - timeout_ms,
            transit_ms,
            sent_ms,
            self.unread_bytes,
            request.chosen_digest,
            request.renews_receipt,
            request.ticket,
        )
        if self._problem or (left_ms <= 0 and transit_ms):
            text = self._problem or "the call reached its host too late to start before the deadline"
            return dispatcher.reject(call, served, NotServedError(text))
        return dispatcher.submit(call, served, now_ms)


@define(eq=False, repr=False, slots=False, kw_only=True)
class ActorService:
    """Authorizes callers, passes their calls to the dispatcher, and redirects calls to actors that have moved."""

    _namespace: str
    _endpoint: Endpoint
    _settings: HostSettings
    _certificates: CertificateReloader | None
    _system: System
    _membership: Membership
    _dispatcher: Dispatcher
    _invoker: Invoker
    _health: Health
    _server: Server | None = field(init=False, default=None)
    _last_call_ms: int = field(init=False, default=0)
    _callers: dict[ServerCallStream, str] = field(init=False, factory=dict)
    """The open streams, each with the cluster id of its caller."""
    _caller_left: ChangeNotifier = field(init=False, factory=ChangeNotifier)
    _is_stopping: bool = field(init=False, default=False)

    @property
    def is_listening(self) -> bool:
        """Whether the port is bound."""
        return self._server is not None

    def get_failure(self) -> str | None:
        """Return the error that keeps the server from accepting connections until a restart, if any."""
        return None if self._server is None else self._server.failure()

    async def start(self) -> None:
        """Bind the port and accept calls. Raises OSError, TlsFileError."""
        self._server = await self._bind_free_port()
        self._endpoint.set_port(self._server.port)
        if self._certificates is not None:
            check_certificate(self._certificates, self._namespace, self._endpoint.name)
        await self._server.start()

    async def _bind_free_port(self) -> Server:
        """Bind the port of `listen`, or the first free one of its range. Raises OSError."""
        listen = self._endpoint.listen
        host, first, last = parse_port_range(listen)
        if last is None:
            return self._bind(host, first)
        # A full range is no error. A web server may start a new worker before it stops the old one, and may itself
        # exit if a worker fails to start.
        throttle = LogThrottle(after_s=0)
        while not self._health.is_stopping:
            for port in range(first, last + 1):
                with suppress(PortInUseError):
                    return self._bind(host, port)
            if throttle.record_failure(self._system.clock.now_ms() / 1000):
                log.warning("cannot start until a port of the range is free; retrying", listen=listen)
            await asyncio.sleep(PORT_RETRY_S)
        raise PortInUseError(f"listen: the host was stopped before a port of {listen} was free")

    def _bind(self, host: str, port: int) -> Server:
        gate = self._endpoint.gate
        return self._system.transport.bind(
            host,
            port,
            [
                Service(SERVICE, streams={"Exchange": self._exchange}, callers=CALLERS, gate=gate),
                Service(
                    SERVICE, {"Health": self._report_health, "Ping": self._handle_ping}, callers=READERS, gate=gate
                ),
            ],
            ServerLimits(
                message_bytes=compute_message_limit(self._settings.calls.payload_bytes_max),
                connections=descriptor_limit() // 2,  # the other half is the program's, and for calls that it makes
            ),
            flag="listen",
            certificates=self._certificates,
        )

    async def linger(self) -> None:
        """Keep redirecting callers with stale tables until calls stop arriving.

        A stopping gRPC server drops calls that it has not accepted, which would leave their outcome unknown. Without an
        open stream there are none, because a caller sends calls only after the host has accepted its stream.
        """
        now_ms = self._system.clock.now_ms
        self._last_call_ms, end_ms = now_ms(), now_ms() + self._settings.leave_timeout_ms
        while self._callers:
            left_ms = min(self._last_call_ms + self._settings.linger_ms, end_ms) - now_ms()
            if left_ms <= 0:
                return
            await self._caller_left.wait(left_ms / 1000)

    async def stop(self, calls_grace_ms: int) -> None:
        """Accept no more calls, and wait up to `calls_grace_ms` until callers have their replies. Idempotent."""
        self._is_stopping = True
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
        handler = _CallHandler(
            self._system.clock,
            self._membership,
            self._dispatcher,
            opening.payload_bytes_max,
            check=partial(self._check_stream, opening.cluster_id),
            describe=self._describe_failure,
        )
        calls = ServerCallStream(call, handler, self._settings.calls.payload_bytes_max, handler.unread_bytes)
        self._callers[calls] = opening.cluster_id
        if self._is_stopping:  # otherwise `stop` would wait for this caller to close its stream
            calls.retire()
        try:
            return await calls.serve()
        finally:
            del self._callers[calls]
            self._caller_left.notify()

    async def _report_health(self, _request: bytes, _call: ServerCall) -> bytes:
        if not self._membership.has_started:
            raise StatusError(Code.UNAVAILABLE, "this host is still starting")
        return self._health.report().SerializeToString()

    async def _handle_ping(self, request: bytes, _call: ServerCall) -> bytes:
        try:
            ping = PingRequest.FromString(request)
        except DecodeError:
            raise StatusError(Code.INVALID_ARGUMENT, "the request is not a PingRequest") from None
        is_intended = (ping.namespace, ping.host) == (self._namespace, self._endpoint.name)
        if not is_intended or self._find_cluster_mismatch(ping.cluster_id):
            raise StatusError(Code.FAILED_PRECONDITION, "this address belongs to another host")
        return b""

    def _check_stream(self, cluster_id: str) -> str | None:
        """Return why this host cannot serve the calls that have just arrived from a caller in this cluster, if so."""
        self._last_call_ms = self._system.clock.now_ms()
        if self._membership.view is None:
            return "this host has not joined yet"
        if mismatch := self._find_cluster_mismatch(cluster_id):  # the stream is older than the membership
            self._retire_callers(cluster_id)
        return mismatch

    def _describe_failure(self, request: InvokeRequest, error: Exception) -> Failure:
        """Return what a remote caller is told about an error, including the new owner of an actor that has moved."""
        if not isinstance(error, CallError):
            log.error("a call failed unexpectedly", call=f"{request.actor_type}.{request.method}", error=repr(error))
            error = OutcomeUnknownError(f"the host failed unexpectedly: {error!r:.200}")
        if isinstance(error, NotOwnerError) and not error.at_turn:
            error.owner = self._find_successor(request.actor_type, request.actor_id)
            error.version = 0 if self._membership.view is None else self._membership.view.version
        return encode_failure(error)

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
        owner = self._invoker.get_owner(actor_type, actor_id)
        return None if owner is None or owner.incarnation == self._membership.protocol.incarnation else owner
