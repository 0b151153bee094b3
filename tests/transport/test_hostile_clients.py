"""Runs each attack against each replica and host port.

An unauthenticated client must cost a bounded number of file descriptors, seconds and log lines, and its input must be
quoted in logs.
"""

import asyncio
import os
import re
import select
import socket
import ssl
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import pytest
from attrs import frozen

from callboard.consensus.pysyncobj_engine.identity import PROTOCOL_NAME, PROTOCOL_VERSION
from callboard.host.common.exchange import EXCHANGE
from callboard.protos.generated import actors_pb2, admin_pb2, host_pb2
from callboard.transport import Channel, Code, StatusError
from callboard.transport.grpc_transport import GrpcTransport
from callboard.transport.identity import ANY_REPLICA, HostIdentity
from callboard.transport.tls import CertificateReloader, ClientTlsFiles
from callboard.util.portability import raise_descriptor_limit
from harness.cluster.processes import DEADLINE_S, REPOSITORY, wait_until
from tests.support.consensus.peers import encode_frame
from tests.support.replicas import METHOD, make_report, open_stream, read_status
from tests.transport.attack_target import FILES, Port

pytestmark = pytest.mark.process

MARK = "FORGED"
TEXTS = (f"\n{MARK} replica cannot go on\r\n", f"\x1b[2J{MARK}\x9b\u202e")
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"
HEADERS, RST_STREAM, END_STREAM, END_HEADERS = 1, 3, 1, 4
"""Two frame types and two flags of HTTP/2 (RFC 9113, section 6)."""
POST = (
    "POST /console/state HTTP/1.1\r\nHost: 127.0.0.1\r\nOrigin: http://127.0.0.1\r\nContent-Type: application/json\r\n"
)
QUOTED = re.compile(r"""(?<!\w)(['"])(?:\\.|(?!\1).)*\1""")


def hello(replica_id: str, cluster_id: str = "") -> bytes:
    """Encode the first frame of a consensus connection."""
    return encode_frame(
        msgspec.msgpack.encode(
            [PROTOCOL_NAME, PROTOCOL_VERSION, replica_id, cluster_id, ["a", "b", "c"], 1, cluster_id, ""]
        )
    )


def make_garbage(text: str) -> dict[str, bytes]:
    """Return malformed payloads by name, with `text` in every field that a server might log."""
    return {
        "nothing": b"",
        "random bytes": Random(text).randbytes(2000),
        "half a handshake": b"\x16\x03\x01\x02\x00\x01",
        "a broken frame of HTTP/2": PREFACE + b"\xff" * 64,
        "two names": b"GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n",
        "a forged path": f"GET /{text} HTTP/1.1\r\nHost: a\r\n\r\n".encode(),
        "a forged name": f"GET /metrics HTTP/1.1\r\nHost: {text}\r\n\r\n".encode(),
        "an impossible address": b"GET http://[:x/ HTTP/1.1\r\nHost: [\r\n\r\n",
        "a wrong chunk": f"{POST}Transfer-Encoding: chunked\r\n\r\n{text}\r\n\r\n".encode(),
        "a wrong encoding": f"{POST}Content-Encoding: gzip\r\nContent-Length: 9\r\n\r\n{text}".encode(),
        "half a body": f"{POST}Content-Length: 900\r\n\r\n{text}".encode(),
        "a forged replica": hello(f"A{text}"),
        "a peer of a forged cluster": hello("b", text),
        "a forged refusal": encode_frame(msgspec.msgpack.encode(["refused", text])),
    }


def make_first_messages(text: str) -> dict[str, bytes]:
    """Return a hostile first message containing `text` for each gRPC method."""
    messages = {
        METHOD: make_report(text, "dapr.internal.x.y.workflow", id=text, namespace=text),
        "/callboard.host.v1.Placement/Session": host_pb2.HostMessage(hello=host_pb2.Hello(namespace=text, name=text)),
        "/callboard.host.v1.Placement/Watch": host_pb2.WatchRequest(namespace=text),
        "/callboard.admin.v1.Admin/RemoveHost": admin_pb2.RemoveHostRequest(namespace=text, host=text),
        EXCHANGE: actors_pb2.CallerMessage(namespace=text),
    }
    return {method: message.SerializeToString() for method, message in messages.items()}


@frozen
class AttackTarget:
    """The process of attack_target.py."""

    pid: int
    ports: list[Port]
    directory: Path

    def list_long_timeout_ports(self) -> list[Port]:
        return [port for port in self.ports if not port.has_short_timeouts]

    def log(self) -> str:
        return (self.directory / "log").read_bytes().decode()

    def certificates(self) -> CertificateReloader:
        files = (self.directory / "stranger" / f"{name}.pem" for name in ("ca", "certificate", "key"))
        return CertificateReloader(ClientTlsFiles(*files))

    def dial(self, port: Port) -> Channel | None:
        """Return a channel to `port`, or None if the port does not serve gRPC."""
        kind, _, name = port.name.partition(" ")
        if kind not in {"replica", "host"}:
            return None
        return GrpcTransport().dial(
            f"127.0.0.1:{port.number}",
            message_bytes=1 << 20,
            certificates=self.certificates() if port.tls else None,
            expects=HostIdentity("default", name) if name else ANY_REPLICA,
        )


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AttackTarget]:
    raise_descriptor_limit()
    directory = tmp_path_factory.mktemp("besieged")
    command, pipe = [sys.executable, "-m", "tests.transport.attack_target", str(directory)], subprocess.PIPE
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(command, cwd=REPOSITORY, stdin=pipe, stdout=pipe, stderr=log) as process,
    ):
        assert process.stdout is not None
        ports = process.stdout.readline()
        assert ports, (directory / "log").read_text()
        yield AttackTarget(process.pid, msgspec.json.decode(ports, type=list[Port]), directory)


def connect(port: Port, tls: ssl.SSLContext | None = None, machine: str = "127.0.0.1") -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port.number), DEADLINE_S, source_address=(machine, 0))
    return connection if tls is None else tls.wrap_socket(connection)


def at_most_open(count: int, connections: list[socket.socket]) -> bool:
    """Return whether the server has left at most `count` of the connections open."""
    ends = select.poll()
    for connection in connections:
        ends.register(connection, select.POLLRDHUP)
    return len(connections) - len(ends.poll(0)) <= count


@pytest.mark.slow
def test_attack_tests_cover_every_listening_port(target: AttackTarget) -> None:
    """Every port that a replica or host listens on must be listed in attack_target.py."""
    process, own = Path(f"/proc/{target.pid}"), set()
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            own.add(os.fspath(descriptor.readlink()))
    sockets = [line.split() for table in (process / "net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    listening = {int(each[1][-4:], 16) for each in sockets if each[3] == "0A" and f"socket:[{each[9]}]" in own}
    assert listening == {port.number for port in target.ports}


@pytest.mark.slow
async def test_connection_flood_is_contained(target: AttackTarget) -> None:
    for port in target.list_long_timeout_ports():
        with ExitStack() as stack:
            flood = [stack.enter_context(connect(port, machine="127.0.0.2")) for _ in range(FILES // 2 + 10)]
            await wait_until(partial(at_most_open, FILES // 2, flood), what=f"{port} ends connections")
            if port.tls:
                connect(port, target.certificates().current().client).close()
            for connection in flood:  # the next port needs the files
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_WR)
            await wait_until(partial(at_most_open, 0, flood), what=f"{port} closes connections")
    assert "Too many open files" not in target.log()
    assert "can serve only 37 concurrent clients: raise the open file limit" in target.log()


@pytest.mark.slow
async def test_a_silent_unauthenticated_client_is_disconnected(target: AttackTarget) -> None:
    short_timeout_ports = [port for port in target.ports if port.has_short_timeouts]
    client = target.certificates().current().client
    with ExitStack() as stack:
        connections = []
        for port in short_timeout_ports:
            for tls in {None, client if port.tls else None}:
                for prefix in (b"", b"\x16", PREFACE, f"{POST}Content-Length: 9\r\n\r\n".encode()):
                    with suppress(OSError):  # the server timed out during the handshake
                        connections.append(stack.enter_context(connect(port, tls)))
                        connections[-1].sendall(prefix)
        await wait_until(partial(at_most_open, 0, connections), what="all connections are ended")
    for port in short_timeout_ports:
        if not port.tls and (channel := target.dial(port)) is not None:
            streams = [channel.stream(method) for method in make_first_messages("")]
            async with asyncio.timeout(DEADLINE_S):
                assert Code.OK not in {(await read_status(stream)).code for stream in streams}
            await channel.close()


def send(port: Port, tls: ssl.SSLContext | None, payload: bytes, *, reset: bool) -> None:
    """Send the payload. Then either reset the connection, or half-close it and wait for the server to close."""
    with suppress(OSError), connect(port, tls) as connection:
        connection.sendall(payload)
        if reset:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        else:
            select.select([connection], [], [], 0.002)  # most servers drop a request that arrives with EOF
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1 << 16):
                pass


async def attack(target: AttackTarget, port: Port, *, reset: bool) -> None:
    """Send every malformed payload to a port. On a TLS port, also send each with an unauthorized certificate."""
    client = target.certificates().current().client if port.tls else None
    for text in TEXTS[:1] if reset else TEXTS:
        for payload in make_garbage(text).values():
            for tls in {None, client}:
                send(port, tls, payload, reset=reset)
    for number in range(10):
        send(port, client, hello("b", str(number)), reset=False)
    if (channel := target.dial(port)) is not None:
        for text in TEXTS:
            for method, message in make_first_messages(text).items():
                with suppress(StatusError):
                    await read_status(await open_stream(channel, method, message))
        await channel.close()


@pytest.mark.slow
async def test_garbage_and_resets_leave_few_lines_in_the_log(target: AttackTarget) -> None:
    for port in target.list_long_timeout_ports():
        before, began_s = len(target.log()), time.monotonic()
        await attack(target, port, reset=True)
        lines = target.log()[before:].splitlines()
        assert len(lines) <= 3 * (1 + time.monotonic() - began_s), (port, lines)
        assert not [line for line in lines if "[error" in line]


@pytest.mark.slow
async def test_untrusted_input_is_quoted_in_logs(target: AttackTarget) -> None:
    (target.directory / "verbose").touch()
    for port in target.list_long_timeout_ports():
        await attack(target, port, reset=False)
    (target.directory / "verbose").unlink()
    log = target.log()
    assert MARK in log
    assert "the peer is not a callboard replica" in log
    assert "Traceback" not in log
    assert [line for line in log.split("\n") if not line.isprintable() or MARK in QUOTED.sub("", line)] == []


def encode_call(headers: dict[bytes, bytes]) -> bytes:
    """Encode an HTTP/2 connection with one call that has no message. Unlike a gRPC client, this accepts any bytes."""
    block = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in headers.items())
    return PREFACE + len(block).to_bytes(3) + struct.pack("!BBI", HEADERS, END_STREAM | END_HEADERS, 1) + block


def wait_for_reply(connection: socket.socket) -> None:
    """Read HTTP/2 frames until the server answers or resets a call, or closes the connection."""
    with suppress(ConnectionError), connection.makefile("rb") as frames:
        while (header := frames.read(9)) and header[3] not in {HEADERS, RST_STREAM}:
            frames.read(int.from_bytes(header[:3]))


@pytest.mark.slow
async def test_server_survives_invalid_utf8_in_any_header(target: AttackTarget) -> None:
    """In grpcio 1.85.1 and 1.86.0, one call with such a method name shuts the server down."""
    for port in target.list_long_timeout_ports():
        if (channel := target.dial(port)) is None:
            continue
        headers = {
            b":method": b"POST",
            b":scheme": b"http",
            b":path": (EXCHANGE if port.name.startswith("host") else METHOD).encode(),
            b":authority": b"localhost",
            b"content-type": b"application/grpc",
            b"te": b"trailers",
            b"user-agent": b"test",
            b"custom": b"value",
        }
        for name, value in headers.items():
            for invalid in ({name: value + b"\xff"}, {name + b"\xff": value}):
                with connect(port, target.certificates().current().client if port.tls else None) as connection:
                    connection.sendall(encode_call(headers | invalid))
                    wait_for_reply(connection)
                with pytest.raises(StatusError) as raised:
                    await channel.unary("/unknown.Service/Method", b"", timeout_ms=round(1000 * DEADLINE_S))
                assert raised.value.status.code is Code.UNIMPLEMENTED, (port, invalid)
        await channel.close()
    assert "Traceback" not in target.log()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["evil.example", "localhost", "127.0.0.1:1", socket.gethostname()])
def test_metrics_reject_dns_rebinding(name: str, target: AttackTarget) -> None:
    """A malicious site can point its own name at 127.0.0.1, so the server must check the Host header."""
    for port in target.list_long_timeout_ports():
        if not port.tls and port.name.startswith(("health", "metrics")):
            with connect(port) as connection:
                connection.sendall(f"GET /metrics HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())
                assert connection.recv(12) == (b"HTTP/1.1 403" if name == "evil.example" else b"HTTP/1.1 200"), port
