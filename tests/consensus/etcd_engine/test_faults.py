"""Tests the etcd engine under member crashes, pauses, partitions, compaction and lease expiry."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from callboard.consensus.etcd_engine import engine as engine_module
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.election import read_boot_clock
from callboard.consensus.etcd_engine.errors import EtcdRejected, EtcdUnreachable
from callboard.consensus.etcd_engine.layout import Head, Keys, encode
from callboard.consensus.etcd_engine.snapshots import SnapshotWriter
from callboard.consensus.interface import (
    ApplyResult,
    EngineFailed,
    EngineStartError,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    ReadFailed,
)
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import DEADLINE_S
from tests.support.consensus.conformance import (
    TIMEOUT_MS,
    Clients,
    assert_outcomes,
    capture_outcome,
    eventually,
    wait_for_agreement,
)
from tests.support.consensus.etcd_replicas import EtcdReplicas

pytestmark = [pytest.mark.slow, pytest.mark.process]


@pytest.fixture
async def three(etcd3: EtcdCluster, tmp_path: Path) -> AsyncIterator[EtcdReplicas]:
    """Run three replicas on a three-member etcd cluster."""
    async with EtcdReplicas(["a", "b", "c"], etcd3, tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def two(etcd1: EtcdCluster, tmp_path: Path) -> AsyncIterator[EtcdReplicas]:
    """Run two replicas on a single etcd member."""
    async with EtcdReplicas(["a", "b"], etcd1, tmp_path) as cluster:
        yield cluster


async def test_clients_survive_etcd_member_crashes(three: EtcdReplicas) -> None:
    clients = Clients(three)
    await clients.progress()
    for victim in ("leader", "follower"):
        leader = await asyncio.to_thread(three.etcd.leader)
        number = leader if victim == "leader" else (leader + 1) % 3
        three.etcd.members[number].kill()
        await clients.progress()
        three.etcd.members[number].start()
        await asyncio.to_thread(three.etcd.wait_healthy)
        await clients.progress()
    await clients.stop()


async def test_leader_steps_down_when_etcd_hangs(etcd1: EtcdCluster, tmp_path: Path) -> None:
    async with EtcdReplicas(["a"], etcd1, tmp_path) as cluster:
        engine = cluster.engine(await cluster.leader())
        await etcd1.members[0].suspend()
        try:
            end = await capture_outcome(engine.propose(b"doubtful", timeout_ms=300))
            assert isinstance(end, OutcomeUnknown | NotLeader)
            with pytest.raises(ReadFailed):
                await engine.read_barrier(timeout_ms=300)
            await eventually(lambda: not engine.leadership().is_local, "the leader's lease expires on its own clock")
            assert engine.leadership().leader is None
            with pytest.raises(NotLeader):
                await engine.propose(b"late", timeout_ms=300)
        finally:
            etcd1.members[0].resume()
        await cluster.append(b"after")
        commands = await wait_for_agreement(cluster)
        assert commands.count(b"doubtful") <= 1
        assert b"late" not in commands


async def test_frozen_leader_sees_its_leadership_expire_before_timers_run(etcd1: EtcdCluster, tmp_path: Path) -> None:
    leap_s = 0.0
    async with EtcdReplicas(["a"], etcd1, tmp_path, clock=lambda: read_boot_clock() + leap_s) as cluster:
        engine = cluster.engine(await cluster.leader())
        leap_s = 1000.0  # as if the process had been frozen: no callback has run since
        assert not engine.leadership().is_local
        with pytest.raises(NotLeader):
            await engine.propose(b"late", timeout_ms=TIMEOUT_MS)
        await cluster.leader()  # the replica still owns its election key, so it leads again after a renewal
        assert await wait_for_agreement(cluster) == []


async def test_watch_resumes_after_external_compaction(two: EtcdReplicas) -> None:
    leader = await two.leader()
    follower = next(name for name in two.replica_ids if name != leader)
    await two.isolate(follower)
    before = [b"%d" % number for number in range(80)]
    for command in before:
        await two.append(command, [leader])
    await asyncio.to_thread(two.etcd.compact)
    await two.heal()
    assert await wait_for_agreement(two) == before
    assert two.state_machines[follower].restores == 0, "the follower restored a snapshot although the log was complete"


async def test_the_leader_writes_chunked_snapshots_and_cleans_up(
    etcd1: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A lost lease or a timeout would postpone log cleanup to the next snapshot, so both limits are long.
    monkeypatch.setattr(engine_module, "CALL_TIMEOUT_MS", 60_000)
    replicas = EtcdReplicas(
        ["a", "b"], etcd1, tmp_path, snapshot_commands=20, snapshot_chunk_bytes=1024, lease_ms=60_000
    )
    async with replicas as cluster:
        for number in range(70):
            await cluster.append(b"%d" % number + b"x" * 100)
        keys = Keys(cluster.prefix)
        follower = cluster.engine("a" if await cluster.leader() == "b" else "b")
        await eventually(lambda: follower._follower.snapshot_index >= 40, "several snapshots are written")

        async def count_keys() -> tuple[int, int]:
            return await asyncio.to_thread(etcd1.count_keys, keys.log), await asyncio.to_thread(
                etcd1.count_keys, keys.chunks
            )

        await cluster.compact(await cluster.leader())
        log, chunks = await count_keys()
        assert log == 0
        assert 10 < chunks < 30, f"{chunks} chunks of 1 KiB do not match one snapshot of 70 commands"
        before = await wait_for_agreement(cluster)
        await cluster.stop("a")
        await cluster.start("a")
        assert cluster.state_machines["a"].restores == 1
        assert await wait_for_agreement(cluster) == before


async def test_concurrent_snapshots_do_not_delete_each_other(
    etcd1: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clear, clearing, may_continue = SnapshotWriter._clear, asyncio.Event(), asyncio.Event()

    async def clear_later(self: SnapshotWriter, *arguments: Any) -> bool:
        clearing.set()
        await may_continue.wait()
        return await clear(self, *arguments)

    async with EtcdReplicas(["a"], etcd1, tmp_path) as cluster:
        await cluster.append(b"one")
        engine = cluster.engine(await cluster.leader())
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotWriter, "_clear", clear_later)
            first = asyncio.ensure_future(engine.write_snapshot())
            await clearing.wait()
        await cluster.append(b"two")
        second = asyncio.ensure_future(engine.write_snapshot())
        await asyncio.wait({second}, timeout=0.5)  # long enough to finish, unless it waits for the first snapshot
        may_continue.set()
        assert all(await asyncio.gather(first, second))
        await cluster.stop("a")
        await cluster.start("a")
        assert await wait_for_agreement(cluster) == [b"one", b"two"]


async def test_delayed_snapshot_requests_spare_newer_snapshot(
    etcd1: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with EtcdReplicas(["a"], etcd1, tmp_path, lease_ms=60_000) as cluster:
        await cluster.append(b"one")
        engine = cluster.engine("a")
        sent = AsyncMock(wraps=engine._snapshots._write_fenced)
        with monkeypatch.context() as patch:
            patch.setattr(engine._snapshots, "_write_fenced", sent)
            assert await engine.write_snapshot()
        await cluster.append(b"two")
        assert await engine.write_snapshot()
        for call in sent.call_args_list:  # replay the requests, as if the network or etcd had delayed them
            await engine._snapshots._write_fenced(*call.args)
        await cluster.stop("a")
        await cluster.start("a")
        assert await wait_for_agreement(cluster) == [b"one", b"two"]


async def test_revoked_lease_starts_new_term_without_data_loss(two: EtcdReplicas) -> None:
    leader = await two.leader()
    engine = two.engine(leader)
    term = engine.leadership().term
    clients = Clients(two)
    await clients.progress()
    await asyncio.to_thread(two.etcd.call_gateway, "/v3/lease/revoke", {"ID": str(engine._election.lease_id)})
    await eventually(lambda: any(e.leadership().term > term for e in two.engines.values()), "a new term")
    await clients.progress()
    await clients.stop()


async def test_a_gracefully_stopped_replica_withdraws_its_candidacy(two: EtcdReplicas) -> None:
    """A stopping replica must revoke its etcd lease, so that the next leader need not wait for the lease to expire."""
    leader = await two.leader()
    for name in sorted(two.engines, key=leader.__eq__):
        lease_id = two.engine(name)._election.lease_id
        await two.stop(name)
        left = await asyncio.to_thread(two.etcd.call_gateway, "/v3/lease/timetolive", {"ID": str(lease_id)})
        assert int(left["TTL"]) < 0


async def test_compaction_is_probed_at_each_poll_only_until_it_succeeds(
    etcd1: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each probe makes etcd 3.4 log a warning."""
    monkeypatch.setattr(engine_module, "ETCD_POLL_S", 0.01)
    outcomes = [EtcdUnreachable("no answer"), EtcdRejected("permission denied"), *[None] * 1000]
    with (
        patch.object(EtcdClient, "compact", side_effect=outcomes) as probes,
        patch.object(EtcdClient, "status", autospec=True, side_effect=EtcdClient.status) as polls,
    ):
        async with EtcdReplicas(["a"], etcd1, tmp_path, compact_history=True) as cluster:
            await eventually(lambda: polls.call_count >= 10, "ten polls")
            assert probes.call_count == 3
            assert not cluster.engine("a").status().compaction_error


async def test_full_etcd_rejects_writes_and_serves_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_module, "ETCD_POLL_S", 0.05)
    quota = "--quota-backend-bytes=1000000"
    with EtcdCluster(tmp_path / "etcd", 1, arguments=(quota,)) as etcd:
        async with EtcdReplicas(["a"], etcd, tmp_path) as cluster:
            engine = cluster.engine(await cluster.leader())
            ends: list[ApplyResult | NotApplied | OutcomeUnknown] = []
            commands: list[bytes] = []
            while not ends or isinstance(ends[-1], ApplyResult):
                assert len(commands) < 20_000, "etcd accepted 80 MB despite a quota of 1 MB"
                batch = [b"%d" % number + b"x" * 4000 for number in range(len(commands), len(commands) + 30)]
                commands += batch
                ends += await asyncio.gather(
                    *(capture_outcome(engine.propose(each, timeout_ms=TIMEOUT_MS)) for each in batch)
                )
            assert isinstance(ends[-1], NotApplied)
            assert "database space exceeded" in str(ends[-1])
            log = await wait_for_agreement(cluster)
            assert_outcomes(log, commands, ends)
            await eventually(lambda: "NOSPACE" in dict(engine.status().details)["etcd alarms"], "the alarm is reported")
            assert dict(engine.status().details)["etcd version"].startswith("3.")


async def test_corrupt_entry_stops_engine(two: EtcdReplicas) -> None:
    await two.append(b"good")
    failure = asyncio.ensure_future(two.engines["a"].wait_failed())
    await asyncio.to_thread(two.etcd.put, Keys(two.prefix).entry(2), b"\xff\xff")
    reason = await asyncio.wait_for(failure, DEADLINE_S)
    assert isinstance(reason, EngineFailed)
    assert "00002 is not a valid LogEntry" in str(reason)
    assert not two.engines["a"].leadership().is_local
    with pytest.raises(NotApplied):
        await two.engines["a"].propose(b"no", timeout_ms=TIMEOUT_MS)
    with pytest.raises(ReadFailed):
        await two.engines["a"].read_barrier(timeout_ms=TIMEOUT_MS)


async def test_an_etcd_rollback_stops_the_engine(two: EtcdReplicas) -> None:
    await two.append(b"one")
    failure = asyncio.ensure_future(two.engines["b"].wait_failed())
    await asyncio.to_thread(two.etcd.delete, f"{two.prefix}/head".encode())
    engine = two.engines["b"]
    with pytest.raises(ReadFailed):
        await engine.read_barrier(timeout_ms=TIMEOUT_MS)
    assert "has no log head" in str(await asyncio.wait_for(failure, DEADLINE_S))


async def test_log_rollback_with_higher_revision_stops_engines(two: EtcdReplicas) -> None:
    for command in (b"one", b"two"):
        await two.append(command)
    await wait_for_agreement(two)
    failures = asyncio.gather(*(engine.wait_failed() for engine in two.engines.values()))
    await asyncio.to_thread(two.etcd.put, f"{two.prefix}/head".encode(), encode(Head(1, b"old")))
    assert all("etcd's log ends at position 1," in str(each) for each in await asyncio.wait_for(failures, DEADLINE_S))
    await two.stop("a")
    await asyncio.to_thread(two.etcd.put, f"{two.prefix}/head".encode(), encode(Head(9, b"extended")))
    with pytest.raises(
        EngineStartError, match="cannot be used because of an earlier error: etcd's log ends at position 1,"
    ):
        await two.start("a")


@pytest.mark.parametrize("other_etcd", [False, True], ids=["stopped", "met another cluster id"])
async def test_no_replica_starts_on_a_shorter_log(etcd1: EtcdCluster, tmp_path: Path, *, other_etcd: bool) -> None:
    async with EtcdReplicas(["a"], etcd1, tmp_path) as one:
        await one.append(b"one")
        if other_etcd:
            one.engine("a")._client._etcd_cluster = 1
            with pytest.raises(ReadFailed):
                await one.engines["a"].read_barrier(timeout_ms=TIMEOUT_MS)
        await one.stop("a")
        for index in (0, 9):  # 9: another replica missed the rollback and extended the old log
            await asyncio.to_thread(etcd1.put, Keys(one.prefix).head, encode(Head(index, b"old")))
            with pytest.raises(EngineStartError, match="etcd's log ends at position 0, but 1 was applied here"):
                await one.start("a")


async def test_two_processes_cannot_run_with_one_id(etcd1: EtcdCluster, tmp_path: Path) -> None:
    async with EtcdReplicas(["a"], etcd1, tmp_path / "1") as first:
        await first.leader()
        second = EtcdReplicas(["a"], etcd1, tmp_path / "2")
        second.prefix = first.prefix
        async with second:
            reason = await asyncio.wait_for(second.engines["a"].wait_failed(), DEADLINE_S)
            assert "another process runs as replica a" in str(reason)
            await first.append(b"unharmed")


async def test_etcd_outage_is_logged_without_flooding(
    etcd1: EtcdCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG", "callboard.consensus.etcd_engine")
    async with EtcdReplicas(["a"], etcd1, tmp_path) as cluster:
        await cluster.leader()
        etcd1.members[0].kill()
        try:
            await eventually(lambda: caplog.text.count("watch failed, resuming") >= 6, "the watches fail repeatedly")
            await eventually(lambda: "cannot renew the etcd lease" in caplog.text, "the outage is logged")
        finally:
            etcd1.members[0].start()
            await asyncio.to_thread(etcd1.wait_healthy)
        await eventually(lambda: "etcd lease renewal has recovered" in caplog.text, "the recovery is logged")
        assert {record.levelname for record in caplog.records if "watch failed, resuming" in record.message} == {
            "DEBUG"
        }
