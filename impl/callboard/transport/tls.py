"""TLS files of a process. Every port and every connection reads them here, and so notices when they are renewed."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import ssl
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from attrs import field, frozen

from callboard.transport.identity import (
    ANY_REPLICA,
    Identity,
    ReplicaIdentity,
    SidecarIdentity,
    check,
    describe_claimed_identity,
    find_certificate_problems,
    find_chain_problems,
    find_key_problems,
    peer_identity,
    read_certificate,
)
from callboard.util.log_throttle import NotYetError

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 1.0
"""How old the last look at the files may be."""
CHECK_INTERVAL_S = 10.0
"""How often a process looks for problems of its own certificates."""

_PURPOSE = "certificate purpose"
"""OpenSSL uses these words when it refuses a certificate that is only for clients, or only for servers."""

_Stamps: TypeAlias = "tuple[tuple[int, int, int] | None, ...]"


@frozen
class TlsFiles:
    """PEM files: the authorities that are trusted, the process's own certificate chain, and its key."""

    ca: Path = field(converter=Path)
    certificate: Path = field(converter=Path)
    key: Path = field(converter=Path)


@frozen
class ClientTlsFiles:
    """PEM files of a client: the authorities, and the certificate with its key where the server asks for one.

    Raises ValueError for a certificate without key, or a key without certificate.
    """

    ca: Path
    certificate: Path | None = None
    key: Path | None = None

    def __attrs_post_init__(self) -> None:
        if (self.certificate is None) != (self.key is None):
            raise ValueError("TLS certificate and key: give both or neither")


AnyTlsFiles: TypeAlias = TlsFiles | ClientTlsFiles


class PrivateDirectory:
    """A new directory that only this user can open. Containers may have no writable place but /dev/shm."""

    def __init__(self) -> None:
        import fcntl  # which Windows lacks, where actors can be written and tested

        try:
            self.path = Path(tempfile.mkdtemp(prefix="callboard-"))
        except FileNotFoundError:
            self.path = Path(tempfile.mkdtemp(prefix="callboard-", dir="/dev/shm"))
        self._lock: int | None = None
        with suppress(OSError):  # some file systems have no locks
            self._lock = os.open(self.path, os.O_RDONLY)
            fcntl.flock(self._lock, fcntl.LOCK_SH)  # systemd-tmpfiles deletes no old files in a locked directory

    def remove(self) -> None:
        """Delete the directory with its content. Idempotent."""
        shutil.rmtree(self.path, ignore_errors=True)
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


class TlsFileError(NotYetError, ValueError):
    """A certificate, key or authority file cannot be used; the message is one line naming it."""


@frozen(eq=False)
class Certificates:
    """The certificate files' content at one time. For Python's servers and clients as contexts, for gRPC as bytes.

    `certificate` and `key` are empty for a client without them.

    `asks`: a server that verifies a client's certificate if there is one. `requires`: a server that lets nobody in
    without. `client`: shows the certificate; the caller compares the name in the server's.
    """

    ca: bytes
    certificate: bytes
    key: bytes
    asks: ssl.SSLContext
    requires: ssl.SSLContext
    client: ssl.SSLContext
    shared_identity: SidecarIdentity | None
    """The SPIFFE id that Sentry gives to all replicas of this group; None for any other certificate. A peer is a
    replica only if its whole id is equal, since another namespace may have an application named `dapr-placement`."""

    def expected_identity(self, identity: Identity) -> Identity:
        """Return whom the certificate of the process `identity` has to speak for."""
        return self.shared_identity if self.shared_identity and isinstance(identity, ReplicaIdentity) else identity

    def identify_caller(self, connection: ssl.SSLObject) -> Identity:
        """Return who a client is, after its handshake. Raises CertificateError."""
        identity = peer_identity(connection)
        return ANY_REPLICA if identity == self.shared_identity else identity


class CertificateReloader:
    """Reads TLS files again when they have changed. Safe to use from several threads."""

    def __init__(self, files: AnyTlsFiles, own: Identity | None = None) -> None:
        """`own`: the identity of a replica or host, which a renewed certificate must have.

        Raises TlsFileError for an unusable file.
        """
        self.files = files
        self._own = own
        self._lock = threading.Lock()
        self._polled_s = time.monotonic()
        self._stamps = _read_stamps(files)
        self._current = self._read_usable()
        self._logged: _Stamps | None = None
        """The stamps of the last files that could not be used, so that their error is logged once."""

    def current(self) -> Certificates:
        """For connections made now: the same object until the files change.

        Files that cannot be used, because one is half written or the certificate is of another authority for instance,
        are logged once, and tried again at each look: the reason may pass while they stay the same, as when the process
        is out of open files or the certificate is not valid yet. The former ones stay in force meanwhile.
        """
        with self._lock:
            if time.monotonic() - self._polled_s >= POLL_INTERVAL_S:
                self._polled_s = time.monotonic()
                self._reload_if_changed()
            return self._current

    def identity(self) -> Identity:
        """Whom the own certificate speaks for. Raises TlsFileError for one that speaks for nobody."""
        try:
            return read_certificate(self.current().certificate).identity()
        except ValueError as error:
            text = f"certificate {self.files.certificate} {error}: make another one with `callboard certificates`"
            raise TlsFileError(text) from None

    def _read_usable(self) -> Certificates:
        """Read the files. Raises TlsFileError, also if a replica or host could not serve with its kind of key."""
        found, problems = _read(self.files), []
        with suppress(ValueError):  # `check_own_certificate` reports a certificate that cannot be read
            problems = find_key_problems(found.certificate)
        if problems and self._own is not None:
            raise TlsFileError(f"certificate {self.files.certificate} {problems[0]}")
        return found

    def _reload_if_changed(self) -> None:
        stamps = _read_stamps(self.files)
        if stamps == self._stamps:
            return
        found: Certificates | TlsFileError
        try:
            found = self._read_usable()
            rejection, former = _find_rejection(found), _find_rejection(self._current)
            # OpenSSL looks at the purpose of a certificate only after it has found the authority.
            was_trusted = former is None or _PURPOSE in former
            if was_trusted and rejection not in (None, former):
                text = (
                    f"certificate {self.files.certificate} is refused "
                    f"by the authorities in {self.files.ca}: {rejection}"
                )
                found = TlsFileError(text)
            elif (other := self._find_identity_mismatch(found)) and not self._find_identity_mismatch(self._current):
                found = TlsFileError(f"certificate {self.files.certificate} {other}")
        except TlsFileError as error:
            found = error
        if _read_stamps(self.files) != stamps:
            return  # somebody writes them at this moment
        if isinstance(found, Certificates):
            self._stamps, self._current = stamps, found
            logger.info("renewed TLS files are used for new connections: %s", self.files.certificate or self.files.ca)
        elif stamps != self._logged:
            self._logged = stamps
            logger.error("renewed TLS files are not used, the former ones stay in force: %s", found)

    def _find_identity_mismatch(self, found: Certificates) -> str | None:
        """Return why the certificate lacks the identity of this process; None if it has that identity."""
        try:
            if self._own is not None:
                check(read_certificate(found.certificate).identity(), found.expected_identity(self._own))
        except ValueError as error:
            return str(error)
        return None


def _read_stamps(files: AnyTlsFiles) -> _Stamps:
    """A value that differs whenever a file was written or replaced."""
    stamps: list[tuple[int, int, int] | None] = []
    for path in (files.ca, files.certificate, files.key):
        if path is None:
            continue
        try:
            found = path.stat()
            stamps.append((found.st_ino, found.st_mtime_ns, found.st_size))
        except OSError:
            stamps.append(None)
    return tuple(stamps)


class _Connection(ssl.SSLObject):
    """One side of a TLS connection, on all ports and for all clients."""

    def do_handshake(self) -> None:
        """The error names whose certificate the handshake refuses. OpenSSL says only why."""
        try:
            super().do_handshake()
        except ssl.SSLCertVerificationError as error:
            error.strerror = f"{error.verify_message}{describe_claimed_identity(self)}"
            raise

    def unwrap(self) -> None:
        """End TLS, and leave no error behind.

        If the peer's alert waits unread, Python's `unwrap` succeeds but leaves the alert in OpenSSL's queue of errors,
        which all connections of the thread share. The next read of any of them would fail, so this connection reads.
        """
        super().unwrap()
        with suppress(ssl.SSLError):
            self.read()


def _read(files: AnyTlsFiles) -> Certificates:
    ca, certificate, key = (
        _read_bytes(path, what)
        for path, what in (
            (files.ca, "certificate authority file"),
            (files.certificate, "certificate"),
            (files.key, "private key"),
        )
    )
    asks, requires = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    requires.set_alpn_protocols(["h2"])  # gRPC's clients insist on it; links between replicas name no protocol
    asks.num_tickets = requires.num_tickets = 0  # a resumed session would not show who issued the certificate
    for context in (asks, requires, client):
        context.sslobject_class = _Connection
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the cluster's authority need not be a root
        context.verify_mode = ssl.CERT_REQUIRED if context is not asks else ssl.CERT_OPTIONAL
        try:
            if files.certificate is not None:
                context.load_cert_chain(files.certificate, files.key, password=_reject_password)
        except (OSError, ValueError) as error:
            reason = getattr(error, "reason", None) or error
            raise TlsFileError(
                f"certificate {files.certificate} and key {files.key} are no matching PEM pair ({reason})"
            ) from None
        try:
            context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
        except (OSError, ValueError) as error:
            reason = getattr(error, "reason", None) or error
            raise TlsFileError(f"certificate authority file {files.ca} holds no PEM certificate ({reason})") from None
    return Certificates(ca, certificate, key, asks, requires, client, _shared_identity(certificate))


def _shared_identity(certificate: bytes) -> SidecarIdentity | None:
    try:
        return read_certificate(certificate).shared_identity()
    except ValueError:  # there is no certificate, or `check_own_certificate` reports the problem
        return None


def check_own_certificate(files: TlsFiles, now_s: float, expected: Identity) -> tuple[int, list[str]]:
    """Read a process's own certificate, which has to speak for `expected`. Returns when it expires, in seconds since
    1970 (0 if it cannot be read), and one phrase for each of its problems."""
    try:
        facts = read_certificate(files.certificate.read_bytes())
        problems, rejection = find_certificate_problems(facts, now_s, expected), None
        if facts.not_before_s <= now_s <= facts.not_after_s:
            found = _read(files)
            problems += find_chain_problems(found.certificate, found.ca, now_s)
            rejection = _find_rejection(found)
    except (OSError, ValueError) as error:
        return 0, [f"cannot be read: {error}"]
    if rejection is not None:
        problems.append(f"is refused by the authorities in {files.ca}: {rejection}")
    return facts.not_after_s, problems


def check_certificate_dates(certificate: Path, now_s: float) -> tuple[int, list[str]]:
    """As `check_own_certificate`, for a certificate of which only the dates matter here."""
    try:
        facts = read_certificate(certificate.read_bytes())
    except (OSError, ValueError) as error:
        return 0, [f"cannot be read: {error}"]
    return facts.not_after_s, facts.find_date_problems(now_s)


async def log_problems(problems: Callable[[], list[str]], warn: Callable[[str], None]) -> None:
    """Log each problem of a process's own certificates or files when it begins, and once a day as long as it lasts."""
    logged_s: dict[str, float] = {}
    while True:
        now_s, lines = asyncio.get_running_loop().time(), problems()
        logged_s = {line: at_s for line, at_s in logged_s.items() if line in lines and now_s - at_s < 24 * 3600}
        for line in lines:
            if line not in logged_s:
                warn(line)
                logged_s[line] = now_s
        await asyncio.sleep(CHECK_INTERVAL_S)


def _find_rejection(found: Certificates) -> str | None:
    """Why a peer with the same authorities refuses the certificate, or None if it does not.

    Some processes have such certificates on purpose, so this matters only if the authorities trust the one in force.
    Python's ssl checks certificates only in handshakes; this one is in memory.
    """
    if not found.certificate:
        return None
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = found.asks.wrap_bio(to_server, to_client, server_side=True)
    client = found.client.wrap_bio(to_client, to_server)
    for side in (client, server, client, server):  # the server sees the client's certificate last
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError as error:
            if _PURPOSE not in error.verify_message:
                return error.verify_message
            with suppress(ValueError):  # OpenSSL has not looked at the dates yet
                facts, now_s = read_certificate(found.certificate), time.time()
                if not facts.not_before_s <= now_s <= facts.not_after_s:
                    return facts.find_date_problems(now_s)[0]
            return f"{error.verify_message} for a {'server' if side is client else 'client'}"
        except ssl.SSLError:
            return None  # the certificate was not looked at
    return None


def _read_bytes(path: Path | None, what: str) -> bytes:
    if path is None:
        return b""
    try:
        return path.read_bytes()
    except OSError as error:
        raise TlsFileError(f"cannot read the {what} {path}: {error.strerror}") from None


def _reject_password() -> str:
    raise ValueError("the key is encrypted, which is not supported")
