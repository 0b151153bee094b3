"""The simulated cluster's network, with traffic and retry counters and I/O perturbations."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from attrs import define, evolve, field

from callboard import port_probe
from callboard.placement.driver import HOST_STREAM
from callboard.protos.generated.host_pb2 import HostMessage
from callboard.testing.network import CONNECTION_RESET, ClientEnd, Network
from callboard.testing.simulated_cluster import OPERATOR
from callboard.transport import Channel, Code, ServerCall, Service, Status, StreamMethod, Transport
from harness.simulation.environment.perturbations import Perturbation, Perturbations
from harness.simulation.environment.tcp import Tcp
from harness.simulation.monitors.retries import RetryMonitor, Waste

BROKEN_SHARE = 0.02
"""Probability of a stream reset after a read, relative to `cancel_percent`. Low, since most reads are renewals."""


def _is_port_probe(connection: ClientEnd) -> bool:
    """Identify a port probe by its message limit. Probes use their own connection and redial on purpose."""
    return connection._channel.message_bytes == port_probe.REPLY_BYTES_MAX  # noqa: SLF001


class CountingNetwork(Network):
    """A network that counts connections and blocked messages, and reports retries to `wasted`."""

    def __init__(self, random: Random, wasted: Callable[[Waste, str], None]) -> None:
        super().__init__(random)
        self.stopped: Counter[tuple[str, str]] = Counter()
        """Blocked messages by (sender, receiver)."""
        self.dialled: Counter[tuple[Any, object]] = Counter()
        """Connection attempts by (client, server). Excludes operators, which reconnect for each request."""
        self.replica_names: Sequence[str] = ()
        self.tcp = Tcp(self)
        self._wasted = wasted

    def on_opened(self, connection: ClientEnd) -> None:
        """See `Network`."""
        super().on_opened(connection)
        if OPERATOR not in connection.nodes and not _is_port_probe(connection):
            self.dialled[connection.processes] += 1
            if self.dialled[connection.processes] > self._count_needed(connection.nodes):
                self._wasted(Waste.DIALLED, " to ".join(connection.nodes))

    def on_election(self) -> None:
        """Let replicas connect to each other again, because a connection to the leader lasts for one term."""
        for client, server in list(self.dialled):
            if client.node in self.replica_names:
                del self.dialled[client, server]

    def _count_needed(self, nodes: tuple[str, str]) -> int:
        """A replica has one connection to a peer for relaying and one for probes."""
        return 2 if nodes[0] in self.replica_names else 1

    def on_failed(self, client: str, address: str, status: Status) -> None:
        """See `Network`."""
        _, server = self.find(address)
        if client != OPERATOR and server is not None and not server.stopping:
            self._wasted(Waste.REJECTED, f"{client} to {address}: {status.text}")

    def find_duplicate_connections(self) -> list[tuple[str, str]]:
        """Return the clients and servers that have several open connections with each other now."""
        counts = Counter((each.nodes, _is_port_probe(each)) for each in self._connections if each.server is not None)
        return [
            nodes for (nodes, _), count in counts.items() if count > self._count_needed(nodes) and OPERATOR not in nodes
        ]

    def reset(self, one: str, other: str) -> int:
        """See `Network`."""
        return super().reset(one, other) + self.tcp.reset(one, other)

    def fail(self, node: str) -> None:
        """See `Network`."""
        super().fail(node)
        self.tcp.fail(node)

    def reachable(self, sender: str, receiver: str) -> bool:
        """See `Links`."""
        reachable = super().reachable(sender, receiver)
        if not reachable:
            self.stopped[sender, receiver] += 1
        return reachable


@define(eq=False)
class PerturbedTransport:
    """The `Transport` of the process on `node`. Both ends of its streams are `_Stream`s."""

    node: str
    network: Network
    perturbations: Perturbations
    retries: RetryMonitor
    streams: set[tuple[object, str]] = field(init=False, factory=set)
    """Server and method of each stream that the process has opened."""
    _transport: Transport = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._transport = self.network.transport(self.node)

    def bind(self, host: str, port: int, services: Sequence[Service], *more: Any, **options: Any) -> Any:
        """See `Transport`."""
        perturbed = [
            evolve(each, streams={name: partial(self._serve, method) for name, method in each.streams.items()})
            for each in services
        ]
        return self._transport.bind(host, port, perturbed, *more, **options)

    async def _serve(self, method: StreamMethod, call: ServerCall) -> Status:
        return await method(_Stream(self, call))

    def dial(self, address: str, **options: Any) -> Any:
        """See `Transport`."""
        return _Channel(self, address, self._transport.dial(address, **options))

    def prefetch(self, address: str) -> None:
        """See `Transport`."""
        self._transport.prefetch(address)


@define(eq=False)
class _Channel:
    """See `Channel`."""

    transport: PerturbedTransport
    address: str
    channel: Channel

    def __getattr__(self, name: str) -> Any:
        return getattr(self.channel, name)

    def stream(self, method: str) -> _Stream:
        _, server = self.transport.network.find(self.address)
        if (server, method) in self.transport.streams:
            self.transport.retries.record_waste(Waste.REOPENED, f"{self.transport.node} to {self.address}{method}")
        self.transport.streams.add((server, method))
        return _Stream(self.transport, self.channel.stream(method), method)


@define(eq=False)
class _Stream:
    """Wraps a `StreamCall` or `ServerCall` with perturbations. `method` is set on the client side only."""

    transport: PerturbedTransport
    call: Any
    method: str = ""
    _sent_kinds: set[str] = field(init=False, factory=set)
    """The kinds of messages that a host has sent in its stream to a replica."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.call, name)

    async def read(self) -> bytes | None:
        perturbations = self.transport.perturbations
        message: bytes | None = await perturbations.maybe_delay(Perturbation.TRANSPORT, self.call.read())
        if perturbations.roll(BROKEN_SHARE * perturbations.cancel_percent):
            perturbations.count(Perturbation.STREAM, had_effect=self.call.status is None)
            self.call.abort(Status(Code.UNAVAILABLE, CONNECTION_RESET))
        return message

    async def write(self, message: bytes) -> None:
        if self.method == HOST_STREAM and self.transport.retries.is_quiet_run:
            self._note_repetition(HostMessage.FromString(message))
        await self.transport.perturbations.maybe_delay(Perturbation.TRANSPORT, self.call.write(message))

    def _note_repetition(self, message: HostMessage) -> None:
        kind: str = message.WhichOneof("message") or ""
        if kind == "renewal" and message.renewal.base_number:
            return
        if kind == "hello" and message.hello.host.leaving:  # a host announces by another hello that it leaves
            kind, self._sent_kinds = "hello of a host that leaves", self._sent_kinds - {"renewal"}
        if kind in self._sent_kinds or kind == "table_request":
            self.transport.retries.record_waste(Waste.SAID_AGAIN, f"{self.transport.node}: {kind}")
        self._sent_kinds.add(kind)
