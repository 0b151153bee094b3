"""Conformance suite for the engine contract in `callboard.consensus.interface`.

To test an engine, subclass `Cluster` to run its replicas, and subclass `EngineConformance` in a `test_*.py` module with
a `cluster` fixture. Tests that need a capability missing from `Cluster.abilities`, such as durability, are skipped.
"""

import abc
import asyncio
import enum
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

import pytest

from callboard.consensus.interface import (
    ApplyResult,
    Engine,
    EngineLimits,
    EngineStartError,
    Leadership,
    LeadershipObserver,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    QueueFull,
    ReadFailed,
)
from harness.cluster.processes import DEADLINE_S
from tests.support.consensus.state_machine import RAISE, ListMachine

TIMEOUT_MS = 20_000
LIMITS = EngineLimits(pending_proposals=64, command_bytes=4096)
"""Small limits, used for every engine under test."""


class Ability(enum.Enum):
    """The abilities of a cluster under test."""

    DURABLE = enum.auto()
    """Acknowledged commands survive `kill` of every replica."""
    ISOLATE = enum.auto()
    """`isolate` and `heal` work."""
    COMPACT = enum.auto()
    """`compact` makes a replica replace its log by a snapshot."""
    HANG = enum.auto()
    """An isolated leader keeps proposals waiting for a while (so that a queue can be filled)."""


class Cluster(abc.ABC):
    """The replicas of one engine, in this process. A restarted replica keeps only its files."""

    abilities: frozenset[Ability] = frozenset()

    def __init__(self, replica_ids: Sequence[str]) -> None:
        self.replica_ids = tuple(replica_ids)
        self.engines: dict[str, Engine] = {}
        self.state_machines: dict[str, ListMachine] = {}

    @abc.abstractmethod
    def build(self, replica_id: str, state_machine: ListMachine) -> Engine:
        """Build an engine with `LIMITS` on the replica's existing files."""

    async def kill(self, replica_id: str) -> None:
        """Stop the replica as abruptly as the engine allows, without a final message or write."""
        raise NotImplementedError

    async def isolate(self, replica_id: str) -> None:
        """Partition a running replica from all others."""
        raise NotImplementedError

    async def heal(self) -> None:
        """Undo every `isolate`."""
        raise NotImplementedError

    async def compact(self, replica_id: str) -> None:
        """Replace the replica's log up to its applied index by a snapshot."""
        raise NotImplementedError

    async def start(self, replica_id: str, *observers: LeadershipObserver) -> Engine:
        """Start the replica on its existing files, with an empty state machine."""
        state_machine = ListMachine()
        engine = self.build(replica_id, state_machine)
        for observer in observers:
            engine.observe_leadership(observer)
        await engine.start()
        self.state_machines[replica_id] = state_machine
        self.engines[replica_id] = engine
        return engine

    async def stop(self, replica_id: str) -> None:
        """Stop the replica cleanly."""
        engine = self.engines.pop(replica_id)
        await engine.stop()

    async def start_all(self) -> None:
        """Start every replica that is not running."""
        for replica_id in self.replica_ids:
            if replica_id not in self.engines:
                await self.start(replica_id)

    async def close(self) -> None:
        """Stop every running replica."""
        for replica_id in list(self.engines):
            await self.stop(replica_id)

    async def leader(self, among: Sequence[str] | None = None) -> str:
        """Wait until a replica confirms its leadership with a linearizable read, and return its id."""
        names = [name for name in (among or self.replica_ids) if name in self.engines]
        deadline = asyncio.get_running_loop().time() + DEADLINE_S
        while asyncio.get_running_loop().time() < deadline:
            for name in names:
                engine = self.engines[name]
                if not engine.leadership().is_local:
                    continue
                try:
                    await engine.read_barrier(timeout_ms=2000)
                except ReadFailed:
                    continue
                if engine.leadership().is_local:
                    return name
            await asyncio.sleep(0.01)
        raise AssertionError(f"no leader: {[(name, self.engines[name].leadership()) for name in names]}")

    async def append(self, command: bytes, among: Sequence[str] | None = None) -> ApplyResult:
        """Propose a command to the current leader until it is acknowledged. Retries may duplicate the command."""
        deadline = asyncio.get_running_loop().time() + DEADLINE_S
        names = [name for name in (among or self.replica_ids) if name in self.engines]
        while asyncio.get_running_loop().time() < deadline:
            engine = next((self.engines[name] for name in names if self.engines[name].leadership().is_local), None)
            if engine is not None:
                try:
                    return await engine.propose(command, timeout_ms=TIMEOUT_MS)
                except NotApplied, OutcomeUnknown:
                    pass
            await asyncio.sleep(0.01)
        raise AssertionError(f"{command!r} was not acknowledged within {DEADLINE_S} s")


async def eventually(condition: Callable[[], bool], what: str) -> None:
    """Wait until `condition` holds."""
    deadline = asyncio.get_running_loop().time() + DEADLINE_S
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, f"timed out waiting until {what}"
        await asyncio.sleep(0.01)


async def wait_for_agreement(cluster: Cluster) -> list[bytes]:
    """Wait for every running replica, check that all hold the same entries, and return the commands."""
    await cluster.leader()
    for engine in cluster.engines.values():
        await retry_read_barrier(engine)
    state_machines = [cluster.state_machines[name] for name in cluster.engines]
    await eventually(
        lambda: len({tuple(state_machine.entries) for state_machine in state_machines}) == 1, "all replicas agree"
    )
    for state_machine in state_machines:
        state_machine.assert_order()
    return state_machines[0].commands


async def retry_read_barrier(engine: Engine) -> int:
    """Retry a read barrier through elections, and return its index."""
    deadline = asyncio.get_running_loop().time() + DEADLINE_S
    while True:
        try:
            return await engine.read_barrier(timeout_ms=2000)
        except ReadFailed:
            assert asyncio.get_running_loop().time() < deadline, f"no read barrier succeeded within {DEADLINE_S} s"
            await asyncio.sleep(0.02)


async def capture_outcome(proposal: Awaitable[ApplyResult]) -> ApplyResult | NotApplied | OutcomeUnknown:
    """Return a proposal's result, or its error instead of raising it."""
    try:
        return await proposal
    except (NotApplied, OutcomeUnknown) as error:
        return error


class Clients:
    """Concurrent clients that propose commands, occasionally read, and check the responses."""

    def __init__(self, cluster: Cluster, count: int = 4, *, pause_s: float = 0.001) -> None:
        self.acknowledged = 0
        """The number of acknowledged commands."""
        self._cluster = cluster
        self._commands: list[bytes] = []
        self._outcomes: list[ApplyResult | NotApplied | OutcomeUnknown] = []
        self._pause_s = pause_s
        self._last_index = 0
        """The highest log index acknowledged to any client."""
        self._running = True
        self._tasks = [asyncio.ensure_future(self._run(Random(number))) for number in range(count)]

    async def progress(self, count: int = 20) -> None:
        """Wait until `count` more commands are acknowledged."""
        goal = self.acknowledged + count
        await eventually(lambda: self.acknowledged >= goal, f"{count} more commands are acknowledged")

    async def stop(self) -> None:
        """Let each client finish its command, then compare all outcomes with the replicas' logs."""
        self._running = False
        await asyncio.gather(*self._tasks)
        assert_outcomes(await wait_for_agreement(self._cluster), self._commands, self._outcomes)

    async def _run(self, random: Random) -> None:
        while self._running:
            await asyncio.sleep(self._pause_s)
            engines, before = list(self._cluster.engines.values()), self._last_index
            engine = random.choice(engines) if engines else None
            if engine is not None and random.random() < 0.1:
                with suppress(ReadFailed):
                    assert await engine.read_barrier(timeout_ms=1000) >= before, (
                        f"a read missed acknowledged index {before}"
                    )
            elif engine is not None and engine.leadership().is_local:
                await self._propose(engine, before)

    async def _propose(self, engine: Engine, before: int) -> None:
        slot = len(self._commands)
        self._commands.append(b"%d" % slot)
        self._outcomes.append(OutcomeUnknown("under way"))
        outcome = self._outcomes[slot] = await capture_outcome(engine.propose(self._commands[slot], timeout_ms=3000))
        if isinstance(outcome, ApplyResult):
            assert outcome.index > before, f"a command got index {outcome.index} after index {before} was acknowledged"
            self.acknowledged += 1
            self._last_index = max(self._last_index, outcome.index)


def skip_unless_supported(cluster: Cluster, *abilities: Ability, replicas: int = 1) -> None:
    """Skip the test unless the cluster has these abilities and enough replicas."""
    missing = [ability.name.lower() for ability in abilities if ability not in cluster.abilities]
    if missing:
        pytest.skip(f"this engine cannot: {', '.join(missing)}")
    if len(cluster.replica_ids) < replicas:
        pytest.skip(f"needs {replicas} replicas")


class EngineConformance:
    """Subclass this in a test module whose `cluster` fixture starts and closes a cluster."""

    async def test_propose_returns_its_position_and_result(self, cluster: Cluster) -> None:
        leader = await cluster.leader()
        engine, state_machine = cluster.engines[leader], cluster.state_machines[leader]
        first = await engine.propose(b"one", timeout_ms=TIMEOUT_MS)
        second = await engine.propose(b"", timeout_ms=TIMEOUT_MS)
        assert (first.result, second.result) == (1, 2)
        assert first.index < second.index
        assert state_machine.entries == [(first.index, b"one"), (second.index, b"")]

    async def test_concurrent_proposals_get_their_own_results(self, cluster: Cluster) -> None:
        engine = cluster.engines[await cluster.leader()]
        commands = [b"c%d" % number for number in range(60)]
        replies = await asyncio.gather(*(engine.propose(command, timeout_ms=TIMEOUT_MS) for command in commands))
        applied = await wait_for_agreement(cluster)
        assert sorted(applied) == sorted(commands)
        assert [applied[int(str(reply.result)) - 1] for reply in replies] == commands
        assert len({reply.index for reply in replies}) == len(commands)

    async def test_reads_see_acknowledged_commands(self, cluster: Cluster) -> None:
        engine = cluster.engines[await cluster.leader()]
        for number in range(5):
            reply = await engine.propose(b"%d" % number, timeout_ms=TIMEOUT_MS)
            for name, reader in cluster.engines.items():
                index = await reader.read_barrier(timeout_ms=TIMEOUT_MS)
                assert index >= reply.index
                assert len(cluster.state_machines[name].commands) == number + 1

    async def test_overlapping_reads_are_all_confirmed(self, cluster: Cluster) -> None:
        await cluster.leader()
        for engine in cluster.engines.values():
            indexes = await asyncio.gather(*(engine.read_barrier(timeout_ms=TIMEOUT_MS) for _ in range(200)))
            assert len(indexes) == 200

    async def test_command_that_raises_an_exception_counts_as_applied(self, cluster: Cluster) -> None:
        engine = cluster.engines[await cluster.leader()]
        bad = await engine.propose(RAISE + b"on purpose", timeout_ms=TIMEOUT_MS)
        assert isinstance(bad.result, RuntimeError)
        good = await engine.propose(b"after", timeout_ms=TIMEOUT_MS)
        assert good.index > bad.index
        assert await wait_for_agreement(cluster) == [RAISE + b"on purpose", b"after"]

    async def test_oversized_command_is_rejected(self, cluster: Cluster) -> None:
        engine = cluster.engines[await cluster.leader()]
        assert engine.limits == LIMITS
        with pytest.raises(NotApplied):
            await engine.propose(b"x" * (LIMITS.command_bytes + 1), timeout_ms=TIMEOUT_MS)
        await engine.propose(b"y" * LIMITS.command_bytes, timeout_ms=TIMEOUT_MS)
        assert [len(command) for command in await wait_for_agreement(cluster)] == [LIMITS.command_bytes]

    async def test_cancelled_proposal_does_not_block_next(self, cluster: Cluster) -> None:
        engine = cluster.engines[await cluster.leader()]
        task = asyncio.ensure_future(engine.propose(b"cancelled", timeout_ms=TIMEOUT_MS))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await engine.propose(b"next", timeout_ms=TIMEOUT_MS)
        commands = await wait_for_agreement(cluster)
        assert commands[-1] == b"next"
        assert commands.count(b"cancelled") <= 1

    async def test_observers_are_notified_of_changes_and_may_raise(self, cluster: Cluster) -> None:
        replica = cluster.replica_ids[0]
        await cluster.stop(replica)
        observed: list[Leadership] = []

        def broken(leadership: Leadership) -> None:
            raise RuntimeError("an observer")

        engine = await cluster.start(replica, broken, observed.append)
        await eventually(lambda: bool(observed) and observed[-1].leader is not None, "a leader is announced")
        await cluster.leader()
        assert observed[-1] == engine.leadership()
        assert [leadership.term for leadership in observed] == sorted(leadership.term for leadership in observed)

    async def test_followers_reject_proposals_and_name_the_leader(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, replicas=3)
        leader = await cluster.leader()
        followers = [name for name in cluster.replica_ids if name != leader]
        for name in followers:
            await retry_read_barrier(cluster.engines[name])
            with pytest.raises(NotLeader) as rejection:
                await cluster.engines[name].propose(b"no", timeout_ms=TIMEOUT_MS)
            assert rejection.value.leader == leader
            assert cluster.engines[name].leadership().leader == leader
        assert await wait_for_agreement(cluster) == []

    async def test_status_is_accurate(self, cluster: Cluster) -> None:
        leader = await cluster.leader()
        reply = await cluster.engines[leader].propose(b"one", timeout_ms=TIMEOUT_MS)
        status = cluster.engines[leader].status()
        assert status.replica_id == leader
        assert status.leadership == cluster.engines[leader].leadership()
        assert status.applied_index >= reply.index
        assert status.commit_index >= status.applied_index
        assert status.durable == (Ability.DURABLE in cluster.abilities)
        assert leader not in status.peers_connected

    async def test_engine_cannot_start_twice(self, cluster: Cluster) -> None:
        replica = cluster.replica_ids[0]
        engine = cluster.engines[replica]
        with pytest.raises(EngineStartError):
            await engine.start()
        await cluster.stop(replica)
        with pytest.raises(EngineStartError):
            await engine.start()

    async def test_stop_is_idempotent_and_final(self, cluster: Cluster) -> None:
        leader = await cluster.leader()
        engine = cluster.engines[leader]
        pending = [asyncio.ensure_future(engine.propose(b"p%d" % i, timeout_ms=TIMEOUT_MS)) for i in range(10)]
        await asyncio.sleep(0)
        await cluster.stop(leader)
        await engine.stop()
        outcomes = await asyncio.gather(*(capture_outcome(task) for task in pending))
        assert all(isinstance(outcome, ApplyResult | NotApplied | OutcomeUnknown) for outcome in outcomes)
        with pytest.raises(NotApplied):
            await engine.propose(b"late", timeout_ms=TIMEOUT_MS)
        with pytest.raises(ReadFailed):
            await engine.read_barrier(timeout_ms=TIMEOUT_MS)
        assert not engine.leadership().is_local

    async def test_commands_survive_cluster_restart(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE)
        engine = cluster.engines[await cluster.leader()]
        term = engine.leadership().term
        before = [b"%d" % number for number in range(20)]
        for command in before:
            await engine.propose(command, timeout_ms=TIMEOUT_MS)
        for name in cluster.replica_ids:
            await cluster.stop(name)
        await cluster.start_all()
        assert await wait_for_agreement(cluster) == before
        await cluster.append(b"after")
        leader = await cluster.leader()
        assert cluster.engines[leader].leadership().term >= term
        assert await wait_for_agreement(cluster) == [*before, b"after"]

    async def test_commands_survive_cluster_crash_under_load(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE)
        engine = cluster.engines[await cluster.leader()]
        commands = [b"%d" % number for number in range(60)]
        tasks = [asyncio.ensure_future(engine.propose(command, timeout_ms=TIMEOUT_MS)) for command in commands]
        await asyncio.wait(tasks[:20], return_when=asyncio.FIRST_COMPLETED)
        for name in cluster.replica_ids:
            await cluster.kill(name)
        outcomes = await asyncio.gather(*(capture_outcome(task) for task in tasks))
        await cluster.start_all()
        assert_outcomes(await wait_for_agreement(cluster), commands, outcomes)

    async def test_failover_keeps_acknowledged_commands(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE, replicas=3)
        leader = await cluster.leader()
        term = cluster.engines[leader].leadership().term
        await cluster.engines[leader].propose(b"before", timeout_ms=TIMEOUT_MS)
        await cluster.kill(leader)
        await cluster.append(b"after")
        successor = await cluster.leader()
        assert successor != leader
        assert cluster.engines[successor].leadership().term > term
        await cluster.start(leader)
        commands = await wait_for_agreement(cluster)
        assert commands[0] == b"before"
        assert b"after" in commands

    async def test_isolated_leader_cannot_commit_or_read(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.ISOLATE, replicas=3)
        old = await cluster.leader()
        others = [name for name in cluster.replica_ids if name != old]
        await cluster.isolate(old)
        commands = [b"lost%d" % number for number in range(10)]
        isolated = cluster.engines[old]
        outcomes = await asyncio.gather(
            *(capture_outcome(isolated.propose(command, timeout_ms=3000)) for command in commands)
        )
        assert not any(isinstance(outcome, ApplyResult) for outcome in outcomes)
        with pytest.raises(ReadFailed):
            await isolated.read_barrier(timeout_ms=500)
        await eventually(lambda: not isolated.leadership().is_local, "the isolated leader steps down")
        await cluster.append(b"kept", others)
        await cluster.heal()
        assert_outcomes(await wait_for_agreement(cluster), [*commands], outcomes, others=[b"kept"])

    async def test_waiting_proposals_are_bounded(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.ISOLATE, Ability.HANG, replicas=3)
        leader = await cluster.leader()
        await cluster.isolate(leader)
        engine = cluster.engines[leader]
        count = LIMITS.pending_proposals
        tasks = [
            asyncio.ensure_future(capture_outcome(engine.propose(b"%d" % i, timeout_ms=2000))) for i in range(count + 5)
        ]
        outcomes = await asyncio.gather(*tasks)
        assert all(isinstance(outcome, QueueFull) for outcome in outcomes[count:])
        assert not any(isinstance(outcome, QueueFull) for outcome in outcomes[:count])
        await cluster.heal()
        commands = await wait_for_agreement(cluster)
        assert not {b"%d" % number for number in range(count, count + 5)} & set(commands)

    async def test_restarted_follower_catches_up(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE, replicas=3)
        leader = await cluster.leader()
        away = next(name for name in cluster.replica_ids if name != leader)
        await cluster.stop(away)
        for number in range(50):
            await cluster.append(b"%d" % number)
        if Ability.COMPACT in cluster.abilities:
            for name in cluster.engines:
                await retry_read_barrier(cluster.engines[name])
                await cluster.compact(name)
            await cluster.append(b"after the snapshot")
        await cluster.start(away)
        assert len(await wait_for_agreement(cluster)) >= 50
        if Ability.COMPACT in cluster.abilities:
            assert cluster.state_machines[away].restores > 0, f"{away} caught up without a snapshot"

    async def test_restart_recovers_commands_from_snapshot_and_log(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE, Ability.COMPACT)
        before = [b"%d" % number for number in range(10)]
        for command in before[:6]:
            await cluster.append(command)
        for name in cluster.replica_ids:
            await retry_read_barrier(cluster.engines[name])
            await cluster.compact(name)
        for command in before[6:]:
            await cluster.append(command)
        for name in cluster.replica_ids:
            await cluster.kill(name)
        await cluster.start_all()
        assert list(dict.fromkeys(await wait_for_agreement(cluster))) == before

    async def test_leadership_moves_to_the_only_eligible_replica(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, replicas=3)
        clients = Clients(cluster)
        for chosen in reversed(cluster.replica_ids):
            for name, engine in cluster.engines.items():
                engine.set_eligible(name == chosen)
            await cluster.leader([chosen])
            await clients.progress()
        await clients.stop()

    async def test_ineligible_replicas_lead_as_a_last_resort(self, cluster: Cluster) -> None:
        leader = await cluster.leader()
        for name, engine in cluster.engines.items():
            engine.set_eligible(name == leader)
        await cluster.append(b"before")
        cluster.engines[leader].set_eligible(False)
        await cluster.append(b"nobody is eligible")
        if len(cluster.replica_ids) >= 3:
            await cluster.stop(await cluster.leader())
            await cluster.append(b"after an election")

    async def test_stale_eligible_replica_does_not_block_election(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.ISOLATE, replicas=3)
        leader = await cluster.leader()
        stale, *others = (name for name in cluster.replica_ids if name != leader)
        for name in others:
            cluster.engines[name].set_eligible(False)
        await cluster.isolate(stale)
        await cluster.append(b"missed", [leader, *others])
        await cluster.stop(leader)
        await cluster.heal()
        await cluster.leader([stale])
        assert b"missed" in await wait_for_agreement(cluster)

    async def test_outcomes_stay_correct_across_leader_changes(self, cluster: Cluster) -> None:
        skip_unless_supported(cluster, Ability.DURABLE, Ability.ISOLATE, replicas=3)
        clients = Clients(cluster)
        for _ in range(2):
            leader = await cluster.leader()
            await cluster.isolate(leader)
            await cluster.leader([name for name in cluster.replica_ids if name != leader])
            await cluster.heal()
            leader = await cluster.leader()
            await cluster.kill(leader)
            await cluster.leader()
            await cluster.start(leader)
        await cluster.leader()
        await clients.stop()
        assert clients.acknowledged > 0


def assert_outcomes(
    log: Sequence[bytes],
    commands: Sequence[bytes],
    outcomes: Sequence[ApplyResult | NotApplied | OutcomeUnknown],
    others: Sequence[bytes] = (),
) -> None:
    """Assert that the log matches the outcomes of the proposals.

    An applied command appears once, a rejected one never, and one with an unknown outcome at most once. The log
    contains nothing else, except `others`.
    """
    for command, outcome in zip(commands, outcomes, strict=True):
        count = log.count(command)
        if isinstance(outcome, ApplyResult):
            assert count == 1, f"{command!r} was acknowledged, but appears {count} times in the log"
            assert log[int(str(outcome.result)) - 1] == command, (
                f"{command!r} got another command's result, {outcome.result}"
            )
        elif isinstance(outcome, NotApplied):
            assert count == 0, f"{command!r} was rejected with {outcome!r}, but is in the log"
        else:
            assert count <= 1, f"{command!r} appears {count} times in the log"
    assert set(log) <= {*commands, *others}, (
        f"commands in the log were never proposed: {set(log).difference(commands, others)}"
    )
