"""Reports hosts to `callboard run`, their parent process, which says farewell for a host when it is dead.

A farewell names one incarnation and needs the secret token of that incarnation. Each process with hosts has a
connection to the parent, through which the token passes. The parent accepts only its descendants.
"""

from __future__ import annotations

import os
import socket
import struct
from functools import cache
from pathlib import Path

import msgspec

from callboard.core.hosts.messages import Hello
from callboard.host.common.logs import get_logger
from callboard.protos import convert
from callboard.transport.tls import TlsFiles

log = get_logger(__name__)

VARIABLE = "CALLBOARD_PARENT"
"""PROCESS:ADDRESS of the parent, and of the socket at which it listens (in Linux's abstract namespace)."""
MESSAGE_BYTES_MAX = 128 * 1024
"""More than the longest hello takes, and less than a socket of Linux accepts at once."""


class HostRegistration(msgspec.Struct, frozen=True, array_like=True):
    """One host's newest incarnation. `hello`: its hello to replicas, encoded; empty after its own farewell.

    `cluster`: addresses of replicas. `tls`: paths of the files ca, certificate and key, or nothing.
    """

    namespace: str
    name: str
    hello: bytes
    cluster: tuple[str, ...] = ()
    tls: tuple[str, ...] = ()


def is_dead() -> bool:
    """Whether this process is a descendant of a `callboard run` that was killed. Then it has got SIGTERM, perhaps while
    it only noted signals, as web servers do at their start."""
    process = os.environ.get(VARIABLE, "").partition(":")[0]
    return bool(process) and not Path(f"/proc/{process}").exists() and connect() is None


@cache
def connect() -> socket.socket | None:
    """The connection to `callboard run`, or None if this process is no descendant of one."""
    process, _, address = os.environ.get(VARIABLE, "").partition(":")
    if not process:
        return None
    found = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        found.connect(f"\0{address}")
        if struct.unpack("3i", found.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] != int(process):
            raise OSError("another process has its address")
    except (OSError, ValueError) as error:
        found.close()
        log.warning("callboard run will not speak for this host", reason=str(error))
        return None
    return found


def report_host(namespace: str, name: str, hello: Hello | None, cluster: tuple[str, ...], tls: TlsFiles | None) -> None:
    """Send the hello of a host that is a member, or None if it has left, to the parent, if that is `callboard run`."""
    to_parent = connect()
    if to_parent is None:
        return
    message = b"" if hello is None else convert.encode_hello(hello).SerializeToString()
    files = () if tls is None else tuple(str(Path(each).absolute()) for each in (tls.ca, tls.certificate, tls.key))
    registration = HostRegistration(namespace, name, message, cluster, files)
    try:
        to_parent.send(msgspec.msgpack.encode(registration), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
    except OSError as error:  # the parent is dead or does not read: the lease decides, as without it
        log.warning("callboard run will not speak for this host", host=name, reason=str(error))
