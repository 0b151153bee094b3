"""TCP listeners that limit unauthenticated connections in number and time."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from attrs import frozen

from callboard.util.log_throttle import NotYetError

logger = logging.getLogger(__name__)

DESCRIPTORS_RESERVED = 256
"""Open files that a replica keeps for its log, links to replicas, and HTTP; connections to its gRPC port take none."""


class AddressError(OSError):
    """An address cannot be bound; the message is one line that names flag, address and cause."""


class AddressNotYetError(NotYetError, AddressError):
    """An address cannot be bound now, and perhaps later: another process has the port, or a name has no address yet."""


def raise_descriptor_limit() -> int:
    """Let this process open as many files as it is allowed to; returns how many."""
    import resource  # which Windows lacks, where actors can be written and tested

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        return soft
    return hard


def descriptor_limit() -> int:
    """How many files this process may open now."""
    try:
        import resource
    except ImportError:  # Windows
        return 2**30
    return min(resource.getrlimit(resource.RLIMIT_NOFILE)[0], 2**30)


def connections_accepted_max() -> int:
    """How many connections a replica's gRPC server accepts: what the limit of open files leaves."""
    limit = descriptor_limit()
    return max(limit - DESCRIPTORS_RESERVED, limit // 2)


def bind(flag: str, host: str, port: int) -> list[socket.socket]:
    """Sockets bound to all addresses of `host`; to all interfaces if it is empty. `flag` is what an operator sets.

    Raises:
        AddressNotYetError: naming flag, address and cause.
        AddressError: the same; this process may never listen there.
    """
    try:
        found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as error:
        raise AddressNotYetError(f"{flag}: cannot resolve address {host!r}: {error.strerror}") from None
    except UnicodeError:
        raise AddressError(f"{flag}: no host can have the name {host!r}") from None
    bound: list[socket.socket] = []
    problem: OSError | None = None
    for family, kind, protocol, _, address in dict.fromkeys(found):
        try:
            listener = socket.socket(family, kind, protocol)
        except OSError:
            continue  # a computer without IPv6
        bound.append(listener)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                # `::` includes IPv4, as in gRPC's servers. An empty host gets a second socket for IPv4 instead.
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
            # Port 0: the first address gets a free port, and the others the same.
            listener.bind((address[0], port or bound[0].getsockname()[1], *address[2:]))
        except OSError as error:
            bound.pop().close()
            problem = error
            if error.errno != errno.EADDRNOTAVAIL:  # that one only says that IPv6 is switched off, if others are bound
                break
    if not bound or (problem is not None and problem.errno != errno.EADDRNOTAVAIL):
        for listener in bound:
            listener.close()
        reason = problem.strerror if problem is not None else "no address family is supported"
        text = f"{flag}: cannot listen on {host or '*'}:{port}: {reason}"
        if problem is not None and problem.errno == errno.EACCES:  # ports below 1024 need a right of the process
            raise AddressError(text)
        raise AddressNotYetError(text)
    return bound


def check_can_bind(flag: str, host: str, port: int) -> None:
    """Raise AddressError if nothing can listen on host:port now.

    gRPC binds with SO_REUSEPORT and its own error texts; asking the kernel first gives one message for all servers.
    """
    if port != 0:
        for listener in bind(flag, host, port):
            listener.close()


@frozen
class _Caller:
    """An unauthenticated connection, and the timer that ends it."""

    connection: socket.socket
    timer: asyncio.TimerHandle


def get_peer_ip(address: object) -> str:
    """The IP address of a caller. `address`: the `peername` of its transport, which is None after an early reset."""
    return str(address[0] if isinstance(address, tuple) else address or "a caller that is gone")


class Listener:
    """Accepts connections for an asyncio protocol, and limits the unauthenticated ones.

    Such a connection ends after `caller_s` seconds, TLS handshake included, and there are at most `callers_max` at
    once: the next one ends the oldest from the computer that has the most, so that idle connections keep nobody out.
    `trust` lifts both limits for one connection. `tls` returns the context for the next connection. The listener calls
    `rejected` when a TLS handshake fails.
    """

    def __init__(
        self,
        protocol: Callable[[], asyncio.BaseProtocol],
        *,
        callers_max: int,
        caller_s: float,
        tls: Callable[[], ssl.SSLContext] | None = None,
        rejected: Callable[[object, Exception], None] = lambda _address, _error: None,
    ) -> None:
        self._protocol = protocol
        self._callers_max = callers_max
        self._caller_s = caller_s
        self._tls = tls
        self._rejected = rejected
        self._listening: list[socket.socket] = []
        self._callers: dict[object, _Caller] = {}
        """The callers by their address, the oldest first."""
        self._setups: set[asyncio.Task[None]] = set()
        self._report_at = 0.0

    @property
    def port(self) -> int:
        """The port that is listened on; 0 before `listen` and after `close`."""
        return int(self._listening[0].getsockname()[1]) if self._listening else 0

    def listen(self, flag: str, host: str, port: int) -> None:
        """Begin to accept. Raises AddressError naming `flag`."""
        self._listening = bind(flag, host, port)
        for listener in self._listening:
            listener.setblocking(False)
            listener.listen(1024)
            self._resume(listener)

    def trust(self, address: object) -> None:
        """The caller at `address` (`peername` of its transport) may stay as long as it wants."""
        caller = self._callers.pop(address, None)
        if caller is not None:
            caller.timer.cancel()

    def close(self) -> None:
        """Stop listening, and end every connection that is not trusted. Idempotent."""
        for listener in self._listening:
            asyncio.get_running_loop().remove_reader(listener)
            listener.close()
        self._listening.clear()
        for address in list(self._callers):
            self._cut_off(address)

    def _resume(self, listener: socket.socket) -> None:
        if listener in self._listening:
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        # Then connections that are open already get their turn in the event loop.
        for _ in range(8):
            try:
                connection, address = listener.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:
                self._pause(listener, error)
                return
            connection.setblocking(False)
            self.trust(address)  # a former caller at this address is gone
            if len(self._callers) >= self._callers_max:
                self._make_room()
            loop = asyncio.get_running_loop()
            self._callers[address] = _Caller(connection, loop.call_later(self._caller_s, self._cut_off, address))
            setup = loop.create_task(self._set_up(connection, address))
            self._setups.add(setup)
            setup.add_done_callback(self._setups.discard)

    def _make_room(self) -> None:
        """End the oldest callers until there is room for one more."""
        for address in [each for each, caller in self._callers.items() if caller.connection.fileno() < 0]:
            self.trust(address)  # its connection is closed already
        while len(self._callers) >= self._callers_max:
            [(machine, _)] = Counter(map(get_peer_ip, self._callers)).most_common(1)
            self._cut_off(next(each for each in self._callers if get_peer_ip(each) == machine))

    def _cut_off(self, address: object) -> None:
        caller = self._callers.pop(address, None)
        if caller is not None:
            caller.timer.cancel()
            with suppress(OSError):
                # The transport sees an end, whatever it was doing, and closes the socket itself.
                caller.connection.shutdown(socket.SHUT_RDWR)

    def _pause(self, listener: socket.socket, error: OSError) -> None:
        """Without a descriptor or memory, end the oldest caller, and accept again a little later."""
        loop = asyncio.get_running_loop()
        if self._callers:
            self._cut_off(next(iter(self._callers)))
        if loop.time() >= self._report_at:
            self._report_at = loop.time() + 60
            logger.error("port %d cannot accept connections for now: %s", self.port, error.strerror)
        loop.remove_reader(listener)
        loop.call_later(0.1, self._resume, listener)

    async def _set_up(self, connection: socket.socket, address: object) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._protocol,
                connection,
                ssl=self._tls() if self._tls is not None else None,
                ssl_handshake_timeout=self._caller_s if self._tls is not None else None,
            )
        except OSError as error:
            self._rejected(address, error)
