"""Renders sidecar namespaces for the admin API, the console and Dapr's /placement/state."""

from collections.abc import Iterator, Mapping
from functools import lru_cache

from callboard.core.dapr.ring import Ring
from callboard.core.state.records import ReplicatedState
from callboard.core.state.sidecar_records import SidecarMember, SidecarNamespace
from callboard.protos.generated import admin_pb2, host_pb2
from callboard.server.dapr.generated import placement_pb2
from callboard.server.dapr.runner import SidecarRunner

WAITING_SHOWN_MAX = 100


def build_namespace_status(
    name: str, namespace: SidecarNamespace, runner: SidecarRunner | None
) -> admin_pb2.NamespaceStatus:
    """Build a namespace's status. Stream details are omitted on followers, where `runner` is None."""
    status = admin_pb2.NamespaceStatus(
        name=name,
        policy=namespace.policy.value,
        version=namespace.version.wire,
        members=len(namespace.members),
        actor_types=len(_list_actor_types(namespace)),
    )
    if runner is not None:
        status.streams = runner.stream_count()
        status.round = runner.phase()
        status.waiting_for.extend(runner.waiting_for()[:WAITING_SHOWN_MAX])
        status.table_bytes = runner.table_bytes()
    return status


def list_members(
    name: str, namespace: SidecarNamespace, runner: SidecarRunner | None, after: str
) -> Iterator[admin_pb2.Member]:
    """Yield members in name order, starting after the name `after`."""
    connected = None if runner is None else runner.connected_names()
    for host, member in sorted(namespace.members.items()):
        if host > after:
            yield admin_pb2.Member(
                namespace=name,
                name=host,
                incarnation=member.incarnation,
                app_id=member.host.app_id,
                host=host_pb2.HostDescription(actor_types=member.host.actor_types),
                state="" if connected is None else "connected" if host in connected else "grace",
            )


def find_owner(
    namespace: SidecarNamespace, actor_type: str, actor_id: str, replication_factor: int
) -> SidecarMember | None:
    """Return the owner of an actor, by the same ring that sidecars compute."""
    hosts = tuple(member.name for member in namespace.members.values() if actor_type in member.host.actor_types)
    found = _build_ring(hosts, replication_factor).lookup(actor_id)
    return None if found is None else namespace.members[found]


@lru_cache(maxsize=1)
def _build_ring(hosts: tuple[str, ...], replication_factor: int) -> Ring:
    return Ring(hosts, replication_factor)


def render_console(namespace: SidecarNamespace, runner: SidecarRunner | None) -> dict[str, object]:
    """Render a namespace for the console."""
    connected = None if runner is None else runner.connected_names()
    return {
        "policy": namespace.policy.value,
        "version": str(namespace.version),
        "slots": 0,
        "hosts": [
            {
                "name": member.name,
                "incarnation": member.incarnation,
                "description": {
                    "address": member.name,
                    "application": member.host.app_id,
                    "actor_types": list(member.host.actor_types),
                },
                "marks": [],
                "state": "" if connected is None else "connected" if member.name in connected else "reconnecting",
            }
            for member in namespace.members.values()
        ],
        "actor_types": sorted(_list_actor_types(namespace)),
        "round": "idle" if runner is None else runner.phase(),
        "round_waits_for": [] if runner is None else runner.waiting_for()[:WAITING_SHOWN_MAX],
    }


def render_placement_state(state: ReplicatedState, runners: Mapping[str, SidecarRunner]) -> dict[str, object]:
    """Render all tables in the format of Dapr's /placement/state endpoint."""
    tables: dict[str, object] = {}
    for name, runner in sorted(runners.items()):
        namespace, reports = state.namespaces[name], runner.reports()
        hosts = []
        for member in namespace.members.values():
            report = reports.get(member.name, placement_pb2.Host(operation=placement_pb2.REPORT))
            known = {
                "name": member.name,
                "port": member.host.port,
                "load": report.load,
                "entities": list(member.host.actor_types),
                "id": member.host.app_id,
                "pod": report.pod,
                "api_level": report.api_level,
                "namespace": name,
                "operation": report.operation,
            }
            hosts.append({key: value for key, value in known.items() if value})
        tables[name] = {"hosts": hosts, "version": namespace.version.wire} if hosts else {}
    return {"tables": tables} if tables else {}


def _list_actor_types(namespace: SidecarNamespace) -> set[str]:
    return {kind for member in namespace.members.values() for kind in member.host.actor_types}
