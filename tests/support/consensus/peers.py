"""A group of the embedded engine's peer transports, without Raft."""

import asyncio
import ssl
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec
from attrs import define, field

from callboard.consensus import interface
from callboard.consensus.pysyncobj_engine.codec import BadMessage
from callboard.consensus.pysyncobj_engine.environment import Environment
from callboard.consensus.pysyncobj_engine.identity import Directory
from callboard.consensus.pysyncobj_engine.options import PysyncobjOptions
from callboard.consensus.pysyncobj_engine.transport import RaftLinks
from callboard.transport.tls import CertificateReloader, TlsFiles
from harness.cluster.certificates import CertificateAuthority, Name, replica_identity
from harness.cluster.processes import DEADLINE_S
from harness.simulation.environment.disk import SimDisk

IDS = ("a", "b", "c")


@define
class Recorder:
    """Stands in for Raft and records the events of the links."""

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
class Peer:
    """One replica's links and directory, without a Raft core."""

    links: RaftLinks
    events: Recorder
    directory: Directory


class Group:
    """Three replicas whose data directories already form a group. Tests start their links."""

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
        self.peers: dict[str, Peer] = {}
        self.connections: list[RawConnection] = []

    def files(self, *names: Name, ca: CertificateAuthority | None = None) -> TlsFiles:
        directory = self.tmp_path / f"certificates-{len(list(self.tmp_path.iterdir()))}"
        return (ca or self.ca).write(directory, *names)

    def options(self, replica: str) -> PysyncobjOptions:
        ports = {other: peer.links.port for other, peer in self.peers.items()}
        return PysyncobjOptions(
            data_dir=self.tmp_path,
            replica_id=replica,
            peers=tuple(interface.Peer(other, "127.0.0.1", ports.get(other, 1)) for other in IDS if other != replica),
            tls=CertificateReloader(self.files(replica_identity(replica))) if self.tls else None,
            reconnect_ms=20,
            silence_ms=60_000,
            handshake_ms=60_000,
        )

    async def start(
        self, replica: str, change: Callable[[PysyncobjOptions], PysyncobjOptions] = lambda options: options
    ) -> Peer:
        events = Recorder()
        links = RaftLinks(change(self.options(replica)), self.directories[replica], events, Environment())
        await links.start()
        peer = Peer(links, events, self.directories[replica])
        self.peers[replica] = peer
        return peer

    async def call(self, replica: str, context: ssl.SSLContext | None = None) -> RawConnection:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.peers[replica].links.port, ssl=context)
        connection = RawConnection(reader, writer)
        self.connections.append(connection)
        return connection

    async def send_hello(self, context: ssl.SSLContext | None = None, **changes: str) -> RawConnection:
        """Connect to replica a and send replica b's hello, with `changes` applied."""
        connection = await self.call("a", context)
        connection.send(msgspec.msgpack.encode(msgspec.structs.replace(self.directories["b"].build_hello(), **changes)))
        return connection

    async def complete_handshake(self) -> RawConnection:
        """Complete a handshake with replica a, posing as replica b."""
        connection = await self.send_hello()
        await connection.read_frame()
        return connection

    async def close(self) -> None:
        for connection in self.connections:
            connection.writer.transport.abort()
        for peer in self.peers.values():
            await peer.links.close()


@define
class RawConnection:
    """A connection to a replica's Raft port on which the test sends and reads frames itself."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, payload: bytes) -> None:
        self.writer.write(encode_frame(payload))

    async def read_frame(self) -> bytes:
        length, _ = struct.unpack("<II", await self.reader.readexactly(8))
        return await self.reader.readexactly(length)

    async def wait_until_closed(self) -> bool:
        """Return True once the peer has closed the connection. Raises TimeoutError if it stays open."""
        async with asyncio.timeout(DEADLINE_S):
            try:
                while await self.reader.read(1000):
                    pass
            except OSError:
                pass
        self.writer.transport.abort()
        return True


def encode_frame(payload: bytes) -> bytes:
    return struct.pack("<II", len(payload), zlib.crc32(payload)) + payload
