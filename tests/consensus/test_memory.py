"""Runs the conformance suite against the memory engine, and against broken engines that it must catch."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from callboard.consensus.interface import ApplyResult, Engine, NotApplied, OutcomeUnknown
from callboard.consensus.memory import MemoryEngine
from tests.support.consensus import conformance
from tests.support.consensus.conformance import LIMITS, Clients, Cluster, EngineConformance
from tests.support.consensus.state_machine import ListMachine

pytestmark = pytest.mark.virtual_time


class StaleReadEngine(MemoryEngine):
    """A broken engine whose read barrier allows stale reads."""

    async def read_barrier(self, *, timeout_ms: int) -> int:
        return 0


class FixedIndexEngine(MemoryEngine):
    """A broken engine that acknowledges every command at log index 1."""

    async def propose(self, command: bytes, *, timeout_ms: int) -> ApplyResult:
        return ApplyResult(1, (await super().propose(command, timeout_ms=timeout_ms)).result)


class SingleReplicaCluster(Cluster):
    """A cluster with one replica, whose engine is an `engine_class`."""

    engine_class: type[MemoryEngine] = MemoryEngine

    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        return self.engine_class(state_machine, replica_id=replica_id, limits=LIMITS)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """Run one replica on the correct memory engine."""
    cluster = SingleReplicaCluster(["m1"])
    await cluster.start_all()
    yield cluster
    await cluster.close()


class TestMemory(EngineConformance):
    """The memory engine meets the engine contract, except for durability."""


@pytest.mark.parametrize(
    ("broken", "what"), [(StaleReadEngine, "a read missed"), (FixedIndexEngine, "a command got index")]
)
async def test_conformance_suite_detects_stale_reads_and_wrong_indexes(broken: type[MemoryEngine], what: str) -> None:
    cluster = SingleReplicaCluster(["m1"])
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
def test_proposal_outcome_that_contradicts_the_log_is_detected(
    log: list[bytes], end: ApplyResult | NotApplied | OutcomeUnknown
) -> None:
    with pytest.raises(AssertionError):
        conformance.assert_outcomes(log, [b"x"], [end], others=[b"y"])
