"""Rules that explain missing links between replicas, by the reason codes that the replicas report."""

from collections import defaultdict
from collections.abc import Iterator

from callboard.cli.doctor.reports import (
    DiagnosticReport,
    Finding,
    count_replicas,
    explain_isolation,
    find_missing_replicas,
    find_non_voters,
    is_empty,
)
from callboard.cli.printing import format_names
from callboard.consensus.interface import LinkCode
from callboard.protos.generated import admin_pb2
from callboard.util.text import format_command, quote

DIRECTORY_CODES = frozenset({LinkCode.DIRECTORY_CHANGED, LinkCode.STALE_TICKET})
ONE_CLUSTER = "If that is intended, as in a resize, give --address the replicas of one cluster only."


def check_links(found: DiagnosticReport) -> Iterator[Finding]:
    """Report each missing link between running replicas once, under its most specific cause."""
    if any(reply.engine_needs for reply in found.replies.values()):  # replicas on etcd have no links of their own
        yield from _check_etcd_contact(found)
    elif bootstrap := list(_check_bootstrap(found)):
        yield from bootstrap
    else:
        for rule in (_check_directories, _check_isolation, _check_pairs):
            yield from rule(found)


def check_separate_clusters(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that belong to different clusters, or else that disagree about who their peers are."""
    # Neither finding takes a side. The replica that the others outnumber may be the one with the right data.
    replies = {f"{each.reply.replica_id} at {each.address}": each.reply for each in found.reports if each.reply}
    on_etcd = any(reply.engine_needs for reply in replies.values())
    clusters: dict[str, list[str]] = defaultdict(list)
    groups: dict[str, list[str]] = defaultdict(list)
    for name, reply in sorted(replies.items()):
        prefix = reply.engine_details.get("prefix") if on_etcd else None
        if reply.cluster_id:
            clusters[reply.cluster_id].append(f"{name} (prefix {prefix})" if prefix else name)
        groups[", ".join(sorted({reply.replica_id, *(peer.replica_id for peer in reply.health.peers)}))].append(name)
    # On etcd, --initial-cluster may omit replicas.
    lists_differ = len(groups) > 1 and not on_etcd and any(reply.health.peers for reply in replies.values())
    if len(clusters) > 1 and (lists_differ or on_etcd or not any(_check_bootstrap(found))):
        shown = "; ".join(f"cluster {cluster} has {', '.join(names)}" for cluster, names in clusters.items())
        if on_etcd:
            remedy = (
                "Give all replicas the same --etcd-prefix, and --etcd-endpoints of one etcd. Move aside the data "
                "directory of each one that changes its cluster."
            )
        elif len(groups) > 1:
            remedy = (
                "Give all replicas the same --initial-cluster, which names them all, and move aside the data "
                "directory of each one that changes its cluster."
            )
        else:
            remedy = (
                "Start the replicas of the other cluster with their original --data-dir and addresses. Only if such "
                "a directory no longer exists, move the wrong one aside and see `callboard replica --help`."
            )
        yield Finding(
            f"The replicas belong to different clusters: {shown}.",
            f"{ONE_CLUSTER} Otherwise keep all data directories, and find out which cluster is yours: it need not be "
            f"the larger one. Back up each cluster that serves. {remedy}",
        )
    elif lists_differ:
        shown = "; ".join(f"{', '.join(names)} list{'s' * (len(names) == 1)} {ids}" for ids, names in groups.items())
        remedy = f"{ONE_CLUSTER} Otherwise restart them with the same --initial-cluster, which names them all."
        if formed := format_names([name for names in clusters.values() for name in names]):
            remedy += (
                f" A cluster has already formed at {formed}, and its list cannot change. If that list is the wrong "
                "one, move its data directories aside or, to keep what it holds, see `callboard resize --help`."
            )
        yield Finding(f"The replicas disagree about their peers: {shown}.", remedy)


def _check_etcd_contact(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that cannot reach etcd while others can."""
    apart = sorted(name for name, reply in found.replies.items() if reply.engine_unreachable)
    for name in apart if len(apart) < len(found.replies) else ():
        yield Finding(f"Replica {name} is running, but cannot reach etcd or is rejected by it.", "Check its log.")


def _check_bootstrap(found: DiagnosticReport) -> Iterator[Finding]:
    """Report a group that cannot form because a data directory changed during its first start."""
    replies = found.replies.values()
    codes = {*DIRECTORY_CODES, LinkCode.CLUSTER_MISMATCH}
    peers = (peer for reply in replies for peer in reply.health.peers)
    rejected = {peer.replica_id for peer in peers if not peer.connected and peer.code in codes}
    no_data = all(map(is_empty, replies))
    # A replica that takes part in a rejection, but did not respond, may hold the data.
    if no_data and len(replies) > count_replicas(found) // 2 and rejected and rejected <= found.replies.keys():
        yield Finding(
            "The replicas have no data and reject each other: a data directory changed after they first connected.",
            "If this is the cluster's first start, stop all replicas, move all their data directories away, and start "
            "them again. Otherwise start them with their original directories, or restore a backup.",
        )


def _check_directories(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that came back with a different data directory."""
    lost = _find_lost(found)
    for name in sorted(lost):
        yield _report_lost_directory(found, name, lost=len(lost), replaced=_lacks_ticket(found.replies[name]))


def _check_isolation(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that have no link while the others have links to each other."""
    explained = _find_lost(found) | _find_bad_certificates(found)
    for name, reply in sorted(found.replies.items()):
        if name not in explained and _is_cut_off(reply, found):
            yield _report_isolation(reply)


def _check_pairs(found: DiagnosticReport) -> Iterator[Finding]:
    """Report the missing links that no finding about a single replica explains."""
    replies = found.replies
    cut_off = {name for name, reply in replies.items() if _is_cut_off(reply, found)}
    explained = _find_lost(found) | _find_bad_certificates(found) | cut_off
    reported: set[frozenset[str]] = set()
    for name, reply in sorted(replies.items(), reverse=True):  # of two replicas, the one with the greater id dials
        for peer in reply.health.peers:
            pair = frozenset((name, peer.replica_id))
            if peer.connected or peer.replica_id not in replies or pair & explained or pair in reported:
                continue
            if _awaits_others(reply, peer.replica_id):
                continue
            if not peer.last_error and _awaits_others(replies[peer.replica_id], name):
                continue
            reported.add(pair)
            other = next((each for each in replies[peer.replica_id].health.peers if each.replica_id == name), peer)
            witness = peer if peer.last_error else other
            reason = witness.last_error or "neither reports an error"
            advice = (
                f"{name} dials {peer.replica_id} at {peer.address}: check that this address is reachable and that "
                "both have the same --initial-cluster. If one of them has just started, check again."
            )
            if witness.code == LinkCode.PEER_SET_MISMATCH:
                advice = f"If `callboard replica replace` was interrupted, repeat it. {advice}"
            yield Finding(
                f"Replicas {' and '.join(sorted(pair))} are running but have no link to each other: {reason}.", advice
            )


def _awaits_others(reply: admin_pb2.StatusReply, peer: str) -> bool:
    """Return whether a new replica has met `peer`, but leaves that link unused until it has met all the others."""
    return bool(reply.health.never_met) and peer not in reply.health.never_met


def _find_lost(found: DiagnosticReport) -> set[str]:
    """Return the replicas whose data directory is not the one that the group remembers."""
    replies = found.replies
    changed = {
        peer.replica_id if peer.changed_replica == peer.replica_id else name
        for name, reply in replies.items()
        for peer in reply.health.peers
        if peer.replica_id in replies and not peer.connected and peer.code in DIRECTORY_CODES
    }
    # A replica that takes part in a cluster has the directory that this cluster expects, whatever another one says.
    changed -= {name for name, reply in replies.items() if reply.peers_connected}
    return changed | {name for name, reply in replies.items() if _lacks_ticket(reply)}


def _find_bad_certificates(found: DiagnosticReport) -> set[str]:
    return {name for name, reply in found.replies.items() if any(each.problems for each in reply.health.certificates)}


def _lacks_ticket(reply: admin_pb2.StatusReply) -> bool:
    """Return whether a new directory is behind the group's peer set, which `callboard replica replace` raises."""
    return bool(reply.health.never_met) and _has_other_peer_set(reply)


def _has_other_peer_set(reply: admin_pb2.StatusReply) -> bool:
    return any(peer.code == LinkCode.PEER_SET_MISMATCH for peer in reply.health.peers)


def _report_isolation(reply: admin_pb2.StatusReply) -> Finding:
    name, data_dir = reply.replica_id, reply.health.data_dir
    reasons = "; ".join(sorted({peer.last_error for peer in reply.health.peers if peer.last_error}))
    if _has_other_peer_set(reply):
        return Finding(
            f"The others reject replica {name}: its directory does not match the last `callboard replica replace`.",
            f"If that command was interrupted, repeat it. If it replaced {name}, stop {name}, move its data directory "
            "away, and run on its machine, with the last ticket:",
            f"callboard replica create --data-dir {quote(data_dir)} ticket",
        )
    return Finding(
        f"Replica {name} is running but has no link to any other replica{f' ({reasons})' if reasons else ''}. "
        "The others have links to each other.",
        "Check connectivity between the consensus ports, and that all replicas have the same --initial-cluster.",
    )


def _is_cut_off(reply: admin_pb2.StatusReply, found: DiagnosticReport) -> bool:
    others = [each for each in found.replies.values() if each is not reply]
    return (
        bool(reply.health.peers)
        and not reply.peers_connected
        and sum(bool(each.peers_connected) for each in others) > 1
    )


def _report_lost_directory(found: DiagnosticReport, name: str, *, lost: int, replaced: bool) -> Finding:
    """Return the finding for a replica that is running on a new data directory.

    Args:
        found: The collected reports.
        name: The replica's id.
        lost: How many replicas are in this state.
        replaced: Whether the group has accepted a ticket before.
    """
    what = (
        f"Replica {name} restarted with a different data directory. The others reject it because it has lost the "
        "writes it acknowledged."
    )
    wrong_flag = "If only --data-dir was wrong, start it with the original directory."
    empty = {each for each, reply in found.replies.items() if reply.health.never_met} | find_non_voters(found)
    if len(empty) > count_replicas(found) // 2:
        restore = "restore the state of a surviving replica, or else your last backup"
        return Finding(what, f"{wrong_flag} A majority of the replicas cannot be replaced: {restore}.")
    if lost > 1:  # `replica replace` needs all other replicas
        return Finding(what, f"{wrong_flag} If several disks are lost, move the cluster:", "callboard resize --help")
    replace = format_command("callboard replica replace", name, "ticket")
    down = format_names([each for each in find_missing_replicas(found) if explain_isolation(found, each) is not None])
    if down:
        remedy = f"{wrong_flag} If its disk was lost, start {down} first: `{replace}` needs all other replicas."
        if found.unconfirmed:  # `resize` needs a quorum
            return Finding(what, remedy)
        return Finding(what, f"{remedy} If several disks are lost, move the cluster:", "callboard resize --help")
    peers = (peer for reply in found.replies.values() for peer in reply.health.peers)
    if any(peer.code == LinkCode.STALE_TICKET and peer.changed_replica == name for peer in peers):
        cause = "was made from an earlier ticket, or from one that another directory had used"
        first = f"Unless the last ticket is unused, run `{replace}`. Then stop {name}, move its data directory away"
    elif replaced:
        cause = "was not made from a ticket"
        first = f"Unless you have done so since its disk was lost, run `{replace}`. Then stop {name}"
    else:
        return Finding(what, f"{wrong_flag} If its disk was lost:", replace)
    return Finding(
        f"{what} Its new directory {cause}.",
        f"{first}, and run on its machine:",
        f"callboard replica create --data-dir {quote(found.replies[name].health.data_dir)} ticket",
    )
