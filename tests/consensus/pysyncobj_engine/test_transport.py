"""Tests that only frames from accepted peers reach Raft."""

import asyncio
import ssl
import struct
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from attrs import evolve

from callboard.consensus.interface import EngineStartError, LinkFailure, Peer
from callboard.consensus.pysyncobj_engine import transport
from callboard.consensus.pysyncobj_engine.identity import Directory
from callboard.transport.identity import HostIdentity, OperatorIdentity, ReplicaIdentity
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import Name, replica_identity
from harness.simulation.environment.disk import SimDisk
from tests.support.consensus.conformance import eventually
from tests.support.consensus.peers import Group, RawConnection, Recorder, encode_frame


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


def make_client_context(group: Group, name: Name) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    files = group.files("anyone")
    context.load_verify_locations(files.ca)
    mine = group.files(name)
    context.load_cert_chain(mine.certificate, mine.key)
    return context


async def test_link_reconnects_after_bad_message(plain: Group) -> None:
    a = await plain.start("a")
    b = await plain.start("b")
    await eventually(lambda: (a.events.up, b.events.up) == (["b"], ["a"]), "the link is up on both sides")
    assert b.links.send("a", b"bad")
    await eventually(lambda: a.events.up == ["b", "b"], "the link is up again")
    assert a.events.down == ["b"]


async def test_a_peer_that_skips_the_hello_is_disconnected(plain: Group) -> None:
    a = await plain.start("a")
    payloads = (b"", b"garbage", msgspec.msgpack.encode(["append", 1, 1, 1, 1, 1, []]), b"\x80\x02}q\x00.")
    lengths = [struct.pack("<II", length, 0) for length in (2**31 - 1, 2**31, 2**32 - 1, 16 * 1024 + 1)]
    for raw in (*map(encode_frame, payloads), b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 64, *lengths):
        connection = await plain.call("a")
        connection.writer.write(raw)
        assert await connection.wait_until_closed()
    assert a.events == Recorder()


@pytest.mark.parametrize("frame", [struct.pack("<II", 2**31 - 1, 0), struct.pack("<II", 3, 12345) + b"abc"])
async def test_oversized_or_corrupt_frame_closes_link(plain: Group, frame: bytes) -> None:
    a = await plain.start("a")
    connection = await plain.complete_handshake()
    await eventually(lambda: a.events.up == ["b"], "the hello was accepted")
    connection.writer.write(frame)
    assert await connection.wait_until_closed()
    await eventually(lambda: a.events.down == ["b"], "the link is closed")
    assert a.events.payloads == []


async def test_a_silent_link_is_closed(plain: Group) -> None:
    a = await plain.start("a", lambda options: evolve(options, silence_ms=200))
    connection = await plain.complete_handshake()
    assert await connection.wait_until_closed()
    await eventually(lambda: a.events.down == ["b"], "the link is closed")
    assert "no data received" in a.links.problems["b"].text


async def test_the_callee_reports_its_rejection_reason(plain: Group) -> None:
    await plain.start("a")
    plain.directories["b"] = Directory.open(SimDisk(), "b", ("a", "c"))
    b = await plain.start("b")
    await eventually(lambda: "lost or swapped" in b.links.problems.get("a", LinkFailure()).text, "b knows the reason")
    assert b.events.up == []


async def test_another_program_at_a_peers_address_is_reported(plain: Group) -> None:
    # During a migration to callboard, Dapr's placement service may still listen on a peer's address.

    def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"\x00\x89\xa4\x41 is no frame")
        writer.write_eof()
        plain.connections.append(RawConnection(reader, writer))

    other = await asyncio.start_server(reply, "127.0.0.1", 0)
    peers = (Peer("a", "127.0.0.1", other.sockets[0].getsockname()[1]), Peer("c", "127.0.0.1", 1))
    b = await plain.start("b", lambda options: evolve(options, peers=peers, reconnect_ms=60_000))
    await eventually(
        lambda: "not a callboard replica" in b.links.problems.get("a", LinkFailure()).text, "b knows the reason"
    )
    other.close()


async def test_a_new_link_of_a_peer_replaces_the_old(plain: Group) -> None:
    a = await plain.start("a")
    connections = [await plain.complete_handshake() for _ in range(2)]
    await eventually(lambda: a.events.up == ["b", "b"], "both links are accepted")
    assert a.events.down == ["b"]
    assert await connections[0].wait_until_closed()


# With TLS.


@pytest.mark.parametrize("wrong", ["a", "b"], ids=["callee", "caller"])
@pytest.mark.parametrize("identity", [ReplicaIdentity(frozenset("c")), HostIdentity("n", "b"), OperatorIdentity("a")])
async def test_certificate_with_wrong_identity_is_rejected(secure: Group, wrong: str, identity: Any) -> None:
    tls = CertificateReloader(secure.files(*identity.names))
    for name in ("a", "b"):
        await secure.start(name, lambda options: evolve(options, tls=tls) if options.replica_id == wrong else options)
    b = secure.peers["b"]
    await eventually(lambda: bool(b.links.problems.get("a") or b.events.up), "the first attempt is over")
    assert secure.peers["a"].events.up == b.events.up == []


@pytest.mark.slow
async def test_only_valid_renewed_certificates_are_used(secure: Group, caplog: pytest.LogCaptureFixture) -> None:
    files = secure.files(replica_identity("c"))
    a = await secure.start("a", lambda options: evolve(options, tls=CertificateReloader(files), silence_ms=2000))
    await secure.start("b", lambda options: evolve(options, silence_ms=2000))
    await eventually(
        lambda: "identifies replica c" in secure.peers["b"].links.problems.get("a", LinkFailure()).text,
        "b rejects a's certificate",
    )
    secure.ca.write(files.ca.parent, replica_identity("a"))
    await eventually(lambda: a.events.up == ["b"], "the renewed certificate is accepted")
    files.certificate.write_bytes(secure.ca.issue(replica_identity("a"))[0])  # without its key
    await eventually(lambda: "cannot use the renewed TLS files" in caplog.text, "the invalid files are logged")
    connection = await secure.send_hello(make_client_context(secure, replica_identity("b")))
    assert await connection.read_frame(), "the previous certificate is no longer in use"


# Start-up.


async def test_a_port_in_use_is_reported(plain: Group) -> None:
    a = await plain.start("a")
    with pytest.raises(EngineStartError, match=f"links between replicas: cannot listen on 127.0.0.1:{a.links.port}"):
        await plain.start("b", lambda options: evolve(options, listen_port=a.links.port))


@pytest.mark.parametrize("host", ["0.0.0.0", "192.0.2.1", "::", "replica.example"])
async def test_plaintext_beyond_loopback_requires_opt_in(plain: Group, host: str) -> None:
    with pytest.raises(EngineStartError, match="without TLS"):
        await plain.start("a", lambda options: evolve(options, listen_host=host))
    options = evolve(plain.options("a"), peers=(Peer("b", host, 1),))
    with pytest.raises(EngineStartError, match="without TLS"):
        transport.reject_open_plaintext(options)
    transport.reject_open_plaintext(evolve(options, allow_plaintext=True))


@pytest.mark.parametrize("plaintext", ["a", "b"], ids=["accepts", "dials"])
async def test_plaintext_replica_logs_that_its_peer_requires_tls(
    secure: Group, plaintext: str, caplog: pytest.LogCaptureFixture
) -> None:
    for name in "ab":
        secure.tls = name != plaintext
        await secure.start(name)
    await eventually(lambda: "requires TLS, which this replica lacks" in caplog.text, "the replica names TLS")
