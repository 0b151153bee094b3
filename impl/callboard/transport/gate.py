"""Decides who may use a port that has no TLS.

The kernel knows which user owns a loopback connection. Clients therefore need no credentials, and those of any release
or language pass the same check. It runs when a stream or a request begins, so calls on a stream do not pay for it.

Where the kernel does not name the user, the gate stays closed, and its refusal says how to open it.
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
from callboard.util.portability import SHORTAGES
from callboard.util.socket_owners import SocketAddress, can_find_owners, find_owner, is_uid_ambiguous

logger = logging.getLogger(__name__)

OTHER_USERS_ADVICE = (
    "To admit every user of this machine, use `callboard dev --all-users`, or start replicas with `callboard serve "
    f"--listen-address {LOOPBACK}` and hosts with {LISTEN_VARIABLE}={LOOPBACK}:0. To admit only some, use TLS"
)
OTHER_USER = (
    "without TLS, a process on its default address admits only its own user (uid {own}) and root, and {found}. "
    + OTHER_USERS_ADVICE
)


@frozen
class Refusal:
    """Why a client was not admitted.

    Attributes:
        text: The reason and its remedy.
        is_temporary: Whether the same client may be admitted if it tries again.
    """

    text: str
    is_temporary: bool = False


OTHER_MACHINE = Refusal(
    "without TLS, this replica serves only sidecars, probes and metrics to other machines. Connect from its own "
    "machine or container, or use TLS. To admit everyone who reaches its ports, start it with `callboard serve "
    "--listen-address 0.0.0.0`"
)
UNKNOWN_CLIENT = Refusal(f"the kernel does not say which user this client is. {OTHER_USERS_ADVICE}", is_temporary=True)
"""The client has disconnected, or /proc/net/tcp has skipped its socket because others were closed meanwhile."""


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
        other_user: The refusal of another user, with the fields `own`, a uid, and `found`, a clause.
        peers: The names or IP addresses of other machines that are admitted as well.
    """

    access: Access
    peers: tuple[str, ...] = ()
    other_user: str = OTHER_USER
    _rejections: RejectionThrottle = field(init=False, factory=RejectionThrottle, eq=False, repr=False)

    async def check(self, client: SocketAddress | None, server: SocketAddress) -> Refusal | None:
        """Return None if `client` is admitted. Otherwise, log the refusal and return it.

        Args:
            client: The client's IP address and port. asyncio reports None for a connection that was reset early.
            server: The host and port on which the server listens.
        """
        if client is None:
            return UNKNOWN_CLIENT
        refusal = await self._find_refusal(client[:2], server[:2])  # IPv6 addresses have two more fields
        if refusal is None or refusal == UNKNOWN_CLIENT:  # it is routine for a client to give up and disconnect
            return refusal
        if self._rejections.is_due(client[0], refusal.text, asyncio.get_running_loop().time()):
            logger.warning("port %d: rejected %s: %s", server[1], client[0], refusal.text)
        return refusal

    async def _find_refusal(self, client: SocketAddress, server: SocketAddress) -> Refusal | None:
        if self.access is Access.ANYONE:
            return None
        if is_loopback(client[0]):
            is_checked = self.access is Access.OWN_USER and can_find_owners()
            return _check_user(client, server, self.other_user) if is_checked else None
        for peer in self.peers:
            with suppress(socket.gaierror):  # the name of a stopped container does not resolve
                if client[0] in await resolve(peer, must_exist=True):
                    return None
        return OTHER_MACHINE


def _check_user(client: SocketAddress, server: SocketAddress, template: str) -> Refusal | None:
    """Return why the user who owns the client's socket is refused, if so."""
    own = os.geteuid()
    try:
        if (owner := find_owner(client, server)) is None:
            return UNKNOWN_CLIENT
        if owner.uid not in {own, 0}:
            found = f"the client runs as uid {owner.uid}"
        elif is_uid_ambiguous(owner.uid):
            found = f"in its user namespace, every user without a mapping appears as uid {owner.uid}"
        else:
            return None
    except OSError as error:
        if error.errno in SHORTAGES:
            return Refusal(f"the server cannot check this client's user now: {error.strerror}", is_temporary=True)
        found = f"this kernel does not say who a client is ({error.strerror})"
    return Refusal(template.format(own=own, found=found))
