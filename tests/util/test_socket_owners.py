"""Tests the lookup of a loopback client's user against the real kernel."""

import os
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from callboard.util.socket_owners import Owner, find_owner
from tests.support.sock_diag import remove_sock_diag

OTHER_USER = 61_001


@pytest.fixture(autouse=True, params=["sock_diag", "no netlink", "no tcp_diag"])
def kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "no netlink":
        remove_sock_diag(monkeypatch)
    elif request.param == "no tcp_diag":  # the kernel then answers as for a protocol that it does not know
        monkeypatch.setattr(socket, "IPPROTO_TCP", 253)


def get_owner(client: socket.socket) -> Owner:
    return Owner(os.geteuid(), os.fstat(client.fileno()).st_ino)


@pytest.fixture
def sockets() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def listen(sockets: ExitStack, host: str = "127.0.0.1", port: int = 0) -> tuple[str, int]:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return host, sockets.enter_context(socket.create_server((host, port), family=family)).getsockname()[1]


@pytest.mark.parametrize("listen_host", ["127.0.0.1", "localhost", "", "0.0.0.0"])
@pytest.mark.parametrize("dialed", ["127.0.0.1", "::ffff:127.0.0.1"])  # gRPC's clients have dual-stack sockets
def test_an_open_socket_has_an_owner(dialed: str, listen_host: str, sockets: ExitStack) -> None:
    _, port = listen(sockets)
    client = sockets.enter_context(socket.create_connection((dialed, port)))
    assert find_owner(("127.0.0.1", client.getsockname()[1]), (listen_host, port)) == get_owner(client)


def test_an_ipv6_socket_has_an_owner(sockets: ExitStack) -> None:
    try:
        server = listen(sockets, "::1")
    except OSError:
        pytest.skip("needs IPv6")
    client = sockets.enter_context(socket.create_connection(server))
    assert find_owner(client.getsockname()[:2], server) == get_owner(client)


@pytest.mark.parametrize("listen_host", ["127.0.0.1", ""])
@pytest.mark.parametrize("resets", [False, True])
def test_a_closed_socket_has_no_owner(resets: bool, listen_host: str, sockets: ExitStack) -> None:
    """The kernel reports uid 0 for it, and a client can close its socket as soon as it has sent a request."""
    server = listen(sockets)
    with socket.create_connection(server) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        address = client.getsockname()
    assert find_owner(address, (listen_host, server[1])) is None


def test_a_listener_on_the_clients_port_is_not_the_client(sockets: ExitStack) -> None:
    assert find_owner(listen(sockets), listen(sockets)) is None


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")
def test_clients_with_the_same_port_are_not_confused(sockets: ExitStack) -> None:
    first = listen(sockets)
    second = listen(sockets, "127.0.0.2", first[1])
    address = ("127.0.0.1", 0)
    for server, user in ((first, 0), (second, OTHER_USER)):
        client = sockets.enter_context(socket.socket())
        os.fchown(client.fileno(), user, user)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        client.bind(address)
        client.connect(server)
        address = client.getsockname()
    owners = [find_owner(address, server) for server in (first, second, ("", first[1]))]
    assert [each and each.uid for each in owners] == [0, OTHER_USER, None]
