"""Tests edge cases and error reporting in the consensus engines' components."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from attrs import field, frozen

from callboard.consensus.common import LeadershipFeed
from callboard.consensus.disk import RealDisk
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.directory import IDENTITY_FILE, ReplicaDirectory
from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.errors import EtcdUnreachable, HistoryCompacted
from callboard.consensus.etcd_engine.follower import LogFollower
from callboard.consensus.etcd_engine.layout import Keys, end_of
from callboard.consensus.etcd_engine.reads import RETRY_PAUSE_S, LinearizableReads
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import (
    EngineNotYetError,
    EngineSettings,
    EngineStartError,
    Leadership,
    Peer,
    ReadFailed,
    flag,
    list_engine_flags,
)
from callboard.consensus.pysyncobj_engine import codec, snapshots, tracing
from callboard.consensus.pysyncobj_engine import reads as raft_reads
from callboard.consensus.pysyncobj_engine.engine import PysyncobjEngine
from callboard.consensus.pysyncobj_engine.options import CoreSettings, PysyncobjOptions
from callboard.consensus.pysyncobj_engine.outbox import Outbox
from callboard.consensus.pysyncobj_engine.salvage import salvage
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.transport.listener import AddressError, AddressNotYetError, Listener
from harness.cluster.processes import wait_until
from tests.consensus.pysyncobj_engine.test_snapshots import SNAPSHOT
from tests.support.consensus.state_machine import ListMachine


@pytest.mark.parametrize(
    "settings",
    [{"endpoints": "etcd.example:2379", "allow_plaintext": True}, {"endpoints": "[::1]:1", "prefix": "/" + "p" * 199}],
)
def test_settings_at_the_edge_are_accepted(settings: dict[str, Any]) -> None:
    EtcdSettings(**settings)


def test_a_key_range_ends_just_after_its_prefix() -> None:
    assert end_of(b"/a/log/") == b"/a/log0"


def test_failure_to_record_a_lease_logs_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ReplicaDirectory(tmp_path / "gone").write_lease(7)
    assert "cannot be written" in caplog.text


def test_a_directory_that_cannot_be_read_is_not_mistaken_for_a_new_one(tmp_path: Path) -> None:
    assert (ReplicaDirectory(tmp_path).read_identity(), ReplicaDirectory(tmp_path).read_lease()) == (None, 0)
    (tmp_path / IDENTITY_FILE).mkdir()
    with pytest.raises(EngineStartError, match="Is a directory"):
        ReplicaDirectory(tmp_path).read_identity()


@pytest.mark.parametrize(("error", "passes"), [(AddressNotYetError("taken"), True), (AddressError("forbidden"), False)])
async def test_a_listen_failure_reports_retryability_and_releases_the_directory(
    error: Exception, passes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Listener, "listen", Mock(side_effect=error))
    peers = (Peer("r2", "127.0.0.1", 1), Peer("r3", "127.0.0.1", 1))
    for _ in range(2):
        with pytest.raises(EngineStartError, match=str(error)) as rejected:
            await PysyncobjEngine(
                PysyncobjOptions(data_dir=tmp_path, replica_id="r1", peers=peers), ListMachine()
            ).start()
        assert isinstance(rejected.value, EngineNotYetError) is passes
    assert salvage(tmp_path, ListMachine()) == (0, False), "a group that never met has no log"


def test_a_snapshot_of_a_later_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(snapshots, "FORMAT_VERSION", snapshots.FORMAT_VERSION + 1)
        written = snapshots.encode(SNAPSHOT)
    with pytest.raises(snapshots.SnapshotCorrupt, match="this version of callboard reads"):
        snapshots.decode(written)


def test_a_file_may_be_closed_twice(tmp_path: Path) -> None:
    handle = RealDisk(tmp_path).create("file")
    handle.close()
    handle.close()


def test_an_acknowledgement_replaces_only_one_to_the_same_peer() -> None:
    outbox = Outbox()
    for peer, index in (("a", 1), ("a", 2), ("b", 3)):
        outbox.add(peer, codec.Acknowledge(1, 1, index, reset=False, success=True))
    assert [(peer, getattr(each, "next_index", 0)) for peer, each in outbox.take()] == [("a", 2), ("b", 3)]


def test_traces_tell_entries_apart() -> None:
    assert tracing.entry_name(b"one") != tracing.entry_name(b"two")


def test_an_observer_that_raises_is_logged_and_stops_no_other(caplog: pytest.LogCaptureFixture) -> None:
    feed, observer = LeadershipFeed(), Mock()
    feed.observe(Mock(side_effect=KeyError))
    feed.observe(observer)
    feed.publish(Leadership("r1", 1, is_local=True))
    assert (observer.call_count, len(caplog.records)) == (1, 1)


@pytest.mark.virtual_time
async def test_a_linearizable_read_pauses_between_its_attempts() -> None:
    client = Mock(txn=AsyncMock(side_effect=[EtcdUnreachable("down")] * 100))
    reads = LinearizableReads(client, Keys("/test"), Mock(), Mock())
    running = asyncio.ensure_future(reads.run())
    with pytest.raises(ReadFailed, match="down"):
        await reads.wait(timeout_ms=round(9.5 * RETRY_PAUSE_S * 1000))
    assert client.txn.call_count == 10
    running.cancel()


@pytest.mark.virtual_time
async def test_the_election_watch_resumes_from_a_new_list_after_compaction() -> None:
    client = Mock(watch=Mock(side_effect=HistoryCompacted("forgotten")))
    election = Election(
        client, Keys("/test"), "me", ttl_s=3, on_lease=Mock(), on_change=Mock(), on_head=Mock(), applied_index=int
    )
    watching = asyncio.ensure_future(election.watch())
    for revision in (1, 9):
        election.set_candidates([], revision)
        await asyncio.sleep(10)
    assert [each.args[2] for each in client.watch.call_args_list] == [2, 10]
    watching.cancel()


@pytest.mark.virtual_time
async def test_a_follower_reads_the_log_itself_if_its_watch_is_slow() -> None:
    follower = Mock(applied_index=0, _progress=asyncio.Event(), _loading=asyncio.Lock())
    follower.load = AsyncMock(side_effect=lambda: setattr(follower, "applied_index", 5))
    await LogFollower.catch_up(follower, 5)
    assert follower.load.call_count == 1


def test_reads_wait_for_the_pending_noop_even_if_an_earlier_entry_commits() -> None:
    reads = raft_reads.LinearizableReads(retry_s=1, last_number=0)
    reads.add(raft_reads.ReadTicket(Mock()))
    assert reads.attach(None, 5)
    reads.on_committed(4)
    reads.add(raft_reads.ReadTicket(Mock()))
    assert not reads.attach(None, 6)


def test_links_share_the_certificate_of_the_services_if_they_have_the_same_files(tmp_path: Path) -> None:
    certificates = Mock()
    settings = PysyncobjSettings(data_dir=tmp_path, tls=certificates.files)
    engine: Any = settings.build("r1", ListMachine(), certificates=certificates, random=Mock(), trace=None)
    assert engine._options.tls is certificates


async def test_salvage_applies_each_command_once_when_log_and_snapshot_overlap(tmp_path: Path) -> None:
    live, salvaged, settings = ListMachine(), ListMachine(), CoreSettings(snapshot_entries=6, keep_entries=3)
    engine = PysyncobjEngine(PysyncobjOptions(data_dir=tmp_path, replica_id="r1", peers=(), settings=settings), live)
    await engine.start()
    await wait_until(lambda: engine.leadership().is_local, what="it leads")
    while (view := engine.inspect()) is None or not view.snapshot_index:
        await engine.propose(b"command", timeout_ms=60_000)
    await engine.stop()
    salvage(tmp_path, salvaged)
    assert salvaged.entries == live.entries


@pytest.mark.virtual_time
async def test_other_calls_avoid_an_endpoint_of_etcd_as_soon_as_one_call_has_failed_there() -> None:
    client = EtcdClient([])
    client._endpoints = [Mock(), working := Mock()]
    failing = AsyncMock(side_effect=EtcdUnreachable("down"))
    pausing = asyncio.ensure_future(client._repeat("a read", failing, 1000, linearizable=False))
    await asyncio.sleep(0)
    assert client._get_endpoint() is working
    pausing.cancel()


def test_flagged_settings_fields_become_engine_flags() -> None:
    @frozen
    class Settings(EngineSettings):
        size: int = field(default=0, metadata=flag("--size", "A size."))

    assert [each.metadata["flag"] for each in list_engine_flags(Settings)] == ["--size"]
