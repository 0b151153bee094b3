"""The gRPC client, with certificate reloading and bounded stream counts."""

import asyncio
import os
import re
import ssl
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, cast

import grpc
import grpc.aio
from attrs import define, field

from callboard.transport import Code, ConnectFailure, Status, StatusError, StreamCall, grpc_factories
from callboard.transport.dialer import KEEPALIVE_S, resolve
from callboard.transport.grpc_common import HANDSHAKE_MS, Options, decode_reason, is_task_cancelled, keepalive_options
from callboard.transport.identity import ANY_REPLICA, CertificateError, ServingIdentity, UnreadableCertificateError
from callboard.transport.tls import CertificateReloader, Certificates
from callboard.transport.tunnels import ClientRejectedError, Tunnels
from callboard.util.addresses import is_ip_address, parse_host_port
from callboard.util.forks import mark_grpc_used
from callboard.util.futures import await_shielded
from callboard.util.permits import Permits

STREAMS_PER_CONNECTION = 500
"""Client-side stream limit per connection. It is below the server's, to leave room for streams that are closing."""
CONNECTIONS_MAX = 40
"""Connection limit per channel, which allows 20,000 streams."""
CONNECT_MS = 1_000
"""Connection timeout for unary calls."""
NO_CONNECTION = "timed out connecting to the server"
NEVER_CONNECTED = "failed to connect to all addresses"
"""The gRPC error message that guarantees that the request was never sent."""
_LAST_ATTEMPT = re.compile(rf"{NEVER_CONNECTED}; last error: \w+: (ipv[46]:\S+ )?(Failed to connect to remote host: )?")
"""The boilerplate that gRPC puts before the cause of a connection failure."""
_REASONS = {
    r"Failed parsing HTTP/2 .*http1\.x server.*": (
        "this port belongs to a web server; if it is callboard's console, use the gRPC port (50005 by default)"
    ),
    r"Failed parsing HTTP/2 .*": "this port belongs to another program",
    rf"{NEVER_CONNECTED}; .*Socket closed": (
        "the server requires a client certificate, is down behind a proxy, or is another program"
    ),
    rf"{NEVER_CONNECTED}; .*unix:.*": "the server closed the connection",
}
"""Readable replacements for gRPC's connection errors."""
_CLIENT_REJECTED = re.compile(rf"{NEVER_CONNECTED}; .*ipv[46]:.*Socket closed")
"""gRPC's error when a server requires TLS. The library has no code for that."""
CONNECTED = frozenset({grpc.ChannelConnectivity.READY, grpc.ChannelConnectivity.CONNECTING})
CONNECTING = frozenset({grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING})


@define(eq=False)
class _Connection:
    """A pooled connection. `dialled` resolves to the gRPC channel once the server has been verified."""

    dialled: asyncio.Future[grpc.aio.Channel]
    certificates: Certificates | None
    tunnel_ended: asyncio.Event
    """Once this is set, gRPC would redial the tunnel's path in plaintext, and another user may have taken that over."""
    streams: Permits = field(factory=lambda: Permits("gRPC streams", STREAMS_PER_CONNECTION))

    def can_serve(self, certificates: Certificates | None) -> bool:
        """Return whether this connection can carry another call with these certificates.

        A lost connection is never redialed: the name may have another address now, and the address another server.
        """
        if self.streams.exhausted or self.certificates is not certificates or self.tunnel_ended.is_set():
            return False
        if not self.dialled.done():
            return True
        if self.dialled.exception() is not None:
            return False
        state = self.dialled.result().get_state()
        return state in CONNECTED or (state is grpc.ChannelConnectivity.IDLE and self.streams.held > 0)


class GrpcChannel:
    """The gRPC implementation of `callboard.transport.Channel`, backed by a private connection pool.

    After certificates are renewed, new calls use new connections. An old connection closes with its last call.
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
            ("grpc.enable_http_proxy", 0),  # an http_proxy meant for the web cannot reach cluster addresses
            ("grpc.max_receive_message_length", message_bytes),
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 1000),
            *keepalive_options(1000 * KEEPALIVE_S, 1000 * KEEPALIVE_S),
        ]
        self._tunnels = Tunnels()
        self._open: list[_Connection] = []
        self._closing: set[asyncio.Future[Any]] = set()
        self._closed = False

    async def unary(self, method: str, message: bytes, *, timeout_ms: int) -> bytes:
        """Call a unary method; see `Channel.unary`."""
        loop = asyncio.get_running_loop()
        ends = loop.time() + timeout_ms / 1000
        connection = self.take()
        try:
            grpc_channel = await self._wait_connected(connection, ends)
            call: grpc.aio.UnaryUnaryMultiCallable[Any, Any] = grpc_channel.unary_unary(method)
            with _keep_cancellation():
                reply: bytes = await call(message, timeout=max(0.0, ends - loop.time()))
        except grpc.aio.AioRpcError as error:
            raise _to_status_error(error) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise StatusError(Code.CANCELLED, "the call was cancelled while in flight") from None
        finally:
            self.release(connection)
        return reply

    async def _wait_connected(self, connection: _Connection, ends: float) -> grpc.aio.Channel:
        """Return the gRPC channel once its connection attempt has succeeded or failed.

        Connecting is a separate step because gRPC does not report whether a timed-out call was ever sent.

        Raises:
            StatusError: The attempt timed out or the channel was closed. Nothing was sent.
            asyncio.CancelledError: The calling task was cancelled.
        """
        try:
            async with asyncio.timeout(min(CONNECT_MS / 1000, max(0.0, ends - asyncio.get_running_loop().time()))):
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
        raise StatusError(Code.CANCELLED, "the call was cancelled before it was sent", sent=False)

    def stream(self, method: str) -> StreamCall:
        """Open a bidirectional stream; see `Channel.stream`."""
        return _StreamCall(self, method)

    def take(self) -> _Connection:
        """Return a connection with one stream reserved. Call `release` when the call ends.

        Raises:
            StatusError: The channel is closed or has reached its stream limit.
        """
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
            tunnel_ended = asyncio.Event()
            connection = _Connection(self._dial(current, tunnel_ended), current, tunnel_ended)
            self._open.append(connection)
        connection.streams.take()
        return connection

    def _dial(self, certificates: Certificates | None, tunnel_ended: asyncio.Event) -> asyncio.Future[grpc.aio.Channel]:
        is_direct = self._address.startswith("unix:") or is_ip_address(self._address.rpartition(":")[0])
        if certificates is None and is_direct:
            dialled: asyncio.Future[grpc.aio.Channel] = asyncio.get_running_loop().create_future()
            dialled.set_result(grpc_factories.insecure_channel(self._address, self._options))
            return dialled
        dialling = asyncio.ensure_future(self._connect(certificates, tunnel_ended))
        dialling.add_done_callback(lambda done: done.cancelled() or done.exception())  # mark the error as retrieved
        return dialling

    async def _connect(self, certificates: Certificates | None, tunnel_ended: asyncio.Event) -> grpc.aio.Channel:
        """Return a channel to the addresses of the server's name or, with TLS, to a tunnel to the verified server.

        Raises:
            StatusError: The server is unreachable or failed verification.
        """
        failure = None
        try:
            async with asyncio.timeout(HANDSHAKE_MS / 1000):
                target = await self._find_target(certificates, tunnel_ended)
        except ClientRejectedError as error:
            reason, failure = str(error), ConnectFailure.CLIENT_CERTIFICATE
        except CertificateError as error:
            reason = f"its certificate {error}"
            unreadable = isinstance(error, UnreadableCertificateError)
            failure = ConnectFailure.SERVER_CERTIFICATE if unreadable else ConnectFailure.WRONG_IDENTITY
        except ssl.SSLCertVerificationError as error:
            reason = f"its certificate is rejected: {error.strerror}"
            failure = ConnectFailure.SERVER_CERTIFICATE
        except ssl.SSLError as error:
            reason = "the server has no TLS" if error.reason == "WRONG_VERSION_NUMBER" else str(error)
            if "CERTIFICATE" in (error.reason or ""):  # an OpenSSL code, such as SSLV3_ALERT_BAD_CERTIFICATE
                failure = ConnectFailure.CLIENT_CERTIFICATE
        except TimeoutError:
            reason = "the TLS handshake timed out" if certificates else "the name lookup timed out"
            failure = ConnectFailure.HANDSHAKE_TIMEOUT
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        except ValueError as error:  # malformed address
            reason = str(error)
        else:
            # Proxies route by `:authority`, for which gRPC would use the resolved address or the tunnel's path.
            channel = grpc_factories.insecure_channel(
                target, [*self._options, ("grpc.default_authority", self._address)]
            )
            channel.get_state(try_to_connect=True)
            return channel
        raise StatusError(Code.UNAVAILABLE, reason, sent=False, failure=failure)

    async def _find_target(self, certificates: Certificates | None, tunnel_ended: asyncio.Event) -> str:
        host, port = parse_host_port(self._address)
        if certificates is not None:
            expected = certificates.expected_identity(self._expects)
            return await self._tunnels.open(host, port, certificates.client, expected, tunnel_ended)
        # gRPC races the addresses itself. A target has one family, so IPv4 addresses are mapped into IPv6.
        return "ipv6:" + ",".join(f"[{'' if ':' in each else '::ffff:'}{each}]:{port}" for each in await resolve(host))

    def release(self, connection: _Connection) -> None:
        """Release a stream reserved by `take`.

        An idle connection is kept only if it is the newest and still usable. gRPC would redial a failed one forever,
        possibly with outdated certificates.
        """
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
        """Close the channel, giving running calls `grace_ms` to finish."""
        self._closed = True
        while self._open:
            self._drop(self._open[-1], grace_ms)
        try:
            await asyncio.gather(*self._closing, return_exceptions=True)
        finally:
            await self._tunnels.close()


class _StreamCall:
    """The gRPC implementation of `callboard.transport.StreamCall`."""

    def __init__(self, channel: GrpcChannel, method: str) -> None:
        self._channel = channel
        self._connection: _Connection | None = channel.take()
        self._method = method
        self._call: grpc.aio.StreamStreamCall[Any, Any] | None = None
        self._receiving = asyncio.Lock()
        self._unread: deque[bytes] = deque()
        """Messages received by a failed `write`. The call has ended by then, so flow control bounds their size."""
        if self._connection.dialled.done():
            self._begin(self._connection.dialled.result())

    def _begin(self, grpc_channel: grpc.aio.Channel) -> grpc.aio.StreamStreamCall[Any, Any]:
        if self._call is None:
            stream: grpc.aio.StreamStreamMultiCallable[Any, Any] = grpc_channel.stream_stream(self._method)
            self._call = stream()
            apply_stream_workarounds(self._call)
        return self._call

    async def _wait_started(self) -> grpc.aio.StreamStreamCall[Any, Any]:
        """Wait for the connection, and return the underlying gRPC call."""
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
        raise StatusError(Code.CANCELLED, "the call was cancelled before it was sent", sent=False)

    async def read(self) -> bytes | None:
        call = await self._wait_started()
        async with self._receiving:
            return self._unread.popleft() if self._unread else await self._receive(call)

    @staticmethod
    async def _receive(call: grpc.aio.StreamStreamCall[Any, Any]) -> bytes | None:
        try:
            with _keep_cancellation():
                return cast("bytes", await anext(aiter(call)))  # `call.read` drops messages once the call is done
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
        except grpc.aio.AioRpcError, asyncio.InvalidStateError, grpc.aio.UsageError:
            async with self._receiving:  # gRPC withholds the status until every message has been received
                while (received := await self._receive(call)) is not None:
                    self._unread.append(received)
            raise await _read_error(call) from None
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise await _read_error(call) from None

    async def end_writing(self) -> None:
        call = await self._wait_started()
        with suppress(grpc.aio.InternalError):  # the connection has just broken, which the next read reports
            await call.done_writing()

    def close(self) -> None:
        if self._call is not None:
            self._call.cancel()
        if self._connection is not None:
            self._channel.release(self._connection)
            self._connection = None


@contextmanager
def _keep_cancellation() -> Iterator[None]:
    """Raise CancelledError if the task is cancelled in this block. grpc.aio drops it if the call has just ended."""
    task = asyncio.current_task()
    assert task is not None
    cancellations = task.cancelling()
    try:
        yield
    except Exception:
        if task.cancelling() <= cancellations:
            raise
    if task.cancelling() > cancellations:
        raise asyncio.CancelledError


def apply_stream_workarounds(call: Any) -> None:
    """Work around two bugs in a new bidirectional grpc.aio call.

    This is the only user of gRPC's private attributes. A release that lacks one keeps gRPC's own behavior.
    """
    # If the call is cancelled while connecting, grpc.aio never wakes its writers.
    with suppress(AttributeError):
        metadata_sent = call._metadata_sent  # noqa: SLF001
        call.add_done_callback(lambda _call: metadata_sent.set())
    # If a write races with the end of the call, grpc.aio replaces the server's status with INTERNAL.
    with suppress(AttributeError):
        call._cython_call = _StatusPreservingCall(call._cython_call)  # noqa: SLF001


class _StatusPreservingCall:
    """Wraps gRPC's low-level call, so that a failed write raises the same error as a write to a finished call."""

    def __init__(self, call: object) -> None:
        self._call = call

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)

    def set_internal_error(self, _details: str) -> NoReturn:
        raise asyncio.InvalidStateError("the call has ended")


async def _read_error(call: grpc.aio.StreamStreamCall[Any, Any]) -> StatusError:
    trailers = await call.trailing_metadata()
    return _to_status_error(
        grpc.aio.AioRpcError(await call.code(), trailing_metadata=trailers, details=await call.details())
    )


def _to_status_error(error: grpc.aio.AioRpcError) -> StatusError:
    text = error.details() or ""
    never_sent = error.code() is grpc.StatusCode.UNAVAILABLE and NEVER_CONNECTED in text
    failure = ConnectFailure.CLIENT_CERTIFICATE if _CLIENT_REJECTED.search(text) else None
    if error.code() is grpc.StatusCode.UNAVAILABLE and text.startswith("Stream removed"):
        text = "the connection to the server was lost"
    for pattern, meaning in _REASONS.items():
        text = re.sub(pattern, meaning, text)
    status = Status(error.code().name, _LAST_ATTEMPT.sub("", text), *decode_reason(error))
    return status.error(sent=not never_sent, failure=failure)
