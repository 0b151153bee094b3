"""Makes the kernel refuse sock_diag, as gVisor does."""

import pytest

from callboard.util import socket_owners

UNUSED_NETLINK_PROTOCOL = 31


def remove_sock_diag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the netlink socket fail with EPROTONOSUPPORT."""
    monkeypatch.setattr(socket_owners, "_NETLINK_SOCK_DIAG", UNUSED_NETLINK_PROTOCOL)
