"""Addresses as people and settings write them: HOST:PORT."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable

LOOPBACK = "127.0.0.1"
REPLICAS_VARIABLE = "CALLBOARD_ADDRESS"
"""The variable with the replicas for commands, hosts and routers that are given none."""
REPLICA_DEFAULT = "127.0.0.1:50005"


def parse_host_port(text: str, *, port_min: int = 1) -> tuple[str, int]:
    """Host and port of `text`. Raises ValueError naming what is wrong."""
    host, colon, port = str(text).rpartition(":")  # also of numbers and lists, which the error names
    if "://" in host:
        raise ValueError(f"{text!r}: write host:port only, without {host.partition('://')[0]}://")
    if not colon or not port.isdecimal() or not port_min <= int(port) < 65536:
        raise ValueError(f"{text!r} is not host:port with a port from {port_min} to 65535")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ";" in host or " " in host.strip():
        raise ValueError(f"{text!r} is not one host:port; write commas between several")
    elif ":" in host:
        raise ValueError(f"{text!r}: write an IPv6 address in brackets, as in [::1]:50005")
    if not host:
        raise ValueError(f"{text!r} names no host")
    try:
        host.encode("idna")  # as Python does before it asks DNS
    except UnicodeError:
        raise ValueError(f"{text!r}: no host can have this name") from None
    return host, int(port)


def parse_host_ports(text: str) -> tuple[str, ...]:
    """Each host:port of a list with commas. Raises ValueError naming one that is wrong."""
    addresses = tuple(part.strip() for part in str(text).split(","))
    for address in addresses:
        parse_host_port(address)
    return addresses


def join_host_port(host: str, port: int) -> str:
    """HOST:PORT, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


_MOVED = "the cluster moved into another group of replicas: "


def format_redirect(addresses: Iterable[str]) -> str:
    """Return the text of a status by which a replica of an ended group names its successor's addresses."""
    return _MOVED + ",".join(addresses)


def parse_redirect(text: str) -> tuple[str, ...]:
    """Return the addresses in a text that `format_redirect` wrote; none for any other text."""
    before, _, addresses = text.partition(_MOVED)
    try:
        return parse_host_ports(addresses) if addresses and not before else ()
    except ValueError:
        return ()


def add_advice(reason: str) -> str:
    """Add to the reason of a failed connection what the user can do about it, if that is known."""
    if reason == "Connection refused":  # a longer text comes from a replica that runs, but cannot reach etcd
        return f"{reason}: start the server there (`callboard serve`, or `callboard dev` to develop)"
    return reason


def is_ip_address(host: str) -> bool:
    """Whether `host` is an IP address, and no name."""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def is_unspecified(host: str) -> bool:
    """Whether `host` stands for all addresses of a computer, as 0.0.0.0 does: nobody can dial it."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def find_exposed_host(hosts: Iterable[str]) -> str | None:
    """Return the first host to which traffic may leave this computer; None if there is none."""
    return next((host for host in hosts if not is_loopback(host)), None)


def is_loopback(host: str) -> bool:
    """Whether traffic to `host` cannot leave this computer."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
