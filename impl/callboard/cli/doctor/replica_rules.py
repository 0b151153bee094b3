"""Finds what is wrong with a cluster in the reports of its replicas, and names a remedy for each finding.

`callboard doctor` gathers the reports. Each finding has a cause of its own: a replica that does not run is not reported
again as a missing link of the others.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from attrs import frozen

from callboard.cli.doctor.host_rules import RENEW, check_hosts, describe_rejections
from callboard.cli.doctor.link_rules import check_links
from callboard.cli.doctor.reports import (
    DiagnosticReport,
    Finding,
    ReplicaReport,
    Unanswered,
    count_replicas,
    explain_isolation,
    find_missing_replicas,
    find_non_voters,
    format_namespace_flag,
    format_remove_command,
)
from callboard.cli.printing import format_age, format_duration, format_names, format_times, format_timestamp
from callboard.core.state.slot_records import FORMER_LIFE
from callboard.core.state.versions import Policy
from callboard.protos.generated import admin_pb2
from callboard.server.degradation import Degradation
from callboard.server.hosts.history import list_recent_losses
from callboard.server.hosts.views import UNSERVED_TYPES_MAX
from callboard.server.leader.fitness import Condition

SERVES = "The cluster serves:"
SLOW_SYNC_MS = 100
"""As in the alert CallboardDiskSlow."""
BLOCKED_LOG_MS = 5000
"""As in the alert CallboardLogBlocked."""
CLOCK_SKEW_MS = 1000
NOTES_MAX = 5
"""Of one kind."""
LONG_WAIT_MS = 2000
"""Slots that wait for less are not reported."""
STALE_BACKUP_MS = 26 * 3_600_000
"""As in the alert CallboardBackupOld: a day, and two hours for a daily job to run."""
UNFIT_REMEDIES = {
    Condition.PORT_UNREACHABLE: "Check its --advertise-address, and the firewall and latency in front of its --port.",
    Condition.SLOW_QUORUM: "Check its disk, its CPU, and its latency to the other replicas or to etcd.",
    Condition.STALLING: "Check its CPU limit, swapping and its disk.",
    Condition.WRITES_FAILING: "Check its log. With etcd, check the permissions of its --etcd-user.",
}


@frozen
class NoReceiver:
    """Actor types of one namespace whose hosts are all cordoned or draining. Such hosts keep the slots that they have;
    `has_slots`: whether they have any."""

    namespace: str
    types: Sequence[str]
    hosts: Sequence[str]
    has_slots: bool

    def __str__(self) -> str:
        types = f"{', '.join(self.types)} in namespace {self.namespace}"
        effect = "they keep their actors, but nobody serves those of stopped hosts" if self.has_slots else "none serves"
        return f"All hosts of {types} are cordoned or draining ({format_names(self.hosts)}): {effect}"


def diagnose(found: DiagnosticReport) -> list[Finding]:
    """All problems, the worst first."""
    if separate := list(_check_separate_clusters(found)):  # the other rules would mix what several clusters say
        return [*separate, *_check_silent_replicas(found)]
    quorum_rules = (
        _check_stalled_disks,
        _check_silent_replicas,
        check_links,
        _check_etcd,
        _check_restore,
        _check_certificates,
    )
    others = (
        _check_fitness,
        _check_degradation,
        _check_disks,
        _check_logs,
        _check_open_files,
        check_hosts,
        _check_rejected_callers,
        _check_reported_problems,
        _check_missing_hosts,
        _check_receivers,
        _check_slots,
        _check_failing_work,
        _check_clocks,
        _check_versions,
        _check_backups,
    )
    findings = [finding for rule in quorum_rules for finding in rule(found)]
    if found.unconfirmed and not findings:
        findings.append(_report_missing_quorum(found))
    return findings + [finding for rule in others for finding in rule(found)]


def list_skipped_checks(found: DiagnosticReport) -> list[str]:
    """Say what the findings leave open, because nobody could be asked."""
    skipped = []
    if found.replies and not found.unconfirmed and found.handoff is None and not _is_closed(found):
        skipped.append("slots that wait and hosts that are silent: the leader did not answer, or was not asked")
    if found.lacks_members and not _is_closed(found):
        skipped.append("all hosts: no replica listed them")
    if 0 < _count_queried(found) < count_replicas(found):
        unnamed = {
            *find_missing_replicas(found),
            *(name for reply in found.replies.values() for name in reply.peers_connected),
        }
        skipped.append(f"replicas {', '.join(sorted(unnamed - found.replies.keys()))}: --address does not name them")
    unasked = [each for each in found.hosts if each.unanswered is Unanswered.NOT_ASKED and each.is_member]
    if unasked:
        skipped.append(f"hosts {format_names([each.name for each in unasked])}: {unasked[0].text}")
    if any(
        each.policy == Policy.BARRIER and each.members for reply in found.replies.values() for each in reply.namespaces
    ):
        skipped.append("Dapr sidecars: they answer no questions of callboard")
    return skipped + [
        f"further actor types without hosts in namespace {each.name}: a replica names at most {UNSERVED_TYPES_MAX}"
        for each in _find_newest(found).namespaces
        if each.members and len(each.unserved_types) >= UNSERVED_TYPES_MAX
    ]


def _find_newest(found: DiagnosticReport) -> admin_pb2.StatusReply:
    replies = found.replies.values()
    return max(replies, key=lambda reply: (reply.applied_index, reply.leading), default=admin_pb2.StatusReply())


def _is_closed(found: DiagnosticReport) -> bool:
    """Whether the group admits nobody. A replica that lags or has no data cannot tell."""
    newest = _find_newest(found)
    return bool(newest.epoch) and newest.admission != admin_pb2.ADMISSION_OPEN


def list_recent_events(found: DiagnosticReport) -> list[str]:
    """Say what has happened in the last day, and is no finding now: hosts that were lost, and refused callers."""
    losses = [
        f"host {each.full_name} was lost {format_times(len(lost))}, last {format_age(lost[-1].ago_s)}: "
        f"{lost[-1].reason}"
        for each in found.hosts
        if each.departed is not None and not each.departed.has_vanished and not list_recent_losses(each.departed)
        if (lost := [departure for departure in each.departed.departures if departure.is_loss])
    ]
    return [
        *losses[:NOTES_MAX],
        *[text for text, is_finding in describe_rejections(found) if not is_finding][:NOTES_MAX],
    ]


def _report_missing_quorum(found: DiagnosticReport) -> Finding:
    """Report a missing quorum that no finding about the replicas or etcd explains."""
    needs = next((reply.engine_needs for reply in found.replies.values()), "")
    if needs:
        return Finding(f"No quorum confirms a read: {found.unconfirmed}.", f"Look at the engine: {needs}.")
    return Finding(
        f"No quorum confirms a read, perhaps because a leader is being elected: {found.unconfirmed}.",
        "Ask again in ten seconds. If this lasts, look at the logs of the replicas.",
    )


def _writes_fail(found: DiagnosticReport) -> bool:
    """Whether the elected replica has failed for long to write the entries on which all leases depend."""
    not_following = (reply for reply in found.replies.values() if reply.leader in {"", reply.replica_id})
    return any(reply.health.epoch_writes_fail for reply in not_following)


def _is_leaderless(found: DiagnosticReport) -> bool:
    """Whether all replicas on etcd answered, and none of them led, then or when asked for its slots. etcd confirms
    reads also without a leader of the replicas."""
    replies = found.replies.values()
    if found.unconfirmed or found.handoff is not None or len(replies) < count_replicas(found):
        return False
    return not _is_closed(found) and all(reply.engine_needs and not reply.leading for reply in replies)


def _is_leader_unreachable(found: DiagnosticReport) -> bool:
    """Whether neither the leader nor a member answered `doctor`, although `doctor` asked all replicas."""
    if found.handoff is not None or not len(found.replies) < count_replicas(found) <= _count_queried(found):
        return False
    has_members = any(each.is_member and each.health is not None for each in found.hosts)
    return not has_members and not any(reply.leader in found.replies for reply in found.replies.values())


def is_serving(found: DiagnosticReport) -> bool:
    """Whether the answers show that the cluster serves."""
    return _explain_outage(found) is None


def _name_leader(found: DiagnosticReport) -> str:
    replies = found.replies
    leader = next((name for name, reply in replies.items() if reply.leading), "")
    return leader or next((reply.leader for reply in replies.values() if reply.leader), "an unknown replica")


def _explain_outage(found: DiagnosticReport) -> str | None:
    """Say why the cluster does not serve, or why that is unknown; None if it serves."""
    replies, size = found.replies, count_replicas(found)
    if not replies:
        return "No replica answered: whether the cluster serves is not known. --address names its replicas."
    if any(_check_separate_clusters(found)):
        return "Whether the cluster serves is not known: replicas of several clusters answered."
    if found.unconfirmed:
        needed = f"{size // 2 + 1} of its {size} replicas have to run and to be connected"
        if all(reply.health.never_met for reply in replies.values()):
            new = "if the cluster is new, it" if _others_may_serve(found) else "it is new, and"
            needed = f"{new} begins when all {size} replicas run and are connected. Later a majority is enough"
        else:
            needed = next(iter(replies.values())).engine_needs or needed
        if voteless := ", ".join(sorted(find_non_voters(found))):
            needed += f", not counting {voteless}: a replacement has no vote until a leader has sent it the log"
        if _others_may_serve(found):
            return (
                f"No quorum answered: {needed}. Whether the cluster serves is not known: other replicas may serve "
                f"without {', '.join(sorted(replies))}. Run `callboard doctor` on their computers."
                f"{_suggest_salvage(found)}"
            )
        effect = "Without it hosts lose their leases, and calls to actors fail."
        return f"The cluster does not serve: {needed}. {effect}{_suggest_salvage(found)}"
    if _is_closed(found):
        return "This group of replicas runs, but serves nobody."
    if _writes_fail(found):
        return "The cluster does not serve: its leader cannot write. Hosts lose their leases, and calls to actors fail."
    if _is_leaderless(found):
        return "The cluster does not serve: no replica leads. Hosts lose their leases, and calls to actors fail."
    if _is_leader_unreachable(found):
        leader = _name_leader(found)
        return (
            f"Whether the cluster serves is not known: no leader answered. If {leader} leads, and hosts cannot reach "
            "its --port either, stop that replica, so that another one leads."
        )
    return None


def summarize(found: DiagnosticReport) -> str:
    """Say in one sentence whether the cluster serves, and which replica leads."""
    if outage := _explain_outage(found):
        return outage
    replies, size, leader = found.replies, count_replicas(found), _name_leader(found)
    members = [each for each in found.hosts if each.is_member]
    answered = sum(each.health is not None for each in members)
    hosts = f" and {answered} of {len(members)} hosts" if members else ""
    vanished = sum(each.departed is not None and each.departed.has_vanished for each in found.hosts)
    lost = f" Besides, {'one host has' if vanished == 1 else f'{vanished:,} hosts have'} vanished." if vanished else ""
    if _count_queried(found) < size:
        asked = f"{_count_queried(found)} of {size} replicas{hosts}"
        return f"{SERVES} {leader} leads. Asked: {asked}; name the others in --address.{lost}"
    return f"{SERVES} {leader} leads, and {len(replies)} of {size} replicas{hosts} answered.{lost}"


def _others_may_serve(found: DiagnosticReport) -> bool:
    """Return whether the replicas that this computer has not heard could serve alone, as beyond a partition."""
    size = count_replicas(found)
    unheard = size - len(found.replies) - sum(report.is_down for report in found.reports)
    one_is_enough = any(reply.engine_needs for reply in found.replies.values())  # the quorum is etcd's
    return unheard > (0 if one_is_enough else size // 2)


def _suggest_salvage(found: DiagnosticReport) -> str:
    """Name the remedy for a quorum that is lost for good, if a replica with its own data answered; else nothing."""
    left = [
        (reply.applied_index, name, reply.health.data_dir)
        for name, reply in found.replies.items()
        if reply.health.data_dir and not reply.engine_needs and not reply.health.never_met
        if name not in find_non_voters(found)
    ]
    if not left or len(left) > count_replicas(found) // 2:
        return ""
    _, name, directory = max(left)
    return (
        f" Only if the disks of the others are lost for good: stop {name}, save its state with `callboard backup FILE "
        f"--data-dir {directory}`, and restore FILE into new replicas."
    )


def _count_queried(found: DiagnosticReport) -> int:
    """Count the replicas that were asked. One replica may have answered at several addresses."""
    return len(found.replies) + sum(report.reply is None for report in found.reports)


def _check_silent_replicas(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that did not answer. If all did, report others that no replica has a link to."""
    missing = find_missing_replicas(found)
    silent = [report for report in found.reports if report.reply is None]
    for report in silent:
        name = _guess_id(report, silent, missing)
        yield Finding(
            f"{f'Replica {name}' if name else 'The replica'} at {report.address} {report.problem}.", report.remedy
        )
    if silent:
        return
    for replica_id in missing:
        reasons = explain_isolation(found, replica_id)
        if reasons is not None:
            because = f" ({reasons})" if reasons else ""
            yield Finding(
                f"Replica {replica_id} was not asked, and no other replica is connected with it{because}.",
                "Look whether it runs, and give its address in --address to have it examined too.",
            )


def _guess_id(report: ReplicaReport, silent: Sequence[ReplicaReport], missing: Mapping[str, str]) -> str | None:
    """Guess the id of the replica that did not answer; None if several are possible."""
    if len(silent) == len(missing) == 1:
        return next(iter(missing))
    here = [name for name, host in missing.items() if host == report.address.rpartition(":")[0]]
    return here[0] if len(here) == 1 else None


def _check_etcd(found: DiagnosticReport) -> Iterator[Finding]:
    """Report the alarms of etcd, which then takes no writes. Without an alarm, report if no replica leads.

    Only NOSPACE gets a command: clearing CORRUPT would let a damaged member of etcd serve the log again.
    """
    alarms = sorted({alarm for reply in found.replies.values() for alarm in reply.engine_alarms})
    what = f"etcd has raised the alarm {', '.join(alarms)}, and takes no writes."
    if alarms == ["NOSPACE"]:
        remedy = "Its quota is used up: raise the quota, or compact and defragment. Then clear the alarm:"
        yield Finding(what, remedy, "etcdctl alarm disarm")
    elif alarms:
        yield Finding(what, "Repair or replace the member that `etcdctl alarm list` names before you clear the alarm.")
    elif found.replies and _is_leaderless(found):
        yield Finding(
            "No replica leads, perhaps because a leader is being elected.",
            "Ask again in ten seconds. If this lasts, look at the logs of the replicas.",
        )


def _check_separate_clusters(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas of different clusters, unless all have the same peers and a link rule applies."""
    replies = {f"{each.reply.replica_id} at {each.address}": each.reply for each in found.reports if each.reply}
    ids = {name: reply.cluster_id for name, reply in sorted(replies.items()) if reply.cluster_id}
    on_etcd = any(reply.engine_needs for reply in replies.values())
    groups = {frozenset([one.replica_id, *(peer.replica_id for peer in one.health.peers)]) for one in replies.values()}
    if len(set(ids.values())) <= 1 or (not on_etcd and len(groups) == 1 and any(check_links(found))):
        return
    for name in ids if on_etcd else ():
        if prefix := replies[name].engine_details.get("prefix"):
            ids[name] += f" (prefix {prefix})"
    flags = "--etcd-prefix, and --etcd-endpoints of one etcd" if on_etcd else "--initial-cluster, which names them all"
    yield Finding(
        f"The replicas belong to different clusters: {', '.join(f'{name} to {ids[name]}' for name in ids)}.",
        "If that is intended, as in a resize, give --address the replicas of one cluster only. Otherwise make a backup "
        f"of each cluster first: all replicas need the same {flags}, and each one that changes its cluster needs an "
        "empty --data-dir.",
    )


def _check_restore(found: DiagnosticReport) -> Iterator[Finding]:
    if not _is_closed(found):
        return
    newest = _find_newest(found)
    if newest.admission == admin_pb2.ADMISSION_MOVED:
        addresses = ",".join(newest.successor_addresses)
        yield Finding(
            f"This group of replicas has ended, for a move of the cluster to {addresses}.",
            "If the new group still waits for its data, repeat `callboard resize` at once. Stop these replicas "
            "only when the new group serves, and hosts, sidecars and routers were restarted with its addresses. "
            "Ask there:",
            f"callboard doctor --address {addresses}",
        )
    elif newest.admission == admin_pb2.ADMISSION_AWAITING_RESTORE:
        yield Finding(
            "This group is empty and waits for its data.",
            "To move a cluster here, or to finish an interrupted move, use `callboard resize`. To begin a new "
            "cluster, start all replicas without --await-restore and with empty directories, on etcd also with a new "
            "--etcd-prefix. After a disaster:",
            "callboard restore FILE",
        )
    else:
        what = "A restore into this group is not complete, and no host may join."
        yield Finding(
            what, "If `callboard resize` was interrupted, repeat that. Else repeat:", "callboard restore FILE"
        )


def _check_backups(found: DiagnosticReport) -> Iterator[Finding]:
    """Report backups that have stopped. A cluster that never had one may be a trial; only the alert reports that."""
    newest = _find_newest(found)
    if 0 < newest.last_backup_ms < newest.health.wall_ms - STALE_BACKUP_MS and not _is_closed(found):
        yield Finding(
            f"The last backup was made at {format_timestamp(newest.last_backup_ms)}, more than a day ago.",
            "See in the log of your backup job why it fails. Meanwhile:",
            "callboard backup FILE",
        )


def _check_certificates(found: DiagnosticReport) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        for certificate in reply.health.certificates:
            for problem in certificate.problems:
                yield Finding(
                    f"The certificate of replica {name} for {certificate.use}, {certificate.file}, {problem}.", RENEW
                )


def _check_fitness(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that are unfit to lead, unless a finding about certificates, etcd or the quorum explains it."""
    if found.unconfirmed or any(reply.engine_alarms for reply in found.replies.values()):
        return
    for name, reply in sorted(found.replies.items()):
        effect = " It leads because no other replica is fit." if reply.leading else ""
        for condition, remedy in UNFIT_REMEDIES.items():
            if text := reply.health.unfit.get(condition):
                yield Finding(f"Replica {name} is unfit to lead: {text}.{effect}", remedy)


def _check_degradation(found: DiagnosticReport) -> Iterator[Finding]:
    """Report throttled admissions. The rules for links and etcd explain a missing quorum."""
    for name, reply in sorted(found.replies.items()):
        if text := reply.health.degraded.get(Degradation.ADMISSIONS_THROTTLED):
            remedy = "This is normal just after an outage. If it lasts, give the replica more CPU."
            yield Finding(f"Replica {name} is degraded: {text}.", remedy)


def _check_disks(found: DiagnosticReport) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        health = reply.health
        if health.lost_files:
            yield Finding(
                f"Replica {name} runs, but loses its data when it ends: somebody has deleted "
                f"{format_names(list(health.lost_files))}.",
                "Make a backup before any restart. Then replace the replica, or restore the backup if most replicas "
                "have lost their data:",
                "callboard backup FILE",
            )
        if health.disk_bytes and health.disk_free_bytes < min(512 * 2**20, 0.05 * health.disk_bytes):
            free = health.disk_free_bytes / 2**20
            yield Finding(
                f"The disk of replica {name} is nearly full: {free:,.0f} MiB are free in {health.data_dir}. "
                "A replica that cannot write ends.",
                "Delete what does not belong there, or enlarge the file system. Leave the replica's own files alone.",
            )
        if health.sync_ms > SLOW_SYNC_MS:
            yield Finding(
                f"The disk of replica {name} is slow: each of its last writes to {health.data_dir} took "
                f"{health.sync_ms:,} ms or longer. Leases and changes wait for the disks of a majority.",
                "See what else uses that disk, or move the data directory to a faster one.",
            )


def _check_stalled_disks(found: DiagnosticReport) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        if stalled_ms := reply.health.disk_stalled_ms:
            yield Finding(
                f"The disk of replica {name} has been stalled for {stalled_ms // 1000:,} s. The replica acknowledges "
                "nothing, and does not count towards the quorum.",
                "Check the volume and the kernel log. The replica rejoins by itself when the disk responds.",
            )


def _check_logs(found: DiagnosticReport) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        if (blocked_ms := reply.health.stderr_blocked_ms) > BLOCKED_LOG_MS:
            yield Finding(
                f"The standard error of replica {name} has been blocked for {blocked_ms // 1000:,} s. The replica "
                "keeps serving, but drops log lines once its queue is full.",
                "Check the log collector, or the disk of the log file.",
            )


def _check_open_files(found: DiagnosticReport) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        health = reply.health
        if health.open_files_max and health.open_files > 0.8 * health.open_files_max:
            yield Finding(
                f"Replica {name} has {health.open_files:,} files and connections open, of {health.open_files_max:,} "
                "that it may have. It refuses further hosts soon.",
                "Raise the limit of its service (systemd: LimitNOFILE=) and restart it.",
            )


def _check_rejected_callers(found: DiagnosticReport) -> Iterator[Finding]:
    for text in [text for text, is_finding in describe_rejections(found) if is_finding][:NOTES_MAX]:
        yield Finding(f"A caller keeps trying in vain: {text}.", "Remove that cause, or stop the caller.")


def _check_reported_problems(found: DiagnosticReport) -> Iterator[Finding]:
    """Pass on the problems that hosts report."""
    for problem in found.handoff.problems if found.handoff is not None else ():
        yield Finding(
            f"{problem[0].upper()}{problem[1:]}.", "See in the logs of the hosts that have gone what ended them."
        )


def _check_missing_hosts(found: DiagnosticReport) -> Iterator[Finding]:
    """Report namespaces and actor types without hosts, but not those of sidecars: only their members call actors."""
    if found.unconfirmed or _is_closed(found):
        return
    newest = _find_newest(found)
    joined = {each.namespace for each in found.hosts if each.is_member}  # these were read after the replicas' replies
    # Skip types that a member offers: that member has just joined, or is cordoned, which `_check_receivers` reports.
    hosted = {f"{each.namespace}/{name}" for each in found.members for name in each.host.actor_types}
    explained = hosted.union(found.retired)
    for namespace in newest.namespaces:
        types = [name for name in namespace.unserved_types if f"{namespace.name}/{name}" not in explained]
        if namespace.members and types:
            options = " ".join(f"`--retired {namespace.name}/{name}`" for name in types)
            yield Finding(
                f"No host serves {format_names(types)} in namespace {namespace.name}: calls to such actors fail.",
                f"Start a host for them. If nobody calls them any more, run `doctor` with {options} from now on.",
            )
        if namespace.policy != Policy.BARRIER and not namespace.members and namespace.name not in joined:
            yield Finding(
                f"Namespace {namespace.name} has no host: calls to its actors fail.",
                "Start its hosts. If they run, ask again in a few seconds, and then see in their logs why they reach "
                "no replica. Only if nobody needs it:",
                f"callboard namespace delete {namespace.name}",
            )


def find_types_without_receiver(members: Iterable[admin_pb2.Member]) -> list[NoReceiver]:
    """Return the actor types all of whose hosts an operator has cordoned or drained."""
    hosts: dict[tuple[str, str], list[admin_pb2.Member]] = defaultdict(list)
    for member in members:
        for actor_type in member.host.actor_types if member.host.address else ():
            hosts[member.namespace, actor_type].append(member)
    types: dict[tuple[str, tuple[str, ...], bool], list[str]] = defaultdict(list)
    for (namespace, actor_type), offering in sorted(hosts.items()):
        if all(each.draining or each.cordoned for each in offering):
            names = tuple(sorted(each.name for each in offering))
            types[namespace, names, any(each.slots for each in offering)].append(actor_type)
    return [NoReceiver(namespace, found, names, has_slots) for (namespace, names, has_slots), found in types.items()]


def _check_receivers(found: DiagnosticReport) -> Iterator[Finding]:
    for each in find_types_without_receiver(found.members):
        uncordon = f"callboard uncordon {each.hosts[0]}{format_namespace_flag(each.namespace)}"
        unserved = [space.unserved_types for space in _find_newest(found).namespaces if space.name == each.namespace]
        fails = each.has_slots and not set(each.types).isdisjoint(chain(*unserved))
        text = f"{each}. Some slots have no owner now, and calls fail." if fails else f"{each}."
        yield Finding(text, "Start another host, or:", uncordon)


def describe_fence_waits(waiting: Iterable[admin_pb2.WaitingSlots]) -> list[str]:
    """Say how many slots of each namespace wait for the leader, and for how long."""
    slots: dict[str, int] = defaultdict(int)
    waited_ms: dict[str, int] = defaultdict(int)
    for item in waiting:
        if waits_for_leader(item):
            slots[item.namespace] += item.count
            waited_ms[item.namespace] = max(waited_ms[item.namespace], item.waited_ms)
    return [
        f"In namespace {name}, {count:,} slots have waited {format_duration(waited_ms[name])} "
        "for new fences from the leader, after their hosts had lost their leases"
        for name, count in sorted(slots.items())
    ]


def waits_for_leader(item: admin_pb2.WaitingSlots) -> bool:
    """Whether the slots wait until the leader raises their fences, and not for an earlier owner."""
    return any(giver.is_leader for giver in item.givers)


def _check_slots(found: DiagnosticReport) -> Iterator[Finding]:
    """Report slots that wait until an earlier owner releases them, by this owner."""
    slots: dict[tuple[str, str, str], int] = defaultdict(int)
    givers: dict[tuple[str, str, str], admin_pb2.SlotGiver] = {}
    for item in found.handoff.waiting if found.handoff is not None else ():
        if item.waited_ms < LONG_WAIT_MS or waits_for_leader(item):
            continue
        longest = {  # several leases of former hosts have one name and one cause
            (item.namespace, giver.host or f"incarnation {giver.incarnation}", giver.cause): giver
            for giver in sorted(item.givers, key=lambda giver: giver.remaining_ms)
        }
        for key, giver in longest.items():
            slots[key] += item.count
            givers[key] = giver
    for (namespace, host, why), count in sorted(slots.items()):
        giver = givers[namespace, host, why]
        left_ms = giver.remaining_ms if giver.HasField("remaining_ms") else None
        if left_ms == 0:
            continue  # the leader gives them to their new owners now
        remedy: tuple[str, ...]
        if left_ms is not None:
            remedy = (f"Wait: they are served in {format_duration(left_ms)} at the latest.",)
        elif giver.retained:
            remedy = ("`callboard cancel` cancels such a turn. This names them:", "callboard handoff")
        else:
            remedy = (
                f"Look at the log of {host}. If it does not run any more:",
                format_remove_command(namespace, host),
            )
        who = "hosts that served it, or its state store, before" if host == FORMER_LIFE else f"{host}: {why}"
        whose = "the actors of these turns" if giver.retained else "their actors"
        yield Finding(f"In namespace {namespace}, {count:,} slots wait for {who}. Calls to {whose} wait too.", *remedy)


def _check_failing_work(found: DiagnosticReport) -> Iterator[Finding]:
    """Report work that replicas repeat without success, and slots that wait for the leader."""
    waiting = found.handoff.waiting if found.handoff is not None else ()
    late = describe_fence_waits(item for item in waiting if item.waited_ms >= LONG_WAIT_MS)
    effect = "".join(f" {each}. Calls to their actors fail." for each in late)
    failing = [(name, work) for name, reply in sorted(found.replies.items()) for work in reply.health.failing_work]
    for name, work in failing:
        yield Finding(
            f"Replica {name} repeats work that fails each time: {work}.{effect}",
            f"If the reason names a limit or an address, correct that. Else report a defect, with the log of {name}.",
        )
    if effect and not failing:
        yield Finding(effect.strip(), "Look whether the disks of the replicas are slow, and at the log of the leader.")


def _check_clocks(found: DiagnosticReport) -> Iterator[Finding]:
    """Report clocks that differ from most others. Placement needs no equal clocks; certificates and reminders do."""
    clocks = {"this computer": (0, 0)}
    clocks |= {f"replica {each.reply.replica_id}": each.clock_ms for each in found.reports if each.reply is not None}
    clocks |= {f"host {each.full_name}": each.clock_ms for each in found.hosts if each.health is not None}

    def ahead_ms(clock: tuple[int, int], of: tuple[int, int]) -> int:
        """By how much a clock surely differs from another one; negative if it is behind."""
        return max(0, clock[0] - of[1]) + min(0, clock[1] - of[0])

    usual = sorted(clocks.values(), key=sum)[len(clocks) // 2]
    if 2 * sum(abs(ahead_ms(each, (0, 0))) <= CLOCK_SKEW_MS for each in clocks.values()) >= len(clocks):
        usual = (0, 0)
    wrong = [(name, ms) for name, clock in clocks.items() if abs(ms := ahead_ms(clock, usual)) > CLOCK_SKEW_MS]
    for name, ms in wrong[:NOTES_MAX]:
        yield Finding(
            f"The clock of {name} is {abs(ms) / 1000:,.0f} s {'ahead of' if ms > 0 else 'behind'} the others. "
            "Certificates, reminders and restores are judged by it.",
            "Let that computer set its clock by NTP (timedatectl shows whether it does).",
        )


def _check_versions(found: DiagnosticReport) -> Iterator[Finding]:
    replies = found.replies
    versions: dict[str, list[str]] = defaultdict(list)
    for name, reply in sorted(replies.items()):
        versions[reply.callboard_version].append(name)
    if len(versions) > 1:
        shown = "; ".join(f"{', '.join(names)}: {version}" for version, names in sorted(versions.items()))
        yield Finding(f"Replicas run different versions of callboard ({shown}).", "Finish the upgrade.")
    for name, reply in sorted(replies.items()):
        if reply.health.feature_level_awaits:
            yield Finding(
                f"The leader {name} raises the feature level to {reply.health.feature_level_wanted} when all replicas "
                f"know it, and waits for {', '.join(reply.health.feature_level_awaits)}.",
                f"Run the version of {name} there. Until then the cluster works at level {reply.feature_level}.",
            )
            return
    if len(replies) < count_replicas(found) or found.unconfirmed:
        return  # the silent replicas may be older
    known = min((reply.health.feature_level_known for reply in replies.values()), default=0)
    level = max((reply.feature_level for reply in replies.values()), default=0)
    if 0 < level < known:
        yield Finding(
            f"The cluster works at feature level {level}; all of its replicas know level {known}.",
            f"Once no return to the former version is wanted, restart the replicas with --feature-level {known}.",
        )
