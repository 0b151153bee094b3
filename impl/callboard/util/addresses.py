"""HOST:PORT addresses, and the environment variables that say how to reach a cluster."""

import ipaddress
from collections.abc import Iterable

LOOPBACK = "127.0.0.1"
REPLICAS_VARIABLE = "CALLBOARD_ADDRESS"
"""The environment variable with the default replica addresses for commands, hosts and routers."""
NAMESPACE_VARIABLE = "CALLBOARD_NAMESPACE"
LISTEN_VARIABLE = "CALLBOARD_LISTEN"
TLS_VARIABLES = ("CALLBOARD_TLS_CA_FILE", "CALLBOARD_TLS_CERT_FILE", "CALLBOARD_TLS_KEY_FILE")
REPLICA_DEFAULT = "127.0.0.1:50005"


def parse_host_port(text: str, *, port_min: int = 1) -> tuple[str, int]:
    """Return the host and port of a HOST:PORT string.

    Raises:
        ValueError: The address is malformed, or the port is out of range.
    """
    host, colon, port = str(text).rpartition(":")  # `str` so that values of the wrong type get a clear error too
    if "://" in host:
        raise ValueError(f"{text!r}: write host:port only, without {host.partition('://')[0]}://")
    if not colon or not port.isdecimal() or not port_min <= int(port) < 65536:
        raise ValueError(f"{text!r} is not host:port with a port from {port_min} to 65535")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ";" in host or " " in host.strip():
        raise ValueError(f"{text!r} is not a single host:port; separate addresses with commas")
    elif ":" in host:
        raise ValueError(f"{text!r}: write an IPv6 address in brackets, as in [::1]:50005")
    if not host:
        raise ValueError(f"{text!r} names no host")
    try:
        host.encode("idna")  # the resolver applies the same encoding
    except UnicodeError:
        raise ValueError(f"{text!r}: invalid host name") from None
    return host, int(port)


def parse_host_ports(text: str) -> tuple[str, ...]:
    """Split a comma-separated list of addresses, raising ValueError if one is malformed."""
    addresses = tuple(part.strip() for part in str(text).split(","))
    for address in addresses:
        parse_host_port(address)
    return addresses


def join_host_port(host: str, port: int) -> str:
    """Format HOST:PORT, putting an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host and not host.startswith("[") else f"{host}:{port}"


def format_redirect(addresses: Iterable[str]) -> str:
    """Return the message that tells operators where a retired group's cluster has moved."""
    return f"the cluster moved into another group of replicas: {','.join(addresses)}"


def add_advice(reason: str) -> str:
    """Append a suggested fix to a connection error, if one is known."""
    if reason == "Connection refused":  # exact match: a running replica may quote this error about etcd
        return f"{reason}: start the server there (`callboard serve`, or `callboard dev` to develop)"
    return reason


def is_ip_address(host: str) -> bool:
    """Return whether `host` is an IP address rather than a name."""
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def is_unspecified(host: str) -> bool:
    """Return whether `host` is a wildcard address such as 0.0.0.0, which cannot be dialed."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


def find_exposed_host(hosts: Iterable[str]) -> str | None:
    """Return the first non-loopback host, or None."""
    return next((host for host in hosts if not is_loopback(host)), None)


def is_loopback(host: str) -> bool:
    """Return whether `host` is localhost or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False
