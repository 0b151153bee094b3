"""Registers hosts with their `callboard run` parent process, which deregisters them if they crash.

Deregistration requires the incarnation's secret token, which each host process sends to the parent over a socket. The
parent accepts connections only from its descendants.
"""

import os
import socket
from functools import cache
from pathlib import Path

import msgspec

from callboard.core.hosts.messages import Hello
from callboard.protos import convert
from callboard.transport.tls import TlsFiles
from callboard.util.logs import get_logger
from callboard.util.processes import get_peer_process

log = get_logger(__name__)

VARIABLE = "CALLBOARD_PARENT"
"""Holds PID:ADDRESS, the parent's process id and its socket address in Linux's abstract namespace."""
MESSAGE_BYTES_MAX = 128 * 1024
"""Larger than any hello message, and smaller than Linux's limit for one socket message."""


class HostRegistration(msgspec.Struct, frozen=True, array_like=True):
    """A host's latest incarnation.

    Attributes:
        hello: The encoded hello message; empty once the host has deregistered itself.
        cluster: The replica addresses.
        tls: Paths to the CA, certificate and key; empty without TLS.
    """

    namespace: str
    name: str
    hello: bytes
    cluster: tuple[str, ...] = ()
    tls: tuple[str, ...] = ()


def is_dead() -> bool:
    """Return whether the `callboard run` ancestor was killed. A starting web server may miss the resulting SIGTERM."""
    process = os.environ.get(VARIABLE, "").partition(":")[0]
    return bool(process) and not Path(f"/proc/{process}").exists() and connect() is None


@cache
def connect() -> socket.socket | None:
    """Connect to `callboard run`, or return None if this process is not running under it."""
    process, _, address = os.environ.get(VARIABLE, "").partition(":")
    if not process:
        return None
    found = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        found.connect(f"\0{address}")
        if get_peer_process(found) != int(process):
            raise OSError("another process has its address")
    except (OSError, ValueError) as error:
        found.close()
        log.warning("callboard run will not be able to deregister this host", reason=str(error))
        return None
    return found


def _disconnect_after_fork() -> None:
    """Close a forked child's copy of the connection, which would hide its parent's death from `callboard run`."""
    if connect.cache_info().currsize and (inherited := connect()) is not None:
        inherited.close()
    connect.cache_clear()


os.register_at_fork(after_in_child=_disconnect_after_fork)


def report_host(namespace: str, name: str, hello: Hello | None, cluster: tuple[str, ...], tls: TlsFiles | None) -> None:
    """Send a host's hello, or None if it has left, to the `callboard run` parent if there is one."""
    to_parent = connect()
    if to_parent is None:
        return
    message = b"" if hello is None else convert.encode_hello(hello).SerializeToString()
    files = () if tls is None else tuple(str(Path(each).absolute()) for each in (tls.ca, tls.certificate, tls.key))
    registration = HostRegistration(namespace, name, message, cluster, files)
    try:
        to_parent.send(msgspec.msgpack.encode(registration), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
    except OSError as error:  # the parent is dead or not reading, so failover falls back to lease expiry
        log.warning("callboard run will not be able to deregister this host", host=name, reason=str(error))
