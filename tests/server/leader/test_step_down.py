"""Tests that an unfit leader steps down and reports why. The fault matrix measures the cost on the Raft engine."""

import asyncio
import datetime as dt
import time
from contextlib import AsyncExitStack, nullcontext
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock

import grpc
import pytest
from attrs import evolve

from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.consensus.etcd_engine.election import Election
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.consensus.interface import NotApplied
from callboard.core.fitness import Condition
from callboard.core.state.commands import CreateNamespace
from callboard.protos.generated import admin_pb2
from callboard.server.leader.port_probes import SERVICE, PortProber
from callboard.server.replica import Replica
from callboard.server.sidecar_service import SidecarService
from callboard.testing import ActorTestCluster
from callboard.transport import OK, ServerCall, Status
from callboard.transport.identity import read_certificate
from callboard.transport.tls import CertificateReloader
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.etcd import EtcdCluster
from harness.dapr.fleet import METHOD
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.matrix.workload import keep_busy
from tests.support.cart import Cart
from tests.support.claims import catching
from tests.support.doctor import diagnose
from tests.support.metrics import find_lasting_alerts, scrape_cluster
from tests.support.replicas import memory_settings, run_replica, run_replica_group, until
from tests.support.sentry import PLACEMENT

FIRST = "replica-1"


def make_cluster() -> ActorTestCluster:
    return ActorTestCluster([Cart], hosts=1, replicas=3)


def count_step_downs(cluster: ActorTestCluster) -> int:
    return sum(each.fitness.state.step_downs for each in cluster.replicas.values())


def list_unready(cluster: ActorTestCluster) -> list[str]:
    return [name for name, each in cluster.replicas.items() if each.explain_not_ready()]


async def close_port(cluster: ActorTestCluster, name: str) -> None:
    server = cluster.replicas[name]._server
    assert server is not None
    await cluster.run(server.stop(0))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "condition"),
    [(FIRST, Condition.SLOW_QUORUM), (FIRST, Condition.PORT_UNREACHABLE), ("replica-2", Condition.PORT_UNREACHABLE)],
)
async def test_unfit_replica_does_not_lead_and_reports_why(name: str, condition: Condition) -> None:
    async with make_cluster() as cluster:
        await cluster.advance(3000)
        if condition is Condition.SLOW_QUORUM:
            cluster.log.slow_down(name, 1200)
        else:
            await close_port(cluster, name)
        await cluster.advance(40_000)
        replica = cluster.replicas[name]
        assert cluster.log.leader not in {name, None}
        assert (count_step_downs(cluster), list_unready(cluster)) == (int(name == FIRST), [name])
        text = replica.fitness.state.problems[condition]
        assert text in str(replica.explain_not_ready())
        assert find_lasting_alerts(scrape_cluster(cluster), minutes=2) == {"CallboardReplicaUnfit"}
        reply = await replica.admin.status(admin_pb2.StatusRequest(health=True))
        assert any(text in each.what for each in diagnose(DiagnosticReport([ReplicaReport("h:1", reply)])))


@pytest.mark.slow
async def test_recovered_replica_does_not_depose_leader() -> None:
    async with make_cluster() as cluster:
        cluster.log.slow_down(FIRST, 1200)
        await cluster.advance(6000)
        successor = cluster.log.leader
        cluster.log.slow_down(FIRST, 0)
        await cluster.advance(8000)
        assert (cluster.log.leader, count_step_downs(cluster), list_unready(cluster)) == (successor, 1, [])


@pytest.mark.slow
@pytest.mark.parametrize("bug", ["", catching("step_downs_do_not_back_off")])
async def test_a_uniformly_slow_cluster_keeps_a_leader_and_backs_off(bug: str) -> None:
    async with make_cluster() as cluster:
        for name in cluster.replicas:
            cluster.log.slow_down(name, 1100)
        with inject_bug(BUGS[bug]) if bug else nullcontext():
            await cluster.advance(25_000)
        if bug:
            assert count_step_downs(cluster) > 2
            return
        assert count_step_downs(cluster) == 2
        await cluster.advance(175_000)
        assert count_step_downs(cluster) <= 8
        assert await cluster.client.actor(Cart, "a").add() == 1


async def test_quorum_checks_are_not_delayed_by_slow_leaders_health_checks() -> None:
    async with ActorTestCluster([Cart], hosts=1, replicas=1) as cluster:
        await cluster.stop("host-1")
        await cluster.advance(3000)
        cluster.log.slow_down(FIRST, 2000)
        epoch, confirmed = cluster.replicas[FIRST].epochs.current, list[bool]()
        assert epoch is not None
        for count in (1, 2):
            cluster.processes[FIRST].call(epoch.quorum_checks.request, confirmed.append)
            await cluster.advance(2200)
            assert confirmed == [True] * count
            await cluster.advance(1000)


@pytest.mark.slow
async def test_elections_stop_when_all_ports_are_unreachable() -> None:
    async with make_cluster() as cluster:
        for name in cluster.replicas:
            await close_port(cluster, name)
        await cluster.advance(60_000)
        assert count_step_downs(cluster) <= 2
        assert any(each.leads() for each in cluster.replicas.values())


@pytest.mark.slow
@pytest.mark.parametrize("is_blocked", [False, True])
async def test_busy_leader_steps_down_only_if_its_port_is_blocked(is_blocked: bool) -> None:
    async with make_cluster() as cluster:
        work = keep_busy(cluster.processes[FIRST], Random(1))
        await cluster.advance(5000)
        if is_blocked:
            await close_port(cluster, FIRST)
        await cluster.advance(4000)
        assert count_step_downs(cluster) == is_blocked
        work.cancel()


@pytest.mark.slow
async def test_leader_survives_one_pause_or_slow_follower() -> None:
    async with make_cluster() as cluster:
        await cluster.advance(3000)
        for name in cluster.replicas:
            cluster.processes[name].freeze()
        await cluster.advance(3000)
        for name in cluster.replicas:
            cluster.processes[name].thaw()
        await cluster.advance(3000)
        follower = next(name for name in cluster.replicas if name != cluster.log.leader)
        for name in cluster.replicas:
            cluster.network.set_latency(follower, name, (2000, 2000))
        await cluster.advance(10_000)
        assert (count_step_downs(cluster), list_unready(cluster)) == (0, [follower])


@pytest.mark.slow
async def test_a_cancelled_proposal_does_not_depose_an_idle_leader() -> None:
    async with make_cluster() as cluster:
        await cluster.stop("host-1")
        await cluster.advance(3000)

        async def abandon_proposal() -> None:
            epoch = await cluster.replicas[FIRST].wait_for_leader_epoch()
            proposal = asyncio.ensure_future(epoch.proposer.propose(CreateNamespace("new")))
            await asyncio.sleep(0)
            assert proposal.cancel()

        await cluster.run(cluster.processes[FIRST].start(abandon_proposal()))
        await cluster.advance(5000)
        assert (count_step_downs(cluster), list_unready(cluster)) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize("bug", ["", catching("leader_that_cannot_write_stays")])
async def test_rejected_writes_depose_a_leader(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with make_cluster() as cluster:
        monkeypatch.setattr(cluster.replicas[FIRST].engine, "propose", AsyncMock(side_effect=NotApplied("read-only")))
        with inject_bug(BUGS[bug]) if bug else nullcontext():
            await cluster.advance(4000)
        assert count_step_downs(cluster) == (0 if bug else 1)


@pytest.mark.parametrize("bug", ["", catching("leader_with_expired_certificate_stays")])
async def test_an_expired_certificate_deposes_a_leader(bug: str, tmp_path: Path) -> None:
    certificates = CertificateReloader(CertificateAuthority().write(tmp_path, replica_identity(FIRST)))
    expiry_ms = 1000 * read_certificate(certificates.current().certificate).not_after_s
    async with make_cluster() as cluster:
        cluster.replicas[FIRST].fitness._certificates = certificates  # the simulated network has no TLS
        cluster.clock.ahead_ms += expiry_ms - cluster.clock.wall_ms()
        with inject_bug(BUGS[bug]) if bug else nullcontext():
            await cluster.advance(2000)
        assert count_step_downs(cluster) == (0 if bug else 1)


@pytest.mark.slow
@pytest.mark.parametrize("shared_name", ["", PLACEMENT], ids=["own-authority", "sentry"])
async def test_ports_are_probed_under_tls(tmp_path: Path, shared_name: str) -> None:
    async with run_replica_group(tmp_path, CertificateAuthority(), shared_name=shared_name) as replicas:
        leader = next(each for each in replicas if each.leads())
        followers = [each for each in replicas if each is not leader]
        await until(
            lambda: all(each.fitness.prober.is_leader_fit() for each in followers), "the followers' probes succeed"
        )
        assert leader._server is not None
        await leader._server.stop(0)
        await until(lambda: any(each.leads() for each in followers), "another replica leads")
        assert Condition.PORT_UNREACHABLE in leader.fitness.state.problems
        assert not any(Condition.PORT_UNREACHABLE in each.fitness.state.problems for each in followers)


@pytest.mark.slow
@pytest.mark.parametrize("followers_crash", [True, False])
async def test_etcd_leader_distinguishes_crash_from_blocked_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, followers_crash: bool
) -> None:
    with EtcdCluster(tmp_path / "etcd", 1) as etcd:
        settings = EtcdSettings(endpoints=etcd.endpoints[0], data_dir=tmp_path, lease_ms=6000)
        async with run_replica_group(tmp_path, CertificateAuthority(), settings) as (leader, *followers):
            await until(
                lambda: all(each.fitness.prober.is_leader_fit() for each in followers), "the followers' probes succeed"
            )
            if followers_crash:
                monkeypatch.setattr(Election, "resign", AsyncMock())  # a crash leaves the lease behind
                await asyncio.gather(*(each.stop() for each in followers))
                await until(lambda: not leader.engine.status().peers_connected, "the followers' leases expire")
            else:
                assert leader._server is not None
                await leader._server.stop(0)
                await until(lambda: any(each.leads() for each in followers), "another replica leads")
            assert leader.fitness.state.step_downs == (0 if followers_crash else 1)


@pytest.mark.slow
async def test_a_leader_steps_down_before_its_certificate_expires(tmp_path: Path) -> None:
    ca = CertificateAuthority()
    async with run_replica_group(tmp_path, ca) as replicas:
        leader = next(each for each in replicas if each.leads())
        name = leader.settings.replica_id
        ca.write(tmp_path / name, replica_identity(name), "127.0.0.1", valid=dt.timedelta(seconds=6))
        await until(lambda: any(each.leads() for each in replicas if each is not leader), "another replica leads")
        await until(lambda: "has expired" in str(leader.explain_not_ready()), "/readyz names the certificate")
        ca.write(tmp_path / name, replica_identity(name), "127.0.0.1")
        await until(lambda: not leader.fitness.state.problems, "the renewed certificate is in use")


@pytest.mark.slow
async def test_a_leader_that_may_only_read_etcd_steps_down(tmp_path: Path) -> None:
    (password := tmp_path / "password").write_text("secret")
    async with AsyncExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(tmp_path / "etcd", 1))
        etcd.add_user("keeper", "secret", prefix="/callboard/", root_password="secret")
        replicas = []
        for user in ("keeper", "root"):
            engine = EtcdSettings(
                endpoints=etcd.endpoints[0], user=user, password_file=password, data_dir=tmp_path / user
            )
            replicas.append(Replica(evolve(memory_settings(), replica_id=user, engine=engine)))
            stack.push_async_callback(replicas[-1].stop)
            await replicas[-1].start()
            epoch = await replicas[0].wait_for_leader_epoch()
        etcd.make_read_only(prefix="/callboard/", root_password="secret")
        epoch.quorum_checks.request(lambda _confirmed: None)
        await until(
            lambda: Condition.WRITES_FAILING in replicas[0].fitness.state.problems,
            "the leader detects the failing writes",
        )
        await until(replicas[1].leads, "the other replica leads")
        assert "permission denied" in str(replicas[0].explain_not_ready())


@pytest.mark.slow
async def test_probe_stream_does_not_wait_behind_connecting_sidecars(monkeypatch: pytest.MonkeyPatch) -> None:
    accepted: list[str] = []

    async def accept(service: object, _call: ServerCall) -> Status:
        accepted.append(type(service).__name__)
        if "PortProber" not in accepted:
            time.sleep(0.05)  # noqa: ASYNC251  # a replica with little CPU
        return OK

    monkeypatch.setattr(SidecarService, "report_dapr_status", accept)
    monkeypatch.setattr(PortProber, "_serve", accept)
    async with run_replica() as replica:
        with grpc.insecure_channel(f"127.0.0.1:{replica.grpc_port}", [("grpc.enable_http_proxy", 0)]) as channel:
            grpc.channel_ready_future(channel).result()
            methods = [*[METHOD] * 200, f"/{SERVICE}/Probe"]
            stubs: list[grpc.UnaryStreamMultiCallable[bytes, bytes]] = [channel.unary_stream(each) for each in methods]
            calls = [stub(b"") for stub in stubs]
            await until(lambda: len(accepted) == len(calls), "all calls are accepted")
    assert accepted.index("PortProber") < 150
