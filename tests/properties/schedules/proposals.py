"""Random schedules of two proposers of the etcd engine, whose requests and responses are dropped and delayed."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from unittest.mock import patch

from callboard.consensus.etcd_engine import proposer as proposer_module
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Head, LogEntry, decode, encode
from callboard.consensus.etcd_engine.proposer import EtcdProposer, LeaderTerm
from callboard.consensus.etcd_engine.snapshots import Fence
from callboard.consensus.interface import ApplyResult, EngineLimits, NotApplied, OutcomeUnknown
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from callboard.testing import virtual_time
from harness.cluster.processes import DEADLINE_S
from tests.support.consensus.conformance import assert_outcomes, capture_outcome
from tests.support.consensus.etcd_store import KEYS, Store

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


def walk_proposals(seed: int) -> Counter[str]:
    """Run one schedule on virtual time, and check each outcome against the log."""
    with patch.object(proposer_module, "SEND_PAUSE_S", (0.001, 0.004)[seed % 2]):  # a schedule lasts milliseconds
        log, outcomes = virtual_time.run(run_schedule(seed))
    assert_outcomes(log, list(outcomes), list(outcomes.values()))
    return Counter(type(each).__name__ for each in outcomes.values())
