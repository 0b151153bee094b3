"""A simulated network in which the RPC port of a process can fail independently of its other links."""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

from callboard.testing.network import ClientEnd
from callboard.testing.virtual_time import current_process
from harness.simulation.environment.tcp import Tcp
from harness.simulation.environment.transport import CountingNetwork
from harness.simulation.monitors.retries import Waste

Link = tuple[str, str]


def to_port(node: str) -> str:
    """Return the node that receives the inbound RPC connections of a process."""
    return f"{node}:port"


class PortNetwork(CountingNetwork):
    """Raft connects the nodes `a` and `b`, while an RPC from `a` goes to the node `to_port(b)`.

    Attributes:
        refused: Client and server of each link on which new connections are refused.
        sent: The number of messages so far, by sender and receiver.
        sync_ms: How long a disk sync takes, by replica.
    """

    def __init__(self, random: Random, wasted: Callable[[Waste, str], None]) -> None:
        super().__init__(random, wasted)
        self.refused: set[Link] = set()
        self.sent: Counter[Link] = Counter()
        self.sync_ms: dict[str, float] = {}
        self.tcp = _RefusingTcp(self)

    def find(self, address: str) -> tuple[str, Any]:
        """See `Network`."""
        node, server = super().find(address)
        return to_port(node), server

    def fail(self, node: str) -> None:
        """See `Network`."""
        super().fail(node)
        super().fail(to_port(node))

    def on_opened(self, connection: ClientEnd) -> None:
        """See `Network`."""
        super().on_opened(connection)
        if connection.nodes in self.refused:
            self.stopped[connection.nodes] += 1
            connection.line.close(connection.server_end.close, "Connection refused")

    def delay_s(self, sender: str, receiver: str) -> float:
        """See `Links`."""
        self.sent[sender, receiver] += 1
        # A slow sync freezes its replica only after the current callback, whose acknowledgements must not leave early.
        process = current_process()
        held_ms = self.sync_ms.get(process.name, 0) if process is not None and process.frozen else 0
        return super().delay_s(sender, receiver) + held_ms / 1000


class _RefusingTcp(Tcp):
    links: PortNetwork

    async def connect(
        self, node: str, host: str, port: int, **tls: object
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if (node, host) in self.links.refused:
            self.links.stopped[node, host] += 1
            raise ConnectionRefusedError("Connection refused")
        return await super().connect(node, host, port, **tls)
