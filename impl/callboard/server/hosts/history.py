"""Reports host joins and departures in logs, metrics and admin responses."""

from collections import defaultdict
from collections.abc import Iterator

from callboard.core.state.host_history import LOSSES, find_recent_loss, list_recent_departures
from callboard.core.state.slot_records import Cause, HostNamespace, HostRecord, describe_fault
from callboard.protos.admin import get_machine
from callboard.protos.convert import build_description
from callboard.protos.generated import admin_pb2
from callboard.server.logs import get_logger
from callboard.server.metrics import Metrics
from callboard.util.text import format_command

log = get_logger(__name__)

REASONS = {
    Cause.LEFT: "it left gracefully",
    Cause.REMOVED: "an operator removed it",
    Cause.SILENT: "it stopped renewing its lease",
    Cause.OVERDUE: "it renewed its lease, but did not install tables or release slots in time",
    Cause.CRASHED: "its process crashed or was killed",
    Cause.REPLACED: "a host with the same name joined before it deregistered",
}


def log_and_count(name: str, before: HostNamespace, after: HostNamespace, metrics: Metrics) -> None:
    """Log and count the membership changes and swaps between two namespace states.

    Only the leader calls this, so log replay after a restart does not count anything twice.
    """
    for host, reason in list_drain_changes(before, after):
        if reason:
            log.warning("a host is drained automatically", namespace=name, host=host, reason=reason)
        else:
            log.info("a drained host is readmitted", namespace=name, host=host)
    for move in after.moves:
        if move.version > before.version.wire:
            swap = move.swap
            metrics.swaps.labels(name, swap.cause.value).inc()
            slots = {"actor_type": swap.actor_type, "slot": swap.slot}
            slots |= {} if swap.taker else {"in_exchange_for": swap.other}
            log.info("a slot was moved", namespace=name, **slots, host=move.giver, to=move.taker, reason=swap.reason)
    if before.members is after.members:
        return
    earlier, present = ({each.incarnation: each for each in state.members.values()} for state in (before, after))
    for number in sorted(earlier.keys() - present.keys()):
        host = earlier[number].name
        departures = after.history[host].departures if host in after.history else ()
        cause = next((each.cause for each in departures if each.incarnation == number), Cause.REMOVED)
        metrics.removals.labels(name, cause.value).inc()
        facts = {"namespace": name, "host": host, "incarnation": number, "reason": _explain(cause, after)}
        if cause in LOSSES and host not in after.members:
            command = format_command("callboard remove", host, namespace=name)
            facts |= _locate(earlier[number].host) | {
                "remedy": f"restart it, or if it is gone for good, run: {command}"
            }
        write_log = log.warning if cause in LOSSES else log.info
        write_log("a host is no longer a member", **facts)
    for number in sorted(present.keys() - earlier.keys()):
        metrics.joins.labels(name).inc()
        record = present[number].host
        log.info("a host joined", namespace=name, host=record.name, incarnation=number, **_locate(record))


def _explain(cause: Cause, namespace: HostNamespace) -> str:
    # An agent reports its service's end, whereas a supervisor reports that of a host.
    return "its service died or stopped polling" if cause is Cause.CRASHED and namespace.shards else REASONS[cause]


def _locate(host: HostRecord) -> dict[str, object]:
    return {"address": host.address, "process": build_description(host).process_id}


def list_drain_changes(before: HostNamespace, after: HostNamespace) -> Iterator[tuple[str, str]]:
    """Yield (host, reason) for each new automatic drain, and (host, "") for each readmission."""
    if before.drains is not after.drains:
        for host in sorted((before.drains.keys() | after.drains.keys()) & after.members.keys()):
            if (fault := after.get_drain_fault(host)) != before.get_drain_fault(host):
                yield host, describe_fault(fault) if fault else ""


def list_departures(name: str, namespace: HostNamespace, now_s: int) -> Iterator[admin_pb2.HostDepartures]:
    """Yield the last day's departures, grouped by host name."""
    replaced = _find_replaced(namespace)
    for host, known in namespace.history.items():
        found = [
            admin_pb2.Departure(
                ago_s=max(0, now_s - each.at_s),
                incarnation=each.incarnation,
                cause=each.cause.value,
                reason=_explain(each.cause, namespace),
                is_loss=each.cause in LOSSES,
            )
            for each in list_recent_departures(known, now_s)
        ]
        if found:
            yield admin_pb2.HostDepartures(
                namespace=name,
                name=host,
                address=known.address,
                departures=found,
                is_member=host in namespace.members,
                has_vanished=host not in replaced and find_recent_loss(namespace, host, now_s) is not None,
            )


def _find_replaced(namespace: HostNamespace) -> set[str]:
    """Return the former hosts whose place another has taken, as when a web server restarts a worker on a new port.

    The first join of each name offsets the latest departure before it that no other join has, among the hosts with its
    machine and actor types. Graceful departures count too, or the restart of a healthy worker would hide the loss of
    another. A host departs when the leader last hears from it, because a replacement usually joins before the removal.
    """
    events = []
    for name, known in namespace.history.items():
        events.append((known.first_incarnation, False, 0, name))
        if name not in namespace.members and known.departures:
            # An operator's acknowledgement is a second departure of the same incarnation.
            last = next(each for each in known.departures if each.incarnation == known.departures[-1].incarnation)
            events.append((known.outlived, True, last.at_s, name))
    vacancies, replaced = defaultdict[tuple[str, int], list[str]](list), set()
    for _, is_departure, _, name in sorted(events):
        known = namespace.history[name]
        vacant = vacancies[get_machine(known.address), known.types_checksum]
        if is_departure:
            vacant.append(name)
        elif vacant:
            replaced.add(vacant.pop())
    return replaced
