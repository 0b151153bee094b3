"""Tests every kind of certificate against every replica and host port, and against their clients.

The table in spec/guide/threats.md says what this test finds.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from functools import cache, cached_property
from pathlib import Path
from unittest.mock import patch

import grpc.aio
import pytest
from aiohttp import ClientError, ClientSession, TCPConnector
from attrs import define, evolve, field, frozen
from google.protobuf.message import Message

from callboard.consensus.interface import LinkFailure
from callboard.core.hosts.messages import Hello
from callboard.core.state.slot_records import HostRecord
from callboard.core.state.versions import Policy
from callboard.host import CallError, CallSettings, Host, HostSettings, HostTls, MemoryStore, Router
from callboard.host.driver import deregister
from callboard.protos import convert
from callboard.protos.generated import actors_pb2, admin_pb2, console_pb2, host_pb2, relays_pb2
from callboard.server.replica import Replica
from callboard.transport import Code, ServerCall, ServerLimits, Service, Status, StatusError
from callboard.transport.grpc_transport import GrpcChannel, GrpcTransport
from callboard.transport.identity import (
    ANY_REPLICA,
    ClientIdentity,
    HostIdentity,
    Identity,
    OperatorIdentity,
    ReplicaIdentity,
    ServingIdentity,
    SidecarIdentity,
)
from callboard.transport.tls import CertificateReloader, Certificates, ClientTlsFiles
from harness.cluster.certificates import CertificateAuthority, Name, replica_identity
from harness.cluster.processes import REPOSITORY, open_channel
from harness.seeded_bugs import BUGS, inject_bug
from harness.tools.documents import format_markdown_table
from tests.support.cart import Cart
from tests.support.consensus.peers import Group
from tests.support.replicas import group, host_of, memory_settings, report_of, serving, until

PAGE = REPOSITORY / "spec" / "guide" / "threats.md"
BEGIN, END = "<!-- certificates: begin -->", "<!-- certificates: end -->"
SHOP, HERE = "shop", "127.0.0.1"
A, WEB = HostIdentity(SHOP, "a"), ClientIdentity(SHOP, "web")
KINDS: dict[str, Identity] = {
    "that replica": replica_identity("r1"),
    "another replica": replica_identity("r9"),
    "that host": A,
    "another host of the namespace": HostIdentity(SHOP, "b"),
    "a host of another namespace": HostIdentity("other", "a"),
    "a client of the namespace": WEB,
    "a client of another namespace": ClientIdentity("other", "web"),
    "an operator": OperatorIdentity("ada"),
    "that sidecar": SidecarIdentity("public", "default", "shop"),
    "another sidecar": SidecarIdentity("public", "default", "till"),
}
SUMMARIES = {
    "a replica": {"that replica", "another replica"},
    "a host": {"that host", "another host of the namespace", "a host of another namespace"},
    "a client": {"a client of the namespace", "a client of another namespace"},
    "a host of the namespace": {"that host", "another host of the namespace"},
}
NOBODY = "no certificate"


@frozen
class Intruder:
    """Somebody with a certificate. `files`: of a client; `certificate`: None for somebody without."""

    kind: str
    files: ClientTlsFiles

    @cached_property
    def certificates(self) -> CertificateReloader:
        return CertificateReloader(self.files)


@define
class Certifier:
    """Makes the certificates of intruders."""

    directory: Path
    ca: CertificateAuthority = field(factory=CertificateAuthority)
    host: Host | None = None
    """The host a, once it runs."""
    numbers: Iterator[int] = field(factory=itertools.count)

    def write(self, *names: Name, ca: CertificateAuthority | None = None) -> HostTls:
        """Files of a new certificate, and the authority that everybody trusts. All have the address of one machine."""
        files = (ca or self.ca).write(self.directory / f"tls-{next(self.numbers)}", *names, HERE)
        files.ca.write_bytes(self.ca.certificate_pem)
        return files

    def issuing(self, valid: Identity) -> HostTls:
        """A certificate that says CA:TRUE."""
        files, issuing = self.write(valid), CertificateAuthority(valid, HERE, issuer=self.ca)
        files.certificate.write_bytes(issuing.own_pem)
        files.key.write_bytes(issuing.key_pem)
        return files

    def intruders(self, valid: Identity) -> Iterator[Intruder]:
        """One of each kind. `valid`: whose place they want to take; some have a certificate for that, but a bad one."""
        own = next(kind for kind, each in KINDS.items() if type(each) is type(valid))
        certificates = {kind: self.write(valid if kind == own else each) for kind, each in KINDS.items()}
        other = OperatorIdentity("eve") if isinstance(valid, HostIdentity) else HostIdentity(SHOP, "b")
        certificates["somebody with a second identity"] = self.write(valid, other)
        host = CertificateAuthority(HostIdentity(SHOP, "b"), issuer=self.ca, signs=False)
        certificates["somebody whom a host has certified"] = self.write(valid, ca=host)
        certificates["somebody who may certify others"] = self.issuing(valid)
        certificates["somebody of another authority"] = self.write(valid, ca=CertificateAuthority())
        for name, files in certificates.items():
            yield Intruder(name, ClientTlsFiles(files.ca, files.certificate, files.key))
        yield Intruder(NOBODY, ClientTlsFiles(files.ca))


READ = "Read status, members, tables and metrics"
CHANGE = "Change, back up or restore the cluster"
AS_REPLICA = "Relay requests to the leader"
CONSENSUS = "Take part in consensus as a replica"
CALL = "Call a namespace's actors"
LEAD = "Serve followers as the leading replica"
BE_REPLICA = "Serve hosts and routers"
BE_HOST = "Serve calls as a host"
Visit = Callable[[Replica], Awaitable[object]]
SIDECARS = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
Door = Callable[[Intruder], Awaitable[bool]]
"""Lets an intruder in, or not."""
Wish = tuple[str, Identity, Door]
"""What strangers may want, whose place they have to take for that, and a way to try it."""


def summary(admitted: set[str]) -> str:
    """The kinds in a cell of the table."""
    if NOBODY in admitted:
        return "none"
    found = []
    for text, kinds in SUMMARIES.items():
        if kinds <= admitted:
            found.append(text)
            admitted = admitted - kinds
    return ", ".join([*found, *sorted(admitted)])


# -- intruders as clients ----------------------------------------------------------------------------------------------


def calling(address: str, method: str, message: Message, expects: ServingIdentity = ANY_REPLICA) -> Door:
    """A call of a gRPC service."""

    async def enter(intruder: Intruder) -> bool:
        channel = GrpcTransport().dial(
            address, message_bytes=1 << 20, certificates=intruder.certificates, expects=expects
        )
        call = channel.stream(method)
        try:
            await call.write(message.SerializeToString())
            await call.end_writing()
            await call.read()
        except StatusError as error:
            return error.sent and error.code is not Code.PERMISSION_DENIED
        finally:
            call.close()
            await channel.close()
        return True

    return enter


def asking(port: int, path: str, *, change: bool = False) -> Door:
    """A request of HTTP."""

    async def enter(intruder: Intruder) -> bool:
        url = f"https://127.0.0.1:{port}"
        context = intruder.certificates.current().client
        async with ClientSession(connector=TCPConnector(ssl=context)) as http:
            try:
                if change:
                    fields = {"namespace": SHOP, "host": "nobody"}
                    reply = await http.post(url + path, json=fields, headers={"Origin": url})
                else:
                    reply = await http.get(url + path)
            except ClientError:
                return False
            return reply.status != 403

    return enter


def linking(links: Group) -> Door:
    """Takes part in consensus as replica b."""

    async def enter(intruder: Intruder) -> bool:
        try:
            caller = await links.greet(intruder.certificates.current().client)
            return b"the certificate" not in await caller.frame()
        except (OSError, asyncio.IncompleteReadError):
            return False

    return enter


# -- intruders as servers ----------------------------------------------------------------------------------------------


@define
class Impostors:
    """Servers with the certificates of intruders, and what clients say of them."""

    rejections: list[str] = field(factory=list)
    """Addresses at which clients of this process found somebody else."""

    def door(self, visit: Callable[[str], Awaitable[object]]) -> Door:
        """Somebody dials the intruder, and says something, or refuses to. `visit` makes them dial an address."""

        async def enter(intruder: Intruder) -> bool:
            if intruder.kind == NOBODY:
                return False  # nobody can serve with TLS and without a certificate
            heard = asyncio.Event()

            async def listen(_call: ServerCall) -> Status:
                heard.set()
                return Status(Code.UNAVAILABLE, "heard")

            async def hear(_message: bytes, _call: ServerCall) -> bytes:
                heard.set()
                return b""

            services = [
                Service("callboard.host.v1.Placement", streams={"Session": listen, "Watch": listen}, callers=EVERYBODY),
                Service("callboard.relays.v1.Relays", streams={"Relay": listen}, callers=EVERYBODY),
                Service("callboard.console.v1.Console", {"Ask": hear}, callers=EVERYBODY),
                Service("callboard.admin.v1.Admin", {"Status": hear}, callers=EVERYBODY),
                Service("callboard.actors.v1.Actors", streams={"Exchange": listen}, callers=EVERYBODY),
            ]
            limits = ServerLimits(message_bytes=1 << 20)
            server = GrpcTransport().bind(
                "127.0.0.1", 0, services, limits, flag="port", certificates=intruder.certificates
            )
            await server.start()
            visiting = asyncio.ensure_future(visit(f"127.0.0.1:{server.port}"))
            try:
                address = f":{server.port}"
                await until(lambda: heard.is_set() or any(address in each for each in self.rejections), intruder.kind)
            finally:
                visiting.cancel()
                await asyncio.gather(visiting, return_exceptions=True)
                await server.stop(0)
            return heard.is_set()

        return enter


EVERYBODY = (ReplicaIdentity, HostIdentity, ClientIdentity, OperatorIdentity, SidecarIdentity)


@pytest.fixture
def impostors(monkeypatch: pytest.MonkeyPatch) -> Impostors:
    found, dial = Impostors(), GrpcChannel._connect

    async def noted(channel: GrpcChannel, certificates: Certificates, ended: asyncio.Event) -> grpc.aio.Channel:
        try:
            return await dial(channel, certificates, ended)
        except StatusError as error:
            if "its certificate" in error.status.text:  # a busy machine may let a connection run out of time
                found.rejections.append(channel._address)
            raise

    monkeypatch.setattr(GrpcChannel, "_connect", noted)
    return found


def dialled_by_replicas(certifier: Certifier) -> Door:
    """The replica b dials the intruder for consensus, as replica a."""

    async def enter(intruder: Intruder) -> bool:
        if intruder.kind == NOBODY:
            return False
        links = links_of(certifier)
        try:
            await links.start("a", lambda options: evolve(options, tls=intruder.certificates))
            b = await links.start("b")
            await until(
                lambda: bool(b.events.up) or "certificate" in b.links.problems.get("a", LinkFailure()).text,
                "b has dialled",
            )
            return bool(b.events.up)
        finally:
            await links.close()

    return enter


def links_of(certifier: Certifier) -> Group:
    directory = certifier.directory / f"links-{next(certifier.numbers)}"
    directory.mkdir()
    links = Group(directory, tls=True)
    links.ca = certifier.ca
    return links


def relaying(host: HostTls) -> Visit:
    """Makes a replica relay a host to the leader."""

    async def visit(follower: Replica) -> None:
        async with open_channel(f"127.0.0.1:{follower.grpc_port}", CertificateReloader(host)) as channel:
            call = channel.stream("/callboard.host.v1.Placement/Session")
            await call.write(hello().SerializeToString())
            await call.read()

    return visit


def asking_the_leader(operator: HostTls) -> Visit:
    """Makes a replica ask the leader for a browser."""

    async def visit(follower: Replica) -> None:
        url, tls = f"https://127.0.0.1:{follower.healthz_port}", CertificateReloader(operator).current().client
        async with ClientSession(connector=TCPConnector(ssl=tls)) as http:
            await http.post(f"{url}/console/state", json={}, headers={"Origin": url})

    return visit


def visiting_the_leader(replicas: list[Replica], visit: Visit) -> Callable[[str], Awaitable[object]]:
    """Lets replicas that do not lead take the leader to be at an address. Another may lead at any time."""
    turn = asyncio.Lock()

    async def dial(address: str) -> None:
        async with turn:
            while True:
                follower = next(each for each in replicas if not each.leads())
                with (
                    suppress(StatusError, TimeoutError),
                    patch.object(follower.group, "leader_address", return_value=address),
                ):
                    async with asyncio.timeout(5):
                        await visit(follower)
                await asyncio.sleep(0.05)

    return dial


async def at_ports(stack: AsyncExitStack, certifier: Certifier) -> AsyncIterator[Wish]:
    """What strangers may want of a replica that leads, and of a host."""
    settings = evolve(
        memory_settings(), tls=certifier.write(replica_identity("r1")), metrics_enabled=True, metrics_port=0
    )
    leader = await stack.enter_async_context(serving(settings))
    address, ada = f"127.0.0.1:{leader.grpc_port}", OperatorIdentity("ada")
    yield "Check a replica's readiness", ada, asking(leader.healthz_port, "/readyz")
    yield READ, ada, calling(address, "/callboard.admin.v1.Admin/Status", admin_pb2.StatusRequest())
    yield READ, ada, calling(address, "/callboard.host.v1.Placement/Watch", host_pb2.WatchRequest(namespace="none"))
    for port, path in ((leader.healthz_port, "/"), (leader.healthz_port, "/metrics"), (leader.metrics_port, "/")):
        yield READ, ada, asking(port, path)
    for method, request in (
        ("MarkHost", admin_pb2.MarkHostRequest(namespace="none", host="none")),
        ("Backup", admin_pb2.BackupRequest()),
        ("Restore", admin_pb2.RestoreChunk()),
    ):
        yield CHANGE, ada, calling(address, f"/callboard.admin.v1.Admin/{method}", request)
    yield CHANGE, ada, asking(leader.healthz_port, "/console/RemoveHost", change=True)
    sidecar = SidecarIdentity("public", "default", "shop")
    yield "Join as a Dapr sidecar", sidecar, calling(address, SIDECARS, report_of("10.0.0.1:50002", "Cart"))
    yield AS_REPLICA, replica_identity("r2"), calling(address, "/callboard.relays.v1.Relays/Relay", relays_pb2.Parts())
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        calling(address, "/callboard.relays.v1.Upgrade/Report", relays_pb2.KnownLevel()),
    )
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        calling(address, "/callboard.relays.v1.Probes/Probe", relays_pb2.ProbeRequest()),
    )
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        calling(address, "/callboard.console.v1.Console/Ask", console_pb2.Question()),
    )
    usual = HostSettings(metrics="127.0.0.1:0", stop_grace_ms=0, linger_ms=0)
    tls = certifier.write(A)
    host = host_of(leader, "a", Cart, store=MemoryStore(), namespace=SHOP, tls=tls, settings=usual)
    await stack.enter_async_context(host)
    assert host._metrics_port is not None
    yield READ, ada, asking(host._metrics_port.port, "/")
    yield READ, ada, calling(host.address, "/callboard.actors.v1.Actors/Health", actors_pb2.HealthRequest(), A)
    opening = actors_pb2.CallerMessage(
        cluster_id=leader.state.cluster_id, namespace=SHOP, host="a", payload_bytes_max=1000
    )
    yield CALL, WEB, calling(host.address, "/callboard.actors.v1.Actors/Exchange", opening, A)
    certifier.host = host
    yield (
        "Join as a host",
        HostIdentity("vault", "a"),
        calling(address, "/callboard.host.v1.Placement/Session", hello("vault")),
    )


async def at_clients(stack: AsyncExitStack, certifier: Certifier, impostors: Impostors) -> AsyncIterator[Wish]:
    """What strangers may want of those who dial replicas and hosts."""
    host, client = certifier.write(A), certifier.write(WEB)
    there = certifier.host

    async def call(address: str) -> None:
        assert there is not None
        calls = CallSettings(dial={there.address: address})
        async with Router(cluster=",".join(there._cluster), namespace=SHOP, tls=client, calls=calls) as router:
            while True:  # a call may end before the router has a table
                with suppress(CallError):
                    await router.client.actor(Cart, "x").add()

    async def watch(address: str) -> None:
        async with Router(cluster=address, namespace=SHOP, tls=client) as router:
            await router.ready(timeout_ms=600_000)

    async def join(address: str) -> None:
        record = convert.decode_hello(hello().hello)
        await deregister(record, cluster=(address,), certificates=CertificateReloader(host), timeout_ms=600_000)

    yield BE_HOST, A, impostors.door(call)
    yield BE_REPLICA, replica_identity("r1"), impostors.door(watch)
    yield BE_REPLICA, replica_identity("r1"), impostors.door(join)
    replicas = await stack.enter_async_context(group(certifier.directory / "replicas", certifier.ca))
    every = replica_identity(*(each.settings.replica_id for each in replicas))
    for visit in (relaying(host), asking_the_leader(certifier.write(OperatorIdentity("ada")))):
        yield LEAD, every, impostors.door(visiting_the_leader(replicas, visit))


async def at_links(stack: AsyncExitStack, certifier: Certifier) -> AsyncIterator[Wish]:
    """Consensus: who may dial, and who may be dialled."""
    links = links_of(certifier)
    stack.push_async_callback(links.close)
    await links.start("a")
    yield CONSENSUS, replica_identity("b"), linking(links)
    yield CONSENSUS, replica_identity("a"), dialled_by_replicas(certifier)


def hello(namespace: str = SHOP) -> host_pb2.HostMessage:
    """The first message of the host a."""
    record = HostRecord("a", "127.0.0.1:1", ("Cart",), process="p", store_id="s")
    return host_pb2.HostMessage(hello=convert.encode_hello(Hello(namespace, Policy.EXCLUSIVE, record)))


@pytest.mark.slow
async def test_the_threat_model_matches_actual_access(tmp_path: Path, impostors: Impostors) -> None:
    """Each port of one kind admits the same."""
    certifier, found, page = Certifier(tmp_path), dict[str, str](), PAGE.read_text(encoding="utf-8")
    intruders_for = cache(lambda valid: list(certifier.intruders(valid)))  # to read a certificate takes milliseconds
    async with AsyncExitStack() as stack:
        for part in (at_ports(stack, certifier), at_clients(stack, certifier, impostors), at_links(stack, certifier)):
            async for wish, valid, enter in part:
                intruders = intruders_for(valid)
                entered = await asyncio.gather(*map(enter, intruders))
                admitted = summary({each.kind for each, did in zip(intruders, entered, strict=True) if did})
                assert found.setdefault(wish, admitted) == admitted, wish
                assert f"| {wish} | {admitted} |" in page, "the page says something else"
    table = format_markdown_table(("Action", "Required certificate"), found.items())
    assert f"{BEGIN}\n\n{table}\n\n{END}" in page, f"the page has to say:\n\n{table}"


@pytest.mark.slow
@pytest.mark.catches("services_admit_everybody")
async def test_the_bug_services_admit_everybody_is_caught(tmp_path: Path, impostors: Impostors) -> None:
    with (
        inject_bug(BUGS["services_admit_everybody"]),
        pytest.raises(AssertionError, match="the page says something else"),
    ):
        await test_the_threat_model_matches_actual_access(tmp_path, impostors)
