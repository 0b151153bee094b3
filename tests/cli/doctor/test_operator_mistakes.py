"""Tests that doctor's advice after a mistake with volumes or flags neither destroys data nor needs what is absent."""

import pytest

from callboard.cli.doctor.reports import DiagnosticReport, ReplicaReport
from callboard.cli.doctor.summary import is_serving, summarize
from callboard.consensus.interface import LinkCode
from callboard.protos.generated import admin_pb2
from tests.support.doctor import diagnose

IDS = ("r1", "r2", "r3")


def make_replies(clusters: str, code: LinkCode = LinkCode.CLUSTER_MISMATCH) -> list[admin_pb2.StatusReply]:
    """Return the replies of three replicas, given a letter for each one's cluster, or "-" if it has none."""
    cluster_of = dict(zip(IDS, clusters, strict=True))
    replies = []
    for name, cluster in cluster_of.items():
        reply = admin_pb2.StatusReply(replica_id=name, cluster_id=cluster.strip("-"), term=int(cluster != "-"))
        reply.health.data_dir = "data"
        for other in sorted(set(IDS) - {name}):
            is_linked = cluster_of[other] == cluster != "-"
            reply.health.peers.add(replica_id=other, connected=is_linked, code="" if is_linked else code)
            reply.peers_connected.extend([other] * is_linked)
        replies.append(reply)
    return replies


def collect(replies: list[admin_pb2.StatusReply], unconfirmed: str = "") -> DiagnosticReport:
    return DiagnosticReport([ReplicaReport(f"{each.replica_id}:1", each) for each in replies], unconfirmed)


@pytest.mark.parametrize("code", [LinkCode.CLUSTER_MISMATCH, LinkCode.DIRECTORY_CHANGED], ids=["now", "3.0.0"])
def test_another_clusters_volume_costs_no_disk(code: LinkCode) -> None:
    (finding,) = diagnose(collect(make_replies("spp", code)))
    assert finding.what.endswith("clusters: cluster s has r1 at r1:1; cluster p has r2 at r2:1, r3 at r3:1.")
    assert "need not be the larger one" in finding.remedy
    assert not finding.command


def test_a_replica_of_another_cluster_is_not_offered_as_the_survivor() -> None:
    assert "restore" not in summarize(collect(make_replies("spp")[:1], "no quorum"))


def test_empty_replicas_do_not_outvote_the_one_that_did_not_respond() -> None:
    replies = make_replies("--p", LinkCode.DIRECTORY_CHANGED)[:2]
    assert "have no data" not in str(diagnose(collect(replies, "no quorum")))


@pytest.mark.parametrize("clusters", ["a--", "---"])
def test_different_lists_of_peers_are_reported(clusters: str) -> None:
    replies = make_replies(clusters, LinkCode.OTHER)
    del replies[0].health.peers[:]
    (finding,) = diagnose(collect(replies))
    assert finding.what.endswith("their peers: r1 at r1:1 lists r1; r2 at r2:1, r3 at r3:1 list r1, r2, r3.")
    assert ("already formed at r1 at r1:1" in finding.remedy) is (clusters == "a--")
    assert not is_serving(collect(replies))


@pytest.mark.parametrize(("known", "remedy"), [(2, "Upgrade them"), (3, "Check that"), (None, "Check that")])
def test_only_an_outdated_replica_is_told_to_upgrade(known: int | None, remedy: str) -> None:
    replies = make_replies("aaa")
    replies[0].health.feature_level_wanted, replies[0].health.feature_level_awaits[:] = 3, ["r3"]
    replies[2].health.feature_level_known = known or 0
    (finding,) = diagnose(collect(replies if known else replies[:2]))
    assert finding.remedy.startswith(remedy)


@pytest.mark.parametrize(("level", "remedy"), [(1, "Hosts of this release need"), (2, "First upgrade all hosts")])
def test_hosts_are_not_sent_to_a_cluster_that_they_refuse(level: int, remedy: str) -> None:
    replies = make_replies("aaa")
    for each in replies:
        each.feature_level, each.health.feature_level_known = level, 3
    (finding,) = diagnose(collect(replies))
    assert finding.remedy.startswith(remedy)
    assert f"--feature-level {level + 1}" in finding.remedy


@pytest.mark.parametrize(
    ("syncs_ms", "lease_ms", "lease"),
    [
        ((1003, 1001, 1002), 6000, "15s"),
        ((1003, 1001, 5), 6000, "15s"),
        ((1003, 5), 6000, "15s"),
        ((1003, 5, 5), 6000, None),
        ((1003, 1001, 1002), 15_000, None),
        ((200, 200, 200), 6000, None),
    ],
)
def test_a_longer_lease_is_advised_if_every_majority_has_a_slow_disk(
    syncs_ms: tuple[int, ...], lease_ms: int, lease: str | None
) -> None:
    replies = make_replies("aaa")[: len(syncs_ms)]
    for reply, sync_ms in zip(replies, syncs_ms, strict=True):
        reply.health.sync_ms = sync_ms
        reply.namespaces.add(name="shop", policy="exclusive", members=1).settings.lease_ms = lease_ms
    commands = [each.command for each in diagnose(collect(replies)) if each.command]
    assert commands == ([f"callboard namespace set shop --lease {lease}"] if lease else [])
