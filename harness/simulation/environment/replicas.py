"""Builds real replicas on a simulated network."""

from collections.abc import Callable, Iterable
from typing import Any

from callboard.consensus.interface import Engine, Peer
from callboard.server.replica import Replica
from callboard.server.settings import ServerSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.system import System
from callboard.testing.shared_log import SimulatedEngine

PORT = 50005


def make_replica(
    node: str, group: Iterable[str], system: System, build: Callable[[ReplicatedStateMachine], Engine], **settings: Any
) -> Replica:
    """Return an unstarted replica without HTTP endpoints.

    Args:
        node: The replica's id and network node.
        group: The nodes of all replicas.
        system: The simulated transport, clock and random generator.
        build: The engine factory.
        **settings: Additional `ServerSettings` fields.
    """
    common = ServerSettings(
        replica_id=node,
        listen_address=node,
        port=PORT,
        healthz_port=None,
        metrics_enabled=False,
        engine=SimulatedEngine(
            peers=tuple(Peer(each, each, PORT) for each in group), make=lambda _, machine: build(machine)
        ),
        **settings,
    )
    return Replica(common, system)
