"""A replica on the memory engine in this process, and a hand-driven sidecar to talk to it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from attrs import asdict, define, evolve
from click.testing import CliRunner, Result

from callboard.cli.main import main
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import EngineStatus, Peer, StateMachine
from callboard.consensus.memory import MemoryEngine, MemorySettings
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.host import Actor, CallSettings, Host, HostSettings
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.settings import SidecarSettings
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings, ServerSettings
from callboard.transport import OK, Channel, Status, StatusError, StreamCall
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.processes import DEADLINE_S, Condition, PortLease, open_channel, wait_until

LONG_TIMEOUTS = HandoffSettings(
    lease_ms=600_000, drain_ms=60_000, margin_ms=60_000, tick_ms=100, failure_timeout_ms=1_200_000
)
"""Times of namespaces whose tests are not about time: no host loses its lease or is removed because it was slow."""
METHOD = "/dapr.proto.placement.v1.Placement/ReportDaprStatus"
ACKNOWLEDGEMENT = {"lock": placement_pb2.LOCK, "update": placement_pb2.UPDATE, "unlock": placement_pb2.UNLOCK}


def memory_settings(**sidecar_settings: Any) -> ServerSettings:
    """Settings of a single replica without files, on ports that the kernel chooses.

    Its time-outs do not end what is only slow, unless `sidecar_settings` set them.
    """
    patient = {"round_timeout_ms": 600_000, "member_grace_ms": 600_000}
    return ServerSettings(
        replica_id="r1",
        port=0,
        healthz_port=0,
        metrics_enabled=False,
        metadata_enabled=True,
        keepalive_timeout_ms=60_000,
        sidecars=SidecarSettings(**patient | sidecar_settings),
        host_service=HostServiceSettings(hello_timeout_ms=60_000),
        engine=MemorySettings(),
        stop_grace_ms=1000,
    )


def on_disk(directory: Path) -> ServerSettings:
    """A single durable replica."""
    engine = PysyncobjSettings(data_dir=directory, listen_port=0)
    return evolve(memory_settings(), engine=engine)


async def until(condition: Condition, what: str) -> None:
    """Wait for a condition with a deadline; says what was waited for."""
    await wait_until(condition, what=what)


class OnlyLife(MemoryEngine):
    """The memory engine of a cluster that is never started again.

    Otherwise a new leader waits for a new second as its generation, and then for the leases of a former life.
    """

    def status(self) -> EngineStatus:
        """As an engine that forgets nothing."""
        return evolve(super().status(), durable=True)


class OnlyLifeSettings(MemorySettings):
    def build(self, replica_id: str, state_machine: StateMachine, **_: Any) -> OnlyLife:
        return OnlyLife(state_machine, replica_id=replica_id)


@asynccontextmanager
async def serving(settings: ServerSettings | None = None) -> AsyncIterator[Replica]:
    """A started replica that is leading."""
    settings = settings or memory_settings()
    if isinstance(settings.engine, MemorySettings):
        settings = evolve(settings, engine=OnlyLifeSettings(**asdict(settings.engine, recurse=False)))
    replica = Replica(settings)
    await replica.start()
    try:
        await until(replica.leads, "the replica starts its epoch")
        yield replica
    finally:
        await replica.stop()


@asynccontextmanager
async def group(
    directory: Path, ca: CertificateAuthority, etcd: EtcdSettings | None = None, shared_name: str = "", **more: Any
) -> AsyncIterator[list[Replica]]:
    """Three replicas with TLS in this process, one of which leads. No setting names where the others serve. `etcd`: the
    engine in place of the embedded one. `shared_name`: one SPIFFE id for all, as from Sentry. `more`: further settings
    of each."""
    lease = PortLease(3)
    peers = tuple(Peer(f"r{number}", "127.0.0.1", port) for number, port in enumerate(lease.ports, 1))
    replicas = []
    for peer in peers:
        tls = ca.write(directory / peer.replica_id, shared_name or replica_identity(peer.replica_id), "127.0.0.1")
        data_dir = directory / peer.replica_id / "data"
        engine = PysyncobjSettings(peers=peers, data_dir=data_dir, listen_port=peer.port, tls=tls)
        settings = evolve(memory_settings(), replica_id=peer.replica_id, tls=tls, engine=engine)
        if etcd is not None:
            settings = evolve(settings, engine=evolve(etcd, data_dir=data_dir))
        replicas.append(Replica(evolve(settings, **more)))
    try:
        for replica in replicas:
            await replica.start()
        await until(lambda: any(replica.leads() for replica in replicas), "a replica leads")
        yield replicas
    finally:
        for replica in replicas:
            await replica.stop()
        lease.release()


def host_of(replica: Replica, name: str, *actors: type[Actor], **options: Any) -> Host:
    """A host with sockets that joins a replica of this process. `options`: of `Host`."""
    patient = HostSettings(
        leave_timeout_ms=120_000, linger_ms=50, stop_grace_ms=200, calls=CallSettings(timeout_ms=120_000)
    )
    cluster = f"127.0.0.1:{replica.grpc_port}"
    usual = {"listen": "127.0.0.1:0", "cluster": cluster, "actors": actors, "name": name, "settings": patient}
    return Host(**{**usual, **options})


async def join(replica: Replica, *names: str, namespace: str = "carts", zone: str = "a") -> None:
    """Make hosts members of a host namespace that exists, as their hellos would. No process stands for them."""
    leader_epoch = await replica.wait_for_leader_epoch()
    hosts = tuple(
        HostRecord(name, f"{name}:7301", ("Cart", "Lamp"), process="p", labels=(("disk", "ssd"), ("zone", zone)))
        for name in names
    )
    for first in range(0, len(hosts), 200):  # a command of the log has a limit
        result = await leader_epoch.proposer.propose(
            CommitHostBatch(leader_epoch.number, namespace, hosts[first : first + 200])
        )
        assert result.succeeded, result


async def callboard(replica: Replica, *arguments: str, stdin: bytes = b"") -> Result:
    """Run a command in a thread of its own, while the replica of this process goes on."""
    command = [*arguments, f"--address=127.0.0.1:{replica.grpc_port}", f"--timeout={DEADLINE_S}s"]
    return await asyncio.to_thread(lambda: CliRunner().invoke(main, command, input=stdin, catch_exceptions=False))


async def streamed(channel: Channel, method: str, *messages: bytes) -> StreamCall:
    """A stream that begins with these messages."""
    stream = channel.stream(method)
    for message in messages:
        await stream.write(message)
    return stream


async def ending(stream: StreamCall) -> Status:
    """Return the status with which a stream ends, whatever comes before."""
    try:
        while await stream.read() is not None:
            pass
    except StatusError as error:
        return error.status
    return OK


@define
class HandSidecar:
    """A sidecar whose every message the test sends itself."""

    call: StreamCall

    async def send(self, host: placement_pb2.Host | bytes) -> None:
        """Send a message, or raw bytes in its place."""
        await self.call.write(host if isinstance(host, bytes) else host.SerializeToString())

    async def order(self) -> placement_pb2.PlacementOrder:
        """The next order. Fails the test if the stream ends instead."""
        async with asyncio.timeout(DEADLINE_S):
            message = await self.call.read()
        assert message is not None, "the stream has ended"
        return placement_pb2.PlacementOrder.FromString(message)

    async def acknowledge(self, order: placement_pb2.PlacementOrder, report: placement_pb2.Host) -> None:
        """Acknowledge as sidecars from 1.17 on do: without name and types."""
        operation = ACKNOWLEDGEMENT[order.operation]
        await self.send(
            placement_pb2.Host(id=report.id, namespace=report.namespace, operation=operation, version=order.version)
        )

    async def complete_round(self, report: placement_pb2.Host) -> placement_pb2.PlacementOrder:
        """Take lock, update and unlock, acknowledge each, and return the update."""
        orders = []
        for operation in ("lock", "update", "unlock"):
            order = await self.order()
            assert order.operation == operation, f"expected {operation}, got {order.operation}"
            await self.acknowledge(order, report)
            orders.append(order)
        assert len({order.version for order in orders}) == 1
        return orders[1]

    async def ending(self) -> tuple[str, str]:
        """Status and text with which the server ends the stream; orders that still come are skipped."""
        async with asyncio.timeout(DEADLINE_S):
            status = await ending(self.call)
        return status.code, status.text


@asynccontextmanager
async def sidecar(
    port: int, report: placement_pb2.Host | None = None, certificates: CertificateReloader | None = None
) -> AsyncIterator[HandSidecar]:
    """An open stream, with its first report sent if one is given."""
    async with open_channel(f"127.0.0.1:{port}", certificates) as channel:
        hand = HandSidecar(channel.stream(METHOD))
        if report is not None:
            with suppress(StatusError):  # `ending` tells it
                await hand.send(report)
        yield hand


def report_of(name: str = "10.0.0.1:50002", *types: str, **fields: Any) -> placement_pb2.Host:
    """A first report as sidecars from 1.17 on send it."""
    defaults: dict[str, Any] = {
        "id": "shop",
        "namespace": "default",
        "operation": placement_pb2.REPORT,
        "api_level": 20,
    }
    return placement_pb2.Host(name=name, entities=types, **(defaults | fields))
