"""Tests doctor's report on a new cluster that cannot form, because r3 has a wrong address for r2."""

from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.cli.doctor.summary import summarize
from callboard.protos.generated import admin_pb2
from tests.support.doctor import diagnose

NEVER_MET = {"r1": [], "r2": ["r3"], "r3": ["r2"]}


def make_report() -> DiagnosticReport:
    reports = []
    for name, never_met in NEVER_MET.items():
        reply = admin_pb2.StatusReply(replica_id=name, commit_index=1)
        reply.health.data_dir, reply.health.never_met[:] = "data", never_met
        for other in sorted(NEVER_MET.keys() - {name}):
            reply.health.peers.add(replica_id=other, last_error="refused" if (name, other) == ("r3", "r2") else "")
        reports.append(ReplicaReport(f"{name}:1", reply))
    return DiagnosticReport(reports, "no quorum")


def test_the_cluster_is_called_new_and_has_no_survivor_to_restore_from() -> None:
    summary = summarize(make_report())
    assert "restore" not in summary
    assert "it is new, and starts once all 3 replicas are running" in summary


def test_only_the_broken_link_is_reported() -> None:
    (finding,) = diagnose(make_report())
    assert finding.what == "Replicas r2 and r3 are running but have no link to each other: refused."
