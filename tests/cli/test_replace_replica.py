"""Tests the commands that replace a lost disk, and that salvage the last replica's state."""

import asyncio
import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.cli.doctor.summary import summarize
from callboard.cli.main import main
from callboard.consensus.interface import LinkCode, LinkFailure
from callboard.consensus.pysyncobj_engine.engine import PysyncobjEngine
from callboard.consensus.pysyncobj_engine.identity import open_real_directory
from callboard.core.state.snapshot import decode_state
from callboard.protos.generated import admin_pb2
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.transport.identity import OperatorIdentity
from harness.cluster.certificates import CertificateAuthority
from harness.cluster.processes import DEADLINE_S
from tests.support.doctor import diagnose
from tests.support.replicas import LONG_TIMEOUTS, callboard, join, run_replica_group, until


async def run_replica_command(*arguments: str, code: int = 0) -> str:
    """Run `callboard replica`, and return its output, or its one-line error if `code` is nonzero."""
    done = await asyncio.to_thread(CliRunner().invoke, main, ["replica", *arguments])
    assert done.exit_code == code, done.output
    assert len(done.stderr.splitlines()) == code
    return done.stderr if code else done.stdout


@pytest.mark.slow
async def test_replica_commands_replace_a_lost_disk(tmp_path: Path) -> None:
    # tests/consensus/pysyncobj_engine/test_replace.py checks that the replacement then counts toward a quorum.
    async with run_replica_group(tmp_path, CertificateAuthority()):
        pass
    first, second, lost = (f"--data-dir={tmp_path / name / 'data'}" for name in ("r1", "r2", "r3"))
    shutil.rmtree(tmp_path / "r3" / "data")
    ticket = tmp_path / "ticket"
    ticket.write_text(await run_replica_command("ticket", first, "--id=r3"))
    for survivor in (first, second):
        assert "accepted peer set 2" in await run_replica_command("accept", survivor, str(ticket))
    open_real_directory(tmp_path / "r3" / "data", "r3", ("r1", "r2"))[2]()  # a service manager has started r3 again
    assert "is not empty" in await run_replica_command("create", first, str(ticket), code=1)
    assert "ready for replica r3 in peer set 2" in await run_replica_command("create", lost, str(ticket))


@pytest.mark.parametrize(
    ("lost", "down", "directory", "command"),
    [
        ("5", "", "x", "replica replace r5 ticket"),
        ("45", "", "x", "resize --help"),
        ("5", "4", "x", "resize --help"),
        ("5", "", "ticket.x", "replica create --data-dir data ticket"),
    ],
)
def test_replacement_is_advised_only_if_all_other_replicas_are_up(
    lost: str, down: str, directory: str, command: str
) -> None:
    reports = []
    for own in sorted(set("12345") - set(down)):
        reply = admin_pb2.StatusReply(replica_id=f"r{own}", commit_index=0 if own in lost else 9)
        reply.health.data_dir = "data"
        for other in sorted(set("12345") - {own}):
            empty = next((each for each in (own, other) if each in lost), None)
            problem = f"replica r{empty} has directory {directory!r}: its disk was lost or swapped"
            peer = reply.health.peers.add(replica_id=f"r{other}", connected=not empty and other != down)
            if empty:
                peer.last_error, peer.changed_replica = problem, f"r{empty}"
                peer.code = LinkCode.STALE_TICKET if "." in directory else LinkCode.DIRECTORY_CHANGED
        reports.append(ReplicaReport(f"h:{own}", reply))
    findings = [each for each in diagnose(DiagnosticReport(reports)) if "different data directory" in str(each)]
    assert [each.command for each in findings] == [f"callboard {command}"] * len(lost)
    assert ("an earlier ticket" in findings[0].what) is ("." in directory)


@pytest.mark.parametrize("code", [LinkCode.DIRECTORY_CHANGED, LinkCode.CLUSTER_MISMATCH])
def test_doctor_advises_reset_after_failed_bootstrap(code: LinkCode) -> None:
    reports = []
    for own, other in (("r1", "r2"), ("r2", "r1")):
        reply = admin_pb2.StatusReply(replica_id=own)
        reply.health.peers.add(replica_id=other, last_error="rejected", code=code)
        reports.append(ReplicaReport(f"{own}:1", reply))
    findings = str(list(diagnose(DiagnosticReport(reports, "no"))))
    assert "move all their data directories away" in findings
    assert "replica replace" not in findings


def test_doctor_excludes_non_voter_from_quorum() -> None:
    reports = []
    for own in ("r1", "r2", "r3"):
        reply = admin_pb2.StatusReply(replica_id=own, commit_index=9 * (own == "r2"), applied_index=9 * (own == "r2"))
        reply.non_voting = own == "r3"
        reply.health.data_dir, reply.health.never_met[:] = own, ["r2"] * (own == "r1")
        for other in sorted({"r1", "r2", "r3"} - {own}):
            problem = "replica r1 has directory 'x': its disk was lost or swapped" * ("r1" in (own, other))
            reply.health.peers.add(
                replica_id=other,
                connected=not problem,
                last_error=problem,
                code=problem and LinkCode.DIRECTORY_CHANGED,
                changed_replica=problem and "r1",
            )
        reports.append(ReplicaReport(f"{own}:1", reply))
    found = DiagnosticReport(reports, "no quorum")
    assert "not counting r3" in summarize(found)
    assert "callboard backup FILE --data-dir r2" in summarize(found)
    assert [each.remedy.endswith("or else your last backup.") for each in diagnose(found)] == [True]
    assert "--data-dir r3" not in summarize(DiagnosticReport(reports[2:], "no quorum"))


def test_doctor_reports_outdated_replacement_ticket() -> None:
    reports = []
    for own, linked in (("r1", ["r2"]), ("r2", ["r1"]), ("r3", [])):
        reply = admin_pb2.StatusReply(replica_id=own, peers_connected=linked)
        reply.health.data_dir = "data"
        for other in sorted({"r1", "r2", "r3"} - {own}):
            problem = "" if other in linked else "replica r3 has peer set 2, not 3"
            reply.health.peers.add(
                replica_id=other,
                connected=other in linked,
                last_error=problem,
                code=problem and LinkCode.PEER_SET_MISMATCH,
            )
        reports.append(ReplicaReport(f"{own}:1", reply))
    assert "callboard replica create --data-dir data ticket" in [
        each.command for each in diagnose(DiagnosticReport(reports))
    ]
    assert any("interrupted, repeat it" in each.remedy for each in diagnose(DiagnosticReport(reports[::2])))


@pytest.mark.slow
@pytest.mark.parametrize("survivor", ["r1", "r3"], ids=["it is dialled", "it dials"])
async def test_last_replica_is_salvaged_without_split_brain(
    survivor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, file, directory = CertificateAuthority(), tmp_path / "file", tmp_path / survivor / "data"
    files = ca.write(tmp_path / "ada", OperatorIdentity("ada"))
    for kind, path in (("CA", files.ca), ("CERT", files.certificate), ("KEY", files.key)):
        monkeypatch.setenv(f"CALLBOARD_TLS_{kind}_FILE", str(path))
    salvage = ["backup", str(file), f"--data-dir={directory}"]
    # No process renews h2's lease, so with default timeouts the leader would remove h2 during the test.
    async with run_replica_group(tmp_path, ca, host_service=HostServiceSettings(handoff=LONG_TIMEOUTS)) as replicas:
        left = next(each for each in replicas if each.settings.replica_id == survivor)
        follower = next(each for each in replicas if not each.leads())
        await until(lambda: follower.state.leader_service is not None, "the follower knows where the leader serves")
        assert (await callboard(follower, "namespace", "create", "shop")).exit_code == 0, "the command finds the leader"
        assert isinstance(left.engine, PysyncobjEngine)
        left.engine.compact_now()
        await until(lambda: any(directory.glob("snapshot-*")), "a snapshot is written")
        await join(next(each for each in replicas if each.leads()), "h2", namespace="shop")
        assert ": only the leader knows" in (await callboard(follower, "members")).output
        assert (await callboard(follower, "cordon", "h1", "--before-start", "--namespace=shop")).exit_code == 0
        await until(
            lambda: "shop" in left.state.host_namespaces and bool(left.state.host_namespaces["shop"].marks),
            "the mark arrives",
        )
        assert "used by another process" in (await asyncio.to_thread(CliRunner().invoke, main, salvage)).stderr
    before = {path: path.read_bytes() for path in directory.iterdir()}
    warnings = (await asyncio.to_thread(CliRunner().invoke, main, salvage)).stderr
    assert ("the newest changes may be lost" in warnings, "is truncated" in warnings) == (True, False)
    assert decode_state(file.read_bytes()).host_namespaces == left.state.host_namespaces
    assert before == {path: path.read_bytes() for path in directory.iterdir()}
    (directory / "journal").write_bytes(before[directory / "journal"][:-1])
    file.unlink()
    assert "the journal is truncated after" in (await asyncio.to_thread(CliRunner().invoke, main, salvage)).stderr

    again = [Replica(each.settings) for each in replicas]
    lost = [each for each in again if each.settings.replica_id != survivor]
    async with AsyncExitStack() as stack:
        for replica in again:
            if replica in lost:
                shutil.rmtree(replica.settings.engine.directory())
            await replica.start()
            stack.push_async_callback(replica.stop)

        def is_rejected(replica: Replica) -> bool:
            return "disk was lost" in dict(replica.engine.status().problems).get(survivor, LinkFailure()).text

        await until(lambda: all(map(is_rejected, lost)) or any(each.leads() for each in lost), "the survivor responds")
        assert all(survivor in each.engine.status().never_met for each in lost)
        request = admin_pb2.StatusRequest(health=True)
        found = DiagnosticReport([ReplicaReport("h:1", await each.admin.status(request)) for each in again], "no")
        assert f"stop {survivor}, save its state with `callboard backup FILE --data-dir {directory}`" in summarize(
            found
        )
        assert [each.remedy.endswith("or else your last backup.") for each in diagnose(found)].count(True) == 2

        all_addresses = f"--address={','.join(f'127.0.0.1:{each.grpc_port}' for each in again)}"
        first, second = (each.settings.replica_id for each in lost)
        rejection = await run_replica_command(
            "replace", first, "ticket", all_addresses, f"--timeout={DEADLINE_S}s", code=1
        )
        assert f"{second} started with an empty directory" in rejection
        early = await asyncio.to_thread(CliRunner().invoke, main, ["restore", str(file), all_addresses])
        assert "run `callboard doctor`" in early.stderr, "the command has all addresses already"
