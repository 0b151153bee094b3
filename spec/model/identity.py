"""Which cluster a host or router belongs to, when addresses pass from one cluster to another.

A host accepts calls only from callers that belong to its own cluster.
"""

from collections.abc import Sequence


def find_cluster(configured: Sequence[str], answers: Sequence[tuple[str, str]]) -> str:
    """Return the cluster that a caller belongs to after a series of responses.

    The first response sets the cluster. The caller switches once another cluster is the latest responder at a majority
    of the configured addresses, counting only responses since it last heard from its own. With fewer than three
    addresses it never switches, because one stale backend of a load balancer could answer at all of them.

    Args:
        configured: The caller's configured replica addresses.
        answers: (address, responding cluster) pairs, in order.
    """
    own, since = "", 0
    for count, (_, cluster) in enumerate(answers, start=1):
        latest = dict(answers[since:count])
        votes = sum(latest.get(address) == cluster for address in configured)
        if own in {"", cluster} or (len(configured) >= 3 and 2 * votes > len(configured)):
            own, since = cluster, count
    return own
