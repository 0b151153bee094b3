"""Decides who may use a port that has no TLS.

The kernel knows which user owns a loopback connection. Clients therefore need no credentials, and those of any release
or language pass the same check. It runs when a stream or a request begins, so calls on a stream do not pay for it.
"""

import asyncio
import logging
import os
import socket
from contextlib import suppress
from enum import Enum, auto

from attrs import field, frozen

from callboard.transport.dialer import resolve
from callboard.util.addresses import LISTEN_VARIABLE, LOOPBACK, is_loopback
from callboard.util.log_throttle import RejectionThrottle
from callboard.util.socket_owners import SocketAddress, can_find_owners, find_owner

logger = logging.getLogger(__name__)

OTHER_USERS_ADVICE = (
    f"To admit every user of this machine, start replicas with `callboard serve --listen-address {LOOPBACK}` and hosts "
    f"with {LISTEN_VARIABLE}={LOOPBACK}:0. To admit only some, use TLS"
)
OTHER_MACHINE = (
    "without TLS, this replica serves only sidecars, probes and metrics to other machines. Connect from its own "
    "machine or container, or use TLS. To admit everyone who reaches its ports, start it with `callboard serve "
    "--listen-address 0.0.0.0`"
)
UNKNOWN_CLIENT = f"the kernel does not say which user this client is. {OTHER_USERS_ADVICE}"


class Access(Enum):
    """Who may use a port that has no TLS."""

    OWN_USER = auto()
    """The user of this process and root, through loopback. On macOS, which cannot tell, every user."""
    LOOPBACK = auto()
    """Every user, through loopback."""
    ANYONE = auto()


@frozen
class Gate:
    """Checks the clients of a port that has no TLS.

    Attributes:
        access: Who is admitted.
        peers: The names or IP addresses of other machines that are admitted as well.
    """

    access: Access
    peers: tuple[str, ...] = ()
    _rejections: RejectionThrottle = field(init=False, factory=RejectionThrottle, eq=False, repr=False)

    async def check(self, client: SocketAddress | None, server: SocketAddress) -> str | None:
        """Return None if `client` is admitted. Otherwise, log the refusal and return it, with its remedy.

        Args:
            client: The client's IP address and port. asyncio reports None for a connection that was reset early.
            server: The host and port on which the server listens.
        """
        if client is None:
            return UNKNOWN_CLIENT
        refusal = await self._find_refusal(client[:2], server[:2])  # IPv6 addresses have two more fields
        if refusal is None or refusal == UNKNOWN_CLIENT:  # it is routine for a client to give up and disconnect
            return refusal
        if self._rejections.is_due(client[0], refusal, asyncio.get_running_loop().time()):
            logger.warning("port %d: rejected %s: %s", server[1], client[0], refusal)
        return refusal

    async def _find_refusal(self, client: SocketAddress, server: SocketAddress) -> str | None:
        if self.access is Access.ANYONE:
            return None
        if is_loopback(client[0]):
            return _check_user(client, server) if self.access is Access.OWN_USER and can_find_owners() else None
        for peer in self.peers:
            with suppress(socket.gaierror):  # the name of a stopped container does not resolve
                if client[0] in await resolve(peer, must_exist=True):
                    return None
        return OTHER_MACHINE


def _check_user(client: SocketAddress, server: SocketAddress) -> str | None:
    """Return why the user who owns the client's socket is refused, if so."""
    own = os.geteuid()
    try:
        user = find_owner(client, server)
    except OSError as error:
        found = f"it cannot identify users through a netlink socket: {error.strerror}"
    else:
        if user in {own, 0}:
            return None
        if user is None:
            return UNKNOWN_CLIENT
        found = f"the client runs as uid {user}"
    rule = f"without TLS, a process on its default address admits only its own user (uid {own}) and root"
    return f"{rule}, and {found}. {OTHER_USERS_ADVICE}"
