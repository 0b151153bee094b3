"""Shows the commits and protocol steps of a simulated cluster to the checks in lemmas.py."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import HostEffect, HostEvent
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.leader_events import LeaderEffect, LeaderEvent
from callboard.core.state.records import ReplicatedState
from callboard.testing.virtual_time import current_process
from harness.faults.samples import ACTOR_TYPE
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import World
from tests.properties.cluster.lemmas import LemmaChecker


class LemmaObserver:
    """Observes the hosts' namespace, in all replicas and hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._checker = LemmaChecker(world, world.plan.namespace, ACTOR_TYPE)

    def on_applied(self, before: ReplicatedState, after: ReplicatedState) -> None:
        """Check a log entry, unless another replica has applied it before."""
        if after.applied_index > self._world.checker.last:
            self._checker.on_commit(before, after)

    @contextmanager
    def observe_protocols(self) -> Iterator[None]:
        """Check the steps of all leaders and hosts for the duration of the block."""
        namespace = self._world.plan.namespace
        handle_in_host = HostProtocol.handle
        handle_in_leader = LeaderProtocol.handle

        def host_step(protocol: HostProtocol, event: HostEvent, now_ms: int) -> list[HostEffect]:
            effects = handle_in_host(protocol, event, now_ms)
            process = current_process()
            if protocol.namespace == namespace and isinstance(process, HostProcess):
                self._checker.on_host_step(process, protocol, effects, now_ms)
            return effects

        def leader_step(protocol: LeaderProtocol, event: LeaderEvent, now_ms: int) -> list[LeaderEffect]:
            effects = handle_in_leader(protocol, event, now_ms)
            process = current_process()
            if protocol.name == namespace and process:
                self._checker.on_leader_step(process, protocol, event, effects, now_ms)
            return effects

        with patch.object(HostProtocol, "handle", host_step), patch.object(LeaderProtocol, "handle", leader_step):
            yield
