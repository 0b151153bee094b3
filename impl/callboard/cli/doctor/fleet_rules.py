"""Diagnostic rules for a fleet that has outgrown its lease, its slots or one machine. The numbers are the guide's."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from callboard.cli.doctor.reports import Finding
from callboard.cli.printing import format_names
from callboard.core.durations import format_duration_ms
from callboard.core.state.versions import Policy
from callboard.protos.admin import get_terms
from callboard.protos.generated import admin_pb2
from callboard.util.addresses import REPLICAS_VARIABLE, is_loopback
from callboard.util.text import format_command

SMALL_FLEET_MAX = 300
"""Up to this many hosts, the default lease is long enough, and a shorter one is the operator's choice."""
LEASES_MS = {1000: 12_000, 2500: 30_000, 5000: 60_000}
"""The recommended lease by the largest fleet that it suits."""
SLOTS_PER_HOST_MIN = 3
"""With fewer, one extra slot gives a host over a third more actors than others."""


def check_leases(namespaces: Sequence[admin_pb2.NamespaceStatus]) -> Iterator[Finding]:
    """Report leases that are too short. The hosts of all namespaces count, because they reconnect together."""
    hosts = sum(each.members for each in namespaces if each.policy != Policy.BARRIER)
    if hosts <= SMALL_FLEET_MAX:
        return
    wanted_ms = next((ms for most, ms in LEASES_MS.items() if hosts <= most), max(LEASES_MS.values()))
    for each in namespaces:
        if each.policy == Policy.EXCLUSIVE and each.members and each.settings.lease_ms < wanted_ms:
            yield Finding(
                f"Namespace {each.name} has a lease of {format_duration_ms(each.settings.lease_ms)}, but the cluster "
                f"has {hosts:,} hosts. After a replica crash, they may not all reconnect in time.",
                f"A longer lease delays failovers{'' if each.shards else ', needs a durable store,'} and cannot be "
                "shortened. To lengthen it:",
                format_command("callboard namespace set", each.name, lease=format_duration_ms(wanted_ms)),
            )


def check_slot_counts(
    namespaces: Sequence[admin_pb2.NamespaceStatus], members: Sequence[admin_pb2.Member]
) -> Iterator[Finding]:
    """Report namespaces in which some actor type has too few slots to share evenly among its hosts."""
    for each in namespaces:
        types = Counter(kind for one in members if one.namespace == each.name for kind in one.host.actor_types)
        for kind, hosts in types.most_common(1):
            if each.slot_bits and SLOTS_PER_HOST_MIN * hosts > 1 << each.slot_bits:
                yield Finding(
                    f"Namespace {each.name} has only {1 << each.slot_bits:,} slots for the {hosts:,} hosts of {kind}, "
                    "so their load is uneven.",
                    "The slot count cannot change. Stop the hosts, delete the namespace, and create it again with "
                    f"--slot-bits {(SLOTS_PER_HOST_MIN * hosts - 1).bit_length()} or more. Actors keep their state.",
                )


def check_addresses(members: Sequence[admin_pb2.Member]) -> Iterator[Finding]:
    """Report hosts on loopback in a namespace that also has hosts on the network."""
    # A single replica admits both kinds: it reaches both, and cannot tell whether they share a machine.
    local: defaultdict[str, list[str]] = defaultdict(list)
    networked: dict[str, str] = {}
    for each in members:
        if is_loopback(each.host.address.rpartition(":")[0]):
            local[each.namespace].append(each.name)
        elif each.host.address:  # a sidecar has none
            networked[each.namespace] = each.host.address
    sharded = {each.namespace for each in members if each.host.shards}
    for namespace in sorted(local.keys() & networked.keys()):
        terms = get_terms(namespace in sharded)
        yield Finding(
            f"Namespace {namespace} has a host at {networked[namespace]}, but other machines cannot call these "
            f"{terms.host}s, which advertise loopback addresses: {format_names(local[namespace])}.",
            "Restart them with a network address in --advertise."
            if namespace in sharded
            else f"Restart them with the replicas' network address in {REPLICAS_VARIABLE}.",
        )
