"""Rules that explain missing links between replicas, by the reason codes that the replicas report."""

from collections.abc import Iterator

from callboard.cli.doctor.reports import (
    DiagnosticReport,
    Finding,
    count_replicas,
    explain_isolation,
    find_missing_replicas,
    find_non_voters,
)
from callboard.cli.printing import format_names
from callboard.consensus.interface import LinkCode
from callboard.protos.generated import admin_pb2
from callboard.util.text import format_command, quote

DIRECTORY_CODES = frozenset({LinkCode.DIRECTORY_CHANGED, LinkCode.STALE_TICKET})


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


def _check_etcd_contact(found: DiagnosticReport) -> Iterator[Finding]:
    """Report replicas that cannot reach etcd while others can."""
    apart = sorted(name for name, reply in found.replies.items() if reply.engine_unreachable)
    for name in apart if len(apart) < len(found.replies) else ():
        yield Finding(f"Replica {name} is running, but cannot reach etcd or is rejected by it.", "Check its log.")


def _check_bootstrap(found: DiagnosticReport) -> Iterator[Finding]:
    """Report a group that cannot form because a data directory changed during its first start."""
    replies = found.replies.values()
    codes = {peer.code for reply in replies for peer in reply.health.peers if not peer.connected}
    is_empty = all(reply.term == 0 and reply.commit_index <= 1 for reply in replies)
    if is_empty and len(replies) > count_replicas(found) // 2 and codes & {*DIRECTORY_CODES, LinkCode.CLUSTER_MISMATCH}:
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
            if reply.health.never_met and peer.replica_id not in reply.health.never_met:
                continue  # the handshake succeeded, but the link is unused until the group is complete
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


def _find_lost(found: DiagnosticReport) -> set[str]:
    """Return the replicas whose data directory is not the one that the group remembers."""
    replies = found.replies
    changed = {
        peer.replica_id if peer.changed_replica == peer.replica_id else name
        for name, reply in replies.items()
        for peer in reply.health.peers
        if peer.replica_id in replies and not peer.connected and peer.code in DIRECTORY_CODES
    }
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
