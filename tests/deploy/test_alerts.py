"""Tests that each alert fires for its fault, and none during planned maintenance.

promtool evaluates the shipped rules. Where possible, the metrics come from real replicas and hosts on virtual time.
"""

import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import AsyncMock
from urllib.error import HTTPError

import pytest
from attrs import evolve
from prometheus_client import generate_latest
from structlog.testing import capture_logs

from callboard.cli.doctor.replica_rules import diagnose
from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.cli.doctor.summary import list_skipped_checks
from callboard.consensus.etcd_engine import engine as etcd_engine
from callboard.consensus.etcd_engine.client import EtcdClient
from callboard.consensus.etcd_engine.errors import EtcdRejected
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.host import Actor, CallError, MemoryStore, method
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server import health
from callboard.server.hosts.views import build_namespace_status
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.virtual_time import compute
from harness.cluster.alerts import HOSTS, RULES, Scrape, find_ever_firing, find_firing_after, scrape
from harness.cluster.etcd import EtcdCluster
from harness.cluster.processes import wait_until
from tests.support.cart import Cart
from tests.support.metrics import find_lasting_alerts, scrape_cluster
from tests.support.replicas import LONG_TIMEOUTS, callboard, make_host, memory_settings, run_replica


class Lamp(Actor):
    @method
    async def switch(self, *, works: bool = True, blocks_ms: int = 0) -> None:
        compute(blocks_ms)
        if not works:
            raise KeyError("bulb")


@asynccontextmanager
async def three_replicas(**options: object) -> AsyncIterator[ActorTestCluster]:
    async with ActorTestCluster([Lamp], hosts=2, replicas=3, **options) as cluster:  # type: ignore[arg-type]
        yield cluster


async def restart(cluster: ActorTestCluster, replica: str) -> None:
    await cluster.stop(replica)
    await cluster.start_replica(replica)
    await cluster.until(lambda: any(each.leads() for each in cluster.replicas.values()), "a replica leads")


@pytest.mark.slow
async def test_lost_host_alerts_survive_replica_restarts() -> None:
    async with three_replicas() as cluster:
        with capture_logs() as lines:
            for _ in range(3):
                await cluster.kill("host-1")
                await cluster.add_host("host-1")
            await cluster.kill("host-2")
            await cluster.advance(10_000)
        reasons = [(each["host"], each["reason"]) for each in lines if each["event"] == "a host is no longer a member"]
        replaced = ("host-1", "a host with the same name joined before it deregistered")
        assert reasons == [*[replaced] * 3, ("host-2", "it stopped renewing its lease")]
        counted = b"".join(generate_latest(each.metrics.registry) for each in cluster.replicas.values()).decode()
        assert f'callboard_namespace_removals_total{{cause="replaced",namespace="{NAMESPACE}"}} 3.0' in counted
        for name in list(cluster.replicas):
            await restart(cluster, name)
        assert find_lasting_alerts(scrape_cluster(cluster)) == {"CallboardHostVanished", "CallboardHostFlaps"}
        for replica in cluster.replicas.values():
            listed = await cluster.run(replica.admin.list_members(admin_pb2.ListMembersRequest(linearizable=True)))
            shown = [(each.name, len(each.departures), each.has_vanished) for each in listed.departed]
            assert (shown, listed.leading) == ([("host-1", 3, False), ("host-2", 1, True)], replica.leads())
        await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host="host-2"))
        assert find_lasting_alerts(scrape_cluster(cluster)) == {"CallboardHostFlaps"}


@pytest.mark.slow
async def test_broken_replica_link_fires_alert() -> None:
    async with three_replicas() as cluster:
        healthy, (replica, _, gone) = scrape_cluster(cluster), cluster.replicas
    links = scrape({replica: 'callboard_peer_connected{peer="a"} 1\ncallboard_peer_connected{peer="b"} 0\n'})
    assert find_lasting_alerts(healthy | links) - find_lasting_alerts(healthy) == {"CallboardReplicaIsolated"}
    two = {name: value for name, value in healthy.items() if f'"{gone}"' not in name}
    assert "CallboardReplicaIsolated" not in find_lasting_alerts(two | links), (
        "a pod is not a target while it is recreated"
    )


@pytest.mark.slow
async def test_second_leader_fires_alert() -> None:
    async with three_replicas() as cluster:
        healthy = scrape_cluster(cluster)
    assert find_lasting_alerts(healthy | scrape({"other": "callboard_leading 1\n"})) - find_lasting_alerts(healthy) == {
        "CallboardSeveralLeaders"
    }


@pytest.mark.slow
async def test_no_alert_fires_in_rolling_restarts_and_a_resize() -> None:
    async with three_replicas() as cluster:
        scrapes = [scrape_cluster(cluster)]
        for name in [*cluster.replicas] * 2:
            await restart(cluster, name)
            scrapes.append(scrape_cluster(cluster))
        for name in [*cluster.hosts] * 3:
            await cluster.stop(name)
            await cluster.add_host(name)
            scrapes.append(scrape_cluster(cluster))
        leader = next(each for each in cluster.replicas.values() if each.leads())
        ending = leader.admin.mutations.end_group("next", ("elsewhere:1",))
        await cluster.run(ending)
        await cluster.advance(500)
        ended = {name: value for name, value in scrape_cluster(cluster).items() if f'job="{HOSTS}"' not in name}
    stopped = scrape(dict.fromkeys(("replica-1", "replica-2", "replica-3"), ""))
    assert find_ever_firing([*scrapes, ended, *[stopped] * 30]) == set()
    assert find_lasting_alerts(ended, stopped, minutes=70) == {"CallboardFormerGroup"}
    successor_lost = stopped | scrape({"new": ""})
    assert find_lasting_alerts(ended, successor_lost) == {"CallboardNoLeader", "CallboardReplicaDown"}


@pytest.mark.slow
async def test_alert_for_missing_hosts_fires_only_after_hosts_leave() -> None:
    async with three_replicas() as cluster:
        served = scrape_cluster(cluster)
        for name in list(cluster.hosts):
            await cluster.stop(name)
        await cluster.advance(500)
        empty = scrape_cluster(cluster)
    assert find_lasting_alerts(served, empty) == {"CallboardNoHosts"}
    assert find_lasting_alerts(empty) == set()
    restored = {name: value for name, value in empty.items() if "type_served" not in name}
    assert find_lasting_alerts(served, restored) == {"CallboardNoHosts"}
    deleted = {name: value for name, value in empty.items() if "namespace=" not in name}
    assert find_lasting_alerts(served, deleted) == set()


@pytest.mark.slow
async def test_unserved_actor_type_is_reported() -> None:
    store = MemoryStore()
    async with run_replica() as replica, make_host(replica, "stays", Cart, store=store):

        def scraped() -> Scrape:
            return scrape({"r1": generate_latest(replica.metrics.registry).decode()})

        async with make_host(replica, "leaves", Lamp, store=store):
            served = scraped()
        unserved, status = scraped(), build_namespace_status("default", replica.state.host_namespaces["default"], None)
        for flags, is_reported in (([], True), (["--retired=default/Lamp"], False)):
            assert ("No host serves Lamp" in (await callboard(replica, "doctor", *flags)).stdout) is is_reported
    assert find_lasting_alerts(served, unserved) - find_lasting_alerts(served) == {"CallboardNoHosts"}
    found = DiagnosticReport([ReplicaReport("h:1", admin_pb2.StatusReply(namespaces=[status]))])
    (finding,) = diagnose(evolve(found, retired=["other/Lamp", "default/Cart"]))
    assert finding.what == "No host serves Lamp in namespace default: calls to such actors fail."
    assert "`--retired default/Lamp`" in finding.remedy
    assert not diagnose(evolve(found, retired=["default/Lamp"]))
    joined_meanwhile = admin_pb2.Member(namespace="default", host=host_pb2.HostDescription(actor_types=["Lamp"]))
    assert not diagnose(evolve(found, members=[joined_meanwhile]))
    found.replies[""].namespaces[0].unserved_types.extend(map(str, range(99)))
    assert list_skipped_checks(found)[-1].startswith("further actor types without hosts in namespace default")


@pytest.mark.slow
async def test_alerts_fire_for_unhealthy_hosts() -> None:
    async with three_replicas() as cluster:
        scrapes: dict[str, list[Scrape]] = {"raises": [], "blocks": []}
        for kind, found in scrapes.items():
            for _ in range(6):
                with suppress(CallError):
                    await cluster.client.actor(Lamp, "a").switch(
                        works=kind != "raises", blocks_ms=2000 * (kind == "blocks")
                    )
                # `compute` blocks the whole simulation, so the replicas stall too, and all leases lapse.
                found.append(
                    {
                        name: it
                        for name, it in scrape_cluster(cluster).items()
                        if "_unfit" not in name and "_faulty" not in name
                    }
                )
        await cluster.advance(5000)  # the hosts renew on time again
        await cluster.until(lambda: not any(each.fitness.state.problems for each in cluster.replicas.values()))
        for name in cluster.hosts:
            await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace=NAMESPACE, host=name, cordoned=True))
        cordoned = scrape_cluster(cluster)
        await cluster.isolate("host-1")
        await cluster.advance(10_000)
        isolated = scrape_cluster(cluster)
    assert find_firing_after(scrapes["raises"]) == {"CallboardCallsFail"}
    assert find_firing_after(scrapes["blocks"]) == {"CallboardHostStalls"}
    assert find_lasting_alerts(cordoned) == {"CallboardAllHostsCordoned"}
    assert find_lasting_alerts(isolated, minutes=2) == {"CallboardHostWithoutLease", "CallboardHostVanished"}
    labels = f'{{instance="h",job="{HOSTS}"'
    others = [
        scrape({"down": ""}, HOSTS)
        | {f"up{labels}}}": 1, f"callboard_host_certificate_problems{labels}}}": 1}
        | {f"callboard_host_healthy{labels}}}": 0}
        | {f'callboard_host_failed_calls_total{labels},reason="activation"}}': minute}  # and no turn at all
        | {f"callboard_host_unanswered_calls_total{labels}}}": minute}
        | {f'callboard_host_call_attempts_total{labels},to="{to}"}}': 50 * minute for to in ("local", "remote")}
        | {f"callboard_host_call_retries_total{labels}}}": 50 * minute}
        | {'process_start_time_seconds{instance="r",job="callboard"}': minute, 'up{job="callboard"}': 1}
        | {'callboard_leading{job="callboard"}': 1, 'callboard_namespace_failing_work{job="callboard"}': 1}
        for minute in range(12)
    ]
    expected = {"CallboardHostDown", "CallboardHostCertificate", "CallboardCallsFail", "CallboardReplicaRestarts"}
    assert find_firing_after(others) == {
        *expected,
        "CallboardCallsUnanswered",
        "CallboardHostUnhealthy",
        "CallboardScheduledWorkFails",
    }


@pytest.mark.slow
async def test_leader_flaps_stuck_handoffs_and_mixed_versions_fire_alerts(monkeypatch: pytest.MonkeyPatch) -> None:
    async with three_replicas(handoff=LONG_TIMEOUTS) as cluster:
        scrapes = [scrape_cluster(cluster)]
        for leader in ("replica-2", "replica-1", "replica-2", "replica-1"):
            cluster.log.elect(leader)
            await cluster.until(cluster.replicas[leader].leads, f"{leader} leads")
            scrapes.append(scrape_cluster(cluster))
        cluster.processes["host-1"].freeze()
        del cluster.hosts["host-1"]
        await cluster.operate("MarkHost", admin_pb2.MarkHostRequest(namespace=NAMESPACE, host="host-1", draining=True))
        await cluster.advance(40_000)
        waits = scrape_cluster(cluster)
        monkeypatch.setattr(health, "VERSION", "99.0")
        mixed = [scrape_cluster(cluster) | scrapes[0]] * 90
    assert find_firing_after(scrapes[:3]) == set()
    assert find_firing_after(scrapes) == {"CallboardLeaderFlaps"}
    assert find_firing_after([waits]) == {"CallboardSlotsWait"}
    assert "CallboardVersionsDiffer" in find_firing_after(mixed)


@pytest.mark.slow
async def test_slow_disks_blocked_logs_and_repeated_failures_fire_alerts() -> None:
    async with three_replicas() as cluster:
        healthy = scrape_cluster(cluster)
        for _ in range(2):
            await cluster.advance(10)
            cluster.replicas["replica-1"].failing.record_failure("work", "no", passing=False)
        assert find_lasting_alerts(scrape_cluster(cluster), minutes=1) == {"CallboardFailingWork"}
    syncs, seconds = (min(name for name in healthy if f"_log_{part}" in name) for part in ("syncs", "sync_seconds"))
    for each_s, alerts in ((0.09, set()), (0.11, {"CallboardDiskSlow"})):
        assert (
            find_firing_after([healthy | {syncs: minute, seconds: each_s * minute} for minute in range(12)]) == alerts
        )
    for metric, alert in (
        ("disk_stalled", "DiskStalled"),
        ("stderr_blocked", "LogBlocked"),
        ("stderr_dropped", "LogBlocked"),
    ):
        series = min(name for name in healthy if metric in name)
        assert find_firing_after([healthy | {series: 60 * minute} for minute in range(4)]) == {f"Callboard{alert}"}


async def test_rules_and_dashboard_use_existing_metrics() -> None:
    text = RULES.read_text() + RULES.with_name("grafana-dashboard.json").read_text()
    queried = set(re.findall(r"\b((?:callboard|dapr|process)_\w+)\b(?=\{| / | [<>=])", text))
    assert len(queried) > 30
    async with three_replicas() as cluster:
        await cluster.client.actor(Lamp, "a").switch()
        families = [each for replica in cluster.replicas.values() for each in replica.metrics.registry.collect()]
        families += [each for host in cluster.hosts.values() for each in host.metrics.collect()]
    served = {family.name for family in families} | {sample.name for family in families for sample in family.samples}
    assert queried - served == set()


@pytest.mark.slow
async def test_old_backup_alert_survives_restarts() -> None:
    async with three_replicas() as cluster:
        made_ms = cluster.replicas["replica-1"].system.clock.wall_ms() - 26 * 3_600_000
        await cluster.operate("RecordBackup", admin_pb2.RecordBackupRequest(made_ms=made_ms))
        for name in list(cluster.replicas):
            await restart(cluster, name)
        await cluster.advance(1000)
        reply = await cluster.replicas["replica-1"].admin.status(admin_pb2.StatusRequest(health=True))
        found = diagnose(DiagnosticReport([ReplicaReport("h:1", reply)]))
        assert any(each.what.startswith("The last backup was made at") for each in found)
        # promtool's clock begins at 0.
        times = {
            name: it - reply.health.wall_ms / 1000 for name, it in scrape_cluster(cluster).items() if "backup" in name
        }
    assert len(times) == 3
    for age_h, fires in ((23, False), (24, True)):
        aged = {name: made_s + (26 - age_h) * 3600 for name, made_s in times.items()}
        assert ("CallboardBackupOld" in find_lasting_alerts(aged, minutes=121)) is fires


@pytest.mark.slow
@pytest.mark.parametrize("stays", ["h1", "h2"])
async def test_unowned_slots_are_reported_if_last_host_is_cordoned(stays: str) -> None:
    async with run_replica() as replica, AsyncExitStack() as staying, AsyncExitStack() as leaving:
        hosts, store = {}, MemoryStore()
        for name in ("h1", "h2"):
            stack = staying if name == stays else leaving
            hosts[name] = await stack.enter_async_context(make_host(replica, name, Lamp, store=store))
        await callboard(replica, "cordon", stays)
        assert "no owner now" not in " ".join((await callboard(replica, "doctor")).stdout.split())
        await leaving.aclose()
        assert build_namespace_status("default", replica.state.host_namespaces["default"], None).unserved_types == [
            "Lamp"
        ]
        assert "no owner now" in " ".join((await callboard(replica, "doctor")).stdout.split())
        assert "cordoned or draining" in hosts[stays].client._invoker._explain_missing_owner("Lamp")


@pytest.mark.slow
@pytest.mark.parametrize("compacts", [True, False])
async def test_denied_compaction_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, compacts: bool) -> None:
    monkeypatch.setattr(etcd_engine, "ETCD_POLL_S", 0.05)
    monkeypatch.setattr(etcd_engine, "COMPACTION_RECHECK_S", 0.05)
    (password := tmp_path / "password").write_text("secret")
    with EtcdCluster(tmp_path / "etcd") as etcd:
        etcd.add_user("keeper", "secret", prefix="/callboard/", root_password="secret")
        token = etcd.call_gateway("/v3/auth/authenticate", {"name": "keeper", "password": "secret"})["token"]
        with pytest.raises(HTTPError) as raised:
            etcd.call_gateway("/v3/kv/compaction", {"revision": -1}, token=token)
        with raised.value:
            denies = b"permission denied" in raised.value.read()
        engine = EtcdSettings(
            endpoints=etcd.endpoints[0],
            user="keeper",
            password_file=password,
            data_dir=tmp_path / "data",
            compact_history=compacts,
        )
        async with run_replica(evolve(memory_settings(), engine=engine)) as replica:
            if not denies:  # older releases, such as 3.5.16, let every user compact
                assert not replica.engine.status().compaction_error
                monkeypatch.setattr(EtcdClient, "compact", AsyncMock(side_effect=EtcdRejected("permission denied")))
            await wait_until(lambda: bool(replica.engine.status().compaction_error) is compacts, what="a probe")
            assert ("--etcd-compact-history=false" in (await callboard(replica, "doctor")).stdout) is compacts
            scraped = scrape({"r1": generate_latest(replica.metrics.registry).decode()})
        oldest = {"key": b64encode(b"/callboard/x").decode(), "revision": 1}
        etcd.call_gateway("/v3/kv/range", oldest, token=token)  # the probe has discarded nothing
    assert ("CallboardEtcdCompactionDenied" in find_lasting_alerts(scraped, minutes=2)) is compacts
