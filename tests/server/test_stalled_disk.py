"""Tests a replica on a real disk whose syncs hang or fail."""

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from callboard.cli.main import main
from callboard.consensus.disk import DirectoryLock
from callboard.consensus.interface import EngineStartError, NotApplied, ProposalError
from callboard.consensus.pysyncobj_engine import engine
from callboard.core.state.commands import CreateNamespace, Request, encode_request
from callboard.core.state.slot_records import HandoffSettings
from callboard.host import Actor, Host, MemoryStore, method
from callboard.server.replica import Replica
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import DEADLINE_S, Cluster
from harness.faults import witness
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.replicas import disk_settings, run_replica, run_replica_group, until


class FaultyDisk:
    """Makes this process's syncs hang while `responds` is clear, and then fail if `fails` is set."""

    def __init__(self) -> None:
        self.responds = threading.Event()
        self.responds.set()
        self.hang_s = DEADLINE_S
        self.fails = False
        self._sync = os.fdatasync

    def sync(self, descriptor: int) -> None:
        self.responds.wait(self.hang_s)
        if self.fails:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._sync(descriptor)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyDisk]:
    faulty = FaultyDisk()
    monkeypatch.setattr(os, "fdatasync", faulty.sync)
    monkeypatch.setattr(engine, "DISK_STALL_S", 0.3)
    yield faulty
    faulty.responds.set()


async def write(replica: Replica) -> None:
    await replica.engine.propose(encode_request(Request(CreateNamespace("new"))), timeout_ms=60_000)


async def stall(replica: Replica, disk: FaultyDisk) -> None:
    disk.responds.clear()
    with pytest.raises(ProposalError):
        await write(replica)
    assert "new" not in replica.state.namespaces


async def test_a_stall_is_reported_until_the_disk_responds(disk: FaultyDisk, tmp_path: Path) -> None:
    async with run_replica(disk_settings(tmp_path)) as replica:
        await stall(replica, disk)
        assert not replica.leads()
        assert not replica.group.reaches_quorum()
        assert f"the disk of {tmp_path} has been stalled" in str(replica.explain_not_ready())
        assert replica.metrics.registry.get_sample_value("callboard_disk_stalled_seconds")
        disk.responds.set()
        await until(lambda: replica.explain_not_ready() is None, "the replica is ready")
        await write(replica)
        assert replica.metrics.registry.get_sample_value("callboard_disk_stalled_seconds") == 0


@pytest.mark.slow
async def test_doctor_reports_stalled_disk(disk: FaultyDisk, tmp_path: Path) -> None:
    async with run_replica(disk_settings(tmp_path)) as replica:
        await stall(replica, disk)
        command = ["doctor", f"--address=127.0.0.1:{replica.grpc_port}", "--timeout=3s"]
        result = await asyncio.to_thread(CliRunner().invoke, main, command)
        assert "The disk of replica r1 has been stalled" in result.output


async def test_directory_stays_locked_until_stalled_write_ends(disk: FaultyDisk, tmp_path: Path) -> None:
    def is_unlocked() -> bool:
        with suppress(EngineStartError):
            (lock := DirectoryLock(tmp_path)).acquire()
            lock.release()
            return True
        return False

    async with run_replica(disk_settings(tmp_path)) as replica:
        await stall(replica, disk)
    assert not is_unlocked()
    disk.responds.set()
    await until(is_unlocked, "the directory is unlocked")


@pytest.mark.parametrize("stalls", [False, True])
async def test_failed_sync_stops_replica_without_acknowledging(disk: FaultyDisk, tmp_path: Path, stalls: bool) -> None:
    async with run_replica(disk_settings(tmp_path)) as replica:
        disk.fails = True
        if stalls:
            disk.responds.clear()
        with pytest.raises(ProposalError):
            await write(replica)
        disk.responds.set()
        assert "the disk failed" in await replica.wait_failed()
        assert "new" not in replica.state.namespaces


@pytest.mark.slow
async def test_follower_without_journal_acknowledges_nothing(tmp_path: Path) -> None:
    async with run_replica_group(tmp_path, CertificateAuthority()) as replicas:
        *followers, leader = sorted(replicas, key=Replica.leads)
        for each in followers:
            (each.settings.engine.directory() / "journal").unlink()
        with pytest.raises(ProposalError):
            await write(leader)
        for each in followers:
            assert "journal was deleted" in await each.wait_failed()


@pytest.mark.parametrize("loss", ["deleted journal", "replaced journal", "deleted directory"])
async def test_lone_replica_without_its_files_serves_only_reads(loss: str, tmp_path: Path) -> None:
    async with run_replica(disk_settings(tmp_path / "data")) as replica:
        await write(replica)
        journal = replica.settings.engine.directory() / "journal"
        if loss == "deleted directory":
            shutil.rmtree(journal.parent)
        else:
            journal.rename(tmp_path / "moved")
            if loss == "replaced journal":
                shutil.copy(tmp_path / "moved", journal)
        with pytest.raises(NotApplied, match="callboard backup"):
            await write(replica)
        assert "journal was deleted or replaced" in str(replica.explain_not_ready())
        command = ["backup", str(tmp_path / "backup"), f"--address=127.0.0.1:{replica.grpc_port}"]
        result = await asyncio.to_thread(CliRunner().invoke, main, command)
        assert result.exit_code == 0, result.output


@pytest.mark.slow
@pytest.mark.catches("stalled_disk_blocks_the_loop")
async def test_event_loop_blocked_by_a_stalled_disk_is_detected(disk: FaultyDisk, tmp_path: Path) -> None:
    disk.hang_s = 0.6
    with inject_bug(BUGS["stalled_disk_blocks_the_loop"]), pytest.raises(pytest.fail.Exception):
        await test_a_stall_is_reported_until_the_disk_responds(disk, tmp_path)


@pytest.mark.slow
@pytest.mark.process
async def test_long_turns_survive_a_leader_whose_disk_hangs(tmp_path: Path) -> None:
    # Runs three replica processes and six hosts with default timeouts. The leader's disk hangs for two leases.
    running, finish, store = set[Actor](), asyncio.Event(), MemoryStore()

    class Export(Actor):
        @method
        async def run(self) -> None:
            running.add(self)
            await finish.wait()

    program = ("harness.faults.launcher", "--witness", "replica")
    async with Cluster(3, directory=tmp_path, program=program) as cluster, AsyncExitStack() as stack:
        addresses = ",".join(cluster.addresses)
        for number in range(6):
            host = Host(actors=[Export], name=f"h{number}", listen="127.0.0.1:0", cluster=addresses, store=store)
            await stack.enter_async_context(host)
        stack.callback(finish.set)
        calls = [host.client.actor(Export, str(number), timeout_ms=120_000).run() for number in range(30)]
        results = asyncio.gather(*calls, return_exceptions=True)
        await until(lambda: len(running) == 30, "all turns run")
        leader = await cluster.leader()
        witness.slow_down(leader.data_dir.with_name("synced"), 3_600_000)

        async def has_outlasted_leases() -> bool:
            stalled_s = (await leader.metrics()).get(("callboard_disk_stalled_seconds", ""), 0)
            return 1000 * stalled_s > 2 * HandoffSettings().lease_ms

        await until(has_outlasted_leases, "the stall has lasted two leases")
        finish.set()
        assert await results == [None] * 30
