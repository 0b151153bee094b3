"""Tests that only frames from accepted peers reach Raft."""

from __future__ import annotations

import asyncio
import ssl
import struct
import zlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from attrs import define, evolve, field

from callboard.consensus.interface import EngineStartError, LinkFailure, Peer
from callboard.consensus.pysyncobj_engine import transport
from callboard.consensus.pysyncobj_engine.codec import BadMessage
from callboard.consensus.pysyncobj_engine.environment import Environment
from callboard.consensus.pysyncobj_engine.identity import Directory
from callboard.consensus.pysyncobj_engine.options import PysyncobjOptions
from callboard.consensus.pysyncobj_engine.transport import RaftLinks
from callboard.transport.identity import HostIdentity, OperatorIdentity, ReplicaIdentity
from callboard.transport.tls import CertificateReloader, TlsFiles
from harness.cluster.certificates import CertificateAuthority, Name, replica_identity
from harness.cluster.processes import DEADLINE_S
from harness.simulation.disk import SimDisk
from tests.support.consensus.conformance import eventually

IDS = ("a", "b", "c")


@define
class Recorder:
    """Records what the links hand over, in the place of Raft."""

    up: list[str] = field(factory=list)
    down: list[str] = field(factory=list)
    payloads: list[tuple[str, bytes]] = field(factory=list)

    def on_link_up(self, peer_id: str) -> None:
        self.up.append(peer_id)

    def on_link_down(self, peer_id: str) -> None:
        self.down.append(peer_id)

    def on_message(self, peer_id: str, payload: bytes) -> None:
        if payload == b"bad":
            raise BadMessage("on purpose")
        self.payloads.append((peer_id, payload))


@define
class Side:
    """One replica without a core."""

    links: RaftLinks
    events: Recorder
    directory: Directory


class Group:
    """A formed group of directories, and links that tests start."""

    def __init__(self, tmp_path: Path, *, tls: bool) -> None:
        self.tls = tls
        self.tmp_path = tmp_path
        self.ca = CertificateAuthority()
        self.directories = {
            replica: Directory.open(SimDisk(), replica, tuple(other for other in IDS if other != replica))
            for replica in IDS
        }
        for one in IDS:
            for other in IDS:
                if one != other:
                    self.directories[one].register_peer(self.directories[other].build_hello())
        self.sides: dict[str, Side] = {}
        self.callers: list[Caller] = []

    def files(self, *names: Name, ca: CertificateAuthority | None = None) -> TlsFiles:
        directory = self.tmp_path / f"certificates-{len(list(self.tmp_path.iterdir()))}"
        return (ca or self.ca).write(directory, *names)

    def options(self, replica: str) -> PysyncobjOptions:
        ports = {other: side.links.port for other, side in self.sides.items()}
        return PysyncobjOptions(
            data_dir=self.tmp_path,
            replica_id=replica,
            peers=tuple(Peer(other, "127.0.0.1", ports.get(other, 1)) for other in IDS if other != replica),
            tls=CertificateReloader(self.files(replica_identity(replica))) if self.tls else None,
            reconnect_ms=20,
            silence_ms=60_000,
            handshake_ms=60_000,
        )

    async def start(
        self, replica: str, change: Callable[[PysyncobjOptions], PysyncobjOptions] = lambda options: options
    ) -> Side:
        events = Recorder()
        links = RaftLinks(change(self.options(replica)), self.directories[replica], events, Environment())
        await links.start()
        side = Side(links, events, self.directories[replica])
        self.sides[replica] = side
        return side

    async def call(self, replica: str, context: ssl.SSLContext | None = None) -> Caller:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.sides[replica].links.port, ssl=context)
        caller = Caller(reader, writer)
        self.callers.append(caller)
        return caller

    async def greet(self, context: ssl.SSLContext | None = None, **changes: str) -> Caller:
        """Call replica a with the hello of replica b, but for changes."""
        caller = await self.call("a", context)
        caller.send(msgspec.msgpack.encode(msgspec.structs.replace(self.directories["b"].build_hello(), **changes)))
        return caller

    async def accepted(self) -> Caller:
        """Call replica a as replica b does."""
        caller = await self.greet()
        await caller.frame()
        return caller

    async def close(self) -> None:
        for caller in self.callers:
            caller.writer.transport.abort()
        for side in self.sides.values():
            await side.links.close()


@define
class Caller:
    """A raw connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, payload: bytes) -> None:
        self.writer.write(framed(payload))

    async def frame(self) -> bytes:
        length, _ = struct.unpack("<II", await self.reader.readexactly(8))
        return await self.reader.readexactly(length)

    async def is_cut_off(self) -> bool:
        """Read to the end; only an end comes."""
        async with asyncio.timeout(DEADLINE_S):
            try:
                while await self.reader.read(1000):
                    pass
            except OSError:
                pass
        self.writer.transport.abort()
        return True


@pytest.fixture
async def plain(tmp_path: Path) -> AsyncIterator[Group]:
    group = Group(tmp_path, tls=False)
    yield group
    await group.close()


@pytest.fixture
async def secure(tmp_path: Path) -> AsyncIterator[Group]:
    group = Group(tmp_path, tls=True)
    yield group
    await group.close()


def client_context(group: Group, name: Name) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    files = group.files("anyone")
    context.load_verify_locations(files.ca)
    mine = group.files(name)
    context.load_cert_chain(mine.certificate, mine.key)
    return context


async def test_a_bad_message_closes_the_link_and_the_dialler_returns(plain: Group) -> None:
    a = await plain.start("a")
    b = await plain.start("b")
    await eventually(lambda: (a.events.up, b.events.up) == (["b"], ["a"]), "the link is up on both sides")
    assert b.links.send("a", b"bad")
    await eventually(lambda: a.events.up == ["b", "b"], "it is up again")
    assert a.events.down == ["b"]


def framed(payload: bytes) -> bytes:
    return struct.pack("<II", len(payload), zlib.crc32(payload)) + payload


async def test_a_peer_that_skips_the_hello_is_disconnected(plain: Group) -> None:
    a = await plain.start("a")
    payloads = (b"", b"garbage", msgspec.msgpack.encode(["append", 1, 1, 1, 1, 1, []]), b"\x80\x02}q\x00.")
    lengths = [struct.pack("<II", length, 0) for length in (2**31 - 1, 2**31, 2**32 - 1, 16 * 1024 + 1)]
    for raw in (*map(framed, payloads), b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 64, *lengths):
        caller = await plain.call("a")
        caller.writer.write(raw)
        assert await caller.is_cut_off()
    assert a.events == Recorder()


@pytest.mark.parametrize("frame", [struct.pack("<II", 2**31 - 1, 0), struct.pack("<II", 3, 12345) + b"abc"])
async def test_a_giant_or_damaged_frame_after_the_hello_is_cut_off(plain: Group, frame: bytes) -> None:
    a = await plain.start("a")
    caller = await plain.accepted()
    await eventually(lambda: a.events.up == ["b"], "the hello was accepted")
    caller.writer.write(frame)
    assert await caller.is_cut_off()
    await eventually(lambda: a.events.down == ["b"], "the link is gone")
    assert a.events.payloads == []


async def test_a_silent_link_is_closed(plain: Group) -> None:
    a = await plain.start("a", lambda options: evolve(options, silence_ms=200))
    caller = await plain.accepted()
    assert await caller.is_cut_off()
    await eventually(lambda: a.events.down == ["b"], "the link is gone")
    assert "no data received" in a.links.problems["b"].text


async def test_the_callee_reports_its_rejection_reason(plain: Group) -> None:
    await plain.start("a")
    plain.directories["b"] = Directory.open(SimDisk(), "b", ("a", "c"))
    b = await plain.start("b")
    await eventually(lambda: "lost or swapped" in b.links.problems.get("a", LinkFailure()).text, "b knows the reason")
    assert b.events.up == []


async def test_another_program_at_a_peers_address_is_reported(plain: Group) -> None:
    """Dapr's placement service is there while callboard takes its place."""

    def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\x00\x89\xa4\x41 is no frame")
        writer.write_eof()
        plain.callers.append(Caller(reader, writer))

    other = await asyncio.start_server(reply, "127.0.0.1", 0)
    peers = (Peer("a", "127.0.0.1", other.sockets[0].getsockname()[1]), Peer("c", "127.0.0.1", 1))
    b = await plain.start("b", lambda options: evolve(options, peers=peers, reconnect_ms=60_000))
    await eventually(
        lambda: "not a callboard replica" in b.links.problems.get("a", LinkFailure()).text, "b knows the reason"
    )
    other.close()


async def test_a_new_link_of_a_peer_replaces_the_old(plain: Group) -> None:
    a = await plain.start("a")
    callers = [await plain.accepted() for _ in range(2)]
    await eventually(lambda: a.events.up == ["b", "b"], "both were accepted")
    assert a.events.down == ["b"]
    assert await callers[0].is_cut_off()


# With TLS.


@pytest.mark.parametrize("wrong", ["a", "b"], ids=["callee", "caller"])
@pytest.mark.parametrize("identity", [ReplicaIdentity(frozenset("c")), HostIdentity("n", "b"), OperatorIdentity("a")])
async def test_each_side_rejects_a_certificate_with_the_wrong_identity(
    secure: Group, wrong: str, identity: Any
) -> None:
    tls = CertificateReloader(secure.files(*identity.names))
    for name in ("a", "b"):
        await secure.start(name, lambda options: evolve(options, tls=tls) if options.replica_id == wrong else options)
    b = secure.sides["b"]
    await eventually(lambda: bool(b.links.problems.get("a") or b.events.up), "the first attempt is over")
    assert secure.sides["a"].events.up == b.events.up == []


async def test_renewed_certificates_are_used_and_broken_ones_are_not(
    secure: Group, caplog: pytest.LogCaptureFixture
) -> None:
    files = secure.files(replica_identity("c"))
    a = await secure.start("a", lambda options: evolve(options, tls=CertificateReloader(files), silence_ms=2000))
    await secure.start("b", lambda options: evolve(options, silence_ms=2000))
    await eventually(
        lambda: "identifies replica c" in secure.sides["b"].links.problems.get("a", LinkFailure()).text, "b refuses"
    )
    secure.ca.write(files.ca.parent, replica_identity("a"))
    await eventually(lambda: a.events.up == ["b"], "the renewed certificate is accepted")
    files.certificate.write_bytes(secure.ca.issue(replica_identity("a"))[0])  # without its key
    await eventually(lambda: "cannot use the renewed TLS files" in caplog.text, "it is reported")
    caller = await secure.greet(client_context(secure, replica_identity("b")))
    assert await caller.frame(), "the certificate from before is still in force"


# Start-up.


async def test_a_port_in_use_is_reported(plain: Group) -> None:
    a = await plain.start("a")
    with pytest.raises(EngineStartError, match=f"links between replicas: cannot listen on 127.0.0.1:{a.links.port}"):
        await plain.start("b", lambda options: evolve(options, listen_port=a.links.port))


@pytest.mark.parametrize("host", ["0.0.0.0", "192.0.2.1", "::", "replica.example"])
async def test_plain_text_beyond_loopback_must_be_allowed(plain: Group, host: str) -> None:
    with pytest.raises(EngineStartError, match="without TLS"):
        await plain.start("a", lambda options: evolve(options, listen_host=host))
    options = evolve(plain.options("a"), peers=(Peer("b", host, 1),))
    with pytest.raises(EngineStartError, match="without TLS"):
        transport.reject_open_plaintext(options)
    transport.reject_open_plaintext(evolve(options, allow_plaintext=True))
