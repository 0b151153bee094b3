"""Tests the commands of the guide's recipe for restarting an agent without moving its shards."""

from attrs import evolve

from callboard.cli.dev_server import DEV_HANDOFF
from callboard.cli.doctor.host_rules import check_hosts
from callboard.cli.doctor.reports import DiagnosticReport, HostReport
from callboard.core.state.slot_records import Cause, HandoffSettings
from callboard.protos.generated import admin_pb2
from tests.support.replicas import callboard, memory_settings, run_replica


async def test_a_development_server_gives_shards_the_ordinary_lease() -> None:
    settings = memory_settings()
    service = evolve(settings.host_service, handoff=DEV_HANDOFF, for_development=True)
    async with run_replica(evolve(settings, host_service=service)) as replica:
        for arguments in (("kv", "--shards=12", "--failure-timeout=2m"), ("shop",)):
            result = await callboard(replica, "namespace", "create", *arguments)
            assert result.exit_code == 0, result.output
        assert replica.state.host_namespaces["kv"].settings == HandoffSettings(failure_timeout_ms=120_000)
        assert replica.state.host_namespaces["shop"].settings == DEV_HANDOFF


def test_doctor_names_planned_restarts_as_a_cause_of_flapping() -> None:
    departures = [admin_pb2.Departure(ago_s=ago_s, cause=Cause.REPLACED, is_loss=True) for ago_s in (30, 20, 10)]
    departed = admin_pb2.HostDepartures(namespace="kv", name="kv-1", departures=departures, is_member=True)
    host = HostReport("kv", "kv-1", "10.0.0.5:7000", is_member=True, is_agent=True, departed=departed)
    (finding,) = check_hosts(DiagnosticReport([], hosts=[host]))
    assert "is flapping" in finding.what
    assert "--no-handoff" in finding.remedy
