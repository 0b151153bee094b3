"""Tests that only frames from accepted peers reach Raft."""

from __future__ import annotations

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
from harness.simulation.disk import SimDisk
from tests.support.consensus.conformance import eventually
from tests.support.consensus.peers import Caller, Group, Recorder, framed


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
