"""Finds what is wrong with a cluster in the reports of its replicas, and names a remedy for each finding.

`callboard doctor` gathers the reports. Each finding has a cause of its own: a replica that does not run is not reported
again as a missing link of the others.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from attrs import frozen

from callboard.cli.doctor.host_rules import RENEW, host_findings, refusals
from callboard.cli.doctor.reports import Examination, Finding, ReplicaReport, Unanswered, in_namespace, removal
from callboard.cli.printing import ago, duration, listed, moment, times_text
from callboard.consensus.etcd_engine.settings import ALARMS, IN_CONTACT
from callboard.consensus.interface import NOT_JOINED
from callboard.consensus.pysyncobj_engine.identity import DISK_LOST, WITHOUT_VOTE
from callboard.core.hosts.views import FINISHES_TURNS, THE_LEADER
from callboard.core.state.commands import ConfirmEpoch, StartEpoch
from callboard.core.state.slot_records import FORMER_LIFE
from callboard.core.state.versions import Policy
from callboard.protos.generated import admin_pb2
from callboard.server.hosts.history import recent_losses
from callboard.server.hosts.views import UNSERVED_TYPES_MAX
from callboard.server.leader.epoch import WAITS_FOR_RESTORE
from callboard.util.addresses import moved_addresses

SERVES = "The cluster serves:"
SYNC_IS_SLOW_MS = 100
"""As in the alert CallboardDiskSlow."""
CLOCKS_DIFFER_MS = 1000
NOTES_MAX = 5
"""Of one kind."""
WAIT_IS_LONG_MS = 2000
"""Slots that wait for less are not reported."""
BACKUP_IS_OLD_MS = 26 * 3_600_000
"""As in the alert CallboardBackupOld: a day, and two hours for a daily job to run."""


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
        return f"All hosts of {types} are cordoned or draining ({listed(self.hosts)}): {effect}"


def diagnose(found: Examination) -> list[Finding]:
    """All problems, the worst first."""
    if separate := list(_separate_clusters(found)):  # the other rules would mix what several clusters say
        return [*separate, *_silent_replicas(found)]
    may_cost_the_quorum = (_silent_replicas, _links, _etcd, _restore, _certificates)
    others = (
        _disks,
        _files,
        host_findings,
        _refused,
        _troubles,
        _without_hosts,
        _no_receiver,
        _slots,
        _failing_work,
        _clocks,
        _versions,
        _backups,
    )
    findings = [finding for rule in may_cost_the_quorum for finding in rule(found)]
    if found.unconfirmed and not findings:
        findings.append(_unexplained(found))
    return findings + [finding for rule in others for finding in rule(found)]


def not_examined(found: Examination) -> list[str]:
    """Say what the findings leave open, because nobody could be asked."""
    open_ends = []
    if found.replies and not found.unconfirmed and found.handoff is None and not _restore_awaited(found):
        open_ends.append("slots that wait and hosts that are silent: the leader did not answer, or was not asked")
    if found.lacks_members and not _restore_awaited(found):
        open_ends.append("all hosts: no replica listed them")
    if 0 < _asked(found) < _group_size(found):
        unnamed = {*_missing_ids(found), *(name for reply in found.replies.values() for name in reply.peers_connected)}
        open_ends.append(f"replicas {', '.join(sorted(unnamed - found.replies.keys()))}: --address does not name them")
    unasked = [each for each in found.hosts if each.unanswered is Unanswered.NOT_ASKED and each.is_member]
    if unasked:
        open_ends.append(f"hosts {listed([each.name for each in unasked])}: {unasked[0].text}")
    if any(
        each.policy == Policy.BARRIER and each.members for reply in found.replies.values() for each in reply.namespaces
    ):
        open_ends.append("Dapr sidecars: they answer no questions of callboard")
    return open_ends + [
        f"further actor types without hosts in namespace {each.name}: a replica names at most {UNSERVED_TYPES_MAX}"
        for each in _newest(found).namespaces
        if each.members and len(each.unserved_types) >= UNSERVED_TYPES_MAX
    ]


def _newest(found: Examination) -> admin_pb2.StatusReply:
    replies = found.replies.values()
    return max(replies, key=lambda reply: (reply.applied_index, reply.leading), default=admin_pb2.StatusReply())


def _restore_awaited(found: Examination) -> str:
    """Return why the group admits nobody, or nothing. A replica that lags or has no data cannot tell."""
    newest = _newest(found)
    return newest.restore_awaited if newest.epoch else ""


def earlier(found: Examination) -> list[str]:
    """Say what has happened in the last day, and is no finding now: hosts that were lost, and refused callers."""
    losses = [
        f"host {each.full_name} was lost {times_text(len(lost))}, last {ago(lost[-1].ago_s)}: {lost[-1].reason}"
        for each in found.hosts
        if each.departed is not None and not each.departed.has_vanished and not recent_losses(each.departed)
        if (lost := [departure for departure in each.departed.departures if departure.is_loss])
    ]
    return [*losses[:NOTES_MAX], *[text for text, is_finding in refusals(found) if not is_finding][:NOTES_MAX]]


def _unexplained(found: Examination) -> Finding:
    """Report a missing quorum that no finding about the replicas or etcd explains."""
    needs = next((reply.engine_needs for reply in found.replies.values()), "")
    if needs:
        return Finding(f"No quorum confirms a read: {found.unconfirmed}.", f"Look at the engine: {needs}.")
    return Finding(
        f"No quorum confirms a read, perhaps because a leader is being elected: {found.unconfirmed}.",
        "Ask again in ten seconds. If this lasts, look at the logs of the replicas.",
    )


def _writes_fail(found: Examination) -> bool:
    """Whether the elected replica has failed for long to write the entries on which all leases depend."""
    not_following = (reply for reply in found.replies.values() if reply.leader in {"", reply.replica_id})
    failing = (work for reply in not_following for work in reply.health.failing_work)
    return any(work.startswith((StartEpoch.__name__, ConfirmEpoch.__name__)) for work in failing)


def _nobody_leads(found: Examination) -> bool:
    """Whether all replicas on etcd answered, and none of them led, then or when asked for its slots. etcd confirms
    reads also without a leader of the replicas."""
    replies = found.replies.values()
    if found.unconfirmed or found.handoff is not None or len(replies) < _group_size(found):
        return False
    return not _restore_awaited(found) and all(reply.engine_needs and not reply.leading for reply in replies)


def _leader_is_unreached(found: Examination) -> bool:
    """Whether neither the leader nor a member answered `doctor`, although `doctor` asked all replicas."""
    if found.handoff is not None or not len(found.replies) < _group_size(found) <= _asked(found):
        return False
    has_members = any(each.is_member and each.health is not None for each in found.hosts)
    return not has_members and not any(reply.leader in found.replies for reply in found.replies.values())


def is_serving(found: Examination) -> bool:
    """Whether the answers show that the cluster serves."""
    return verdict(found).startswith(SERVES)


def verdict(found: Examination) -> str:
    """Say in one sentence whether the cluster serves, and which replica leads."""
    replies, size = found.replies, _group_size(found)
    if not replies:
        return "No replica answered: whether the cluster serves is not known. --address names its replicas."
    if any(_separate_clusters(found)):
        return "Whether the cluster serves is not known: replicas of several clusters answered."
    if found.unconfirmed:
        needed = f"{size // 2 + 1} of its {size} replicas have to run and to be connected"
        if all(reply.health.never_met for reply in replies.values()):
            new = "if the cluster is new, it" if _others_may_serve(found) else "it is new, and"
            needed = f"{new} begins when all {size} replicas run and are connected. Later a majority is enough"
        else:
            needed = next(iter(replies.values())).engine_needs or needed
        if voteless := ", ".join(sorted(_without_vote(found))):
            needed += f", not counting {voteless}: a replacement has no vote until a leader has sent it the log"
        if _others_may_serve(found):
            return (
                f"No quorum answered: {needed}. Whether the cluster serves is not known: other replicas may serve "
                f"without {', '.join(sorted(replies))}. Run `callboard doctor` on their computers.{_salvage(found)}"
            )
        effect = "Without it hosts lose their leases, and calls to actors fail."
        return f"The cluster does not serve: {needed}. {effect}{_salvage(found)}"
    if _restore_awaited(found):
        return "This group of replicas runs, but serves nobody."
    if _writes_fail(found):
        return "The cluster does not serve: its leader cannot write. Hosts lose their leases, and calls to actors fail."
    if _nobody_leads(found):
        return "The cluster does not serve: no replica leads. Hosts lose their leases, and calls to actors fail."
    leader = next((name for name, reply in replies.items() if reply.leading), "")
    leader = leader or next((reply.leader for reply in replies.values() if reply.leader), "an unknown replica")
    if _leader_is_unreached(found):
        return (
            f"Whether the cluster serves is not known: no leader answered. If {leader} leads, and hosts cannot reach "
            "its --port either, stop that replica, so that another one leads."
        )
    members = [each for each in found.hosts if each.is_member]
    answered = sum(each.health is not None for each in members)
    hosts = f" and {answered} of {len(members)} hosts" if members else ""
    vanished = sum(each.departed is not None and each.departed.has_vanished for each in found.hosts)
    lost = f" Besides, {'one host has' if vanished == 1 else f'{vanished:,} hosts have'} vanished." if vanished else ""
    if _asked(found) < size:
        asked = f"{_asked(found)} of {size} replicas{hosts}"
        return f"{SERVES} {leader} leads. Asked: {asked}; name the others in --address.{lost}"
    return f"{SERVES} {leader} leads, and {len(replies)} of {size} replicas{hosts} answered.{lost}"


def _others_may_serve(found: Examination) -> bool:
    """Return whether the replicas that this computer has not heard could serve alone, as beyond a partition."""
    size = _group_size(found)
    unheard = size - len(found.replies) - sum(report.is_down for report in found.reports)
    one_is_enough = any(reply.engine_needs for reply in found.replies.values())  # the quorum is etcd's
    return unheard > (0 if one_is_enough else size // 2)


def _without_vote(found: Examination) -> set[str]:
    """Return the replacements that have no vote, and cannot get one since no quorum answers."""
    replies = found.replies.items() if found.unconfirmed else ()
    return {name for name, reply in replies if WITHOUT_VOTE in reply.engine_details.values()}


def _salvage(found: Examination) -> str:
    """Name the remedy for a quorum that is lost for good, if a replica with its own data answered; else nothing."""
    left = [
        (reply.applied_index, name, reply.health.data_dir)
        for name, reply in found.replies.items()
        if reply.health.data_dir and not reply.engine_needs and not reply.health.never_met
        if name not in _without_vote(found)
    ]
    if not left or len(left) > _group_size(found) // 2:
        return ""
    _, name, directory = max(left)
    return (
        f" Only if the disks of the others are lost for good: stop {name}, save its state with `callboard backup FILE "
        f"--data-dir {directory}`, and restore FILE into new replicas."
    )


def _asked(found: Examination) -> int:
    """Count the replicas that were asked. One replica may have answered at several addresses."""
    return len(found.replies) + sum(report.reply is None for report in found.reports)


def _group_size(found: Examination) -> int:
    """With etcd, a replica's --initial-cluster need not name the others."""
    named = {peer.replica_id for reply in found.replies.values() for peer in reply.health.peers}
    connected = {name for reply in found.replies.values() for name in reply.peers_connected}
    return len(named | connected | found.replies.keys()) or len(found.reports)


def _silent_replicas(found: Examination) -> Iterator[Finding]:
    """Report replicas that did not answer. If all did, report others that no replica has a link to."""
    missing = _missing_ids(found)
    silent = [report for report in found.reports if report.reply is None]
    for report in silent:
        name = _id_of(report, silent, missing)
        yield Finding(
            f"{f'Replica {name}' if name else 'The replica'} at {report.address} {report.problem}.", report.remedy
        )
    if silent:
        return
    for replica_id in missing:
        reasons = _reasons_against(found, replica_id)
        if reasons is not None:
            because = f" ({reasons})" if reasons else ""
            yield Finding(
                f"Replica {replica_id} was not asked, and no other replica is connected with it{because}.",
                "Look whether it runs, and give its address in --address to have it examined too.",
            )


def _missing_ids(found: Examination) -> dict[str, str]:
    """Return the ids of replicas without a status, with the hosts of their consensus ports."""
    peers = [peer for reply in found.replies.values() for peer in reply.health.peers]
    named = {peer.replica_id: peer.address.rpartition(":")[0] for peer in peers}
    return {name: host for name, host in sorted(named.items()) if name not in found.replies}


def _id_of(report: ReplicaReport, silent: Sequence[ReplicaReport], missing: Mapping[str, str]) -> str | None:
    """Guess the id of the replica that did not answer; None if several are possible."""
    if len(silent) == len(missing) == 1:
        return next(iter(missing))
    here = [name for name, host in missing.items() if host == report.address.rpartition(":")[0]]
    return here[0] if len(here) == 1 else None


def _reasons_against(found: Examination, replica_id: str) -> str | None:
    """Return why other replicas have no link to this one; None if one of them has a link."""
    peers = [peer for reply in found.replies.values() for peer in reply.health.peers if peer.replica_id == replica_id]
    if any(peer.connected for peer in peers):
        return None
    return "; ".join(sorted({peer.trouble for peer in peers if peer.trouble}))


def _etcd(found: Examination) -> Iterator[Finding]:
    """Report the alarms of etcd, which then takes no writes. Without an alarm, report if no replica leads.

    Only NOSPACE gets a command: clearing CORRUPT would let a damaged member of etcd serve the log again.
    """
    details = (reply.engine_details.get(ALARMS, "") for reply in found.replies.values())
    alarms = sorted(set(re.findall(r"alarm:(\w+)", " ".join(details))))
    what = f"etcd has raised the alarm {', '.join(alarms)}, and takes no writes."
    if alarms == ["NOSPACE"]:
        remedy = "Its quota is used up: raise the quota, or compact and defragment. Then clear the alarm:"
        yield Finding(what, remedy, "etcdctl alarm disarm")
    elif alarms:
        yield Finding(what, "Repair or replace the member that `etcdctl alarm list` names before you clear the alarm.")
    elif found.replies and _nobody_leads(found):
        yield Finding(
            "No replica leads, perhaps because a leader is being elected.",
            "Ask again in ten seconds. If this lasts, look at the logs of the replicas.",
        )


def _separate_clusters(found: Examination) -> Iterator[Finding]:
    """Report replicas of different clusters, unless all have the same peers and `_links` reports the refusals."""
    replies = {f"{each.reply.replica_id} at {each.address}": each.reply for each in found.reports if each.reply}
    ids = {name: reply.engine_details.get("cluster_id", NOT_JOINED) for name, reply in sorted(replies.items())}
    ids = {name: cluster for name, cluster in ids.items() if cluster != NOT_JOINED}
    on_etcd = any(reply.engine_needs for reply in replies.values())
    groups = {frozenset([one.replica_id, *(peer.replica_id for peer in one.health.peers)]) for one in replies.values()}
    if len(set(ids.values())) <= 1 or (not on_etcd and len(groups) == 1 and any(_links(found))):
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


def _links(found: Examination) -> Iterator[Finding]:
    """Report pairs of replicas that both answered and have no link to each other."""
    replies = found.replies
    if any(reply.engine_needs for reply in replies.values()):  # replicas on etcd have no links of their own
        apart = sorted(name for name, reply in replies.items() if reply.engine_details.get(IN_CONTACT) == "no")
        for name in apart if len(apart) < len(replies) else ():
            yield Finding(f"Replica {name} runs, but does not reach etcd, or is refused there.", "Its log says why.")
        return
    troubles = " ".join(peer.trouble for reply in replies.values() for peer in reply.health.peers if not peer.connected)
    is_empty = all(reply.term == 0 and reply.commit_index <= 1 for reply in replies.values())
    if is_empty and len(replies) > _group_size(found) // 2 and (DISK_LOST in troubles or "cluster id" in troubles):
        yield Finding(
            "The replicas have no data, and refuse each other: a data directory has changed since some of them met.",
            "If this is the cluster's first start, stop all replicas, move all their data directories away, and start "
            "them again. Otherwise start them with their former directories, or restore a backup.",
        )
        return
    refused = {name for name, reply in replies.items() if any(each.problems for each in reply.health.certificates)}
    lost: set[str] = set()
    told: set[frozenset[str]] = set()
    for name, reply in sorted(replies.items()):
        for peer in reply.health.peers:
            if peer.replica_id in replies and not peer.connected and DISK_LOST in peer.trouble:
                lost.add(peer.replica_id if f"replica {peer.replica_id} comes with" in peer.trouble else name)
    # After `callboard replica replace` the others have a higher peer set than any new directory.
    unticketed = {
        name
        for name, reply in replies.items()
        if reply.health.never_met and any("has peer set" in peer.trouble for peer in reply.health.peers)
    }
    lost |= unticketed
    yield from (_lost_directory(found, name, lost=len(lost), replaced=name in unticketed) for name in sorted(lost))
    cut_off = [
        name for name, reply in sorted(replies.items()) if name not in lost | refused and _is_cut_off(reply, found)
    ]
    for name in cut_off:
        reasons = "; ".join(sorted({peer.trouble for peer in replies[name].health.peers if peer.trouble}))
        yield _without_links(name, reasons, replies[name].health.data_dir)
    for name, reply in sorted(replies.items(), reverse=True):  # of two replicas, the one with the greater id dials
        for peer in reply.health.peers:
            pair = frozenset((name, peer.replica_id))
            if peer.connected or peer.replica_id not in replies or pair & {*lost, *refused, *cut_off} or pair in told:
                continue
            if reply.health.never_met and peer.replica_id not in reply.health.never_met:
                continue  # they have met, and begin to use their link when the group is complete
            told.add(pair)
            other = next((each for each in replies[peer.replica_id].health.peers if each.replica_id == name), None)
            reason = peer.trouble or (other.trouble if other is not None else "") or "neither of them knows why"
            advice = (
                f"{name} dials {peer.replica_id} at {peer.address}: see that the network lets it through, and that "
                "both have the same --initial-cluster. If one of them has just started, ask again."
            )
            if "has peer set" in reason:
                advice = f"If `callboard replica replace` was interrupted, repeat it. {advice}"
            yield Finding(
                f"Replicas {' and '.join(sorted(pair))} both run, but have no link to each other: {reason}.", advice
            )


def _without_links(name: str, reasons: str, data_dir: str) -> Finding:
    """Report a replica that has no link while the others have links to each other."""
    if "has peer set" in reasons:
        return Finding(
            f"The others refuse replica {name}: its data directory does not fit the last `callboard replica replace`.",
            f"If that command was interrupted, repeat it. If it replaced {name}, stop {name}, move its data directory "
            "away, and run on its computer, with the last ticket:",
            f"callboard replica create --data-dir {data_dir} ticket",
        )
    return Finding(
        f"Replica {name} runs, but has no link to any other replica{f' ({reasons})' if reasons else ''}. "
        "The others have links to each other.",
        "See that the network lets links between the consensus ports through, and compare --initial-cluster.",
    )


def _is_cut_off(reply: admin_pb2.StatusReply, found: Examination) -> bool:
    others = [each for each in found.replies.values() if each is not reply]
    return (
        bool(reply.health.peers)
        and not reply.peers_connected
        and sum(bool(each.peers_connected) for each in others) > 1
    )


def _lost_directory(found: Examination, name: str, *, lost: int, replaced: bool) -> Finding:
    """Report one of `lost` replicas that run on new directories. `replaced`: the group has accepted a ticket before."""
    what = (
        f"Replica {name} came back with another data directory than the one that the others remember, so they "
        "refuse it: it has forgotten what it had acknowledged."
    )
    wrong_flag = "If only --data-dir was wrong, start it with the former directory."
    empty = {each for each, reply in found.replies.items() if reply.health.never_met} | _without_vote(found)
    if len(empty) > _group_size(found) // 2:
        restore = "restore the state of a replica that is left, or else your last backup"
        return Finding(what, f"{wrong_flag} A majority of the replicas cannot be replaced: {restore}.")
    if lost > 1:  # `replica replace` needs all other replicas
        return Finding(what, f"{wrong_flag} If several disks are lost, move the cluster:", "callboard resize --help")
    replace = f"callboard replica replace {name} ticket"
    down = listed([each for each in _missing_ids(found) if _reasons_against(found, each) is not None])
    if down:
        remedy = f"{wrong_flag} If its disk was lost, start {down} first: `{replace}` needs all other replicas."
        if found.unconfirmed:  # `resize` needs a quorum
            return Finding(what, remedy)
        return Finding(what, f"{remedy} If several disks are lost, move the cluster:", "callboard resize --help")
    troubles = " ".join(peer.trouble for reply in found.replies.values() for peer in reply.health.peers)
    # Only the id of a directory that was made from a ticket has a dot.
    if re.search(rf"replica {re.escape(name)} comes with directory '\w+\.", troubles):
        cause = "was made from an earlier ticket, or from one that another directory had used"
        first = f"Unless the last ticket is unused, run `{replace}`. Then stop {name}, move its data directory away"
    elif replaced:
        cause = "was not made from a ticket"
        first = f"Unless you have done so since its disk was lost, run `{replace}`. Then stop {name}"
    else:
        return Finding(what, f"{wrong_flag} If its disk was lost:", replace)
    return Finding(
        f"{what} Its new directory {cause}.",
        f"{first}, and run on its computer:",
        f"callboard replica create --data-dir {found.replies[name].health.data_dir} ticket",
    )


def _restore(found: Examination) -> Iterator[Finding]:
    reason = _restore_awaited(found)
    addresses = ",".join(moved_addresses(reason))
    if addresses:
        yield Finding(
            f"This group of replicas has ended, for a move of the cluster to {addresses}.",
            "If the new group still waits for its data, repeat `callboard resize` at once. Stop these replicas "
            "only when the new group serves, and hosts, sidecars and routers were restarted with its addresses. "
            "Ask there:",
            f"callboard doctor --address {addresses}",
        )
    elif reason.startswith(WAITS_FOR_RESTORE):
        yield Finding(
            "This group is empty and waits for its data.",
            "To move a cluster here, or to finish an interrupted move, use `callboard resize`. To begin a new "
            "cluster, start all replicas without --await-restore and with empty directories, on etcd also with a new "
            "--etcd-prefix. After a disaster:",
            "callboard restore FILE",
        )
    elif reason:
        what = "A restore into this group is not complete, and no host may join."
        yield Finding(
            what, "If `callboard resize` was interrupted, repeat that. Else repeat:", "callboard restore FILE"
        )


def _backups(found: Examination) -> Iterator[Finding]:
    """Report backups that have stopped. A cluster that never had one may be a trial; only the alert reports that."""
    newest = _newest(found)
    if 0 < newest.last_backup_ms < newest.health.wall_ms - BACKUP_IS_OLD_MS and not newest.restore_awaited:
        yield Finding(
            f"The last backup was made at {moment(newest.last_backup_ms)}, more than a day ago.",
            "See in the log of your backup job why it fails. Meanwhile:",
            "callboard backup FILE",
        )


def _certificates(found: Examination) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        for certificate in reply.health.certificates:
            for problem in certificate.problems:
                yield Finding(
                    f"The certificate of replica {name} for {certificate.use}, {certificate.file}, {problem}.", RENEW
                )


def _disks(found: Examination) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        health = reply.health
        if health.lost_files:
            yield Finding(
                f"Replica {name} runs, but loses its data when it ends: somebody has deleted "
                f"{listed(list(health.lost_files))}.",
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
        if health.sync_ms > SYNC_IS_SLOW_MS:
            yield Finding(
                f"The disk of replica {name} is slow: each of its last writes to {health.data_dir} took "
                f"{health.sync_ms:,} ms or longer. Leases and changes wait for the disks of a majority.",
                "See what else uses that disk, or move the data directory to a faster one.",
            )


def _files(found: Examination) -> Iterator[Finding]:
    for name, reply in sorted(found.replies.items()):
        health = reply.health
        if health.open_files_max and health.open_files > 0.8 * health.open_files_max:
            yield Finding(
                f"Replica {name} has {health.open_files:,} files and connections open, of {health.open_files_max:,} "
                "that it may have. It refuses further hosts soon.",
                "Raise the limit of its service (systemd: LimitNOFILE=) and restart it.",
            )


def _refused(found: Examination) -> Iterator[Finding]:
    for text in [text for text, is_finding in refusals(found) if is_finding][:NOTES_MAX]:
        yield Finding(f"A caller keeps trying in vain: {text}.", "Remove that cause, or stop the caller.")


def _troubles(found: Examination) -> Iterator[Finding]:
    """Pass on the problems that hosts report."""
    for trouble in found.handoff.troubles if found.handoff is not None else ():
        yield Finding(
            f"{trouble[0].upper()}{trouble[1:]}.", "See in the logs of the hosts that have gone what ended them."
        )


def _without_hosts(found: Examination) -> Iterator[Finding]:
    """Report namespaces and actor types without hosts, but not those of sidecars: only their members call actors."""
    if found.unconfirmed or _restore_awaited(found):
        return
    newest = _newest(found)
    joined = {each.namespace for each in found.hosts if each.is_member}  # these were read after the replicas' replies
    # Skip types that a member offers: that member has just joined, or is cordoned, which `_no_receiver` reports.
    hosted = {f"{each.namespace}/{name}" for each in found.members for name in each.host.actor_types}
    explained = hosted.union(found.retired)
    for namespace in newest.namespaces:
        types = [name for name in namespace.unserved_types if f"{namespace.name}/{name}" not in explained]
        if namespace.members and types:
            options = " ".join(f"`--retired {namespace.name}/{name}`" for name in types)
            yield Finding(
                f"No host serves {listed(types)} in namespace {namespace.name}: calls to such actors fail.",
                f"Start a host for them. If nobody calls them any more, run `doctor` with {options} from now on.",
            )
        if namespace.policy != Policy.BARRIER and not namespace.members and namespace.name not in joined:
            yield Finding(
                f"Namespace {namespace.name} has no host: calls to its actors fail.",
                "Start its hosts. If they run, ask again in a few seconds, and then see in their logs why they reach "
                "no replica. Only if nobody needs it:",
                f"callboard namespace delete {namespace.name}",
            )


def without_receiver(members: Iterable[admin_pb2.Member]) -> list[NoReceiver]:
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


def _no_receiver(found: Examination) -> Iterator[Finding]:
    for each in without_receiver(found.members):
        uncordon = f"callboard uncordon {each.hosts[0]}{in_namespace(each.namespace)}"
        unserved = [space.unserved_types for space in _newest(found).namespaces if space.name == each.namespace]
        fails = each.has_slots and not set(each.types).isdisjoint(chain(*unserved))
        text = f"{each}. Some slots have no owner now, and calls fail." if fails else f"{each}."
        yield Finding(text, "Start another host, or:", uncordon)


def fence_waits(waiting: Iterable[admin_pb2.WaitingSlots]) -> list[str]:
    """Say how many slots of each namespace wait for the leader, and for how long."""
    slots: dict[str, int] = defaultdict(int)
    waited_ms: dict[str, int] = defaultdict(int)
    for item in waiting:
        if waits_for_leader(item):
            slots[item.namespace] += item.count
            waited_ms[item.namespace] = max(waited_ms[item.namespace], item.waited_ms)
    return [
        f"In namespace {name}, {count:,} slots have waited {duration(waited_ms[name])} "
        "for new fences from the leader, after their hosts had lost their leases"
        for name, count in sorted(slots.items())
    ]


def waits_for_leader(item: admin_pb2.WaitingSlots) -> bool:
    """Whether the slots wait until the leader raises their fences, and not for an earlier owner."""
    return any(giver.cause == THE_LEADER.why for giver in item.givers)


def _slots(found: Examination) -> Iterator[Finding]:
    """Report slots that wait until an earlier owner releases them, by this owner."""
    slots: dict[tuple[str, str, str], int] = defaultdict(int)
    remaining: dict[tuple[str, str, str], int | None] = {}
    for item in found.handoff.waiting if found.handoff is not None else ():
        if item.waited_ms < WAIT_IS_LONG_MS or waits_for_leader(item):
            continue
        longest = {  # several leases of former hosts have one name and one cause
            (item.namespace, giver.host or f"incarnation {giver.incarnation}", giver.cause): giver
            for giver in sorted(item.givers, key=lambda giver: giver.remaining_ms)
        }
        for key, giver in longest.items():
            slots[key] += item.count
            remaining[key] = giver.remaining_ms if giver.HasField("remaining_ms") else None
    for (namespace, host, why), count in sorted(slots.items()):
        left_ms = remaining[namespace, host, why]
        if left_ms == 0:
            continue  # the leader gives them to their new owners now
        remedy: tuple[str, ...]
        if left_ms is not None:
            remedy = (f"Wait: they are served in {duration(left_ms)} at the latest.",)
        elif why == FINISHES_TURNS:
            remedy = ("`callboard cancel` cancels such a turn. This names them:", "callboard handoff")
        else:
            remedy = (f"Look at the log of {host}. If it does not run any more:", removal(namespace, host))
        who = "hosts that served it, or its state store, before" if host == FORMER_LIFE else f"{host}: {why}"
        whose = "the actors of these turns" if why == FINISHES_TURNS else "their actors"
        yield Finding(f"In namespace {namespace}, {count:,} slots wait for {who}. Calls to {whose} wait too.", *remedy)


def _failing_work(found: Examination) -> Iterator[Finding]:
    """Report work that replicas repeat without success, and slots that wait for the leader."""
    waiting = found.handoff.waiting if found.handoff is not None else ()
    late = fence_waits(item for item in waiting if item.waited_ms >= WAIT_IS_LONG_MS)
    effect = "".join(f" {each}. Calls to their actors fail." for each in late)
    failing = [(name, work) for name, reply in sorted(found.replies.items()) for work in reply.health.failing_work]
    for name, work in failing:
        yield Finding(
            f"Replica {name} repeats work that fails each time: {work}.{effect}",
            f"If the reason names a limit or an address, correct that. Else report a defect, with the log of {name}.",
        )
    if effect and not failing:
        yield Finding(effect.strip(), "Look whether the disks of the replicas are slow, and at the log of the leader.")


def _clocks(found: Examination) -> Iterator[Finding]:
    """Report clocks that differ from most others. Placement needs no equal clocks; certificates and reminders do."""
    clocks = {"this computer": (0, 0)}
    clocks |= {f"replica {each.reply.replica_id}": each.clock_ms for each in found.reports if each.reply is not None}
    clocks |= {f"host {each.full_name}": each.clock_ms for each in found.hosts if each.health is not None}

    def ahead_ms(clock: tuple[int, int], of: tuple[int, int]) -> int:
        """By how much a clock surely differs from another one; negative if it is behind."""
        return max(0, clock[0] - of[1]) + min(0, clock[1] - of[0])

    usual = sorted(clocks.values(), key=sum)[len(clocks) // 2]
    if 2 * sum(abs(ahead_ms(each, (0, 0))) <= CLOCKS_DIFFER_MS for each in clocks.values()) >= len(clocks):
        usual = (0, 0)
    wrong = [(name, ms) for name, clock in clocks.items() if abs(ms := ahead_ms(clock, usual)) > CLOCKS_DIFFER_MS]
    for name, ms in wrong[:NOTES_MAX]:
        yield Finding(
            f"The clock of {name} is {abs(ms) / 1000:,.0f} s {'ahead of' if ms > 0 else 'behind'} the others. "
            "Certificates, reminders and restores are judged by it.",
            "Let that computer set its clock by NTP (timedatectl shows whether it does).",
        )


def _versions(found: Examination) -> Iterator[Finding]:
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
    if len(replies) < _group_size(found) or found.unconfirmed:
        return  # the silent replicas may be older
    known = min((reply.health.feature_level_known for reply in replies.values()), default=0)
    level = max((reply.feature_level for reply in replies.values()), default=0)
    if 0 < level < known:
        yield Finding(
            f"The cluster works at feature level {level}; all of its replicas know level {known}.",
            f"Once no return to the former version is wanted, restart the replicas with --feature-level {known}.",
        )
