"""Tests every kind of certificate against every replica and host port, and against their clients.

The table in spec/guide/security.md must match the results.
"""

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
from callboard.placement.driver import deregister
from callboard.protos import convert
from callboard.protos.generated import actors_pb2, admin_pb2, console_pb2, host_pb2, relays_pb2
from callboard.server.leader_address import LeaderEndpoint
from callboard.server.replica import Replica
from callboard.transport import Code, ServerCall, ServerLimits, Service, Status, StatusError
from callboard.transport.grpc_client import GrpcChannel
from callboard.transport.grpc_transport import GrpcTransport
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
from tests.support.replicas import make_host, make_report, memory_settings, run_replica, run_replica_group, until

PAGE = REPOSITORY / "spec" / "guide" / "security.md"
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
NO_CERTIFICATE = "no certificate"


@frozen
class Intruder:
    """A peer that attempts access with one kind of certificate, or with none."""

    kind: str
    files: ClientTlsFiles

    @cached_property
    def certificates(self) -> CertificateReloader:
        return CertificateReloader(self.files)


@define
class Certifier:
    """Issues certificates for the cluster and the intruders."""

    directory: Path
    ca: CertificateAuthority = field(factory=CertificateAuthority)
    host: Host | None = None
    """The host named "a", once it has started."""
    numbers: Iterator[int] = field(factory=itertools.count)

    def write(self, *names: Name, ca: CertificateAuthority | None = None) -> HostTls:
        """Write a new certificate for the loopback address. Its CA file always holds the cluster's CA."""
        files = (ca or self.ca).write(self.directory / f"tls-{next(self.numbers)}", *names, HERE)
        files.ca.write_bytes(self.ca.certificate_pem)
        return files

    def issuing(self, valid: Identity) -> HostTls:
        """Write a certificate for `valid` that has CA:TRUE."""
        files, issuing = self.write(valid), CertificateAuthority(valid, HERE, issuer=self.ca)
        files.certificate.write_bytes(issuing.own_pem)
        files.key.write_bytes(issuing.key_pem)
        return files

    def intruders(self, valid: Identity) -> Iterator[Intruder]:
        """Yield an intruder of each kind. `valid` is the authorized identity, which some intruders try to forge."""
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
        yield Intruder(NO_CERTIFICATE, ClientTlsFiles(files.ca))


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
Attempt = Callable[[Intruder], Awaitable[bool]]
"""Attempts an action as an intruder, and returns whether it was allowed."""
Action = tuple[str, Identity, Attempt]
"""An action's name in the table, an identity that is authorized for it, and a function that attempts it."""


def format_cell(admitted: set[str]) -> str:
    """Format the admitted kinds of certificate as a cell of the table."""
    if NO_CERTIFICATE in admitted:
        return "none"
    found = []
    for text, kinds in SUMMARIES.items():
        if kinds <= admitted:
            found.append(text)
            admitted = admitted - kinds
    return ", ".join([*found, *sorted(admitted)])


# -- intruders as clients ----------------------------------------------------------------------------------------------


def try_grpc(address: str, method: str, message: Message, expects: ServingIdentity = ANY_REPLICA) -> Attempt:
    """Return an attempt that calls a gRPC method."""

    async def attempt(intruder: Intruder) -> bool:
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

    return attempt


def try_http(port: int, path: str, *, change: bool = False) -> Attempt:
    """Return an attempt that sends an HTTP request."""

    async def attempt(intruder: Intruder) -> bool:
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

    return attempt


def try_link(links: Group) -> Attempt:
    """Return an attempt that opens a consensus link as replica b."""

    async def attempt(intruder: Intruder) -> bool:
        try:
            caller = await links.send_hello(intruder.certificates.current().client)
            return b"the certificate" not in await caller.read_frame()
        except OSError, asyncio.IncompleteReadError:
            return False

    return attempt


# -- intruders as servers ----------------------------------------------------------------------------------------------


@define
class Impostors:
    """Runs servers with intruders' certificates, and records which ones the clients reject."""

    rejections: list[str] = field(factory=list)
    """The addresses at which a client rejected the server's certificate."""

    def try_serving(self, visit: Callable[[str], Awaitable[object]]) -> Attempt:
        """Return an attempt that succeeds if a client sends the intruder a request. `visit` makes the client dial."""

        async def attempt(intruder: Intruder) -> bool:
            if intruder.kind == NO_CERTIFICATE:
                return False  # a TLS server needs a certificate
            received = asyncio.Event()

            async def handle_stream(_call: ServerCall) -> Status:
                received.set()
                return Status(Code.UNAVAILABLE, "heard")

            async def handle_unary(_message: bytes, _call: ServerCall) -> bytes:
                received.set()
                return b""

            services = [
                Service(
                    "callboard.host.v1.Placement",
                    streams={"Session": handle_stream, "Watch": handle_stream},
                    callers=ALL_ROLES,
                ),
                Service("callboard.relays.v1.Relays", streams={"Relay": handle_stream}, callers=ALL_ROLES),
                Service("callboard.console.v1.Console", {"Ask": handle_unary}, callers=ALL_ROLES),
                Service("callboard.admin.v1.Admin", {"Status": handle_unary}, callers=ALL_ROLES),
                Service("callboard.actors.v1.Actors", streams={"Exchange": handle_stream}, callers=ALL_ROLES),
            ]
            limits = ServerLimits(message_bytes=1 << 20)
            server = GrpcTransport().bind(
                "127.0.0.1", 0, services, limits, flag="port", certificates=intruder.certificates
            )
            await server.start()
            address = f"127.0.0.1:{server.port}"
            earlier = len(self.rejections)  # an earlier intruder may have had the same port
            visiting = asyncio.ensure_future(visit(address))
            try:
                await until(lambda: received.is_set() or address in self.rejections[earlier:], intruder.kind)
            finally:
                visiting.cancel()
                await asyncio.gather(visiting, return_exceptions=True)
                await server.stop(0)
            return received.is_set()

        return attempt


ALL_ROLES = (ReplicaIdentity, HostIdentity, ClientIdentity, OperatorIdentity, SidecarIdentity)


@pytest.fixture
def impostors(monkeypatch: pytest.MonkeyPatch) -> Impostors:
    found, dial = Impostors(), GrpcChannel._connect

    async def connect_and_record(
        channel: GrpcChannel, certificates: Certificates, ended: asyncio.Event
    ) -> grpc.aio.Channel:
        try:
            return await dial(channel, certificates, ended)
        except StatusError as error:
            if "its certificate" in error.status.text:  # a busy machine may let a connection run out of time
                found.rejections.append(channel._address)
            raise

    monkeypatch.setattr(GrpcChannel, "_connect", connect_and_record)
    return found


def try_accepting_link(certifier: Certifier) -> Attempt:
    """Return an attempt in which the intruder poses as replica a, and replica b dials it for consensus."""

    async def attempt(intruder: Intruder) -> bool:
        if intruder.kind == NO_CERTIFICATE:
            return False
        links = make_links(certifier)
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

    return attempt


def make_links(certifier: Certifier) -> Group:
    directory = certifier.directory / f"links-{next(certifier.numbers)}"
    directory.mkdir()
    links = Group(directory, tls=True)
    links.ca = certifier.ca
    return links


def relay_host(host: HostTls) -> Visit:
    """Return a function that makes a follower relay a host's session to the leader."""

    async def visit(follower: Replica) -> None:
        async with open_channel(f"127.0.0.1:{follower.grpc_port}", CertificateReloader(host)) as channel:
            call = channel.stream("/callboard.host.v1.Placement/Session")
            await call.write(hello().SerializeToString())
            await call.read()

    return visit


def forward_console_request(operator: HostTls) -> Visit:
    """Return a function that makes a follower forward a console request to the leader."""

    async def visit(follower: Replica) -> None:
        url, tls = f"https://127.0.0.1:{follower.healthz_port}", CertificateReloader(operator).current().client
        async with ClientSession(connector=TCPConnector(ssl=tls)) as http:
            await http.post(f"{url}/console/state", json={}, headers={"Origin": url})

    return visit


def redirect_follower(replicas: list[Replica], visit: Visit) -> Callable[[str], Awaitable[object]]:
    """Return a function that runs `visit` on a follower whose leader address is overridden.

    The follower is chosen again for each retry, because leadership may change at any time.
    """
    turn = asyncio.Lock()

    async def dial(address: str) -> None:
        async with turn:
            while True:
                follower = next(each for each in replicas if not each.leads())
                endpoint = LeaderEndpoint(follower.group.leader_id() or "", term=0, address=address)
                with (
                    suppress(StatusError, TimeoutError),
                    patch.object(follower.group, "find_leader_endpoint", return_value=endpoint),
                ):
                    async with asyncio.timeout(5):
                        await visit(follower)
                await asyncio.sleep(0.05)

    return dial


async def list_server_actions(stack: AsyncExitStack, certifier: Certifier) -> AsyncIterator[Action]:
    """Yield the actions in which an intruder connects to the leader or to a host."""
    settings = evolve(
        memory_settings(), tls=certifier.write(replica_identity("r1")), metrics_enabled=True, metrics_port=0
    )
    leader = await stack.enter_async_context(run_replica(settings))
    address, ada = f"127.0.0.1:{leader.grpc_port}", OperatorIdentity("ada")
    yield "Check a replica's readiness", ada, try_http(leader.healthz_port, "/readyz")
    yield READ, ada, try_grpc(address, "/callboard.admin.v1.Admin/Status", admin_pb2.StatusRequest())
    yield READ, ada, try_grpc(address, "/callboard.host.v1.Placement/Watch", host_pb2.WatchRequest(namespace="none"))
    for port, path in ((leader.healthz_port, "/"), (leader.healthz_port, "/metrics"), (leader.metrics_port, "/")):
        yield READ, ada, try_http(port, path)
    for method, request in (
        ("MarkHost", admin_pb2.MarkHostRequest(namespace="none", host="none")),
        ("Backup", admin_pb2.BackupRequest()),
        ("Restore", admin_pb2.RestoreChunk()),
    ):
        yield CHANGE, ada, try_grpc(address, f"/callboard.admin.v1.Admin/{method}", request)
    yield CHANGE, ada, try_http(leader.healthz_port, "/console/RemoveHost", change=True)
    sidecar = SidecarIdentity("public", "default", "shop")
    yield "Join as a Dapr sidecar", sidecar, try_grpc(address, SIDECARS, make_report("10.0.0.1:50002", "Cart"))
    yield AS_REPLICA, replica_identity("r2"), try_grpc(address, "/callboard.relays.v1.Relays/Relay", relays_pb2.Parts())
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        try_grpc(address, "/callboard.relays.v1.Upgrade/Report", relays_pb2.KnownLevel()),
    )
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        try_grpc(address, "/callboard.relays.v1.Probes/Probe", relays_pb2.ProbeRequest()),
    )
    yield (
        AS_REPLICA,
        replica_identity("r2"),
        try_grpc(address, "/callboard.console.v1.Console/Ask", console_pb2.Question()),
    )
    usual = HostSettings(metrics="127.0.0.1:0", stop_grace_ms=0, linger_ms=0)
    tls = certifier.write(A)
    host = make_host(leader, "a", Cart, store=MemoryStore(), namespace=SHOP, tls=tls, settings=usual)
    await stack.enter_async_context(host)
    assert host._metrics_port is not None
    yield READ, ada, try_http(host._metrics_port.port, "/")
    yield READ, ada, try_grpc(host.address, "/callboard.actors.v1.Actors/Health", actors_pb2.HealthRequest(), A)
    opening = actors_pb2.CallerMessage(
        cluster_id=leader.state.cluster_id, namespace=SHOP, host="a", payload_bytes_max=1000
    )
    yield CALL, WEB, try_grpc(host.address, "/callboard.actors.v1.Actors/Exchange", opening, A)
    certifier.host = host
    yield (
        "Join as a host",
        HostIdentity("vault", "a"),
        try_grpc(address, "/callboard.host.v1.Placement/Session", hello("vault")),
    )


async def list_impostor_actions(
    stack: AsyncExitStack, certifier: Certifier, impostors: Impostors
) -> AsyncIterator[Action]:
    """Yield the actions in which an intruder poses as a replica or a host to their clients."""
    host, client = certifier.write(A), certifier.write(WEB)
    target = certifier.host

    async def call(address: str) -> None:
        assert target is not None
        calls = CallSettings(dial={target.address: address})
        async with Router(cluster=",".join(target._cluster), namespace=SHOP, tls=client, calls=calls) as router:
            while True:  # a call may end before the router has a table
                with suppress(CallError):
                    await router.client.actor(Cart, "x").add()

    async def watch(address: str) -> None:
        async with Router(cluster=address, namespace=SHOP, tls=client) as router:
            await router.ready(timeout_ms=600_000)

    async def join(address: str) -> None:
        record = convert.decode_hello(hello().hello)
        await deregister(record, cluster=(address,), certificates=CertificateReloader(host), timeout_ms=600_000)

    yield BE_HOST, A, impostors.try_serving(call)
    yield BE_REPLICA, replica_identity("r1"), impostors.try_serving(watch)
    yield BE_REPLICA, replica_identity("r1"), impostors.try_serving(join)
    replicas = await stack.enter_async_context(run_replica_group(certifier.directory / "replicas", certifier.ca))
    every = replica_identity(*(each.settings.replica_id for each in replicas))
    for visit in (relay_host(host), forward_console_request(certifier.write(OperatorIdentity("ada")))):
        yield LEAD, every, impostors.try_serving(redirect_follower(replicas, visit))


async def list_consensus_actions(stack: AsyncExitStack, certifier: Certifier) -> AsyncIterator[Action]:
    """Yield the actions in which an intruder opens or accepts a consensus link."""
    links = make_links(certifier)
    stack.push_async_callback(links.close)
    await links.start("a")
    yield CONSENSUS, replica_identity("b"), try_link(links)
    yield CONSENSUS, replica_identity("a"), try_accepting_link(certifier)


def hello(namespace: str = SHOP) -> host_pb2.HostMessage:
    """Return the hello message of host a."""
    record = HostRecord("a", "127.0.0.1:1", ("Cart",), process="p", store_id="s")
    return host_pb2.HostMessage(hello=convert.encode_hello(Hello(namespace, Policy.EXCLUSIVE, record)))


@pytest.mark.slow
async def test_the_threat_model_matches_actual_access(tmp_path: Path, impostors: Impostors) -> None:
    """Each endpoint must accept exactly the certificates that security.md lists for it."""
    certifier, found, page = Certifier(tmp_path), dict[str, str](), PAGE.read_text(encoding="utf-8")
    intruders_for = cache(lambda valid: list(certifier.intruders(valid)))  # loading certificates is slow
    async with AsyncExitStack() as stack:
        for part in (
            list_server_actions(stack, certifier),
            list_impostor_actions(stack, certifier, impostors),
            list_consensus_actions(stack, certifier),
        ):
            async for action, valid, attempt in part:
                intruders = intruders_for(valid)
                allowed = await asyncio.gather(*map(attempt, intruders))
                admitted = format_cell({each.kind for each, ok in zip(intruders, allowed, strict=True) if ok})
                assert found.setdefault(action, admitted) == admitted, action
                assert f"| {action} | {admitted} |" in page, f"security.md lacks the row {action}: {admitted}"
    table = format_markdown_table(("Action", "Required certificate"), found.items())
    assert f"{BEGIN}\n\n{table}\n\n{END}" in page, f"security.md must contain:\n\n{table}"


@pytest.mark.slow
@pytest.mark.catches("services_accept_any_identity")
async def test_missing_role_check_is_detected(tmp_path: Path, impostors: Impostors) -> None:
    with inject_bug(BUGS["services_accept_any_identity"]), pytest.raises(AssertionError, match="lacks the row"):
        await test_the_threat_model_matches_actual_access(tmp_path, impostors)
