"""`Transport` over gRPC: with the TLS files as they are now, and with a bounded number of streams."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NoReturn, TypeAlias, TypeVar, cast

import grpc
import grpc.aio
from attrs import define, field

from callboard.transport import (
    Code,
    ConnectFailure,
    Rejected,
    ServerLimits,
    Service,
    Status,
    StatusError,
    StreamCall,
    StreamMethod,
    UnaryMethod,
    read_first_message,
)
from callboard.transport.identity import (
    ANY_REPLICA,
    CertificateError,
    Identity,
    ServingIdentity,
    SidecarIdentity,
    UnreadableCertificateError,
    check,
    peer_identity,
)
from callboard.transport.listener import AddressNotYetError, check_can_bind
from callboard.transport.tls import CertificateReloader, Certificates
from callboard.transport.tls_terminator import TlsTerminator
from callboard.transport.tunnels import Tunnels
from callboard.util.addresses import join_host_port, parse_host_port
from callboard.util.forks import mark_grpc_used
from callboard.util.futures import TimeLimit, await_shielded
from callboard.util.permits import Permits

log = logging.getLogger(__name__)

STREAMS_PER_CONNECTION_MAX = 1000
"""The streams that a server accepts per connection. gRPC lets a client's further streams wait without an error."""
STREAMS_PER_CONNECTION = 500
"""The streams that a client opens per connection. The server's bound has room for streams that are ending."""
CONNECTIONS_MAX = 40
"""The connections of one client to one server: 20,000 streams."""
HANDSHAKE_MS = 10_000
"""A connection is closed if its handshakes of TLS and HTTP/2 take longer."""
IDLE_MS = 60_000
"""gRPC looks for idle connections at about this interval, so it closes one after once or twice this time."""
METHODS_END_MS = 1_000
"""The longest wait of `GrpcServer.stop` for the methods of cancelled calls."""
CONNECT_MS = 1_000
"""The longest wait of a unary call for a connection to its server."""
NO_CONNECTION = "the server accepts no connection"
NEVER_CONNECTED = ("failed to connect to all addresses", "DNS resolution failed")
"""The texts of gRPC errors after which a request surely did not leave."""
_LAST_ATTEMPT = re.compile(
    rf"{NEVER_CONNECTED[0]}; last error: \w+: (ipv[46]:\S+ )?(Failed to connect to remote host: )?"
)
"""The text that gRPC puts before the reason of a failed connection."""
_REASONS = {
    r"Failed parsing HTTP/2 .*http1\.x server.*": (
        "a web server answers there; if it is callboard's console, programs use another port (50005 by default)"
    ),
    r"Cannot check peer: missing selected ALPN.*": (
        "another service with TLS answers there; if it is callboard's console, use the replica's --port"
    ),
    r"Failed parsing HTTP/2 .*": "another program answers there",
    rf"{NEVER_CONNECTED[0]}; .*Socket closed": (
        "the server wants a certificate, is down behind a proxy, or is another program"
    ),
    r"Tls handshake failed .*CERTIFICATE_VERIFY_FAILED.*": "another server answers there since a moment ago",
    r"Unwrap failed \(TSI_DATA_CORRUPTED\)": "the server refuses our certificate, and its log says why",
}
"""What gRPC says of a failed connection, and what it means."""
_CLIENT_REJECTED = re.compile(
    rf"{NEVER_CONNECTED[0]}; .*(Socket closed|certificate)|Unwrap failed \(TSI_DATA_CORRUPTED\)"
)
"""gRPC's errors when a server rejects the client's certificate. The library has no code for that."""
METHOD_CANCELLED = Status(Code.CANCELLED, "the method was cancelled")
"""Sent when a method is cancelled: without it gRPC would never end the client's call."""
CONNECTED = frozenset({grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.CONNECTING})
CONNECTING = frozenset({grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING})

Options: TypeAlias = "list[tuple[str, Any]]"
Context = grpc.aio.ServicerContext[Any, Any]
Returned = TypeVar("Returned")


# -- servers -------------------------------------------------------------------------------------------------------


class GrpcServer:
    """See `callboard.transport.Server`."""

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
        check_can_bind(flag, host, port)  # gRPC binds with error texts of its own
        self._started = False
        self._tls = None if certificates is None else TlsTerminator(certificates, limits.connections, rejected)
        self._server = grpc.aio.server(options=_server_options(limits))
        self._running: set[asyncio.Task[Any]] = set()
        """The tasks in which gRPC runs this server's methods."""
        self._server.add_generic_rpc_handlers(tuple(_build_handlers(service, self._begin) for service in services))
        if self._tls is not None:
            self._server.add_insecure_port(self._tls.inner_address)
            self._tls.listen(flag, host, port)
            self.port = self._tls.port
            return
        address = join_host_port(host or "::", port)
        try:
            self.port = self._server.add_insecure_port(address)
        except RuntimeError as error:
            raise AddressNotYetError(f"{flag}: cannot listen on {address}: {error}") from None

    async def start(self) -> None:
        self._started = True
        await self._server.start()

    def failure(self) -> str | None:
        return None if self._tls is None else self._tls.failure()

    async def stop(self, grace_ms: int) -> None:
        if self._tls is not None:
            self._tls.stop_listening()
        if not self._started:  # gRPC gives the port back only after a start
            await self.start()
        await self._server.stop(grace_ms / 1000)
        # gRPC cancels the remaining calls, but does not wait for their methods. If the event loop closes while one
        # still runs, gRPC logs a traceback.
        if self._running:
            await asyncio.wait(self._running, timeout=METHODS_END_MS / 1000)
        if self._tls is not None:
            await self._tls.close()

    def _begin(self, context: Context) -> _ServerCall:
        """Return the call that the running task answers, and remember that task until it ends."""
        task = asyncio.current_task()
        assert task is not None
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return _ServerCall(context, self._tls)


def _server_options(limits: ServerLimits) -> Options:
    """Streams that are reset as fast as they are opened count too until their handler has ended, so that most of them
    are refused before they cost anything."""
    options: Options = [
        ("grpc.so_reuseport", 0),
        ("grpc.max_concurrent_streams", STREAMS_PER_CONNECTION_MAX),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
        ("grpc.max_connection_idle_ms", IDLE_MS),
        # Above 1,000 calls that no handler has begun, gRPC would cancel some at random, and their callers could not
        # know that they did not run.
        ("grpc.server.max_pending_requests", 20_000),
        ("grpc.server.max_pending_requests_hard_limit", 20_000),
        ("grpc.max_receive_message_length", limits.message_bytes),
        ("grpc.max_send_message_length", -1),
    ]
    if limits.connections is not None:
        options.append(("grpc.max_allowed_incoming_connections", limits.connections))
    if limits.keepalive_ms is not None:
        options += [
            ("grpc.keepalive_time_ms", limits.keepalive_ms),
            ("grpc.keepalive_timeout_ms", limits.keepalive_timeout_ms),
            # This decides about a client that is frozen: its kernel still acknowledges what it never reads.
            ("grpc.http2.ping_timeout_ms", limits.keepalive_timeout_ms),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.max_pings_without_data", 0),
            ("grpc.http2.min_ping_interval_without_data_ms", 1000),
        ]
    return options


def _build_handlers(service: Service, begin: Callable[[Context], _ServerCall]) -> grpc.GenericRpcHandler:
    methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        name: grpc.stream_unary_rpc_method_handler(_make_unary_handler(service, method, begin))
        for name, method in service.unary.items()
    }
    for name, method in service.streams.items():
        methods[name] = grpc.stream_stream_rpc_method_handler(_make_stream_handler(service, method, begin))
    return grpc.method_handlers_generic_handler(service.name, methods)


def _make_unary_handler(service: Service, method: UnaryMethod, begin: Callable[[Context], _ServerCall]) -> Any:
    """gRPC's own unary handlers would wait for the message for ever, also of a client that may not call."""

    async def read_and_reply(call: _ServerCall) -> bytes:
        message = await read_first_message(call)
        if message is None:
            raise StatusError(Code.INVALID_ARGUMENT, "the call ended before its message")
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


async def _run(service: Service, call: _ServerCall, method: Callable[[], Awaitable[Returned]]) -> Returned:
    """Run a method for a client that may call it. If it raises a status or is cancelled, end the call so."""
    try:
        call.admit(service)
        return await method()
    except StatusError as error:
        status = error.status
    except asyncio.CancelledError:
        if is_task_cancelled():
            raise
        status = METHOD_CANCELLED
    return await call.end(status)


def is_task_cancelled() -> bool:
    """Whether the running task itself is cancelled, and not only something that it awaits."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


class _ServerCall:
    """See `callboard.transport.ServerCall`."""

    def __init__(self, context: Context, tls: TlsTerminator | None = None) -> None:
        self._context = context
        self._tls = tls
        self._headers: asyncio.Task[None] | None = None
        self.peer: Identity | None = None

    def admit(self, service: Service) -> None:
        """Find out who calls. Raises StatusError for a client that may not call the service."""
        if self._tls is not None:
            self.peer = self._tls.admit(self._context.peer(), service)

    async def read(self) -> bytes | None:
        message = await self._context.read()
        return None if message is grpc.aio.EOF else message

    async def write(self, message: bytes) -> None:
        # Headers that leave with a message would be sent again by a status that interrupts its write. gRPC refuses
        # that, and the call would never end. So they are sent by themselves, and nothing interrupts that.
        if self._headers is None:
            self._headers = asyncio.ensure_future(self._send_headers())
        try:
            if not self._headers.done():
                await await_shielded(self._headers)
            await self._context.write(message)
        except grpc.aio.InternalError:
            raise StatusError(Code.CANCELLED, "the client is gone") from None

    async def _send_headers(self) -> None:
        with suppress(grpc.aio.InternalError):  # the client is gone: the next write says so
            await self._context.send_initial_metadata(())

    async def wait_headers_sent(self) -> None:
        """Wait for headers that are on their way. Each status has to, also the OK that gRPC sends by itself."""
        if self._headers is not None:
            await asyncio.wait([self._headers])

    async def end(self, status: Status) -> NoReturn:
        """End the call. If the client cannot be told, because it reads nothing or its connection is broken, the call
        ends as a cancelled one.

        Raises:
            grpc.aio.AbortError, asyncio.CancelledError: for gRPC, which takes both for the end of a call.
        """
        await self.wait_headers_sent()
        try:
            await self._context.abort(grpc.StatusCode[status.code], status.text)
        except grpc.aio.InternalError:
            log.debug("a call ended before its status could be sent: %s %r", status.code, status.text)
            raise asyncio.CancelledError from None


# -- clients -------------------------------------------------------------------------------------------------------


@define(eq=False)
class _Connection:
    """One of several to a server. `dialled`: the channel of gRPC, once it is known who serves there."""

    dialled: asyncio.Future[grpc.aio.Channel]
    certificates: Certificates | None
    streams: Permits = field(factory=lambda: Permits("gRPC streams", STREAMS_PER_CONNECTION))

    def can_serve(self, certificates: Certificates | None) -> bool:
        """Whether it takes another call that needs these certificates. With TLS a lost connection is not made again:
        somebody else may serve there now."""
        if self.streams.exhausted or self.certificates is not certificates:
            return False
        if certificates is None or not self.dialled.done():
            return True
        if self.dialled.exception() is not None:
            return False
        state = self.dialled.result().get_state()
        return state in CONNECTED or (state is grpc.ChannelConnectivity.IDLE and self.streams.held > 0)


class GrpcChannel:
    """See `callboard.transport.Channel`: as many connections as the calls need, which no other channel shares.

    After a renewal of the TLS files new calls go over new connections, and an old connection ends with its last call.
    """

    def __init__(
        self,
        address: str,
        *,
        message_bytes: int,
        certificates: CertificateReloader | None = None,
        expects: ServingIdentity = ANY_REPLICA,
    ) -> None:
        mark_grpc_used()
        self._address = address
        self._certificates = certificates
        self._expects = expects
        self._options: Options = [
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),  # a proxy for web pages, named by http_proxy, does not know our addresses
            ("grpc.max_receive_message_length", message_bytes),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 1000),
        ]
        if certificates is not None:
            self._options.append(("grpc.ssl_target_name_override", expects.names[-1]))
        self._tunnels = Tunnels()
        self._open: list[_Connection] = []
        self._closing: set[asyncio.Future[Any]] = set()
        self._closed = False

    async def unary(self, method: str, message: bytes, *, timeout_ms: int) -> bytes:
        loop = asyncio.get_running_loop()
        ends = loop.time() + timeout_ms / 1000
        connection = self.take()
        try:
            grpc_channel = await self._wait_connected(connection, ends)
            call: grpc.aio.UnaryUnaryMultiCallable[Any, Any] = grpc_channel.unary_unary(method)
            reply: bytes = await call(message, timeout=max(0.0, ends - loop.time()))
        except grpc.aio.AioRpcError as error:
            raise _to_status_error(error) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise StatusError(Code.CANCELLED, "the call was given up while it ran") from None
        finally:
            self.release(connection)
        return reply

    async def _wait_connected(self, connection: _Connection, ends: float) -> grpc.aio.Channel:
        """Return once there is a connection, or none could be made.

        gRPC does not say of a call that ran out of time whether it was ever sent. Raises StatusError.
        """
        try:
            async with TimeLimit(min(CONNECT_MS / 1000, max(0.0, ends - asyncio.get_running_loop().time()))):
                grpc_channel = await await_shielded(connection.dialled)
                while not self._closed:
                    state = grpc_channel.get_state(try_to_connect=True)
                    if state not in CONNECTING:
                        return grpc_channel
                    await grpc_channel.wait_for_state_change(state)
        except TimeoutError:
            raise StatusError(Code.UNAVAILABLE, NO_CONNECTION, sent=False, failure=ConnectFailure.TIMEOUT) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
        raise StatusError(Code.CANCELLED, "the call was given up before it was sent", sent=False)

    def stream(self, method: str) -> StreamCall:
        return _StreamCall(self, method)

    def take(self) -> _Connection:
        """A connection for one more call; `release` it when the call is over. Raises StatusError."""
        if self._closed:
            raise StatusError(Code.CANCELLED, "the channel is closed", sent=False)
        current = self._certificates.current() if self._certificates is not None else None
        for connection in self._open:
            if connection.can_serve(current):
                break
        else:
            for idle in [each for each in self._open if each.streams.held == 0]:
                self._drop(idle)
            if len(self._open) >= CONNECTIONS_MAX:
                count = sum(each.streams.held for each in self._open)
                raise StatusError(Code.RESOURCE_EXHAUSTED, f"{count} calls or streams are open already", sent=False)
            connection = _Connection(self._dial(current), current)
            self._open.append(connection)
        connection.streams.take()
        return connection

    def _dial(self, certificates: Certificates | None) -> asyncio.Future[grpc.aio.Channel]:
        if certificates is not None:
            dialling = asyncio.ensure_future(self._dial_securely(certificates))
            dialling.add_done_callback(lambda done: done.cancelled() or done.exception())  # also if nobody waits for it
            return dialling
        dialled: asyncio.Future[grpc.aio.Channel] = asyncio.get_running_loop().create_future()
        dialled.set_result(grpc.aio.insecure_channel(self._address, self._options))
        return dialled

    async def _dial_securely(self, certificates: Certificates) -> grpc.aio.Channel:
        """Raises StatusError if not the expected one serves at the address.

        gRPC's library compares one name in the server's certificate, and shows the certificate to nobody. So Python's
        ssl connects first and looks at all of it. Then gRPC trusts this certificate only: nobody without its key can
        answer.
        """
        failure = None
        try:
            return await self._open_verified_channel(certificates)
        except CertificateError as error:
            reason = f"its certificate {error}"
            unreadable = isinstance(error, UnreadableCertificateError)
            failure = ConnectFailure.SERVER_CERTIFICATE if unreadable else ConnectFailure.WRONG_IDENTITY
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is refused: {error.strerror}"
            failure = ConnectFailure.SERVER_CERTIFICATE
        except ssl.SSLError as error:
            reason = "the server has no TLS" if error.reason == "WRONG_VERSION_NUMBER" else str(error)
            if "CERTIFICATE" in (error.reason or ""):  # an OpenSSL code, such as SSLV3_ALERT_BAD_CERTIFICATE
                failure = ConnectFailure.CLIENT_CERTIFICATE
        except TimeoutError:
            reason, failure = "the server does not answer", ConnectFailure.HANDSHAKE_TIMEOUT
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
            reason = reason or "the connection ended during the TLS handshake"  # asyncio's error has no text
        except ValueError as error:  # of the address
            reason = str(error)
        raise StatusError(Code.UNAVAILABLE, reason, sent=False, failure=failure)

    async def _open_verified_channel(self, certificates: Certificates) -> grpc.aio.Channel:
        """Verify the server, and return a channel to it. Raises OSError, TimeoutError, CertificateError."""
        host, port = parse_host_port(self._address)
        async with TimeLimit(HANDSHAKE_MS / 1000):
            reader, writer = await asyncio.open_connection(host, port, ssl=certificates.client, server_hostname="")
        with ExitStack() as opened:
            opened.callback(writer.close)
            connection, expected = writer.get_extra_info("ssl_object"), certificates.expected_identity(self._expects)
            check(peer_identity(connection), expected)
            if isinstance(expected, SidecarIdentity):  # gRPC cannot verify a certificate from Sentry
                opened.pop_all()
                return grpc.aio.insecure_channel(self._tunnels.open(reader, writer), self._options)
            shown = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True)).encode()
            credentials = grpc.ssl_channel_credentials(
                shown, certificates.key or None, certificates.certificate or None
            )
            return grpc.aio.secure_channel(
                join_host_port(*writer.get_extra_info("peername")[:2]), credentials, self._options
            )

    def release(self, connection: _Connection) -> None:
        """The call is over. Of the connections without calls only the newest stays, and only if it can take a call:
        gRPC would dial a failed one again for ever, with certificates that may have been renewed since."""
        if connection not in self._open:
            return
        connection.streams.release()
        if connection.streams.held > 0:
            return
        if connection is not self._open[-1] or not connection.can_serve(connection.certificates):
            self._drop(connection)

    def _drop(self, connection: _Connection, grace_ms: int = 0) -> None:
        self._open.remove(connection)
        connection.streams.release(connection.streams.held)  # closing the connection ends its calls
        dialled = connection.dialled
        closing: asyncio.Future[Any]
        if not dialled.done():
            dialled.cancel()
            closing = dialled
        elif dialled.exception() is None:
            closing = asyncio.ensure_future(dialled.result().close(grace_ms / 1000 if grace_ms else None))
        else:
            return
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def close(self, grace_ms: int = 0) -> None:
        self._closed = True
        while self._open:
            self._drop(self._open[-1], grace_ms)
        try:
            await asyncio.gather(*self._closing, return_exceptions=True)
        finally:
            await self._tunnels.close()


class _StreamCall:
    """See `callboard.transport.StreamCall`."""

    def __init__(self, channel: GrpcChannel, method: str) -> None:
        self._channel = channel
        self._connection: _Connection | None = channel.take()
        self._method = method
        self._call: grpc.aio.StreamStreamCall[Any, Any] | None = None
        if self._connection.certificates is None:
            self._begin(self._connection.dialled.result())

    def _begin(self, grpc_channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall[Any, Any]:
        if self._call is None:
            stream: grpc.aio.StreamStreamMultiCallable[Any, Any] = grpc_channel.stream_stream(self._method)
            self._call = stream()
            self._call.add_done_callback(wake_writers)
        return self._call

    async def _wait_started(self) -> grpc.aio.StreamStreamCall[Any, Any]:
        """The call of gRPC, once there is a connection. Raises StatusError."""
        if self._call is not None:
            return self._call
        if self._connection is not None:
            try:
                grpc_channel = await await_shielded(self._connection.dialled)
            except asyncio.CancelledError:
                if is_task_cancelled():
                    raise
            else:
                if self._connection is not None:
                    return self._begin(grpc_channel)
        raise StatusError(Code.CANCELLED, "the call was given up before it was sent", sent=False)

    async def read(self) -> bytes | None:
        call = await self._wait_started()
        try:
            return await anext(aiter(call))  # `call.read` loses what has arrived once a write has failed
        except StopAsyncIteration:
            if await call.code() is grpc.StatusCode.OK:
                return None
            raise await _read_error(call) from None
        except grpc.aio.AioRpcError as error:
            raise _to_status_error(error) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise await _read_error(call) from None

    async def write(self, message: bytes) -> None:
        call = await self._wait_started()
        try:
            await call.write(message)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError):
            raise await _read_error(call) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise await _read_error(call) from None

    async def end_writing(self) -> None:
        await (await self._wait_started()).done_writing()

    def close(self) -> None:
        if self._call is not None and not self._call.cancel():
            # gRPC takes a call for ended once a write fails, and then does not cancel it. If the server ended the call
            # and not all of its messages were read, the call and its connection would stay as long as the process.
            cast("Any", self._call)._cython_call.cancel("")  # noqa: SLF001
        if self._connection is not None:
            self._channel.release(self._connection)
            self._connection = None


def wake_writers(call: Any) -> None:
    """Done callback of a client stream. If a call is cancelled while it connects, grpc.aio never wakes its writers."""
    call._metadata_sent.set()  # noqa: SLF001


async def _read_error(call: grpc.aio.StreamStreamCall[Any, Any]) -> StatusError:
    return _to_status_error(grpc.aio.AioRpcError(await call.code(), details=await call.details()))


def _to_status_error(error: grpc.aio.AioRpcError) -> StatusError:
    text = error.details() or ""
    never_sent = error.code() is grpc.StatusCode.UNAVAILABLE and any(words in text for words in NEVER_CONNECTED)
    failure = ConnectFailure.CLIENT_CERTIFICATE if _CLIENT_REJECTED.search(text) else None
    for pattern, meaning in _REASONS.items():
        text = re.sub(pattern, meaning, text)
    return StatusError(error.code().name, _LAST_ATTEMPT.sub("", text), sent=not never_sent, failure=failure)


class GrpcTransport:
    """See `callboard.transport.Transport`."""

    bind = GrpcServer
    dial = GrpcChannel
