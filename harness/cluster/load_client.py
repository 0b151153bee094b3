"""A minimal gRPC client for running thousands of hosts in one process.

grpcio uses several times the CPU of the host protocol itself, and would starve replicas on the same machine. This
module implements just enough plaintext HTTP/2 to look like grpcio to a replica. Each call has its own connection, as
each real host does.

It ignores the replica's flow-control windows: hosts write little, and replicas read it promptly.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any, cast

from callboard.transport import Code, StatusError
from callboard.transport.grpc_client import GrpcChannel
from callboard.transport.grpc_transport import GrpcTransport
from callboard.util.addresses import parse_host_port

DATA, HEADERS, RESET, SETTINGS, PING, GO_AWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
"""Frame types (RFC 9113)."""
ACK = END_STREAM = 0x1
END_HEADERS = 0x4
FRAME_HEADER_BYTES = 9
MESSAGE_HEADER_BYTES = 5
WINDOW_BYTES = 2**31 - 1
"""The receive window. It is never replenished, but lasts for years of renewals."""


def encode_frame(kind: int, payload: bytes, flags: int = 0, stream: int = 0) -> bytes:
    """Encode an HTTP/2 frame."""
    return b"%b%c%c%b%b" % (len(payload).to_bytes(3, "big"), kind, flags, stream.to_bytes(4, "big"), payload)


def encode_preface(method: str) -> bytes:
    """Encode the client preface, settings, window update and uncompressed request headers."""
    headers = [(":method", "POST"), (":scheme", "http"), (":path", method), (":authority", "replica")]
    headers += [("te", "trailers"), ("content-type", "application/grpc")]
    encoded = b"".join(b"\0%c%b%c%b" % (len(name), name.encode(), len(text), text.encode()) for name, text in headers)
    initial_window = (4).to_bytes(2, "big") + WINDOW_BYTES.to_bytes(4, "big")
    return b"".join(
        (
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            encode_frame(SETTINGS, initial_window),
            encode_frame(WINDOW_UPDATE, (WINDOW_BYTES - 65_535).to_bytes(4, "big")),
            encode_frame(HEADERS, encoded, END_HEADERS, 1),
        )
    )


def pop_complete(received: bytearray, header_bytes: int, length: slice) -> Iterator[bytes]:
    """Remove and yield the complete frames or messages in a buffer. `length` locates the header's length field."""
    while len(received) >= header_bytes:
        end = header_bytes + int.from_bytes(received[length], "big")
        if len(received) < end:
            return
        yield bytes(received[:end])
        del received[:end]


class LoadCall(asyncio.Protocol):
    """A `callboard.transport.StreamCall` that adds its message bytes to `counts`, under `sent` and `received`."""

    def __init__(self, address: str, method: str, counts: Counter[str]) -> None:
        self._method = method
        self._counts = counts
        self._transport: asyncio.Transport | None = None
        self._frames, self._data = bytearray(), bytearray()
        """Buffers for the incomplete frame and message."""
        self._messages: asyncio.Queue[bytes | StatusError] = asyncio.Queue()
        self._connecting = asyncio.ensure_future(self._connect(address))

    async def _connect(self, address: str) -> None:
        try:
            await asyncio.get_running_loop().create_connection(lambda: self, *parse_host_port(address))
        except OSError as error:
            self.connection_lost(error)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See `asyncio.Protocol`."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.write(encode_preface(self._method))

    def connection_lost(self, error: Exception | None) -> None:
        """See `asyncio.Protocol`."""
        self._end(f"connection lost: {error}")

    def _end(self, reason: str) -> None:
        self._messages.put_nowait(StatusError(Code.UNAVAILABLE, reason))

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        self._frames += data
        for each in pop_complete(self._frames, FRAME_HEADER_BYTES, slice(0, 3)):
            kind, flags, payload = each[3], each[4], each[FRAME_HEADER_BYTES:]
            if kind == DATA:
                self._on_data(payload)
            elif kind in {SETTINGS, PING} and not flags & ACK and self._transport is not None:
                self._transport.write(encode_frame(kind, payload if kind == PING else b"", ACK))
            elif kind in {RESET, GO_AWAY} or (kind == HEADERS and flags & END_STREAM):
                self._end(f"the replica ended the call: {payload!r}")  # the status is readable despite HPACK

    def _on_data(self, data: bytes) -> None:
        self._data += data
        for each in pop_complete(self._data, MESSAGE_HEADER_BYTES, slice(1, 5)):
            self._messages.put_nowait(each[MESSAGE_HEADER_BYTES:])
            self._counts["received"] += len(each) - MESSAGE_HEADER_BYTES

    async def read(self) -> bytes | None:
        """See `StreamCall`."""
        message = await self._messages.get()
        if isinstance(message, StatusError):
            raise message
        return message

    async def write(self, message: bytes) -> None:
        """See `StreamCall`."""
        if self._transport is None:
            await asyncio.shield(self._connecting)
        if self._transport is not None:
            self._transport.write(encode_frame(DATA, b"\0%b%b" % (len(message).to_bytes(4, "big"), message), 0, 1))
            self._counts["sent"] += len(message)

    async def end_writing(self) -> None:
        """See `StreamCall`."""
        if self._transport is not None:
            self._transport.write(encode_frame(DATA, b"", END_STREAM, 1))

    def close(self) -> None:
        """See `StreamCall`."""
        self._connecting.cancel()
        if self._transport is not None:
            self._transport.abort()


class LoadTransport(GrpcTransport):
    """A gRPC transport that uses `LoadCall` for all client calls."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts

    def dial(self, address: str, **options: Any) -> GrpcChannel:  # type: ignore[override]
        """See `Transport`."""
        channel = GrpcChannel(address, **options)
        channel.stream = lambda method: LoadCall(address, method, self._counts)  # type: ignore[method-assign]
        channel.unary = partial(self._call, address)  # type: ignore[method-assign]
        return channel

    async def _call(self, address: str, method: str, request: bytes, *, timeout_ms: int) -> bytes:
        with closing(LoadCall(address, method, self._counts)) as call:
            try:
                async with asyncio.timeout(timeout_ms / 1000):
                    await call.write(request)
                    await call.end_writing()
                    return await call.read() or b""
            except TimeoutError:
                raise StatusError(Code.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
