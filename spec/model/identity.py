"""Which cluster a host or router belongs to, when addresses pass from one cluster to another.

A host accepts calls only from callers that belong to its own cluster.
"""

from __future__ import annotations

from collections.abc import Sequence


def find_cluster(configured: Sequence[str], answers: Sequence[tuple[str, str]]) -> str:
    """Return a caller's cluster after these answers, each an address and the cluster that serves there.

    The first answer decides. Another cluster replaces it when it has given the latest answer at a majority of the
    configured addresses since the caller last heard from its own.
    """
    own, since = "", 0
    for count, (_, cluster) in enumerate(answers, start=1):
        latest = dict(answers[since:count])
        votes = sum(latest.get(address) == cluster for address in configured)
        if own in {"", cluster} or 2 * votes > len(configured):
            own, since = cluster, count
    return own
