"""Ends TLS in front of a gRPC server.

gRPC's library refuses clients with Ed25519 keys, and sidecars of Dapr 1.18 have no others. So Python's ssl (OpenSSL)
does the handshakes: `TlsTerminator` passes the bytes of each connection on to the gRPC server, which listens on a Unix
socket in a directory that only this user can open, and remembers whom the client's certificate speaks for.

asyncio's own TLS would give each connection a buffer of 256 KiB, and take more time for it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast
from urllib.parse import quote

from callboard.transport import Code, Rejected, Service, StatusError
from callboard.transport.identity import ANONYMOUS, UNKNOWN_ROLE, CertificateError, Claim, Identity, read_claim
from callboard.transport.listener import AddressError, Listener, get_peer_ip
from callboard.transport.tls import CertificateReloader, Certificates, PrivateDirectory
from callboard.util.log_throttle import RejectionThrottle

logger = logging.getLogger(__name__)

HANDSHAKES_MAX = 2000
"""The handshakes that run at once. One more client ends the oldest of them."""
HANDSHAKE_S = 10.0
FEW_CLIENTS = 200
"""A server warns at its start if its open files suffice for fewer clients."""
FILES_PER_CLIENT = 4
"""The open files per client: its connection, both ends of the one to the gRPC server, and one for a handshake that
runs at the same time."""
UNREAD_BYTES_MAX = 64 * 1024
"""The buffer for answers to one client. When it is full, the gRPC server waits."""
STALLED_S = 20.0
"""A client that reads nothing for this time, though answers wait, is disconnected."""
LAST_BYTES_S = 5.0
"""The time in which a client has to read its last answers and to close its connection, after the gRPC server has
ended it."""
MORE_FILES = "let the process open more files (ulimit -n, or LimitNOFILE of systemd)"


class TlsTerminator:
    """Accepts clients that show a certificate of the authorities, and connects each of them to the gRPC server."""

    def __init__(
        self, certificates: CertificateReloader, files_max: int | None = None, rejected: Rejected | None = None
    ) -> None:
        """`files_max`: open files that clients may take. `rejected`: gets each refusal beside the log. Raises
        AddressError if there is no place for the gRPC server's socket."""
        self._rejected = rejected
        self._clients_max = None if files_max is None else max(1, files_max // FILES_PER_CLIENT)
        self._private = PrivateDirectory()
        self._directory = self._private.path
        self._listener = Listener(
            lambda: _ClientSide(self, certificates.current()),
            callers_max=min(HANDSHAKES_MAX, self._clients_max or HANDSHAKES_MAX),
            caller_s=HANDSHAKE_S,
        )
        self._clients: dict[str, _ClientSide] = {}
        """The clients by the file name of the Unix socket that connects each to the gRPC server."""
        self._count = 0
        self._rejections = RejectionThrottle()
        # Kernels accept no much longer names of Unix sockets.
        if len(str(self._directory)) > 100:
            self._private.remove()
            raise AddressError(f"the path of the directory for temporary files is too long: {self._directory.parent}")

    @property
    def inner_address(self) -> str:
        """The address on which the gRPC server has to listen."""
        return f"unix:{quote(str(self._directory / 'grpc'))}"

    @property
    def port(self) -> int:
        return self._listener.port

    def listen(self, flag: str, host: str, port: int) -> None:
        """Accept clients from now on. Raises AddressError, which names `flag`."""
        try:
            self._listener.listen(flag, host, port)
        except AddressError:
            self._private.remove()
            raise
        if self._clients_max is not None and self._clients_max < FEW_CLIENTS:
            logger.warning("port %d serves only %d clients at once: %s", self.port, self._clients_max, MORE_FILES)

    def failure(self) -> str | None:
        """See `callboard.transport.Server`. The gRPC server itself deletes its socket only after `stop_listening`."""
        path = self._directory / "grpc"
        if self.port and not path.exists():
            return f"port {self.port} accepts nobody, because the socket {path} was deleted: restart this process"
        return None

    def identity(self, peer: str) -> Identity:
        """Whom the certificate of a client speaks for. `peer`: what gRPC calls it. Raises CertificateError."""
        client = self._clients.get(peer.rpartition("/")[2])
        found = CertificateError("is unknown: the client is gone") if client is None else client.identity
        if isinstance(found, CertificateError):
            raise found
        return found

    def admit(self, peer: str, service: Service) -> Identity:
        """Whom the certificate of a client speaks for. Raises StatusError if the client may not call the service."""
        try:
            identity = self.identity(peer)
        except CertificateError as error:
            if peer.rpartition("/")[2] in self._clients:
                self.report_rejection("a client", f"its certificate {str(error)!r}", Claim(UNKNOWN_ROLE))
            raise StatusError(Code.PERMISSION_DENIED, f"the certificate {error}") from None
        try:
            service.admit(identity)
        except StatusError as error:
            self.report_rejection(str(identity), error.text, Claim(identity.role))
            raise
        return identity

    def stop_listening(self) -> None:
        self._listener.close()

    async def close(self) -> None:
        """End all connections: the gRPC server has stopped."""
        self.stop_listening()
        ending = [client.ended for client in self._clients.values()]
        if ending:
            await asyncio.wait(ending, timeout=LAST_BYTES_S)
        for client in list(self._clients.values()):
            client.transport.abort()
        self._private.remove()

    async def connect(self, client: _ClientSide) -> None:
        """Connect a client to the gRPC server, by a socket whose name tells gRPC's calls of different clients apart."""
        self._listener.trust(client.transport.get_extra_info("peername"))
        if self._clients_max is not None and len(self._clients) >= self._clients_max:
            client.transport.abort()
            self._report("port %d: a client has to go, %d are connected already: %s", self._clients_max, MORE_FILES)
            return
        self._count += 1
        name = str(self._count)
        self._clients[name] = client
        client.ended.add_done_callback(lambda _: self._forget(name))
        try:
            inner = _connect_unix(self._directory / name, self._directory / "grpc")
            await asyncio.get_running_loop().connect_accepted_socket(partial(_ServerSide, client, inner), inner)
        except OSError as error:
            client.transport.abort()
            self._report("port %d: a client has to go, %s does not lead to the gRPC server: %s", self._directory, error)

    def report_rejection(self, address: object, reason: str, claim: Claim = ANONYMOUS) -> None:
        """Report a refused client. `address`: its socket's, or its name."""
        caller = str(get_peer_ip(address))
        self._report("port %d: refused %s: %s", caller, reason)
        if self._rejected is not None:
            self._rejected(caller, reason, claim)

    def _forget(self, name: str) -> None:
        del self._clients[name]
        (self._directory / name).unlink(missing_ok=True)

    def _report(self, text: str, *details: object) -> None:
        """Log why a client was refused, if `RejectionThrottle` says so."""
        line = text % (self.port, *details)
        if self._rejections.is_due("", line, asyncio.get_running_loop().time()):
            logger.warning(line)


def _connect_unix(own: Path, other: Path) -> socket.socket:
    """A Unix socket with the name `own` that is connected to the one with the name `other`. Raises OSError."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.setblocking(False)
        connection.bind(str(own))
        connection.connect(str(other))  # at once, or not at all
    except OSError:
        connection.close()
        raise
    return connection


class _Side(asyncio.Protocol):
    """One of two connections: what arrives here leaves by the other one."""

    transport: asyncio.Transport

    def __init__(self, other: _Side) -> None:
        self._other = other

    def send(self, data: bytes) -> None:
        """Pass on what the other side has received."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def data_received(self, data: bytes) -> None:
        self._other.send(data)

    def pause_writing(self) -> None:
        if not self._other.transport.is_closing():
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        if not self._other.transport.is_closing():
            self._other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:  # noqa: ARG002 - the other side only sees an end
        self._other.end()

    def end(self) -> None:
        """The other connection has ended."""
        self.transport.close()


class _ServerSide(_Side):
    """The connection to the gRPC server."""

    def __init__(self, client: _ClientSide, connection: socket.socket) -> None:
        super().__init__(client)
        self._client = client
        self._connection = connection

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._client.begin(self)

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None:  # asyncio reads no further when it cannot write: the last answers are still there
            with suppress(OSError):
                while data := self._connection.recv(UNREAD_BYTES_MAX):
                    self._client.send(data)
        super().connection_lost(error)


class _ClientSide(_Side):
    """A client's connection. Encrypts what leaves by it, and decrypts what arrives."""

    def __init__(self, terminator: TlsTerminator, certificates: Certificates) -> None:
        super().__init__(self)  # until there is a connection to the gRPC server
        self._terminator = terminator
        self._arrived, self._leaving = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._certificates = certificates
        self._tls = certificates.requires.wrap_bio(self._arrived, self._leaving, server_side=True)
        self._connecting: asyncio.Task[None] | None = None
        """Runs from the end of the handshake until there is a connection to the gRPC server."""
        self._stalled: asyncio.TimerHandle | None = None
        self._last_bytes: asyncio.TimerHandle | None = None
        self._ending = False
        self.identity: Identity | CertificateError = CertificateError("is unknown before the handshake")
        """Whom the client's certificate speaks for, or why for nobody."""
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(UNREAD_BYTES_MAX)

    def begin(self, server: _ServerSide) -> None:
        """The connection to the gRPC server is there."""
        self._other = server
        if self.transport.is_closing():
            server.transport.close()
        else:
            self.transport.resume_reading()
            self._decrypt()

    def data_received(self, data: bytes) -> None:
        if self._ending:
            return
        self._arrived.write(data)
        if self._connecting is None:
            self._do_handshake()
        else:
            self._decrypt()

    def _do_handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._write()
            return
        except ssl.SSLCertVerificationError as error:
            self._reject(f"its certificate is refused: {error.strerror}", read_claim(self._tls))
            return
        except ssl.SSLError as error:
            self._reject(f"TLS failed: {error.reason or error}")
            return
        self._write()
        try:
            self.identity = self._certificates.identify_caller(self._tls)
        except CertificateError as error:  # each call is refused with the reason, which clients could not read here
            self.identity = error
        self.transport.pause_reading()
        self._connecting = asyncio.ensure_future(self._terminator.connect(self))

    def _reject(self, reason: str, claim: Claim = ANONYMOUS) -> None:
        """Send the client the reason, as an alert of TLS. The listener ends the connection if the client does not."""
        self._terminator.report_rejection(self.transport.get_extra_info("peername"), reason, claim)
        self._end_writing()

    def _end_writing(self) -> None:
        """Send what is left, and then the end of the connection."""
        self._write()
        self._ending = True
        try:
            self.transport.write_eof()
        except OSError:  # the client has reset the connection, and asyncio has not seen that yet
            self.transport.abort()

    def _decrypt(self) -> None:
        """Pass on what has arrived complete."""
        received = []
        try:
            # TLS encrypts no larger piece at once.
            while data := self._tls.read(16 * 1024):
                received.append(data)
            self.transport.abort()  # the client has ended TLS, and reads no more
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._terminator.report_rejection(
                self.transport.get_extra_info("peername"), f"TLS failed: {error.reason or error}"
            )
            self.transport.abort()
        if received:
            self._other.send(b"".join(received))
        self._write()

    def send(self, data: bytes) -> None:
        if self._ending or self.transport.is_closing():
            return
        left = memoryview(data)
        while left:
            left = left[self._tls.write(left) :]
        self._write()

    def _write(self) -> None:
        if self._leaving.pending and not self.transport.is_closing():
            self.transport.write(self._leaving.read())

    def pause_writing(self) -> None:
        # As long as nothing is read from the gRPC server, nobody sees that it has ended the connection.
        self._stalled = asyncio.get_running_loop().call_later(STALLED_S, self.transport.abort)
        super().pause_writing()

    def resume_writing(self) -> None:
        self._cancel_stall_timer()
        super().resume_writing()

    def eof_received(self) -> None:
        self.transport.abort()  # `close` would wait until the client has read everything

    def _cancel_stall_timer(self) -> None:
        if self._stalled is not None:
            self._stalled.cancel()

    def end(self) -> None:
        """The gRPC server has ended the connection, and the client may still read its last answers.

        `transport.close` at once could lose them: the kernel breaks a connection on which anything arrives later.
        """
        if self.transport.is_closing():
            return
        with suppress(ssl.SSLError):  # the client has not ended TLS yet
            self._tls.unwrap()
        self._last_bytes = asyncio.get_running_loop().call_later(LAST_BYTES_S, self.transport.abort)
        self.transport.resume_reading()
        self._end_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._cancel_stall_timer()
        if self._last_bytes is not None:
            self._last_bytes.cancel()
        # A client that leaves during the handshake was not refused: probes of load balancers do that all day.
        if self._other is not self:
            super().connection_lost(error)
        self.ended.set_result(None)
