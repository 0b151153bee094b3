"""Tests automatic drains with real hosts and replicas, on virtual time. The fault matrix covers more faults."""

import asyncio
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random

import pytest
from attrs import evolve

from callboard.cli.doctor.host_rules import check_hosts
from callboard.cli.doctor.reports import DiagnosticReport, HostReport
from callboard.core.hosts.leader import LeaderProtocol
from callboard.core.hosts.messages import HealthReport, Renewal
from callboard.core.state.slot_records import HostFault, HostNamespace
from callboard.core.state.versions import Policy
from callboard.host import Actor, CallError, MemoryStore, OwnedKey, StoreUnavailableError, method, owned
from callboard.host.monitoring import probes as host_probes
from callboard.protos.generated import admin_pb2
from callboard.server.hosts.metrics import HostNamespaceCollector
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.simulated_cluster import ADMIN, REPLICA_PORT
from callboard.testing.virtual_time import Processor, compute, current_process
from callboard.transport.identity import HostIdentity
from harness.cluster.certificates import CertificateAuthority
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.matrix.workload import Application, keep_busy
from tests.support.metrics import find_lasting_alerts, scrape_cluster
from tests.support.replicas import make_host, run_replica_group, until


class Worker(Actor):
    @method
    async def hang(self) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(3600)
        await asyncio.sleep(3600)

    @method
    async def answer(self) -> int:
        return 1


@pytest.fixture
def without_store(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Return a set of host names. Store pings fail on each host that a test adds to it."""
    hosts: set[str] = set()

    async def ping(_store: MemoryStore, _namespace: str) -> None:
        if (process := current_process()) is not None and process.name in hosts:
            raise StoreUnavailableError("no route")

    monkeypatch.setattr(host_probes, "ping_store", ping)
    return hosts


def get_namespace(cluster: ActorTestCluster) -> HostNamespace:
    namespace = cluster._get_namespace()
    assert namespace is not None
    return namespace


def list_drained(cluster: ActorTestCluster) -> dict[str, str]:
    return {name: each.fault for name, each in get_namespace(cluster).drains.items() if each.is_active}


async def close_port(cluster: ActorTestCluster, name: str) -> None:
    await cluster.processes[name].start(cluster.hosts[name]._service.stop(0))


async def diagnose(cluster: ActorTestCluster) -> list[str]:
    channel = cluster.network.transport("operator").dial(f"{cluster.log.leader}:{REPLICA_PORT}", message_bytes=1 << 20)
    reply = admin_pb2.HandoffReply.FromString(await channel.unary(f"/{ADMIN}/Handoff", b"", timeout_ms=1000))
    await channel.close()
    hosts = [HostReport(NAMESPACE, name, "", is_member=True) for name in cluster.hosts]
    return [each.what for each in check_hosts(DiagnosticReport([], handoff=reply, hosts=hosts))]


def count_by_fault(cluster: ActorTestCluster, metric: str) -> dict[str, float]:
    leader = cluster.replicas[cluster.log.leader or ""]
    families = HostNamespaceCollector(leader.group, leader.epochs.leader_runners, cluster.clock).collect()
    (found,) = (each for each in families if each.name == f"callboard_namespace_{metric}")
    return {each.labels["fault"]: each.value for each in found.samples if each.value}


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "policy"), [(2, Policy.EXCLUSIVE), (4, Policy.EVENTUAL)])
async def test_unreachable_host_is_drained_unless_it_is_last(hosts: int, policy: Policy) -> None:
    async with ActorTestCluster([Worker], hosts=hosts, policy=policy) as cluster:
        name = cluster.owner(Worker, "a")
        await close_port(cluster, name)
        await cluster.advance(14_000)
        assert list_drained(cluster) == {name: "port"}
        assert await cluster.client.actor(Worker, "a").answer() == 1
        reason = "is drained automatically: its port is unreachable or slow"
        assert cluster.hosts[name]._health.explain_unready() == f"this host {reason}"
        assert await diagnose(cluster) == [f"Host {name} {reason}."]
        assert count_by_fault(cluster, "auto_drained_members") == {"port": 1}
        for other in sorted(cluster.hosts.keys() - {name}):
            await cluster.stop(other)
        assert (list_drained(cluster), cluster.owner(Worker, "a")) == ({}, name)


@pytest.mark.slow
@pytest.mark.parametrize(("faulty", "alert"), [(1, "CallboardHostDrained"), (2, "CallboardHostFaulty")])
async def test_an_alert_fires_until_faulty_hosts_recover(
    without_store: set[str], caplog: pytest.LogCaptureFixture, faulty: int, alert: str
) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        without_store.update(list(cluster.hosts)[:faulty])
        await cluster.advance(12_000)
        assert caplog.text.count("this host is drained automatically") == len(list_drained(cluster))
        during = scrape_cluster(cluster)
        without_store.clear()
        await cluster.advance(30_000)
        assert find_lasting_alerts(during, minutes=2) == {alert}
        assert find_lasting_alerts(during, scrape_cluster(cluster), minutes=2) == set()


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [2, 3])
async def test_partition_between_two_hosts_causes_no_drain(hosts: int) -> None:
    async with ActorTestCluster([Worker], hosts=hosts) as cluster:
        cluster.network.cut("host-1", "host-2")
        await cluster.advance(20_000)
        assert not get_namespace(cluster).drains
        assert not count_by_fault(cluster, "faulty_members")


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "faulty", "drained"), [(1, 1, 0), (2, 2, 0), (6, 3, 2), (6, 6, 0)])
async def test_number_of_automatically_drained_hosts_is_limited(
    without_store: set[str], hosts: int, faulty: int, drained: int
) -> None:
    async with ActorTestCluster([Worker], hosts=hosts) as cluster:
        without_store.update(list(cluster.hosts)[:faulty])
        await cluster.advance(12_000)
        assert count_by_fault(cluster, "faulty_members") == {"store": faulty - drained}
        for name in sorted(without_store, reverse=True):  # the last to recover from a shared fault is not drained
            assert "state store" in (cluster.hosts[name]._health.explain_unready() or "")
            without_store.remove(name)
            await cluster.advance(1000)
        assert len(get_namespace(cluster).drains) == drained


async def test_a_drain_ends_a_turn_that_resists_cancellation(without_store: set[str]) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        worker, name = cluster.client.actor(Worker, "a"), cluster.owner(Worker, "a")
        hanging, began_ms = asyncio.ensure_future(worker.hang()), cluster.clock.now_ms()
        without_store.add(name)
        await cluster.until(lambda: bool(list_drained(cluster)))
        await cluster.advance(1000)
        assert not hanging.done()
        assert await worker.answer() == 1
        assert cluster.clock.now_ms() - began_ms < 15_000
        with pytest.raises(CallError):
            await hanging


@pytest.mark.slow
@pytest.mark.parametrize(("how", "cleanup_s"), [("drain", 3), ("drain", 60), ("remove", 2)])
async def test_owned_function_gets_cleanup_time_on_drain(without_store: set[str], how: str, cleanup_s: int) -> None:
    events = []

    @owned("Work", keys=["only"])
    async def function(key: OwnedKey) -> None:
        events.append("start")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await asyncio.sleep(cleanup_s if is_faulty else 0)
            events.append("end")

    is_faulty = False
    async with ActorTestCluster([function], hosts=2) as cluster:
        await cluster.advance(12_000)
        name, is_faulty = cluster.owner(function, "only"), True
        events.clear()
        if how == "drain":
            without_store.add(name)
        else:
            await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host=name))
        await cluster.until(lambda: "start" in events)
        assert (events, name in cluster.hosts) == ((["start"], False) if cleanup_s > 10 else (["end", "start"], True))


@pytest.mark.slow
async def test_readmission_delay_grows_with_each_drain_despite_leader_changes(without_store: set[str]) -> None:
    """A host that is drained again must wait twice as long to be readmitted, even under a new leader."""
    # The last assertion checks that readmission keeps an operator's cordon in place.
    async with ActorTestCluster([Worker], hosts=2, replicas=3) as cluster:
        for leader, wait_ms in (("replica-2", 15_000), ("replica-3", 30_000)):
            without_store.add("host-1")
            await cluster.until(lambda: bool(list_drained(cluster)))
            mark = admin_pb2.MarkHostRequest(namespace=NAMESPACE, host="host-1", cordoned=True)
            await cluster.operate("MarkHost", mark)
            cluster.log.elect(leader)
            without_store.clear()
            await cluster.advance(wait_ms - 1000)
            assert list_drained(cluster) == {"host-1": "store"}
            await cluster.advance(7000)
            assert not list_drained(cluster)
            assert cluster.hosts["host-1"]._health.explain_unready() is None
            assert set(get_namespace(cluster).tables["Worker"].owners) == {
                cluster.hosts["host-2"]._membership.incarnation
            }


async def test_disabling_auto_drain_readmits_faulty_host_but_still_reports_it(without_store: set[str]) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        without_store.add("host-1")
        await cluster.until(lambda: bool(list_drained(cluster)))
        await cluster.kill("replica-1")
        cluster._simulated.host_service = evolve(cluster._simulated.host_service, auto_drain=False)
        await cluster.start_replica("replica-1")
        await cluster.advance(12_000)
        assert not get_namespace(cluster).drains
        (finding,) = await diagnose(cluster)
        assert "faulty, but not drained: its link to the state store" in finding


@pytest.mark.parametrize("pause_ms", [3000, 5500, 12_000])
async def test_single_pause_causes_no_drain(pause_ms: int) -> None:
    async with ActorTestCluster([Worker], hosts=3) as cluster:
        cluster.processes["host-1"].freeze()
        await cluster.advance(pause_ms)
        cluster.processes["host-1"].thaw()
        await cluster.advance(10_000)
        assert not get_namespace(cluster).drains


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.01, 1, 4])
async def test_blocking_calls_cause_no_drain(pause_s: float, caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Application], hosts=3) as cluster:
        random = Random(1)
        for name in cluster.hosts:
            cluster.processes[name].processor = Processor(0)
        for _ in range(30):
            await cluster.client.actor(Application, "mailer").compute(700)
            await asyncio.sleep(random.uniform(0, pause_s))
        assert not get_namespace(cluster).drains
    assert "a turn held the event loop" in caplog.text


@pytest.mark.slow
async def test_loop_of_blocking_calls_causes_no_drain() -> None:
    class Mailer(Actor):
        @method
        async def send_all(self) -> None:
            for _ in range(40):
                compute(700)
                await asyncio.sleep(0.01)  # a renewal needs several iterations of the event loop

    async with ActorTestCluster([Mailer], hosts=3) as cluster:
        cluster.processes[cluster.owner(Mailer, "a")].processor = Processor(0)
        await cluster.client.actor(Mailer, "a", timeout_ms=60_000).send_all()
        assert not get_namespace(cluster).drains


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [2, 3])
async def test_blocked_port_is_detected_on_busy_host(hosts: int) -> None:
    async with ActorTestCluster([Worker], hosts=hosts) as cluster:
        work = [keep_busy(cluster.processes[name], Random(name)) for name in cluster.hosts]
        await cluster.advance(10_000)
        await close_port(cluster, "host-1")
        await cluster.advance(12_000)
        assert list_drained(cluster) == {"host-1": "port"}
        for each in work:
            each.cancel()


async def test_join_during_shared_fault_causes_no_drain(without_store: set[str]) -> None:
    async with ActorTestCluster([Worker], hosts=1) as cluster:
        without_store.update(["host-1", "host-2"])
        await cluster.advance(10_000)
        await cluster.add_host()
        await cluster.advance(10_000)
        assert not get_namespace(cluster).drains


@pytest.mark.slow
async def test_recovered_host_is_readmitted_early_when_the_other_host_fails(without_store: set[str]) -> None:
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        for _ in range(3):
            await cluster.until(lambda: not list_drained(cluster))
            without_store.add("host-1")
            await cluster.until(lambda: bool(list_drained(cluster)))
            without_store.clear()
            await cluster.advance(20_000)
        without_store.add("host-2")
        await cluster.advance(12_000)
        assert list_drained(cluster) == {"host-2": "store"}


@pytest.mark.slow
async def test_unresponsive_drained_host_is_not_renewed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that is drained for late renewals and does not release its slots loses them when its lease expires."""
    async with ActorTestCluster([Worker], hosts=2) as cluster:
        name = cluster.owner(Worker, "a")
        protocol, on_renewal = cluster.hosts[name]._membership.runner.protocol, LeaderProtocol._on_renewal
        version = get_namespace(cluster).version.wire

        def hide_release(leader: LeaderProtocol, stream_id: int, renewal: Renewal) -> None:
            if renewal.incarnation == protocol.incarnation:
                renewal = evolve(renewal, version=version, health=HealthReport(faults=(HostFault.LEASE,)))
            on_renewal(leader, stream_id, renewal)

        monkeypatch.setattr(LeaderProtocol, "_on_renewal", hide_release)
        await cluster.until(lambda: protocol.drained_for == "lease")
        drained_ms, lease_end_ms = cluster.clock.now_ms(), protocol._deadlines.serve_until_ms
        await cluster.advance(3000)
        assert protocol._deadlines.serve_until_ms == lease_end_ms
        assert await cluster.client.actor(Worker, "a").answer() == 1
        assert lease_end_ms <= cluster.clock.now_ms() <= drained_ms + protocol.settings.wait_ms() + 1000


@pytest.mark.slow
async def test_hosts_and_the_leader_probe_under_tls(tmp_path: Path) -> None:
    ca, store = CertificateAuthority(), MemoryStore()
    async with run_replica_group(tmp_path, ca) as (replica, *_), AsyncExitStack() as stack:
        tls = ca.write(tmp_path / "web", HostIdentity(NAMESPACE, "web"))
        hosts = [make_host(replica, f"web/{n}", Worker, namespace=NAMESPACE, tls=tls, store=store) for n in (1, 2)]
        for host in hosts:
            await stack.enter_async_context(host)
        await until(
            lambda: all(host._membership.runner.protocol.health.reached for host in hosts), "the hosts reach each other"
        )
        await hosts[0]._service.stop(0)
        await until(lambda: hosts[0]._membership.runner.protocol.drained_for == "port", "the leader confirms the fault")


@pytest.mark.slow
@pytest.mark.catches("one_witness_drains_a_host")
async def test_draining_a_host_on_a_single_peer_report_is_detected() -> None:
    with inject_bug(BUGS["one_witness_drains_a_host"]), pytest.raises(AssertionError):
        await test_partition_between_two_hosts_causes_no_drain(3)


@pytest.mark.slow
@pytest.mark.catches("readmissions_do_not_back_off")
async def test_readmission_without_backoff_is_detected(without_store: set[str]) -> None:
    with inject_bug(BUGS["readmissions_do_not_back_off"]), pytest.raises(AssertionError):
        await test_readmission_delay_grows_with_each_drain_despite_leader_changes(without_store)


@pytest.mark.slow
@pytest.mark.catches("unresponsive_hosts_keep_their_lease")
async def test_renewing_lease_of_unresponsive_drained_host_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    with inject_bug(BUGS["unresponsive_hosts_keep_their_lease"]), pytest.raises(AssertionError):
        await test_unresponsive_drained_host_is_not_renewed(monkeypatch)


@pytest.mark.slow
async def test_a_host_that_reports_a_fault_is_drained_until_it_recovers() -> None:
    async with ActorTestCluster([Worker], hosts=3) as cluster:
        host = cluster.hosts[name := cluster.owner(Worker, "a")]
        with pytest.raises(TypeError, match="neither a string nor None"):
            host.report_fault(OSError())
        host.report_fault("the disk is full\n\udc80")
        assert not host.is_ready
        await cluster.advance(8000)
        assert list_drained(cluster) == {name: "application"}
        assert await cluster.client.actor(Worker, "a").answer() == 1
        assert cluster.owner(Worker, "a") != name
        (problem,) = cluster.replicas[cluster.log.leader or ""].leader_epoch.leader_runners[NAMESPACE].problems()
        assert "its application reports a fault: 'the disk is full" in problem
        host.report_fault(None)
        await cluster.advance(30_000)
        assert (list_drained(cluster), host.is_ready, cluster.owner(Worker, "a")) == ({}, True, name)
