"""Measures what hostile clients cost a replica, and whether they affect other clients.

A TLS replica and each attacker run as separate processes, while legitimate clients connect and request the status.
Reports the replica's memory use and the clients' latency.
"""

from __future__ import annotations

import asyncio
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path

from rich.console import Console

from callboard.protos.generated import admin_pb2
from callboard.transport import StatusError, StreamCall
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import HostIdentity
from callboard.transport.tls import CertificateReloader, TlsFiles
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import HOST, Cluster, Process, ProcessError, ServerProcess, open_channel, wait_until
from harness.tools.documents import make_terminal_table

ATTACK_S = 5.0
ELSEWHERE = "127.0.0.2"
"""The attacker's source address."""
SILENT = 3000
"""Connections that one attacker keeps open."""
STREAMS = 20_000
LARGE_BYTES = 4_000_000
SESSION = "/callboard.host.v1.Placement/Session"
STATUS = "/callboard.admin.v1.Admin/Status"
REPLY_MS = 10_000
PAUSE_S = 0.05
BEGINS = "the attack begins"
"""Printed by each attacker."""


# -- attackers, each in a process of its own ---------------------------------------------------------------------------


async def open_idle_connections(port: int, _files: Path) -> None:
    """Keep opening connections that send nothing. Needs no certificate."""
    loop, open_ones = asyncio.get_running_loop(), list[socket.socket]()
    while True:
        if len(open_ones) >= SILENT:
            open_ones.pop(0).close()
        connection = socket.socket()
        connection.setblocking(False)
        connection.bind((ELSEWHERE, 0))
        open_ones.append(connection)
        with suppress(OSError):
            await loop.sock_connect(connection, (HOST, port))


async def open_idle_streams(port: int, files: Path) -> None:
    """Open streams that send nothing, using a host certificate."""
    channel = GrpcTransport().dial(f"{HOST}:{port}", message_bytes=1 << 20, certificates=_load_certificates(files))
    held: list[StreamCall] = []
    while True:
        while len(held) < STREAMS:
            held.append(channel.stream(SESSION))
            if len(held) % 50 == 0:
                await asyncio.sleep(0)
        await asyncio.sleep(0.1)


async def flood_resets(port: int, files: Path) -> None:
    """Open and reset streams as fast as possible."""
    channel = GrpcTransport().dial(f"{HOST}:{port}", message_bytes=1 << 20, certificates=_load_certificates(files))
    while True:
        for _ in range(50):
            channel.stream(SESSION).close()
        await asyncio.sleep(0)


async def send_large_messages(port: int, files: Path) -> None:
    """Send garbage messages near the size limit."""
    channel = GrpcTransport().dial(f"{HOST}:{port}", message_bytes=1 << 23, certificates=_load_certificates(files))
    while True:
        stream = channel.stream(SESSION)
        with suppress(StatusError):
            await stream.write(bytes(LARGE_BYTES))
            await stream.read()
        stream.close()


ATTACKS: dict[str, Callable[[int, Path], Coroutine[None, None, None]]] = {
    "silent connections": open_idle_connections,
    "silent streams": open_idle_streams,
    "streams that are reset": flood_resets,
    "large messages": send_large_messages,
}


def _load_certificates(files: Path) -> CertificateReloader:
    return CertificateReloader(TlsFiles(*(files / f"{kind}.pem" for kind in ("ca", "certificate", "key"))))


# -- the replica and the newcomers -------------------------------------------------------------------------------------


async def ask(server: ServerProcess, files: Path) -> bool:
    """Request the status on a new connection, and return whether that succeeded."""
    async with open_channel(server.address, _load_certificates(files)) as channel:
        with suppress(StatusError):
            await channel.unary(STATUS, admin_pb2.StatusRequest().SerializeToString(), timeout_ms=REPLY_MS)
            return True
    return False


async def observe(server: ServerProcess, files: Path, attack: str) -> tuple[str, int, int, int, int]:
    """Send status requests for `ATTACK_S`, and return a result row."""
    memory, waited_s, rejected, ends_s = 0, list[float](), 0, time.monotonic() + ATTACK_S
    while time.monotonic() < ends_s:
        began_s = time.monotonic()
        rejected += not await ask(server, files)
        waited_s.append(time.monotonic() - began_s)
        memory = max(memory, server.memory_bytes())
        await asyncio.sleep(PAUSE_S)
    return attack, memory >> 20, len(waited_s), rejected, round(max(waited_s) * 1000)


async def observe_attack(server: ServerProcess, files: Path, attack: str) -> tuple[str, int, int, int, int]:
    """Return the result of `observe` during an attack.

    Raises:
        ProcessError: The attacker exited early.
    """
    line = [sys.executable, "-m", "harness.benchmarks.hostile_clients", attack, str(server.ports.grpc), str(files)]
    attacker = Process(attack, line, files / f"{attack}.log")
    attacker.start()
    try:
        await wait_until(lambda: not attacker.alive or BEGINS in attacker.log_tail(), what=BEGINS)
        found = await observe(server, files, attack)
        if not attacker.alive:
            raise ProcessError(f"the attacker exited early\n{attacker.log_tail()}")
        return found
    finally:
        attacker.kill()


async def main() -> int:
    """Run each attack. Return exit code 0 if every legitimate client was served."""
    ca = CertificateAuthority()
    with tempfile.TemporaryDirectory(prefix="callboard-attack-") as directory:
        files, own = Path(directory) / "attacker", Path(directory) / "tls"
        ca.write(files, HostIdentity("evil", "evil"))
        ca.write(own, replica_identity("replica-1"))
        names = {"ca": "ca", "cert": "certificate", "key": "key"}
        flags = [f"--tls-{flag}-file={own / name}.pem" for flag, name in names.items()]
        cluster = Cluster(1, directory=Path(directory) / "replica", flags=["--tls-enabled", *flags])
        [server] = cluster.servers
        try:
            server.start()
            await wait_until(lambda: ask(server, files), what="the replica answers")
            found = [await observe(server, files, "none")]
            for attack in ATTACKS:
                found.append(await observe_attack(server, files, attack))
                await wait_until(lambda: ask(server, files), what="the replica answers again")
            found.append(await observe(server, files, "none, afterwards"))
        finally:
            await cluster.close()
    headings = ("attack", "peak MiB", "clients", "failed", "slowest, ms")
    Console().print(make_terminal_table("replica memory and client latency under attack", headings, found))
    return int(any(rejected for _, _, _, rejected, _ in found))


if __name__ == "__main__":
    if len(sys.argv) == 4:
        print(BEGINS, flush=True)
        asyncio.run(ATTACKS[sys.argv[1]](int(sys.argv[2]), Path(sys.argv[3])))
    sys.exit(asyncio.run(main()))
