"""Spreads hosts over the replicas, so that the crash of any one displaces only its share. Safety depends on none of it.

Followers have equal shares. The leader keeps at most half as many hosts as a follower, because it also handles every
relayed message, and is never a target. A replica redirects what exceeds its share to the followers that lack most.

The replicas choose the target, because only they know the counts.
"""

from collections.abc import Mapping

EXCESS_HOSTS_MAX = 10
"""How many hosts a replica keeps beyond its share. Small fleets never move, and large ones stop moving."""


def plan_redirects(own: str, leader: str, streams: Mapping[str, int], members: int, limit: int) -> list[str]:
    """Return the target replica of each redirect that replica `own` should send now.

    Args:
        own: The ID of this replica.
        leader: The ID of the leader.
        streams: The number of host streams by replica: this one, and each peer that is fit to take more.
        members: The number of hosts in all namespaces. Unlike the sum of `streams`, it includes hosts that are
            reconnecting, so that no replica seems to exceed its share during a recovery.
        limit: The maximum number of redirects.
    """
    followers = {name: count for name, count in streams.items() if name != leader}
    leader_share = members // (2 * len(followers) + 1)
    share = (members - min(streams.get(leader, leader_share), leader_share)) // max(1, len(followers))
    excess = streams[own] - (leader_share if own == leader else share) - EXCESS_HOSTS_MAX
    targets: list[str] = []
    while followers and len(targets) < min(excess, limit):
        emptiest = min(followers, key=lambda name: (followers[name], name))
        if followers[emptiest] >= share:
            break
        followers[emptiest] += 1
        targets.append(emptiest)
    return targets
