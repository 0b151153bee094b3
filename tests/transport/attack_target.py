"""A process with every kind of replica and host port, for test_hostile_clients.py to attack.

Each port exists four times: with and without TLS, and with short or unlimited timeouts. Logging matches `callboard
serve`. `python -m tests.transport.attack_target DIRECTORY` prints the ports as JSON and serves until standard input
closes. While DIRECTORY/verbose exists, rejection logs are not throttled.
"""

import asyncio
import resource
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec
import pytest
from attrs import evolve

from callboard import transport
from callboard.cli.logs import configure_logging
from callboard.host import HostSettings, MemoryStore
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.transport import grpc_server, http, tls_terminator
from callboard.transport.identity import ClientIdentity, HostIdentity
from callboard.util.log_throttle import RejectionThrottle
from harness.cluster.certificates import CertificateAuthority, replica_identity
from tests.support.cart import Cart
from tests.support.consensus.peers import Group
from tests.support.replicas import LONG_TIMEOUTS, make_host, memory_settings, run_replica

FILES = 300
"""How many files the process may open."""
ENDLESS_MS, SHORT_MS = 3_600_000, 300
PLAIN_STORE, TLS_STORE = MemoryStore(), MemoryStore()


class Port(msgspec.Struct, frozen=True):
    """A listening port of the attacked process."""

    name: str
    number: int
    tls: bool
    has_short_timeouts: bool


async def open_ports(
    stack: AsyncExitStack, directory: Path, ca: CertificateAuthority | None, timeout_ms: int, joins: Replica | None
) -> tuple[Replica, list[Port]]:
    """Start a replica and a host. The host joins `joins`, or else this replica."""
    name = directory.name
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(tls_terminator, "HANDSHAKE_S", timeout_ms / 1000)
        patched.setattr(http, "CONNECTION_S", timeout_ms / 1000)
        patched.setattr(grpc_server, "HANDSHAKE_MS", timeout_ms)
        patched.setattr(grpc_server, "IDLE_MS", timeout_ms)
        settings = evolve(
            memory_settings(round_timeout_ms=timeout_ms),
            tls=None if ca is None else ca.write(directory / "replica", replica_identity("r1")),
            host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS, hello_timeout_ms=timeout_ms),
            metrics_enabled=True,
            metrics_port=0,
        )
        server = await stack.enter_async_context(run_replica(settings))
        tls = None if ca is None else ca.write(directory / "host", HostIdentity("default", name))
        options = HostSettings(metrics="127.0.0.1:0", stop_grace_ms=0, linger_ms=0)
        host = make_host(joins or server, name, Cart, store=TLS_STORE if ca else PLAIN_STORE, tls=tls, settings=options)
        await stack.enter_async_context(host)
    (directory / "links").mkdir(parents=True)
    links = Group(directory / "links", tls=ca is not None)
    links.ca = ca or links.ca
    stack.push_async_callback(links.close)
    side = await links.start("a", lambda options: evolve(options, handshake_ms=timeout_ms))
    assert host._metrics_port is not None
    numbers = {
        "replica": server.grpc_port,
        "health": server.healthz_port,
        "metrics of replica": server.metrics_port,
        "consensus": side.links.port,
        f"host {name}": int(host.address.rpartition(":")[2]),
        "metrics of host": host._metrics_port.port,
    }
    return server, [
        Port(*each, tls=ca is not None, has_short_timeouts=timeout_ms == SHORT_MS) for each in numbers.items()
    ]


async def serve(directory: Path) -> None:
    """Serve until standard input closes. Write the attacker a valid client certificate for another namespace."""
    ca, ports, is_due = CertificateAuthority(), list[Port](), RejectionThrottle.is_due
    pytest.MonkeyPatch().setattr(
        RejectionThrottle, "is_due", lambda *given: (directory / "verbose").exists() or is_due(*given)
    )
    ca.write(directory / "stranger", ClientIdentity("other", "stranger"))
    async with AsyncExitStack() as stack:
        for name, issuer in (("plain", None), ("secure", ca)):
            replica, opened = await open_ports(stack, directory / name, issuer, ENDLESS_MS, None)
            _, short_timeout_ports = await open_ports(stack, directory / f"{name}-hurried", issuer, SHORT_MS, replica)
            ports += opened + short_timeout_ports
        print(msgspec.json.encode(ports).decode(), flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
    transport.FIRST_MESSAGE_MS = SHORT_MS
    configure_logging("info", as_json=False)
    asyncio.run(serve(Path(sys.argv[1])))
