"""Tests proposal outcomes with two leaders and a store that drops and delays requests and responses.

The store is a small model of etcd transactions. The mutant tests show that the check catches a broken proposer.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from callboard.consensus.etcd_engine import proposer as proposer_module
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Head, encode
from callboard.consensus.etcd_engine.proposer import EtcdProposer
from callboard.consensus.interface import ApplyResult, NotApplied, OutcomeUnknown
from callboard.protos.generated import etcd_rpc_pb2 as rpc
from tests.properties.schedules.proposals import Leader, run_schedule, unaltered
from tests.support.consensus.conformance import assert_outcomes, capture_outcome
from tests.support.consensus.etcd_store import KEYS, Store

SCHEDULES = 150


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
