"""The verdict of `callboard doctor`: whether the cluster serves, what was not examined, and what happened earlier."""

from callboard.cli.doctor.host_rules import describe_rejections, describe_symptom
from callboard.cli.doctor.link_rules import check_separate_clusters
from callboard.cli.doctor.reports import (
    NOTES_MAX,
    DiagnosticReport,
    Unanswered,
    count_replicas,
    find_foreign_replicas,
    find_missing_replicas,
    find_newest,
    find_non_voters,
    is_closed,
    is_empty,
)
from callboard.cli.printing import format_age, format_names, format_times
from callboard.core.state.versions import Policy
from callboard.protos.admin import UNSERVED_TYPES_MAX
from callboard.protos.generated import admin_pb2
from callboard.util.text import quote

SERVES = "The cluster is serving:"


def list_skipped_checks(found: DiagnosticReport) -> list[str]:
    """List what could not be checked, and why."""
    skipped = []
    if found.replies and not found.unconfirmed and found.handoff is None and not is_closed(found):
        skipped.append("waiting slots and silent hosts: the leader did not respond or was not queried")
    if found.lacks_members and not is_closed(found):
        skipped.append("all hosts: no replica listed them")
    if 0 < _count_queried(found) < count_replicas(found):
        unnamed = {
            *find_missing_replicas(found),
            *(name for reply in found.replies.values() for name in reply.peers_connected),
        }
        skipped.append(f"replicas {', '.join(sorted(unnamed - found.replies.keys()))}: not listed in --address")
    unasked = [each for each in found.hosts if each.unanswered is Unanswered.NOT_ASKED and each.is_member]
    if services := sorted({each.namespace for each in unasked if each.is_agent}):
        skipped.append(f"the services of namespace {format_names(services)}: callboard never dials their ports")
    if unasked := [each for each in unasked if not each.is_agent]:
        skipped.append(f"hosts {format_names([each.name for each in unasked])}: {unasked[0].text}")
    if any(
        each.policy == Policy.BARRIER and each.members for reply in found.replies.values() for each in reply.namespaces
    ):
        skipped.append("Dapr sidecars: they do not report their health to callboard")
    return skipped + [
        f"further actor types without hosts in namespace {each.name}: a replica reports at most {UNSERVED_TYPES_MAX}"
        for each in find_newest(found).namespaces
        if each.members and len(each.unserved_types) >= UNSERVED_TYPES_MAX
    ]


def list_recent_events(found: DiagnosticReport) -> list[str]:
    """List the last day's host losses and rejected callers that are not current findings."""
    losses = [
        f"{each.terms.host} {each.full_name} was lost {format_times(len(lost))}, last {format_age(lost[-1].ago_s)}: "
        f"{lost[-1].reason}"
        for each in found.hosts
        if each.departed is not None and not describe_symptom(each, found)
        if (lost := [departure for departure in each.departed.departures if departure.is_loss])
    ]
    return [
        *losses[:NOTES_MAX],
        *[text for text, is_finding in describe_rejections(found) if not is_finding][:NOTES_MAX],
    ]


def _writes_fail(found: DiagnosticReport) -> bool:
    """Return whether the elected replica persistently fails to write the entries that all leases depend on."""
    not_following = (reply for reply in found.replies.values() if reply.leader in {"", reply.replica_id})
    return any(reply.health.epoch_writes_fail for reply in not_following)


def is_leaderless(found: DiagnosticReport) -> bool:
    """Return whether all replicas on etcd responded and none of them is the leader.

    A successful read does not rule this out, because etcd confirms reads even when no replica leads.
    """
    replies = found.replies.values()
    if found.unconfirmed or found.handoff is not None or len(replies) < count_replicas(found):
        return False
    return not is_closed(found) and all(reply.engine_needs and not reply.leading for reply in replies)


def _is_leader_unreachable(found: DiagnosticReport) -> bool:
    """Return whether neither the leader nor any host responded, although all replicas were queried."""
    if found.handoff is not None or not len(found.replies) < count_replicas(found) <= _count_queried(found):
        return False
    has_members = any(each.is_member and each.health is not None for each in found.hosts)
    return not has_members and not any(reply.leader in found.replies for reply in found.replies.values())


def is_serving(found: DiagnosticReport) -> bool:
    """Return whether the reports show that the cluster is serving."""
    return _explain_outage(found) is None


def _name_leader(found: DiagnosticReport) -> str:
    replies = found.replies
    leader = next((name for name, reply in replies.items() if reply.leading), "")
    return leader or next((reply.leader for reply in replies.values() if reply.leader), "an unknown replica")


def _explain_outage(found: DiagnosticReport) -> str | None:
    """Explain why the cluster is not serving or its status is unknown. Return None if it is serving."""
    replies, size = found.replies, count_replicas(found)
    if not replies:
        if rejections := sum(report.has_rejected for report in found.reports):
            who = "A replica" if rejections == 1 else f"{rejections} replicas"
            return f"{who} rejected this command, so the cluster's status is unknown."
        return "No replica responded, so the cluster's status is unknown. Check --address."
    if any(check_separate_clusters(found)):
        return "The cluster's status is unknown: the replicas that responded do not form one cluster."
    if found.unconfirmed:
        needed = f"{size // 2 + 1} of its {size} replicas must be running and connected"
        waiting = [bool(reply.health.never_met) for reply in replies.values()]
        if all(waiting) or (any(waiting) and all(map(is_empty, replies.values()))):
            new = "if the cluster is new, it" if _others_may_serve(found) else "it is new, and"
            needed = (
                f"{new} starts once all {size} replicas are running and connected. After that, a majority is enough"
            )
        else:
            needed = next(iter(replies.values())).engine_needs or needed
        if voteless := ", ".join(sorted(find_non_voters(found))):
            needed += f", not counting {voteless}: a replacement has no vote until a leader has sent it the log"
        if _others_may_serve(found):
            return (
                f"No quorum responded: {needed}. The cluster's status is unknown: other replicas may serve "
                f"without {', '.join(sorted(replies))}. Run `callboard doctor` on their machines."
                f"{_suggest_salvage(found)}"
            )
        effect = "Without a quorum, hosts lose their leases and calls to actors fail."
        return f"The cluster is not serving: {needed}. {effect}{_suggest_salvage(found)}"
    if is_closed(found):
        return "This replica group is running but not serving."
    if find_newest(found).group_state == admin_pb2.GROUP_STATE_AWAITING_LEADER:  # the quorum read outlasted an election
        return "The cluster's status is unknown: the replicas had no data and no leader yet. Retry in ten seconds."
    if _writes_fail(found):
        return "The cluster is not serving: its leader cannot write. Hosts lose their leases, and calls to actors fail."
    if is_leaderless(found):
        return "The cluster is not serving: no replica leads. Hosts lose their leases, and calls to actors fail."
    if _is_leader_unreachable(found):
        leader = _name_leader(found)
        return (
            f"The cluster's status is unknown: no leader responded. If {leader} leads, and hosts cannot reach "
            "its --port either, stop that replica, so that another one leads."
        )
    return None


def summarize(found: DiagnosticReport) -> str:
    """Summarize whether the cluster is serving and which replica leads."""
    if outage := _explain_outage(found):
        return outage
    replies, size, leader = found.replies, count_replicas(found), _name_leader(found)
    members = [each for each in found.hosts if each.is_member and not each.is_agent]
    responded = sum(each.health is not None for each in members)
    hosts = f" and {responded} of {len(members)} hosts" if members else ""
    vanished = sum(each.departed is not None and each.departed.has_vanished for each in found.hosts)
    lost = (
        f" In addition, {'one host has' if vanished == 1 else f'{vanished:,} hosts have'} vanished." if vanished else ""
    )
    if agents := sum(each.is_member and each.is_agent for each in found.hosts):
        lost = f" {'One agent is a member' if agents == 1 else f'{agents:,} agents are members'}.{lost}"
    if _count_queried(found) < size:
        asked = f"{_count_queried(found)} of {size} replicas{hosts}"
        return f"{SERVES} {leader} leads. Queried {asked}; list the others in --address.{lost}"
    return f"{SERVES} {leader} leads; {len(replies)} of {size} replicas{hosts} responded.{lost}"


def _others_may_serve(found: DiagnosticReport) -> bool:
    """Return whether the unreachable replicas could be serving on their own, for example behind a partition."""
    size = count_replicas(found)
    aliases = max(0, _count_queried(found) - size)  # any of the refused addresses may be one of these
    unheard = size - len(found.replies) - max(0, sum(report.is_down for report in found.reports) - aliases)
    one_is_enough = any(reply.engine_needs for reply in found.replies.values())  # the quorum is etcd's
    return unheard > (0 if one_is_enough else size // 2)


def _suggest_salvage(found: DiagnosticReport) -> str:
    """Suggest how to recover from permanent quorum loss, if a replica with intact data responded."""
    left = [
        (reply.applied_index, name, reply.health.data_dir)
        for name, reply in found.replies.items()
        if reply.health.data_dir and not reply.engine_needs and not reply.health.never_met
        if name not in find_non_voters(found) and not is_empty(reply)
    ]
    if not left or len(left) > count_replicas(found) // 2 or find_foreign_replicas(found.replies.values()):
        return ""
    _, name, directory = max(left)
    return (
        f" Only if the other disks are permanently lost: stop {name}, save its state with `callboard backup FILE "
        f"--data-dir {quote(directory)}`, and run `callboard restore --take-store FILE` on new replicas."
    )


def _count_queried(found: DiagnosticReport) -> int:
    """Count the queried replicas, counting one that responded at several addresses only once."""
    return len(found.replies) + sum(report.reply is None for report in found.reports)
