"""How callboard's processes talk to each other: calls that carry messages in both directions and end with a status.

A process gets its `Transport` from outside. `callboard.transport.grpc_transport` is the one of production;
`callboard.testing.network` connects processes of one event loop by a network whose faults a test chooses. Nothing else
imports grpc, except the client of etcd.

Messages are bytes here: servers and clients encode and decode them. Statuses have the codes of gRPC.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import Enum, StrEnum, auto
from typing import Protocol, TypeAlias

from attrs import field, frozen

from callboard.transport.identity import ANY_REPLICA, Claim, Identity, ServingIdentity
from callboard.transport.tls import CertificateReloader
from callboard.util.futures import TimeLimit

# gRPC's C library reads this when it is imported. It would write several lines a second to standard error while a
# server cannot be reached; callboard reports the reason itself.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")


class Code(StrEnum):
    """How a call ended, with the names and meanings of gRPC."""

    OK = "OK"
    CANCELLED = "CANCELLED"
    UNKNOWN = "UNKNOWN"
    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED"
    NOT_FOUND = "NOT_FOUND"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    RESOURCE_EXHAUSTED = "RESOURCE_EXHAUSTED"
    FAILED_PRECONDITION = "FAILED_PRECONDITION"
    ABORTED = "ABORTED"
    OUT_OF_RANGE = "OUT_OF_RANGE"
    UNIMPLEMENTED = "UNIMPLEMENTED"
    INTERNAL = "INTERNAL"
    UNAVAILABLE = "UNAVAILABLE"
    DATA_LOSS = "DATA_LOSS"
    UNAUTHENTICATED = "UNAUTHENTICATED"


@frozen
class Status:
    """With which a call ends. `code` may be given by its name."""

    code: Code = field(converter=Code)
    text: str = ""

    def error(self) -> StatusError:
        """This status as an exception, for a method of a server that ends its call with it."""
        return StatusError(self.code, self.text)


OK = Status(Code.OK)

NO_REPLY = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED})
"""The codes of calls that a server neither answered nor refused. CANCELLED: the server stopped meanwhile."""


class ConnectFailure(Enum):
    """Why a client could not connect."""

    TIMEOUT = auto()
    HANDSHAKE_TIMEOUT = auto()
    WRONG_IDENTITY = auto()
    """The server's certificate is trusted, but does not identify the expected server."""
    SERVER_CERTIFICATE = auto()
    """The server's certificate is untrusted, expired or unreadable."""
    CLIENT_CERTIFICATE = auto()
    """The server appears to require or reject the client's certificate."""


class StatusError(Exception):
    """A call ends with a status that is not OK. Methods of servers raise it, and clients get it.

    `sent`: False if surely nothing of the call has reached the server.
    `failure`: why the client could not connect, if known. It is not sent over the network.
    """

    def __init__(self, code: str, text: str, *, sent: bool = True, failure: ConnectFailure | None = None) -> None:
        super().__init__(f"{code}: {text}")
        self.status = Status(code, text)
        self.sent = sent
        self.failure = failure

    @property
    def code(self) -> Code:
        return self.status.code

    @property
    def text(self) -> str:
        return self.status.text


# -- servers -------------------------------------------------------------------------------------------------------


class ServerCall(Protocol):
    """One call, as its server sees it."""

    @property
    def peer(self) -> Identity | None:
        """Whom the client's certificate speaks for; None without TLS."""

    async def read(self) -> bytes | None:
        """The next message of the client; None after its last one.

        None also if the client is gone; then the method is cancelled when it waits again. Whoever cancels a read must
        not read again: a message may be lost.
        """

    async def write(self, message: bytes) -> None:
        """Send a message. Returns when there is room for another one. Raises StatusError if the client is gone."""


FIRST_MESSAGE_MS = 10_000


async def read_first_message(call: ServerCall) -> bytes | None:
    """Read as `ServerCall.read` does, for FIRST_MESSAGE_MS at most. Raises StatusError if the client says nothing."""
    try:
        async with TimeLimit(FIRST_MESSAGE_MS / 1000):
            return await call.read()
    except TimeoutError:
        raise StatusError(Code.DEADLINE_EXCEEDED, f"no message within {FIRST_MESSAGE_MS / 1000:g} s") from None


UnaryMethod: TypeAlias = Callable[[bytes, ServerCall], Awaitable[bytes]]
"""Answers one message with one message."""
StreamMethod: TypeAlias = Callable[[ServerCall], Awaitable[Status]]
"""Reads and writes as it likes, and returns how the call ends."""


@frozen
class Service:
    """Methods by name.

    `callers`: the kinds of identities that may call them; servers without TLS do not ask.
    """

    name: str
    unary: Mapping[str, UnaryMethod] = field(factory=dict)
    streams: Mapping[str, StreamMethod] = field(factory=dict)
    callers: tuple[type[Identity], ...] = ()

    def admit(self, peer: Identity | None) -> None:
        """Raise StatusError if this client may not call the methods. Each implementation of `Transport` asks before a
        call begins."""
        if peer is None or isinstance(peer, self.callers):
            return
        roles = " or ".join(each.role for each in self.callers)
        raise StatusError(Code.PERMISSION_DENIED, f"the certificate speaks for {peer}; this is for: {roles}")


@frozen
class ServerLimits:
    """A server's limits. `message_bytes`: of one message.

    For servers that strangers reach: `connections`: how many at once (a quarter of that with TLS, which needs more open
    files for each); `keepalive_ms` and `keepalive_timeout_ms`: after so much silence the server asks for a sign of
    life, and closes the connection if none comes in time.
    """

    message_bytes: int
    connections: int | None = None
    keepalive_ms: int | None = None
    keepalive_timeout_ms: int = 20_000


Rejected: TypeAlias = Callable[[str, str, Claim], None]
"""Takes note of a refused client, the reason, and who the client claims to be."""


class Server(Protocol):
    """Is bound to its address already, and answers from `start` to `stop`."""

    @property
    def port(self) -> int:
        """The port that it listens on."""

    async def start(self) -> None:
        """Begin to answer."""

    def failure(self) -> str | None:
        """Why the server accepts no new client until its process restarts, as one line; None if it accepts them."""

    async def stop(self, grace_ms: int) -> None:
        """Accept no more calls, and end those that still run after `grace_ms`. Idempotent."""


# -- clients -------------------------------------------------------------------------------------------------------


class StreamCall(Protocol):
    """A call with any number of messages in both directions."""

    async def read(self) -> bytes | None:
        """The next message of the server; None after its last one. Raises StatusError."""

    async def write(self, message: bytes) -> None:
        """Send a message. Returns when the server has accepted the connection, and there is room for another message.
        Raises StatusError if the call has ended."""

    async def end_writing(self) -> None:
        """Tell the server that no more messages come."""

    def close(self) -> None:
        """End the call, if it has not ended. Idempotent; each call has to be closed."""


class Channel(Protocol):
    """To one server."""

    async def unary(self, method: str, message: bytes, *, timeout_ms: int) -> bytes:
        """Call a method that answers one message with one. `method`: "/SERVICE/METHOD". Raises StatusError."""

    def stream(self, method: str) -> StreamCall:
        """Call a method that reads and writes. Raises StatusError if too many calls are open."""

    async def close(self, grace_ms: int = 0) -> None:
        """End all calls; those that still run get `grace_ms` first. Idempotent."""


class Transport(Protocol):
    """The network, as one process sees it."""

    def bind(
        self,
        host: str,
        port: int,
        services: Sequence[Service],
        limits: ServerLimits,
        *,
        flag: str,
        certificates: CertificateReloader | None = None,
        rejected: Rejected | None = None,
    ) -> Server:
        """Take an address for these services; port 0 takes any that is free.

        `certificates`: only clients that show one are served; the server reports the others, and clients that may not
        call a method, to `rejected`. Raises AddressError, which names `flag`.
        """

    def dial(
        self,
        address: str,
        *,
        message_bytes: int,
        certificates: CertificateReloader | None = None,
        expects: ServingIdentity = ANY_REPLICA,
    ) -> Channel:
        """Connect to host:port as soon as there is a call. `message_bytes`: of the largest message that is accepted.

        `expects`: whom the server's certificate has to speak for; by default any replica.
        """
