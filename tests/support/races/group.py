"""Base for server race machines: real replicas whose engine and transport operations can be suspended."""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any, ClassVar, cast

from attrs import evolve

from callboard.consensus.interface import Engine
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import HandoffSettings
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.server.state_machine import ReplicatedStateMachine
from callboard.testing.cluster import STEADY
from callboard.testing.shared_log import SharedLog
from callboard.testing.simulated_cluster import make_replica
from callboard.testing.virtual_time import advance
from callboard.transport import Channel
from tests.support.leaks import at_end
from tests.support.races.held import Event, HeldEngine
from tests.support.races.machine import Machine

TICK_MS = 100
HANDOFF = HandoffSettings(lease_ms=600_000, failure_timeout_ms=700_000, tick_ms=TICK_MS)
NAMESPACES = ("first", "second")
BYTES_MAX = 1 << 20


class Group(Machine):
    """Replicas with held engines and transports, and scripted elections. The namespace "first" already exists."""

    names: ClassVar[tuple[str, ...]] = ("r1", "r2")
    host_service: ClassVar = HostServiceSettings(slot_bits=4, handoff=HANDOFF)
    lingering = ("_write", "_take_repeated", "_admit_batch")

    async def begin(self) -> None:
        self.isolated: str | None = None
        """A replica whose engine is partitioned from the others."""
        times = evolve(STEADY, heartbeat_ms=250, election_ms=(1e9, 1e9), check_quorum=False)
        self.log = SharedLog(Random(0), [*self.names, "voter"], self._reachable, times)
        self.voter = self.log.build_engine("voter", ReplicatedStateMachine())
        await self.voter.start()
        self.engines: dict[str, HeldEngine] = {}
        self.replicas: dict[str, Replica] = {}
        self.channels: list[Channel] = []
        for name in self.names:
            settings: dict[str, Any] = {"host_service": self.host_service, "keepalive_time_ms": 1_000_000}
            self.replicas[name] = make_replica(name, self.system(name), partial(self._engine, name), (), **settings)
            # Only the script changes the leader, so held proposals must not make a replica step down.
            vars(self.replicas[name].fitness)["_publish"] = lambda _problems: None
            await self.replicas[name].start()
            at_end(self.replicas[name].stop)
        self.log.elect("r1")
        await (await self.replicas["r1"].wait_for_leader_epoch()).leader_runner("first")

    def _engine(self, name: str, state_machine: Any) -> Engine:
        self.engines[name] = HeldEngine(self.gate, self.log.build_engine(name, state_machine))
        return cast("Engine", self.engines[name])

    def _reachable(self, sender: str, receiver: str) -> bool:
        return sender == receiver or self.isolated not in (sender, receiver)

    def dial(self, replica: str) -> Channel:
        self.channels.append(self.network.transport("client").dial(f"{replica}:50005", message_bytes=BYTES_MAX))
        return self.channels[-1]

    @property
    def state(self) -> ReplicatedState:
        """The state of the replica that has applied the most entries."""
        return max((each.state for each in self.replicas.values()), key=lambda state: state.applied_index)

    def events(self) -> Iterator[Event]:
        for name, engine in self.engines.items():
            yield "an election", f"{name} wins", partial(self._elect, name, None)
            if name != self.log.leader:
                yield "an election", f"{name} wins, unnoticed", partial(self._elect, name, self.log.leader)
            if engine.leadership().leader is None:
                yield "an engine regains contact", name, engine.regain_contact
            elif name == self.log.leader:
                yield "an election", f"{name} loses contact", engine.lose_contact

    def _elect(self, name: str, isolated: str | None) -> None:
        self.isolated = isolated
        self.log.elect(name)

    async def stabilize(self) -> Replica:
        """Let all replicas learn who leads, and return the leader."""
        self.isolated = None
        for engine in self.engines.values():
            engine.regain_contact()
        await advance(500)
        leaders = [name for name, each in self.replicas.items() if each.leads()]
        assert leaders == [self.log.leader], f"the leaders are {leaders}, expected only {self.log.leader}"
        return self.replicas[self.log.leader or ""]

    async def end(self) -> None:
        await self.check_reuse()
        for replica in self.replicas.values():
            async with asyncio.timeout(0.001):  # open streams must not delay the shutdown
                await replica.stop()
        await self.voter.stop()
        for channel in self.channels:
            await channel.close()
