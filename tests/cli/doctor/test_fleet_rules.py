"""Tests doctor's advice for fleets that have outgrown their lease, their slots or one machine."""

import pytest

from callboard.cli.doctor.fleet_rules import check_addresses
from callboard.cli.doctor.replica_rules import diagnose
from callboard.cli.doctor.reports import DiagnosticReport, Finding, ReplicaReport
from callboard.protos.generated import admin_pb2, host_pb2


def namespace(hosts: int, lease_s: int = 6, name: str = "shop", policy: str = "exclusive") -> admin_pb2.NamespaceStatus:
    settings = host_pb2.Settings(lease_ms=1000 * lease_s)
    return admin_pb2.NamespaceStatus(name=name, policy=policy, members=hosts, slot_bits=10, settings=settings)


def examine(*namespaces: admin_pb2.NamespaceStatus, types: tuple[str, ...] = ()) -> list[Finding]:
    """Diagnose a healthy cluster, whose namespace `shop` has one host for each of `types`."""
    reply = admin_pb2.StatusReply(replica_id="r1", leader="r1", leading=True, namespaces=namespaces)
    members = [admin_pb2.Member(namespace="shop", host=host_pb2.HostDescription(actor_types=[each])) for each in types]
    return diagnose(DiagnosticReport([ReplicaReport("r1:1", reply)], members=members))


@pytest.mark.parametrize(
    ("hosts", "lease_s", "advice"),
    [(300, 4, None), (301, 6, "12s"), (1000, 12, None), (1001, 12, "30s"), (5000, 30, "1m0s"), (9000, 60, None)],
)
def test_advised_lease_grows_with_fleet(hosts: int, lease_s: int, advice: str | None) -> None:
    commands = [each.command for each in examine(namespace(hosts, lease_s))]
    assert commands == ([f"callboard namespace set shop --lease {advice}"] if advice else [])


def test_lease_advice_counts_hosts_across_namespaces() -> None:
    assert not examine(namespace(200), namespace(200, name="dapr", policy="barrier"))
    (finding,) = examine(namespace(200), namespace(200, name="lamps", policy="eventual"))
    assert "Namespace shop has a lease of 6s, but the cluster has 400 hosts" in finding.what


def test_too_few_slots_are_reported_per_actor_type() -> None:
    assert not examine(namespace(682, 12), types=("Cart", "User") * 341)
    (finding,) = examine(namespace(342, 12), types=("Cart",) * 342)
    assert "only 1,024 slots for the 342 hosts of Cart" in finding.what
    assert "--slot-bits 11" in finding.remedy


def test_loopback_host_among_remote_hosts_is_reported() -> None:
    local, remote, elsewhere, sidecar = (
        admin_pb2.Member(namespace=space, name=name, host=host_pb2.HostDescription(address=address))
        for space, name, address in (
            ("shop", "h1", "[::1]:7301"),
            ("shop", "h2", "10.0.0.2:7301"),
            ("lamps", "h3", "10.0.0.3:7301"),
            ("shop", "s1", ""),
        )
    )
    assert not list(check_addresses([local, elsewhere, sidecar]))
    (finding,) = check_addresses([local, remote, elsewhere])
    assert finding.what.endswith("loopback addresses: h1.")
