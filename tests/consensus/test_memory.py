"""Runs the conformance suite against the memory engine, and against broken engines that it must catch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from callboard.consensus.interface import ApplyResult, Engine, NotApplied, OutcomeUnknown
from callboard.consensus.memory import MemoryEngine
from tests.support.consensus import conformance
from tests.support.consensus.conformance import LIMITS, Clients, Cluster, EngineConformance
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time


class Stale(MemoryEngine):
    """Confirms reads of an old state."""

    async def read_barrier(self, *, timeout_ms: int) -> int:
        return 0


class Disorderly(MemoryEngine):
    """Acknowledges all commands at one position."""

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        return ApplyResult(1, (await super().propose(command, timeout_ms=timeout_ms)).result)


class OneCluster(Cluster):
    """One replica of a given class."""

    engine_class: type[MemoryEngine] = MemoryEngine

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """A broken one."""
        return self.engine_class(state_machine, replica_id=replica_id, limits=LIMITS)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """A sound one."""
    cluster = OneCluster(["m1"])
    await cluster.start_all()
    yield cluster
    await cluster.close()


class TestMemory(EngineConformance):
    """The memory engine keeps the contract, but for durability."""


@pytest.mark.parametrize(("broken", "what"), [(Stale, "a read misses"), (Disorderly, "comes before")])
async def test_clients_detect_ordering_violations(broken: type[MemoryEngine], what: str) -> None:
    cluster = OneCluster(["m1"])
    cluster.engine_class = broken
    await cluster.start_all()
    clients = Clients(cluster)
    await asyncio.sleep(1)
    with pytest.raises(AssertionError, match=what):
        await clients.stop()
    await cluster.close()


@pytest.mark.parametrize(
    ("log", "end"),
    [
        ([], ApplyResult(2, 1)),
        ([b"x", b"x"], ApplyResult(2, 1)),
        ([b"y", b"x"], ApplyResult(2, 1)),
        ([b"x"], NotApplied("refused")),
        ([b"x", b"x"], OutcomeUnknown("lost")),
        ([b"x", b"z"], OutcomeUnknown("lost")),
    ],
)
def test_false_outcomes_are_caught(log: list[bytes], end: ApplyResult | NotApplied | OutcomeUnknown) -> None:
    with pytest.raises(AssertionError):
        conformance.assert_outcomes(log, [b"x"], [end], others=[b"y"])
