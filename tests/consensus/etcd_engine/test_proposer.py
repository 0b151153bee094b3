"""Tests proposal outcomes with two leaders and a store that drops and delays requests and responses.

The store is a small model of etcd transactions. The mutant tests show that the check catches a broken proposer.
"""

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import pytest

from callboard.consensus.etcd_engine import proposer as proposer_module
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Head, LogEntry, decode, encode
from callboard.consensus.etcd_engine.proposer import EtcdProposer, LeaderTerm
from callboard.consensus.etcd_engine.snapshots import Fence
from callboard.consensus.interface import ApplyResult, EngineLimits, NotApplied, OutcomeUnknown
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from harness.cluster.processes import DEADLINE_S
from tests.support.consensus.conformance import assert_outcomes, capture_outcome
from tests.support.consensus.etcd_store import KEYS, Store

SCHEDULES = 150
Outcomes = dict[bytes, ApplyResult | NotApplied | OutcomeUnknown]


class UnreliableClient:
    """A fake `EtcdClient` that randomly rejects, drops and delays the proposer's transactions."""

    def __init__(self, store: Store, chance: random.Random, alter: Callable[[rpc.TxnRequest], None]) -> None:
        self._store = store
        self._chance = chance
        self._alter = alter
        self.delayed: list[rpc.TxnRequest] = []
        self.is_reliable = False

    async def txn(
        self,
        compare: Iterable[rpc.Compare],
        success: Iterable[rpc.RequestOp],
        failure: Iterable[rpc.RequestOp] = (),
        *,
        timeout_ms: int,
    ) -> rpc.TxnResponse:
        """Run the transaction, or randomly reject it, drop it, delay it or drop its response."""
        request = rpc.TxnRequest(compare=compare, success=success, failure=failure)
        self._alter(request)
        await asyncio.sleep(0)
        fate = (
            "answer"
            if self.is_reliable
            else self._chance.choice(["answer", "answer", "lose", "mute", "delay", "refuse"])
        )
        if fate == "refuse":
            raise EtcdRejected("not now")
        if fate == "lose":
            raise EtcdUnreachable("lost", may_have_run=True)
        if fate == "delay":
            self.delayed.append(request)
            raise EtcdUnreachable("late", may_have_run=True)
        reply = self._store.txn(request)
        await asyncio.sleep(0)
        if fate == "mute":
            raise EtcdUnreachable("answer lost", may_have_run=True)
        return reply

    def deliver_delayed_request(self) -> None:
        """Apply one randomly chosen delayed request, if there is any."""
        if self.delayed:
            self._store.txn(self.delayed.pop(self._chance.randrange(len(self.delayed))))


class Leader:
    """A minimal leader around a proposer. It applies each entry as soon as the proposer reports the commit."""

    def __init__(self, name: str, store: Store, chance: random.Random, alter: Callable[[rpc.TxnRequest], None]) -> None:
        self.key = KEYS.candidate(name)
        self.store = store
        self.client = UnreliableClient(store, chance, alter)
        client: Any = self.client
        self.proposer = EtcdProposer(
            client, KEYS, EngineLimits(), batch_bytes=1000, deliver=self._deliver, leader=lambda: None
        )

    async def _deliver(self, entry: LogEntry) -> None:
        positions = range(entry.first_index, entry.first_index + len(entry.commands))
        self.proposer.on_entry(entry, list(positions))

    async def start_term(self) -> None:
        """Start a term as the engine does: wait for pending outcomes, then read the log head under the election key."""
        self.store.put(self.key, b"")
        await self.proposer.settled.wait()
        found = self.store.keys.get(self.key)
        if found is not None:
            head = self.store.keys[KEYS.head]
            fence = Fence(self.key, found.create_revision)
            self.proposer.open(LeaderTerm(fence, decode(Head, KEYS.head, head.value), head.mod_revision))

    def depose(self) -> None:
        """Delete the leader's election key without notifying the leader."""
        self.store.delete(self.key)


def unaltered(request: rpc.TxnRequest) -> None:
    """Leave the transaction unchanged, for runs without a mutant."""


async def heal_and_settle(leaders: Sequence[Leader], chance: random.Random) -> None:
    """Randomly stop leaders, heal the network, wait for all outcomes and deliver the delayed requests."""
    for leader in leaders:
        if chance.random() < 0.3:
            leader.proposer.abandon("the engine stopped")
        leader.client.is_reliable = True
    await asyncio.wait_for(asyncio.gather(*(leader.proposer.settled.wait() for leader in leaders)), DEADLINE_S)
    for leader in leaders:
        leader.proposer.close()
        while leader.client.delayed:
            leader.client.deliver_delayed_request()


async def run_schedule(seed: int, alter: Callable[[rpc.TxnRequest], None] = unaltered) -> tuple[list[bytes], Outcomes]:
    """Alternate between two leaders while clients propose. Return the log and the outcomes that clients received."""
    chance = random.Random(seed)
    store = Store()
    store.put(KEYS.head, encode(Head(index=0, token=b"")))
    leaders = [Leader(name, store, chance, alter) for name in ("a", "b")]
    runs = [asyncio.ensure_future(leader.proposer.run()) for leader in leaders]
    outcomes: Outcomes = {}

    async def propose(leader: Leader, command: bytes) -> None:
        outcomes[command] = await capture_outcome(leader.proposer.propose(command, timeout_ms=chance.choice([5, 5000])))

    proposals = []
    current: Leader | None = None
    for step in range(25):
        if current is None or chance.random() < 0.25:
            if current is not None:
                current.depose()
                if chance.random() < 0.5:
                    current.proposer.close()
            current = chance.choice(leaders)
            starts = [asyncio.ensure_future(current.start_term())]
            await asyncio.wait(starts, timeout=0.005)
            for leader_term in starts:
                leader_term.cancel()
        for number in range(chance.randrange(3)):
            leader = chance.choice(leaders)
            proposals.append(asyncio.ensure_future(propose(leader, b"%d.%d" % (step, number))))
        for _ in range(chance.randrange(4)):
            await asyncio.sleep(0)
        chance.choice(leaders).client.deliver_delayed_request()
    await heal_and_settle(leaders, chance)
    await asyncio.gather(*proposals)
    for run in runs:
        run.cancel()
    await asyncio.gather(*runs, return_exceptions=True)
    return store.log(), outcomes


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer_module, "SEND_PAUSE_S", 0)


@pytest.mark.slow
async def test_outcomes_are_correct_in_random_schedules() -> None:
    kinds: set[type] = set()
    for seed in range(SCHEDULES):
        log, outcomes = await run_schedule(seed)
        assert_outcomes(log, list(outcomes), list(outcomes.values()))
        kinds |= {type(end) for end in outcomes.values()}
    assert ApplyResult in kinds
    assert OutcomeUnknown in kinds
    assert any(issubclass(kind, NotApplied) for kind in kinds)


def forget_the_head(request: rpc.TxnRequest) -> None:
    """Mutate the transaction so that it does not check the log head."""
    kept = [compare for compare in request.compare if compare.key != KEYS.head]
    del request.compare[:]
    request.compare.extend(kept)


def forget_the_fence(request: rpc.TxnRequest) -> None:
    """Mutate the transaction so that it does not check the leader's election key."""
    kept = [compare for compare in request.compare if compare.key == KEYS.head]
    del request.compare[:]
    request.compare.extend(kept)


async def fails_within_schedules(alter: Callable[[rpc.TxnRequest], None]) -> bool:
    """Return whether any schedule produces a wrong outcome."""
    for seed in range(SCHEDULES):
        log, outcomes = await run_schedule(seed, alter)
        try:
            assert_outcomes(log, list(outcomes), list(outcomes.values()))
        except AssertionError:
            return True
    return False


@pytest.mark.slow
async def test_append_without_checking_the_log_head_is_detected() -> None:
    assert await fails_within_schedules(forget_the_head)


async def test_unknown_outcome_reported_as_rejection_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def settle_without_retry(self: EtcdProposer, batch: Any) -> None:
        try:
            verdict = self._determine_outcome(batch, await self._send(batch))
        except (EtcdRejected, EtcdUnreachable) as error:
            batch.reject(NotApplied(str(error)))
            return
        if verdict.committed:
            await self._deliver(batch.entry)
        else:
            batch.reject(NotApplied("no"))
        self.close()

    monkeypatch.setattr(EtcdProposer, "_settle", settle_without_retry)
    assert await fails_within_schedules(unaltered)


@pytest.mark.parametrize("alter", [unaltered, forget_the_fence])
async def test_deposed_leader_is_fenced(alter: Callable[[rpc.TxnRequest], None]) -> None:
    store = Store()
    store.put(KEYS.head, encode(Head(index=0, token=b"")))
    leader = Leader("a", store, random.Random(0), alter)
    leader.client.is_reliable = True
    await leader.start_term()
    leader.depose()
    run = asyncio.ensure_future(leader.proposer.run())
    rejected = isinstance(await capture_outcome(leader.proposer.propose(b"late", timeout_ms=5000)), NotApplied)
    assert rejected is (alter is unaltered)
    assert leader.proposer.is_open is not rejected
    assert store.log() == ([] if rejected else [b"late"])
    run.cancel()


async def test_command_written_despite_quota_error_is_applied() -> None:
    store = Store()
    store.put(KEYS.head, encode(Head(index=0, token=b"")))

    def without_space(request: rpc.TxnRequest) -> None:
        if any(step.HasField("request_put") for step in request.success):
            if not store.log():
                store.txn(request)
            raise EtcdRejected("etcdserver: mvcc: database space exceeded")

    leader = Leader("a", store, random.Random(0), without_space)
    leader.client.is_reliable = True
    await leader.start_term()
    running = asyncio.ensure_future(leader.proposer.run())
    ends = [await capture_outcome(leader.proposer.propose(each, timeout_ms=5000)) for each in (b"written", b"refused")]
    running.cancel()
    assert store.log() == [b"written"]
    assert [type(each) for each in ends] == [ApplyResult, NotApplied]


@pytest.mark.parametrize("obstacle", ["rejection", "snapshot"])
async def test_command_written_despite_quota_error_is_not_rejected_if_its_entry_cannot_be_read(obstacle) -> None:
    store, requests = Store(), []
    store.put(KEYS.head, encode(Head(index=0, token=b"")))

    def without_space(request: rpc.TxnRequest) -> None:
        requests.append(request)
        if len(requests) == 1:
            store.txn(request)
            if obstacle == "snapshot":
                store.delete(KEYS.entry(1))
            raise EtcdRejected("etcdserver: mvcc: database space exceeded")
        if len(requests) == 2 and obstacle == "rejection":
            raise EtcdRejected("etcdserver: permission denied")

    leader = Leader("a", store, random.Random(0), without_space)
    leader.client.is_reliable = True
    await leader.start_term()
    running = asyncio.ensure_future(leader.proposer.run())
    end = await capture_outcome(leader.proposer.propose(b"written", timeout_ms=5000))
    running.cancel()
    assert isinstance(end, ApplyResult if obstacle == "rejection" else OutcomeUnknown)
