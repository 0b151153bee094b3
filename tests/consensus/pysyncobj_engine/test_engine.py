"""Tests the embedded engine on real sockets and disks, including TLS and startup validation."""

import asyncio
import socket
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from pysyncobj import journal as library_journal
from pysyncobj import syncobj

from callboard.consensus.interface import EngineNotYetError, EngineStartError, NotApplied, Peer
from callboard.consensus.pysyncobj_engine import raft_library
from callboard.consensus.pysyncobj_engine.engine import PysyncobjEngine
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE
from callboard.consensus.pysyncobj_engine.options import CoreSettings, PysyncobjOptions
from callboard.consensus.pysyncobj_engine.salvage import salvage
from callboard.consensus.pysyncobj_engine.settings import PysyncobjSettings
from callboard.transport.listener import AddressError, AddressNotYetError, Listener
from harness.cluster.processes import wait_until
from tests.support.consensus.conformance import TIMEOUT_MS
from tests.support.consensus.state_machine import ListMachine


def make_options(tmp_path: Path, *peer_ids: str) -> PysyncobjOptions:
    return PysyncobjOptions(
        data_dir=tmp_path / "r1", replica_id="r1", peers=tuple(Peer(peer_id, "127.0.0.1", 1) for peer_id in peer_ids)
    )


@pytest.mark.parametrize(
    ("peer_ids", "reason"),
    [
        (("r2",), "a group must have 1, 3 or 5 replicas, not 2"),
        (("r2", "r3", "r4"), "not 4"),
        (("r2", "r1"), "occurs twice"),
        (("r2", "r 3"), "'r 3' must be"),
        (("r2", ""), "'' must be"),
        (("r2", "r\n3"), "must be"),
    ],
)
async def test_impossible_groups_are_rejected(tmp_path: Path, peer_ids: tuple[str, ...], reason: str) -> None:
    with pytest.raises(EngineStartError, match=reason):
        await PysyncobjEngine(make_options(tmp_path, *peer_ids), ListMachine()).start()
    assert not (tmp_path / "r1").exists()


async def test_unsupported_library_version_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(raft_library, "VERSION", "0.4.0")
    with pytest.raises(EngineStartError, match=r"0\.4\.0 is installed"):
        await PysyncobjEngine(make_options(tmp_path), ListMachine()).start()


async def test_engine_leaves_library_journal_factory_unpatched(tmp_path: Path) -> None:
    engine = PysyncobjEngine(make_options(tmp_path), ListMachine())
    await engine.start()
    await engine.stop()
    assert syncobj.createJournal is library_journal.createJournal


def test_engine_leaves_socket_module_unpatched() -> None:
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"


async def test_corrupt_journal_is_reported_and_lock_released(tmp_path: Path) -> None:
    engine = PysyncobjEngine(make_options(tmp_path), ListMachine())
    await engine.start()
    await engine.stop()
    journal = tmp_path / "r1" / JOURNAL_FILE
    good = journal.read_bytes()
    journal.write_bytes(good[:30] + b"!" + good[31:])
    for _ in range(2):
        with pytest.raises(EngineStartError, match=r"the journal is damaged at byte 0: .* to recover, see .*/r1\]$"):
            await PysyncobjEngine(make_options(tmp_path), ListMachine()).start()
    journal.unlink()
    with pytest.raises(EngineStartError, match="the journal is missing"):
        await PysyncobjEngine(make_options(tmp_path), ListMachine()).start()
    journal.write_bytes(good)
    engine = PysyncobjEngine(make_options(tmp_path), ListMachine())
    await engine.start()
    await engine.stop()


async def test_crashed_engine_task_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = PysyncobjEngine(make_options(tmp_path), ListMachine())
    await engine.start()
    failed = asyncio.ensure_future(engine.wait_failed())

    def broken() -> None:
        raise RuntimeError("on purpose")

    monkeypatch.setattr(engine, "_form_group", broken)
    assert "on purpose" in str(await failed)
    with pytest.raises(NotApplied):
        await engine.propose(b"x", timeout_ms=TIMEOUT_MS)
    await engine.stop()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"election_min_ms": 300, "heartbeat_ms": 100}, "election_min_ms=300 must exceed 3 x heartbeat_ms=100"),
        ({"election_min_ms": 3000, "election_max_ms": 3000}, "election_max_ms=3000"),
        ({"fallback_ms": 150}, "fallback_ms=150"),
        ({"keep_entries": 50, "snapshot_entries": 50}, "keep_entries=50"),
    ],
)
def test_settings_that_cannot_work_are_rejected(change: dict[str, int], reason: str) -> None:
    with pytest.raises(EngineStartError, match=reason):
        CoreSettings(**change)


@pytest.mark.parametrize(("error", "passes"), [(AddressNotYetError("taken"), True), (AddressError("forbidden"), False)])
async def test_listen_failure_reports_whether_to_retry(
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
    assert salvage(tmp_path, ListMachine()) == (0, False), "a group that never formed has a log"


def test_peer_links_share_certificate_reloader(tmp_path: Path) -> None:
    certificates = Mock()
    settings = PysyncobjSettings(data_dir=tmp_path, tls=certificates.files)
    engine: Any = settings.build("r1", ListMachine(), certificates=certificates, random=Mock(), trace=None)
    assert engine._options.tls is certificates


async def test_salvage_applies_entries_in_both_snapshot_and_journal_once(tmp_path: Path) -> None:
    live, salvaged, settings = ListMachine(), ListMachine(), CoreSettings(snapshot_entries=6, keep_entries=3)
    engine = PysyncobjEngine(PysyncobjOptions(data_dir=tmp_path, replica_id="r1", peers=(), settings=settings), live)
    await engine.start()
    await wait_until(lambda: engine.leadership().is_local, what="the replica leads")
    while (view := engine.inspect()) is None or not view.snapshot_index:
        await engine.propose(b"command", timeout_ms=60_000)
    await engine.stop()
    salvage(tmp_path, salvaged)
    assert salvaged.entries == live.entries
