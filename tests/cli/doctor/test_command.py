"""Tests that `callboard doctor` reports the cause and remedy of faults injected into real replicas and hosts.

`pytest -rP tests/cli/doctor/test_command.py` prints the reports.
"""

import asyncio
import datetime as dt
import json
import re
import resource
import shutil
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from itertools import permutations
from pathlib import Path

import psutil
import pytest
from attrs import evolve

from callboard.cli.doctor import host_rules
from callboard.cli.doctor.command import _classify_failure
from callboard.cli.doctor.replica_rules import _guess_id
from callboard.cli.doctor.reports import DiagnosticReport, HostReport, ReplicaReport, Unanswered
from callboard.cli.doctor.summary import is_serving, list_recent_events, list_skipped_checks, summarize
from callboard.consensus.interface import LinkCode
from callboard.core.state.commands import TakeStore
from callboard.core.state.host_history import FLAPS
from callboard.core.state.records import ReplicatedState
from callboard.core.state.slot_records import StoreOwnership
from callboard.host import Actor, ActorFailedError, ActorKey, Host, MemoryStore, Reminder
from callboard.host.common.limits import FAILURES
from callboard.protos.generated import actors_pb2, admin_pb2
from callboard.server.group import restore_awaited
from callboard.server.hosts.stream import LeaderContact
from callboard.server.replica import Replica
from callboard.server.settings import HostServiceSettings
from callboard.system import System, SystemClock
from callboard.transport import Code, ConnectFailure, StatusError
from callboard.transport.grpc_client import NO_CONNECTION, GrpcChannel
from callboard.transport.identity import HostIdentity, OperatorIdentity
from callboard.version import VERSION
from harness.cluster.alerts import find_firing
from harness.cluster.certificates import DAY, CertificateAuthority, Name, replica_identity
from harness.cluster.hosts import HostProcess, demo_host
from harness.cluster.processes import Cluster, PortLease, ServerProcess, wait_until
from harness.faults.nemesis.disk import mount_small_disk
from tests.support.cart import Cart
from tests.support.doctor import BUSY_MACHINE_FINDINGS, diagnose, run, wait_for_findings
from tests.support.replicas import LONG_TIMEOUTS, callboard, join, make_host, memory_settings, run_replica, until

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def check_rewording(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check that no diagnosis changes when the error messages in its report are reworded."""
    monkeypatch.setattr("callboard.cli.doctor.command.diagnose", diagnose)


async def reports_blocked_port(cluster: Cluster, blocked: ServerProcess) -> bool:
    """Return whether doctor's only finding is that `blocked` is unreachable.

    If `blocked` is the leader, the exit code must report the cluster's status as unknown.
    """
    addresses = ["127.0.0.1:1" if each is blocked else each.address for each in cluster.servers]
    result = await run("doctor", "--output=json", f"--address={','.join(addresses)}")
    print(result.output)
    findings = [each["what"] for each in json.loads(result.stdout)["findings"]]
    findings = [each.partition(": ")[0] for each in findings if not re.search(BUSY_MACHINE_FINDINGS, each)]
    expected = f"Replica {blocked.name} at 127.0.0.1:1 is connected to its peers, but its client port is unreachable"
    return (result.exit_code, findings) == (3 if blocked is await cluster.leader() else 1, [expected])


@pytest.mark.slow
async def test_doctor_reports_single_and_combined_replica_faults(tmp_path: Path) -> None:
    cluster = Cluster(3, directory=tmp_path)
    first, second, third = cluster.servers
    one_known = [cluster.addresses[0]]
    try:
        first.start()
        second.start()
        await wait_for_findings(cluster.addresses, 3, r"replica-3 at \S+ is not running")
        result = await run("doctor", f"--address={','.join(cluster.addresses)}")
        assert "it is new, and starts once all 3 replicas are running" in " ".join(result.stdout.split())
        third.start()
        await wait_for_findings(cluster.addresses, 0)

        for server in cluster.servers:
            await wait_until(partial(reports_blocked_port, cluster, server), what=f"{server.name} is reported")

        third.kill()
        not_running = (
            r"replica-3 at \S+ is not running or has not finished starting: .* -> Start it \(`callboard serve`\)"
        )
        await wait_for_findings(cluster.addresses, 1, not_running)
        assert await find_firing(cluster.servers) == {"CallboardReplicaDown"}
        await wait_for_findings(
            one_known, 1, r"replica-3 was not queried, and no other replica is connected to it \(.+\)"
        )

        await second.suspend()
        frozen = r"at \S+ accepts connections but does not respond: it is frozen, overloaded or still starting\."
        await wait_for_findings(
            cluster.addresses, 3, frozen, r"is not running or has not finished starting: connection refused"
        )
        for addresses, prefix in (
            (cluster.addresses, "The cluster is not serving"),
            (one_known, "No quorum responded"),
        ):
            assert (await run("doctor", f"--address={','.join(addresses)}")).stdout.startswith(prefix)
        without_quorum = {"CallboardNoLeader", "CallboardReplicaDown", "CallboardReplicaIsolated"}
        assert await find_firing(cluster.servers) == {*without_quorum, "CallboardReplicaDegraded"}
        second.resume()

        shutil.rmtree(third.data_dir)
        third.start()
        lost = r"replica-3 restarted with a different data directory.* disk was lost: \S+ callboard replica replace"
        await wait_for_findings(cluster.addresses, 1, lost)
        assert await find_firing(cluster.servers) == {"CallboardReplicaDegraded", "CallboardReplicaIsolated"}
        await second.suspend()
        await wait_for_findings(cluster.addresses, 3, lost, f"replica-2 {frozen}")
        second.resume()
        await wait_for_findings(cluster.addresses, 1, lost)

        third.kill()
        shutil.rmtree(third.data_dir)
        ticket, all_addresses = str(tmp_path / "ticket"), f"--address={','.join(cluster.addresses)}"
        unwritten = await run("replica", "replace", "replica-3", str(tmp_path / "nowhere" / "ticket"), all_addresses)
        assert (unwritten.exit_code, "cannot write" in unwritten.output) == (1, True)
        for _ in range(2):  # an operator may repeat the command, with the same file
            replaced = await run("replica", "replace", "replica-3", ticket, all_addresses)
            assert "replica-1, replica-2 now reject the old directory of replica-3" in replaced.output
        created = await run("replica", "create", f"--data-dir={third.data_dir}", ticket)
        assert created.exit_code == 0, created.output
        third.start()
        await wait_for_findings(cluster.addresses, 0)
    finally:
        await cluster.close()


@pytest.mark.slow
async def test_doctor_reports_three_faults_on_one_replica(tmp_path: Path) -> None:
    with mount_small_disk(tmp_path / "replica-1" / "data"):
        (tmp_path / "replica-1" / "data" / "lost+found").write_bytes(bytes(39 << 19))  # half a MiB stays free
        cluster = Cluster(1, directory=tmp_path)
        server = cluster.servers[0]
        flags = write_certificates(
            CertificateAuthority(), tmp_path / "tls", replica_identity("replica-1"), valid=-DAY / 2
        )
        server.command += [flag.replace("--tls-", "--raft-tls-") for flag in flags]
        async with cluster:
            files = psutil.Process(server.pid).num_fds()
            resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (files + 5, files + 5))
            full = r"The disk of replica replica-1 is nearly full: [01] MiB are free"
            many = r"replica-1 is using \d+ of \d+ file descriptors"
            await wait_for_findings(
                cluster.addresses, 1, full, many, r"replica-1 for links between replicas, \S+, expired"
            )
            assert await find_firing([server]) == {
                "CallboardDiskNearlyFull",
                "CallboardManyOpenFiles",
                "CallboardReplicaCertificate",
            }


@pytest.mark.slow
async def test_doctor_reports_deleted_data_directory(tmp_path: Path) -> None:
    async with Cluster(1, directory=tmp_path) as cluster:
        await wait_for_findings(cluster.addresses, 0)  # a new group first writes its feature level
        shutil.rmtree(cluster.servers[0].data_dir)
        await wait_for_findings(
            cluster.addresses, 1, r"will lose its data when it exits, .*/journal\. -> .* callboard backup FILE"
        )
        assert await find_firing(cluster.servers) == {"CallboardFailingWork"}


def write_certificates(
    ca: CertificateAuthority,
    directory: Path,
    *names: Name,
    valid: dt.timedelta = DAY,
    server: ServerProcess | None = None,
) -> list[str]:
    """Write TLS files into `directory`, configure `server` with them, and return the matching command-line flags."""
    files = ca.write(directory, *names, valid=valid)
    paths = {"ca": files.ca, "cert": files.certificate, "key": files.key}
    flags = [f"--tls-{kind}-file={path}" for kind, path in paths.items()]
    if server is not None:
        server.command += ["--tls-enabled", *flags]
    return flags


@pytest.mark.slow
async def test_doctor_reports_certificate_faults(tmp_path: Path) -> None:
    ca, cluster = CertificateAuthority(), Cluster(3, directory=tmp_path)
    flags = write_certificates(ca, tmp_path / "operator", OperatorIdentity("ops"))
    first, second, third = cluster.servers
    write_certificates(ca, tmp_path / "tls1", replica_identity("replica-1"), server=first)
    write_certificates(ca, tmp_path / "tls2", HostIdentity("default", "h1"), server=second)
    write_certificates(ca, tmp_path / "tls3", replica_identity("replica-3"), valid=-DAY / 2, server=third)
    other = r"presents a certificate that identifies host default/h1, not a replica: issue a new one"
    expired = r"presents a certificate that expired on .* -> Write a new certificate and its key to the same files"
    try:
        cluster.start()
        await wait_for_findings(cluster.addresses, 3, other, expired, flags=flags)
        await wait_for_findings(cluster.addresses, 3, *(3 * [r"requires TLS\. -> Pass --tls-ca-file"]))
        write_certificates(
            ca, tmp_path / "tls3", replica_identity("replica-3"), valid=dt.timedelta(hours=1), server=third
        )
        soon = r"replica-3 .*, expires on \d{4}-"
        await wait_for_findings(cluster.addresses, 3, other, soon, flags=flags)
        write_certificates(ca, tmp_path / "tls2", replica_identity("replica-2"), server=second)
        await wait_for_findings(cluster.addresses, 1, soon, flags=flags)  # without a restart
        await wait_for_findings(
            cluster.addresses[:1], 3, r"requires a client certificate\. -> Pass --tls-cert", flags=flags[:1]
        )
        foreign = write_certificates(CertificateAuthority(), tmp_path / "foreign", OperatorIdentity("ops"))
        await wait_for_findings(
            cluster.addresses[:1], 3, r"certificate is rejected: .* -> Check that --tls-ca-file", flags=foreign
        )
    finally:
        await cluster.close()


@asynccontextmanager
async def host_process(cluster: Cluster, directory: Path) -> AsyncIterator[HostProcess]:
    ports = PortLease(1)
    host = demo_host("frozen", ports.ports[0], ",".join(cluster.addresses), directory)
    host.start()
    try:
        yield host
    finally:
        host.kill()
        ports.release()


@pytest.mark.slow
async def test_doctor_reports_host_faults(tmp_path: Path) -> None:
    async with (
        Cluster(1, directory=tmp_path, flags=["--lease=20s", "--failure-timeout=60s"]) as cluster,
        host_process(cluster, tmp_path) as frozen,
    ):
        server = cluster.servers[0]

        async def has_slots() -> bool:
            return any(member.slots for member in await server.members())

        await wait_until(has_slots, what="the host has slots")
        created = await run("namespace", "create", "sidecars", "--policy=barrier", f"--address={server.address}")
        assert created.exit_code == 0, created.output
        await wait_for_findings(cluster.addresses, 0)
        typo = Host(
            listen="127.0.0.1:0",
            advertise="127.0.0.1:1",
            cluster=server.address,
            actors=[Cart],
            name="typo",
            store=MemoryStore(),
        )
        async with typo:
            unreachable = r"typo has renewed .* this machine cannot connect to .* 127\.0\.0\.1:1\. -> Correct"
            await wait_for_findings(cluster.addresses, 1, unreachable)
            await frozen.suspend()
            silent = rf"Host frozen .* has not renewed its lease .* it is frozen, .* -> .* -p {frozen.pid}`"
            await wait_for_findings(cluster.addresses, 1, unreachable, silent, flags=["--timeout=2s"])
        await wait_for_findings(
            cluster.addresses,
            1,
            silent,
            r"Namespace default has no host: .* -> Start its hosts",
            flags=["--timeout=2s"],
        )


@pytest.mark.slow
async def test_doctor_limits_number_and_concurrency_of_host_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    calling, concurrency = set[str](), list[int]()

    async def health(host: HostReport, _options: object) -> HostReport:
        calling.add(host.name)
        await asyncio.sleep(0)
        concurrency.append(len(calling))
        calling.remove(host.name)
        return evolve(host, unanswered=Unanswered.CLOSED)

    for name, value in (("HOSTS_MAX", 3), ("HOST_CONCURRENCY", 2), ("_fetch_health", health)):
        monkeypatch.setattr(f"callboard.cli.doctor.command.{name}", value)
    async with run_replica(
        evolve(memory_settings(), host_service=HostServiceSettings(slot_bits=4, handoff=LONG_TIMEOUTS))
    ) as replica:
        await callboard(replica, "namespace", "create", "carts")
        await join(replica, "h1", "h2", "h3", "h4")
        await callboard(replica, "cordon", "--label=zone=a", "--namespace=carts")
        result = await callboard(replica, "doctor", "--output=json")
        assert (len(concurrency), max(concurrency)) == (3, 2)
        assert "doctor queries at most 3 hosts" in result.stdout
        # The suggested commands must work as printed, even outside the default namespace.
        commands = [each["command"].split()[2:] for each in json.loads(result.stdout)["findings"] if each["command"]]
        assert {command[0] for command in commands} == {"remove", "uncordon"}
        for command in reversed(commands):
            done = await callboard(replica, *command)
            assert done.exit_code == 0, done.output


@pytest.mark.slow
async def test_commands_retry_slow_connection_until_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    real, attempts = GrpcChannel.unary, Counter[GrpcChannel]()

    async def slow(channel: GrpcChannel, method: str, message: bytes, *, timeout_ms: int) -> bytes:
        attempts[channel] += 1
        if attempts[channel] < 3:
            raise StatusError(Code.UNAVAILABLE, NO_CONNECTION, sent=False, failure=ConnectFailure.TIMEOUT)
        return await real(channel, method, message, timeout_ms=timeout_ms)

    async with run_replica() as replica, make_host(replica, "h", Cart, store=MemoryStore()):
        monkeypatch.setattr(GrpcChannel, "unary", slow)
        assert (await callboard(replica, "namespace", "create", "carts")).exit_code == 0
        assert "1 of 1 hosts responded" in (await callboard(replica, "doctor")).stdout
        (member,) = json.loads((await callboard(replica, "members", "--output=json")).stdout)["members"]
        assert member["host"]["callboard_version"] == VERSION
        hurried = await run("namespace", "create", "x", f"--address=127.0.0.1:{replica.grpc_port}", "--timeout=2s")
        assert (hurried.exit_code, NO_CONNECTION in hurried.output) == (3, True)


@pytest.mark.parametrize(
    ("size", "engine_needs", "answering", "down", "is_known"),
    [
        (3, "", 1, 0, False),
        (3, "", 1, 1, True),
        (3, "", 2, 0, True),
        (5, "", 2, 0, False),
        (5, "", 2, 1, True),
        (3, "etcd has to run", 2, 0, False),
        (3, "etcd has to run", 2, 1, True),
    ],
)
def test_outage_is_reported_only_when_certain(
    *, size: int, engine_needs: str, answering: int, down: int, is_known: bool
) -> None:
    health = admin_pb2.Health(peers=[admin_pb2.Peer(replica_id=f"r{number}") for number in range(size)])
    replies = [admin_pb2.StatusReply(replica_id=f"r{n}", health=health, engine_needs=engine_needs) for n in range(size)]
    reports = [ReplicaReport("h:1", reply) for reply in replies[:answering]]
    reports += [ReplicaReport("h:2", is_down=number < down) for number in range(size - answering)]
    summary = summarize(DiagnosticReport(reports, "no quorum"))
    assert summary.startswith("The cluster is not serving: " if is_known else "No quorum responded: ")


@pytest.mark.parametrize(("epoch", "applied"), [(0, 0), (1, 2), (1, 9)], ids=["lost disk", "lags", "only its flag"])
def test_doctor_takes_restore_status_from_leader_not_follower(epoch: int, applied: int) -> None:
    follower = admin_pb2.StatusReply(replica_id="r1", epoch=epoch, applied_index=applied)
    follower.group_state = admin_pb2.GROUP_STATE_AWAITING_RESTORE
    leader = admin_pb2.StatusReply(replica_id="r2", epoch=1, applied_index=9, leading=True)
    leader.namespaces.add(name="shop", policy="exclusive")
    found = DiagnosticReport([ReplicaReport("h:1", follower), ReplicaReport("h:2", leader)])
    assert is_serving(found)
    assert [each.what for each in diagnose(found)] == ["Namespace shop has no host: calls to its actors fail."]
    leader.group_state = admin_pb2.GROUP_STATE_AWAITING_RESTORE
    assert not is_serving(found)
    assert [each.what for each in diagnose(found)] == ["This group is empty and waiting for a restore."]
    assert diagnose(found)[0].command == "callboard restore --take-store FILE"


def test_group_that_is_starting_for_a_restore_neither_serves_nor_needs_a_level() -> None:
    reply = admin_pb2.StatusReply(replica_id="r1", feature_level=1, health=admin_pb2.Health(feature_level_known=3))
    found = DiagnosticReport([ReplicaReport("h:1", reply)])
    reply.group_state = admin_pb2.GROUP_STATE_AWAITING_LEADER
    assert not is_serving(found)
    assert diagnose(found) == []
    reply.group_state, reply.epoch = admin_pb2.GROUP_STATE_AWAITING_RESTORE, 1
    assert [each.what for each in diagnose(found)] == ["This group is empty and waiting for a restore."]


def test_no_restore_advice_before_leader_contact() -> None:
    reason = restore_awaited(ReplicatedState(), evolve(memory_settings(), await_restore=True))
    assert reason
    peers = [admin_pb2.Peer(replica_id=name, code=LinkCode.DIRECTORY_CHANGED) for name in ("r1", "r2")]
    health = admin_pb2.Health(peers=peers, never_met=["r1", "r2"])
    reply = admin_pb2.StatusReply(
        replica_id="r3", restore_awaited=reason, group_state=admin_pb2.GROUP_STATE_AWAITING_LEADER, health=health
    )
    found = DiagnosticReport([ReplicaReport("h:1", reply)], "no quorum")
    assert "restore" not in f"{reason} {diagnose(found)}"
    assert "if the cluster is new" in summarize(found)


def test_former_leader_write_failures_are_not_an_outage() -> None:
    health = admin_pb2.Health(failing_work=["ConfirmEpoch: not committed"], epoch_writes_fail=True)
    former = admin_pb2.StatusReply(replica_id="r1", leader="r2", health=health)
    leader = admin_pb2.StatusReply(replica_id="r2", leader="r2", leading=True)
    assert is_serving(DiagnosticReport([ReplicaReport("h:1", former), ReplicaReport("h:2", leader)]))


def test_broken_link_finding_names_dialer_and_address() -> None:
    replies = [admin_pb2.StatusReply(replica_id=name) for name in ("r1", "r2", "r3")]
    for reply, other in permutations(replies, 2):
        name, connected = other.replica_id, "r2" in {reply.replica_id, other.replica_id}
        reply.health.peers.add(replica_id=name, address=f"{name}:8201", connected=connected)
    (finding,) = diagnose(DiagnosticReport([ReplicaReport("h:1", reply) for reply in replies]))
    assert finding.what.startswith("Replicas r1 and r3 are running but have no link")
    assert finding.remedy.startswith("r3 dials r1 at r1:8201")


def test_a_replica_with_two_addresses_counts_once() -> None:
    reply = admin_pb2.StatusReply(replica_id="r1", peers_connected=["r2"], leading=True)
    found = DiagnosticReport([ReplicaReport(f"{host}:1", reply) for host in "ab"], handoff=admin_pb2.HandoffReply())
    assert list_skipped_checks(found) == ["replicas r2: not listed in --address"]
    assert "Queried 1 of 2 replicas" in summarize(found)


def test_unreachable_extra_address_is_not_counted_as_a_replica() -> None:
    health = admin_pb2.Health(peers=[admin_pb2.Peer(replica_id=name, connected=True) for name in "abc"])
    reports = [ReplicaReport(f"{name}:1", admin_pb2.StatusReply(replica_id=name, health=health)) for name in "abc"]
    alias = ReplicaReport("alias:1", is_down=True, connect_error="connection refused")
    (finding,) = diagnose(DiagnosticReport([*reports, alias]))
    assert finding.what.startswith("All replicas responded, but not at alias:1")
    partitioned = DiagnosticReport([reports[0], alias, ReplicaReport("b:1"), ReplicaReport("c:1")], "no quorum")
    assert "other replicas may serve" in summarize(partitioned)


async def test_a_stopped_replica_with_two_names_is_reported_once() -> None:
    result = await run("doctor", "--output=json", "--address=127.0.0.1:1,localhost:1,127.0.0.1:2")
    assert len(json.loads(result.stdout)["findings"]) == 2


def test_unexplained_quorum_loss_is_listed_first() -> None:
    report = ReplicaReport("h:1", admin_pb2.StatusReply(replica_id="r1", engine_needs="etcd has to run"))
    departed = admin_pb2.HostDepartures(departures=[admin_pb2.Departure(is_loss=True)])
    found = DiagnosticReport([report], "no", hosts=[HostReport("default", "h", "h:1", True, departed=departed)])
    assert [each.what[:15] for each in diagnose(found)] == ["Quorum reads ar", "Host h was lost"]
    silent = evolve(found, reports=[report, ReplicaReport("h:2")])
    assert [each.what[:15] for each in diagnose(silent)] == ["The replica at ", "Host h was lost"]


@pytest.mark.parametrize(
    ("caller", "role", "is_finding"),
    [
        ("10.0.0.1", "client", True),
        ("10.0.0.1", "", False),
        ("10.0.0.1", "operator", False),
        ("operator ada", "operator", False),
    ],
)
def test_rejected_operator_commands_are_not_findings(caller: str, role: str, *, is_finding: bool) -> None:
    reply = admin_pb2.StatusReply(replica_id="r1", leading=True)
    reply.health.rejections.add(caller=caller, reason="rejected", role=role, count=23)
    found = DiagnosticReport([ReplicaReport("h:1", reply)])
    assert (len(diagnose(found)), len(list_recent_events(found))) == (is_finding, not is_finding)


def test_single_rejected_attempt_is_not_a_finding() -> None:
    replies = [admin_pb2.StatusReply(replica_id=name, leading=name == "r1") for name in ("r1", "r2", "r3")]
    for reply in replies:
        reply.health.rejections.add(caller="host default/h1", reason="it has another store", role="host", count=1)
    found = DiagnosticReport([ReplicaReport("h:1", reply) for reply in replies])
    assert (len(diagnose(found)), len(list_recent_events(found))) == (0, 1)


def test_doctor_reports_outage_if_leader_cannot_write() -> None:
    for work, prefix in (("ConfirmEpoch", "The cluster is not serving"), ("RaiseFences", "The cluster is serving")):
        reply = admin_pb2.StatusReply(replica_id="r1", leading=True)
        reply.health.failing_work.append(f"{work}: etcd refused: database space exceeded")
        reply.health.epoch_writes_fail = work == "ConfirmEpoch"
        assert summarize(DiagnosticReport([ReplicaReport("h:1", reply)])).startswith(prefix)


@pytest.mark.parametrize(
    ("alarms", "command"), [("NOSPACE", "etcdctl alarm disarm"), ("CORRUPT", ""), ("NOSPACE CORRUPT", "")]
)
def test_doctor_does_not_advise_disarming_etcd_corruption_alarm(alarms: str, command: str) -> None:
    reply = admin_pb2.StatusReply(replica_id="r1", leader="r1", engine_needs="etcd", engine_alarms=alarms.split())
    assert [each.command for each in diagnose(DiagnosticReport([ReplicaReport("h:1", reply)]))] == [command]


@pytest.mark.parametrize(
    ("alarms", "prefix"), [("", "No replica leads"), ("NOSPACE", "etcd has raised the alarm NOSPACE")]
)
def test_missing_leader_is_reported_on_etcd(alarms: str, prefix: str) -> None:
    reply = admin_pb2.StatusReply(replica_id="r1", leader="r1", engine_needs="etcd", engine_alarms=alarms.split())
    found = DiagnosticReport([ReplicaReport("h:1", reply)])
    assert summarize(found).startswith("The cluster is not serving: no replica leads")
    assert [each.what[: len(prefix)] for each in diagnose(found)] == [prefix]
    assert summarize(evolve(found, handoff=admin_pb2.HandoffReply())).startswith("The cluster is serving")


@pytest.mark.parametrize(("leader", "prefix"), [("r1", "The cluster is serving"), ("r3", "The cluster's status")])
def test_status_is_unknown_if_leader_is_unreachable(leader: str, prefix: str) -> None:
    replies = [admin_pb2.StatusReply(replica_id=name, leader=leader, peers_connected=["r3"]) for name in ("r1", "r2")]
    found = DiagnosticReport([*(ReplicaReport(each.replica_id, each) for each in replies), ReplicaReport("r3")])
    assert summarize(found).startswith(prefix)
    assert is_serving(found) is (leader == "r1")


def test_slots_awaiting_handoff_are_counted_once() -> None:
    handoff = admin_pb2.HandoffReply()
    waiting = handoff.waiting.add(namespace="shop", count=16, waited_ms=60_000)
    for remaining_ms in (9000, 0):
        waiting.givers.add(host="h1", remaining_ms=remaining_ms)
    reply = admin_pb2.StatusReply(replica_id="r1", leading=True)
    (finding,) = diagnose(DiagnosticReport([ReplicaReport("h:1", reply)], handoff=handoff))
    assert "16 slots wait" in finding.what


def test_doctor_ignores_replica_links_on_etcd() -> None:
    replies = [
        admin_pb2.StatusReply(replica_id=name, engine_needs="etcd", leading=name == "r1") for name in ("r1", "r2")
    ]
    for (reply, other), contact in zip(permutations(replies), ("yes", "no"), strict=True):
        reply.health.peers.add(replica_id=other.replica_id)
        reply.engine_unreachable = contact == "no"
    (finding,) = diagnose(DiagnosticReport([ReplicaReport("h:1", reply) for reply in replies]))
    assert finding.what.startswith("Replica r2 is running, but cannot reach etcd")
    for reply in replies:
        reply.engine_unreachable, reply.cluster_id = False, f"of-{reply.replica_id}"
    (finding,) = diagnose(DiagnosticReport([ReplicaReport("h:1", reply) for reply in replies]))
    assert finding.what.startswith("The replicas belong to different clusters: cluster of-r1 has r1 at h:1;")
    alone = admin_pb2.StatusReply(replica_id="r1", peers_connected=["r2"], leading=True)
    found = DiagnosticReport([ReplicaReport("h:1", alone)], handoff=admin_pb2.HandoffReply())
    assert list_skipped_checks(found) == ["replicas r2: not listed in --address"]


@pytest.mark.parametrize("needs", ["", "etcd"])
@pytest.mark.parametrize("second", ["r1", "r2"])
@pytest.mark.parametrize("its_cluster", ["a", "b", ""])
def test_separate_clusters_are_not_mistaken_for_one(needs: str, second: str, its_cluster: str) -> None:
    def report(address: str, name: str, cluster: str) -> ReplicaReport:
        reply = admin_pb2.StatusReply(replica_id=name, engine_needs=needs, leading=True, cluster_id=cluster)
        for other in {"r1", second} - {name}:
            reply.health.peers.add(replica_id=other, connected=True)
        return ReplicaReport(address, reply)

    found = DiagnosticReport([report("h:1", "r1", "a"), report("h:2", second, its_cluster)])
    summary = f"The replicas belong to different clusters: cluster a has r1 at h:1; cluster b has {second} at h:2."
    assert [each.what for each in diagnose(found)] == [summary] * (its_cluster == "b")
    assert is_serving(found) is (its_cluster != "b")


@pytest.mark.virtual_time
async def test_follower_reports_persistent_relay_failure() -> None:
    contact = LeaderContact()
    for contact.address in ("", "r1:50099"):
        for _ in range(20):
            assert not contact.list_persistent() or contact.address
            contact.record_failure("Connection refused")
            await asyncio.sleep(1)
    assert contact.list_persistent() == [
        "relaying hosts to the leader: Connection refused (the leader advertises r1:50099)"
    ]
    contact.record_success()
    assert not contact.list_persistent()


def test_doctor_reports_only_what_it_observed() -> None:
    leader = ReplicaReport("r1:1", admin_pb2.StatusReply(replica_id="r1", leading=True))
    found = DiagnosticReport([leader], handoff=admin_pb2.HandoffReply())
    healthy = HostReport("a", "h", "h:1", True, health=actors_pb2.HostHealth(has_lease=True), unanswered=None)
    assert list_skipped_checks(evolve(found, lacks_members=True)) == ["all hosts: no replica listed them"]

    empty = admin_pb2.StatusReply(replica_id="r1", leading=True)
    empty.namespaces.add(name="a")
    assert not diagnose(evolve(found, reports=[ReplicaReport("r1:1", empty)], hosts=[healthy])), "a host has joined"

    (clock,) = diagnose(evolve(found, hosts=[evolve(healthy, clock_ms=(9000, 9000)), evolve(healthy, namespace="b")]))
    assert clock.what.startswith("The clock of host h of namespace a is 9 s ahead")
    assert clock.what.endswith("goes by the earlier of its time and that of replica r1.")

    for unanswered in (Unanswered.CERTIFICATE, Unanswered.NO_ROUTE):  # the cause may be at the operator's machine
        (finding,) = diagnose(evolve(found, hosts=[evolve(healthy, health=None, unanswered=unanswered)]))
        assert "this machine" in finding.what

    lost = HostReport("a", "g", "g:1", False, departed=admin_pb2.HostDepartures(has_vanished=True))
    assert summarize(evolve(found, hosts=[healthy, lost])).endswith(
        "1 of 1 hosts responded. In addition, one host has vanished."
    )
    silent = [ReplicaReport(f"{host}:1") for host in "xy"]
    assert [_guess_id(each, silent, {"r2": "x", "r3": "y"}) for each in silent] == ["r2", "r3"]
    for losses in (FLAPS - 1, FLAPS):
        departed = admin_pb2.HostDepartures(departures=[admin_pb2.Departure(is_loss=True)] * losses)
        findings = diagnose(evolve(found, hosts=[evolve(healthy, departed=departed)]))
        assert any("is flapping" in each.what for each in findings) is (losses == FLAPS)
    assert host_rules.FAILURES.keys() == set(FAILURES.values()), "each failure reason needs its own remedy"


class Report(Actor):
    async def on_reminder(self, name: str, payload: bytes) -> None: ...


async def test_doctor_reports_reminders_that_crash_hosts() -> None:
    store = MemoryStore()
    crashing = Reminder(ActorKey("default", "Report", "r"), "build", 0, None, b"", "t", unfinished=3)
    await store.save_reminder(crashing, fence=0)
    async with run_replica() as replica, make_host(replica, "h", Report, store=store):
        problem = (
            "Host h of namespace default: reminder 'build' of Report/r has lost its host 3 times while its handler"
        )
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 1, problem)


@pytest.mark.slow
async def test_doctor_reports_a_database_outage_without_traffic(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Database(MemoryStore):
        is_down = False

        async def get_ownership(self, namespace: str) -> StoreOwnership:
            if self.is_down:
                raise ConnectionError("no connection")
            return await super().get_ownership(namespace)

    monkeypatch.setattr("callboard.host.stores.ownership.POLLS_PER_LEASE", 600)
    store = Database()
    async with run_replica() as replica, make_host(replica, "h", Cart, store=store):
        store.is_down = True
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 1, "state store .* has failed .*no connection")
        store.is_down = False
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 0)
    assert (caplog.text.count("store is not responding"), caplog.text.count("responding again")) == (1, 1)


@pytest.mark.slow
async def test_doctor_reports_a_host_that_saw_another_store_owner() -> None:
    store = MemoryStore()
    async with run_replica() as replica, make_host(replica, "h", Cart, store=store):
        ours = await store.get_ownership("default")
        await store.set_ownership("default", StoreOwnership("another", ours.fence + 2**32), replaces=ours.owner)
        problem = "belongs to another placement cluster .* callboard namespace take-store default"
        # The host's reconnection can lose its deregistration, and the replica refuses the hello that repeats it.
        addresses = [f"127.0.0.1:{replica.grpc_port}"]
        await wait_for_findings(addresses, 1, problem, "has no host", optional="^Host h vanished")


@pytest.mark.slow
async def test_doctor_reports_a_store_taken_by_another_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """`doctor` must infer the takeover from failed calls, even before the host next polls the store."""
    monkeypatch.setattr("callboard.host.stores.ownership.POLLS_PER_LEASE", 0.01)
    store = MemoryStore()
    async with run_replica() as replica, make_host(replica, "h", Cart, store=store) as host:
        cart = host.client.actor(Cart, "a")
        await cart.add()
        ours = await store.get_ownership("default")
        await store.set_ownership("default", StoreOwnership("another", ours.fence + 2**32), replaces=ours.owner)
        for _ in range(2 * host_rules.FAILED_MIN):
            with pytest.raises(ActorFailedError, match="StoreTakenError"):
                await cart.add()
        problem = "belongs to another cluster and rejects h. -> .* callboard namespace take-store default$"
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 1, problem)
        await (await replica.wait_for_leader_epoch()).proposer.propose(TakeStore("default"))
        await until(lambda: not host._runtime.stats.store_error[1], "doctor advises no second take-store")
        await wait_for_findings([f"127.0.0.1:{replica.grpc_port}"], 1, "check again in a minute")
        await cart.add()


class LateClock(SystemClock):
    """A clock that is an hour behind."""

    def wall_ms(self) -> int:
        return super().wall_ms() - 3_600_000


async def test_doctor_reports_clock_skew() -> None:
    late = Replica(evolve(memory_settings(), replica_id="r2"), System(clock=LateClock()))
    async with run_replica() as accurate:
        await late.start()
        try:
            result = await run("doctor", f"--address=127.0.0.1:{late.grpc_port},127.0.0.1:{accurate.grpc_port}")
        finally:
            await late.stop()
    assert result.exit_code == 1
    assert re.search(r"The clock of replica r2 is 3,(600|5\d\d) s behind the others\.", result.output)


def test_doctor_rule_that_depends_on_message_wording_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def match_text(found: DiagnosticReport) -> bool:
        return "restore" in found.replies["r1"].restore_awaited

    reply = admin_pb2.StatusReply(replica_id="r1", restore_awaited="waiting for a restore")
    monkeypatch.setattr("callboard.cli.doctor.replica_rules.is_closed", match_text)
    with pytest.raises(AssertionError, match="rewording"):
        diagnose(DiagnosticReport([ReplicaReport("h:1", reply)]))


@pytest.mark.parametrize("text", ["reworded", "its certificate identifies another host"])
@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (ConnectFailure.WRONG_IDENTITY, Unanswered.OTHER),
        (ConnectFailure.SERVER_CERTIFICATE, Unanswered.CERTIFICATE),
        (ConnectFailure.TIMEOUT, Unanswered.MUTE),
        (ConnectFailure.HANDSHAKE_TIMEOUT, Unanswered.MUTE),
        (None, Unanswered.HANGS_UP),
    ],
)
async def test_connection_errors_are_classified_by_code(
    text: str, failure: ConnectFailure | None, expected: Unanswered
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        error = StatusError(Code.UNAVAILABLE, text, failure=failure)
        assert await _classify_failure(f"127.0.0.1:{listener.getsockname()[1]}", error) is expected


async def test_replica_health_flags_failing_epoch_confirmations() -> None:
    async with run_replica() as replica:
        for work in ("RaiseFences", "ConfirmEpoch"):

            def fail(work: str = work) -> bool:
                replica.failing.record_failure(work, "no space", passing=False)
                return replica.failing.keeps_failing(work)

            await until(fail, "the failure persists")
            assert replica.health.report().epoch_writes_fail is (work == "ConfirmEpoch")
