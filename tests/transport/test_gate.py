"""The check of local users where the kernel cannot answer it. `cli/test_other_users.py` tests it with real users."""

import os
import resource
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from callboard.transport.gate import Access, Gate
from callboard.util import socket_owners
from callboard.util.addresses import parse_host_port
from callboard.util.socket_owners import SocketAddress
from harness.cluster.processes import DEADLINE_S, ENVIRONMENT, Cluster
from tests.support.sock_diag import UNUSED_NETLINK_PROTOCOL, remove_sock_diag

type Connection = tuple[SocketAddress, SocketAddress]

CHECK_SELF = """
import asyncio, socket
from callboard.transport.gate import Access, Gate
with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
    print(asyncio.run(Gate(Access.OWN_USER).check(client.getsockname(), server.getsockname())))
"""
SILENT_KERNEL = f"""
from pathlib import Path
from callboard.util import socket_owners
socket_owners._NETLINK_SOCK_DIAG, socket_owners._PROC = {UNUSED_NETLINK_PROTOCOL}, Path(__file__).parent
"""
CALL_HOST = """
from callboard.host import Actor, Host, MemoryStore, Router, method, run
class Cart(Actor):
    @method
    async def count(self) -> int:
        return 2
async def main():
    async with Host(actors=[Cart], store=MemoryStore()), Router() as router:
        print(await router.client.actor(Cart, "a", timeout_ms=120_000).count())
run(main())
"""


@pytest.fixture
def connection() -> Iterator[Connection]:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        yield client.getsockname(), server.getsockname()


@pytest.mark.parametrize("has_table", [False, True])
async def test_gate_stays_closed_if_the_kernel_names_no_owner(
    has_table: bool, connection: Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_sock_diag(monkeypatch)
    assert await Gate(Access.OWN_USER).check(*connection) is None
    monkeypatch.setattr(socket_owners, "_PROC", tmp_path)
    if has_table:
        (tmp_path / "net").mkdir()
        (tmp_path / "net/tcp").write_text("  sl  local_address rem_address   st\n")
    refusal = await Gate(Access.OWN_USER).check(*connection)
    assert refusal is not None
    assert ("/proc/net/tcp" in refusal.text, "--all-users" in refusal.text, refusal.is_temporary) == (True, True, False)


async def test_lack_of_descriptors_is_temporary(connection: Connection) -> None:
    gate, limits = Gate(Access.OWN_USER), resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        refusal = await gate.check(*connection)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert refusal is not None
    assert refusal.is_temporary
    assert await gate.check(*connection) is None


@pytest.mark.slow
@pytest.mark.parametrize(("uid", "outcome"), [(65534, "without a mapping"), (1000, "None")])
def test_overflow_uid_proves_nothing_in_a_user_namespace(uid: int, outcome: str) -> None:
    unshare = ["unshare", f"--map-user={uid}"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    assert outcome in subprocess.check_output([*unshare, sys.executable, "-c", CHECK_SELF], env=ENVIRONMENT, text=True)


@pytest.mark.slow
@pytest.mark.process
def test_remedy_for_a_development_server_works(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(SILENT_KERNEL)
    variables = ENVIRONMENT | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ENVIRONMENT['PYTHONPATH']}"}

    def run_dev(*flags: str) -> subprocess.CompletedProcess[str]:
        dev = ["-m", "callboard", "dev", "--port=0", "--console-port=0", f"--data-dir={tmp_path}/data", *flags]
        command = [sys.executable, *dev, "--", sys.executable, "-c", CALL_HOST]
        return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=DEADLINE_S, check=False)

    refused = run_dev()
    assert (refused.returncode, "callboard dev --all-users" in " ".join(refused.stderr.split())) == (1, True)
    assert run_dev("--all-users").stdout == "2\n"


@pytest.mark.slow
@pytest.mark.process
async def test_calls_that_were_abandoned_during_a_pause_log_no_error() -> None:
    """gRPC does not know the address of a client that has cancelled its call and reset its connection."""
    fields = {":method": "POST", ":scheme": "http", ":path": "/callboard.admin.v1.Admin/MarkHost", ":authority": "x"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    headers = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items()).encode()
    settings, cancel = bytes.fromhex("000000 04 00 00000000"), bytes.fromhex("000004 03 00 00000001 00000008")
    request = (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + len(headers).to_bytes(3) + bytes.fromhex("01 04 00000001")
    )
    async with Cluster(1) as cluster:
        (replica,) = cluster.servers
        replica.send_signal(signal.SIGSTOP)
        for _ in range(30):
            with socket.create_connection(parse_host_port(replica.address)) as client:
                client.sendall(request + headers + cancel)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        replica.send_signal(signal.SIGCONT)
        await replica.status()
        await replica.stop()
        assert "Traceback" not in replica.log_path.read_text()
