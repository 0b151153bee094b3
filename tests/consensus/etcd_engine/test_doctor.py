"""Tests what `callboard doctor` says about etcd's version, lease and history."""

import pytest
from attrs import evolve

from callboard.cli.doctor.etcd_rules import check_etcd_lease, list_etcd_risks
from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.consensus.etcd_engine.settings import EtcdSettings
from callboard.protos.generated import admin_pb2
from harness.cluster.processes import wait_until
from tests.support.replicas import callboard, memory_settings, run_replica


def report(namespaces=(), **health):
    reply = admin_pb2.StatusReply(replica_id="r1", namespaces=namespaces, health=admin_pb2.Health(**health))
    return DiagnosticReport([ReplicaReport("h:1", reply)])


@pytest.mark.parametrize("version", ["", "3.4.42", "3.5.28", "3.5.100", "3.6.9", "3.7.0-rc.0", "4.0.0", "other"])
def test_sound_and_unknown_versions_are_not_reported(version):
    assert not list(list_etcd_risks(report(etcd_version=version)))


@pytest.mark.parametrize(
    ("version", "corrupts", "fixed"),
    [
        ("3.4.23", True, "3.4.42"),
        ("3.4.41", False, "3.4.42"),
        ("3.5.2", True, "3.5.28"),
        ("3.5.23", False, "3.5.28"),
        ("3.6.0-rc.1", True, "3.6.9"),
        ("3.6.8", False, "3.6.9"),
    ],
)
def test_versions_with_known_defects_are_reported(version, corrupts, fixed):
    (risk,) = list_etcd_risks(report(etcd_version=version))
    assert ("stale" in risk, "corrupt" in risk, fixed in risk) == (True, corrupts, True)


@pytest.mark.parametrize(("raised_ms", "lease_ms", "count"), [(0, 1000, 0), (8000, 6000, 1), (8000, 24_000, 0)])
def test_raised_lease_is_reported_until_the_namespace_outlasts_it(raised_ms, lease_ms, count):
    namespace = admin_pb2.NamespaceStatus(name="shop", policy="exclusive", settings={"lease_ms": lease_ms})
    assert len(list(check_etcd_lease(report([namespace], etcd_raised_lease_ms=raised_ms)))) == count


@pytest.mark.slow
@pytest.mark.process
async def test_doctor_sees_the_version_and_the_neighbors_of_a_real_etcd(etcd1, tmp_path):
    etcd1.put(b"/app/setting", b"value")
    engine = EtcdSettings(endpoints=etcd1.endpoints[0], data_dir=tmp_path)
    async with run_replica(evolve(memory_settings(), engine=engine)) as replica:
        await wait_until(lambda: bool(replica.engine.status().compaction_error), what="a probe")
        output = " ".join((await callboard(replica, "doctor")).stdout.split())
    version = etcd1.call_gateway("/v3/maintenance/status", {})["version"]
    assert "another application has keys there, such as '/app/setting'" in output
    assert all(each in output for each in list_etcd_risks(report(etcd_version=version)))
