"""A group of the embedded engine's peer transports, without Raft."""

from __future__ import annotations

import asyncio
import ssl
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import msgspec
from attrs import define, field

from callboard.consensus.interface import Peer
from callboard.consensus.pysyncobj_engine.codec import BadMessage
from callboard.consensus.pysyncobj_engine.environment import Environment
from callboard.consensus.pysyncobj_engine.identity import Directory
from callboard.consensus.pysyncobj_engine.options import PysyncobjOptions
from callboard.consensus.pysyncobj_engine.transport import RaftLinks
from callboard.transport.tls import CertificateReloader, TlsFiles
from harness.cluster.certificates import CertificateAuthority, Name, replica_identity
from harness.cluster.processes import DEADLINE_S
from harness.simulation.disk import SimDisk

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


def framed(payload: bytes) -> bytes:
    return struct.pack("<II", len(payload), zlib.crc32(payload)) + payload
