"""The gRPC server, with bounded stream counts."""

import asyncio
import fcntl
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import unquote

import grpc
import grpc.aio

from callboard.transport import (
    Code,
    Rejected,
    ServerLimits,
    Service,
    Status,
    StatusError,
    StreamMethod,
    UnaryMethod,
    grpc_factories,
    read_first_message,
)
from callboard.transport.dialer import KEEPALIVE_S
from callboard.transport.grpc_common import HANDSHAKE_MS, Options, encode_reason, is_task_cancelled, keepalive_options
from callboard.transport.identity import Identity
from callboard.transport.listener import AddressNotYetError, PortInUseError, check_can_bind
from callboard.transport.tls import CertificateReloader
from callboard.transport.tls_terminator import TlsTerminator
from callboard.util.addresses import join_host_port, parse_host_port
from callboard.util.forks import mark_grpc_used
from callboard.util.futures import await_shielded
from callboard.util.socket_owners import SocketAddress

log = logging.getLogger(__name__)
# gRPC logs a traceback for each header that is not UTF-8, before authorization, so any client could flood the log.
logging.getLogger("grpc._cython.cygrpc").addFilter(lambda record: record.msg != "Invalid encoding on %s")

STREAMS_PER_CONNECTION_MAX = 1000
"""Server-side stream limit per connection. gRPC silently queues a client's streams beyond it."""
IDLE_MS = 60_000
"""Interval of gRPC's idle check. An idle connection is closed after one to two intervals."""
METHODS_END_MS = 1_000
"""How long `GrpcServer.stop` waits for cancelled handlers to exit."""
TURN_WAIT_S = 1.0
"""How long a server waits while other processes bind their ports."""
METHOD_CANCELLED = Status(Code.CANCELLED, "the method was cancelled")
"""Sent when a handler is cancelled, since gRPC would otherwise leave the client's call hanging."""

Context = grpc.aio.ServicerContext[Any, Any]


class GrpcServer:
    """The gRPC implementation of `callboard.transport.Server`."""

    def __init__(
        self,
        host: str,
        port: int,
        services: Sequence[Service],
        limits: ServerLimits,
        *,
        flag: str,
        certificates: CertificateReloader | None = None,
        rejected: Rejected | None = None,
    ) -> None:
        mark_grpc_used()
        self._host = host
        self._started = False
        self._running: set[asyncio.Task[Any]] = set()
        """The running handler tasks."""
        with _take_turns() if port else nullcontext():
            check_can_bind(flag, host, port)  # for a clearer error than gRPC's
            self._tls = None if certificates is None else TlsTerminator(certificates, limits.connections, rejected)
            self._server = grpc_factories.server(options=_server_options(limits))
            self._add_services(services)
            self.port = self._listen(flag, host, port)

    def _add_services(self, services: Sequence[Service]) -> None:
        for service in services:
            handlers = _build_handlers(service, self._begin)
            if service.has_own_queue:  # gRPC keeps a queue for each registered method, and one for all others
                self._server.add_registered_method_handlers(service.name, handlers)
            else:
                self._server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.name, handlers)])

    def _listen(self, flag: str, host: str, port: int) -> int:
        if self._tls is not None:
            self._server.add_insecure_port(self._tls.inner_address)
            self._tls.listen(flag, host, port)
            return self._tls.port
        address = join_host_port(host or "::", port)
        try:
            return self._server.add_insecure_port(address)
        except RuntimeError as error:
            # gRPC gives no reason. Another program has taken the port since the check.
            kind = PortInUseError if port else AddressNotYetError
            raise kind(f"{flag}: cannot listen on {address}: {error}") from None

    async def start(self) -> None:
        """Start handling calls."""
        self._started = True
        await self._server.start()

    def failure(self) -> str | None:
        """Return why the server cannot accept clients, or None if it is healthy."""
        return None if self._tls is None else self._tls.failure()

    async def stop(self, grace_ms: int) -> None:
        """Stop accepting calls, and cancel those still running after `grace_ms`."""
        if self._tls is not None:
            self._tls.stop_listening()
        if not self._started:  # gRPC releases the port only if the server was started
            await self.start()
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()  # the caller may be cleaning up after its own cancellation
        try:
            await self._server.stop(grace_ms / 1000)
        except asyncio.CancelledError:
            if task.cancelling() > cancellations:
                raise
            # `asyncio.run` has cancelled gRPC's accept loop, which interrupts the first `stop`. A second completes it.
            await self._server.stop(0)
        # gRPC cancels the remaining calls without waiting for their handlers, and logs a traceback if the event loop
        # closes while one is still running.
        if self._running:
            await asyncio.wait(self._running, timeout=METHODS_END_MS / 1000)
        if self._tls is not None:
            await self._tls.close()

    def _begin(self, context: Context) -> _ServerCall:
        """Wrap `context` in a call, and track the current handler task until it finishes."""
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return _ServerCall(context, (self._host, self.port), self._tls)


@contextmanager
def _take_turns() -> Iterator[None]:
    """Keep other processes of this installation from binding a port meanwhile, unless that takes `TURN_WAIT_S`.

    Workers that start together try the same ports of a range. If one took a port between another's check and its bind,
    gRPC would print an error, although the other merely goes on to the next port. The lock is on this file, because
    all workers have it, and it needs no writable directory.
    """
    with ExitStack() as stack:
        with suppress(OSError):  # without the lock, a lost race is only noisy
            file = stack.enter_context(Path(__file__).open("rb"))
            deadline_s = time.monotonic() + TURN_WAIT_S
            while time.monotonic() < deadline_s:
                with suppress(BlockingIOError):
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a forked child would keep the file open
                    break
                time.sleep(0.002)
        yield


def _server_options(limits: ServerLimits) -> Options:
    """Return the gRPC server options for `limits`.

    A reset stream counts against the stream limit until its handler exits, which makes rapid-reset floods cheap to
    reject.
    """
    options: Options = [
        ("grpc.so_reuseport", 0),
        ("grpc.max_concurrent_streams", STREAMS_PER_CONNECTION_MAX),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
        ("grpc.max_connection_idle_ms", IDLE_MS),
        # By default, gRPC randomly cancels pending calls beyond 1,000, and their callers cannot tell that they never
        # ran.
        ("grpc.server.max_pending_requests", 20_000),
        ("grpc.server.max_pending_requests_hard_limit", 20_000),
        ("grpc.max_receive_message_length", limits.message_bytes),
        ("grpc.max_send_message_length", -1),
        ("grpc.enable_channelz", 0),  # nothing reads these statistics
    ]
    if limits.window_bytes is not None:
        options += [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", limits.window_bytes)]
    if limits.connections is not None:
        options.append(("grpc.max_allowed_incoming_connections", limits.connections))
    return options + keepalive_options(limits.keepalive_ms or 1000 * KEEPALIVE_S, limits.keepalive_timeout_ms)


def _build_handlers(
    service: Service, begin: Callable[[Context], _ServerCall]
) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        name: grpc.stream_unary_rpc_method_handler(_make_unary_handler(service, method, begin))
        for name, method in service.unary.items()
    }
    for name, method in service.streams.items():
        methods[name] = grpc.stream_stream_rpc_method_handler(_make_stream_handler(service, method, begin))
    return methods


def _make_unary_handler(service: Service, method: UnaryMethod, begin: Callable[[Context], _ServerCall]) -> Any:
    """Wrap a unary method. gRPC's own unary handlers wait forever for the request, even from unauthorized clients."""

    async def read_and_reply(call: _ServerCall) -> bytes:
        message = await read_first_message(call)
        if message is None:
            raise StatusError(Code.INVALID_ARGUMENT, "the call ended without a request message")
        return await method(message, call)

    async def reply(_messages: object, context: Context) -> bytes:
        call = begin(context)
        return await _run(service, call, lambda: read_and_reply(call))

    return reply


def _make_stream_handler(service: Service, method: StreamMethod, begin: Callable[[Context], _ServerCall]) -> Any:
    async def serve(_messages: object, context: Context) -> None:
        call = begin(context)
        status = await _run(service, call, lambda: method(call))
        if status.code is not Code.OK:
            await call.end(status)
        await call.wait_headers_sent()

    return serve


async def _run[Returned](service: Service, call: _ServerCall, method: Callable[[], Awaitable[Returned]]) -> Returned:
    """Authorize the client and run the handler, converting a StatusError or stray cancellation to a call status."""
    try:
        await call.admit(service)
        return await method()
    except StatusError as error:
        status = error.status
    except asyncio.CancelledError:
        if is_task_cancelled():
            raise
        status = METHOD_CANCELLED
    return await call.end(status)


class _ServerCall:
    """The gRPC implementation of `callboard.transport.ServerCall`."""

    def __init__(self, context: Context, server: SocketAddress, tls: TlsTerminator | None) -> None:
        self._context = context
        self._server = server
        self._tls = tls
        self._headers: asyncio.Task[None] | None = None
        self.peer: Identity | None = None

    async def admit(self, service: Service) -> None:
        """Identify the client, raising StatusError if it may not call the service."""
        if self._tls is not None:
            self.peer = self._tls.admit(self._context.peer(), service)
        elif service.gate is not None:
            # gRPC says ipv4:127.0.0.1:1234 or ipv6:%5B::1%5D:1234, or "unknown" if the client has already left.
            address = self._context.peer().partition(":")[2]
            client = parse_host_port(unquote(address)) if address else None
            if refusal := await service.gate.check(client, self._server):
                raise StatusError(Code.UNAVAILABLE if refusal.is_temporary else Code.PERMISSION_DENIED, refusal.text)

    async def read(self) -> bytes | None:
        message = await self._context.read()
        return None if message is grpc.aio.EOF else message

    async def write(self, message: bytes) -> None:
        # Send the headers separately and shield them. If they went with a message whose write is interrupted, the final
        # status would resend them; gRPC rejects that, and the call would hang.
        if self._headers is None:
            self._headers = asyncio.ensure_future(self._send_headers())
        try:
            if not self._headers.done():
                await await_shielded(self._headers)
            await self._context.write(message)
        except grpc.aio.InternalError:
            raise StatusError(Code.CANCELLED, "the client is gone") from None

    async def _send_headers(self) -> None:
        with suppress(grpc.aio.InternalError):  # the next write reports the disconnect
            await self._context.send_initial_metadata(())

    async def wait_headers_sent(self) -> None:
        """Wait for in-flight headers. This must precede any status, including gRPC's implicit OK."""
        if self._headers is not None:
            await asyncio.wait([self._headers])

    async def end(self, status: Status) -> NoReturn:
        """End the call with `status`. gRPC treats either exception as the end of the call.

        Raises:
            grpc.aio.AbortError: The status was sent.
            asyncio.CancelledError: The client has stopped reading or disconnected.
        """
        await self.wait_headers_sent()
        try:
            await self._context.abort(grpc.StatusCode[status.code], status.text, encode_reason(status))
        except grpc.aio.InternalError:
            log.debug("a call ended before its status could be sent: %s %r", status.code, status.text)
            raise asyncio.CancelledError from None
