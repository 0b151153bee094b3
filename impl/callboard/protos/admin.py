"""The Admin service's constants, and the meaning of its replies. Commands import these without the whole server."""

from collections import defaultdict
from collections.abc import Iterable
from enum import StrEnum

from attrs import frozen

from callboard.core.state.host_history import RECENT_S
from callboard.core.state.slot_records import Cause, describe_fault
from callboard.protos.generated import admin_pb2

SERVICE = "callboard.admin.v1.Admin"
CHUNK_BYTES = 256 * 1024
REPLY_BYTES_MAX = 64 * 1024 * 1024
RESTORE_BYTES_MAX = 256 * 1024 * 1024
UNSERVED_TYPES_MAX = 100
"""Maximum unserved actor types listed in a namespace status."""
TO_AN_EMPTY_CLUSTER = (
    "To replace what this cluster holds: stop all replicas, move their data directories away, start all with "
    "--await-restore (on etcd also with a new --etcd-prefix), and restore again"
)


class Degradation(StrEnum):
    """A condition that delays or blocks service to hosts. The values are metric labels."""

    NO_QUORUM = "no_quorum"
    ADMISSIONS_THROTTLED = "admissions_throttled"


@frozen
class Terms:
    """The words for a namespace's members and for what they own."""

    host: str
    slot: str
    work: str
    """What a member serves, in the plural."""


ACTOR_TERMS = Terms("host", "slot", "actors")
SHARD_TERMS = Terms("agent", "shard", "shards")


def get_terms(shards: int) -> Terms:
    """Return the words for a namespace or member with this shard count, which is 0 for Python hosts."""
    return SHARD_TERMS if shards else ACTOR_TERMS


def explain_fault(member: admin_pb2.Member) -> str:
    """Describe a member's fault as a phrase to follow "the host is", or return "" if it has none."""
    if member.drained_for:
        return f"drained automatically: {describe_fault(member.drained_for)}"
    return f"faulty, but not drained: {describe_fault(member.fault)}" if member.fault else ""


def can_take_over(member: admin_pb2.Member) -> bool:
    """Return whether a member would get the slots of an actor type if no other host could take them.

    An automatic drain does not prevent that, because it ends when it would leave a type without a receiver.
    """
    return not (member.cordoned or member.draining or member.host.leaving)


def get_machine(address: str) -> str:
    """Return the host part of host:port."""
    return address.rpartition(":")[0]


def was_replaced(host: admin_pb2.HostDepartures) -> bool:
    """Return whether the host was lost, and one with another name has taken its place."""
    return not host.is_member and not host.has_vanished and host.departures[-1].is_loss


def group_replaced_hosts(
    hosts: Iterable[admin_pb2.HostDepartures],
) -> dict[tuple[str, str], list[admin_pb2.HostDepartures]]:
    """Group the hosts that were lost within RECENT_S and replaced, by namespace and machine, the latest first."""
    groups = defaultdict(list)
    for host in sorted(filter(was_replaced, hosts), key=lambda each: each.departures[-1].ago_s):
        if list_recent_losses(host):
            groups[host.namespace, get_machine(host.address)].append(host)
    return groups


def list_recent_losses(host: admin_pb2.HostDepartures) -> list[admin_pb2.Departure]:
    """Return the host's unplanned departures within RECENT_S, unless an operator has since removed it."""
    if host.departures[-1].cause == Cause.REMOVED:
        return []
    return [each for each in host.departures if each.is_loss and each.ago_s < RECENT_S]
