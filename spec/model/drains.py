"""Which hosts may be drained automatically (tla/hosts/AutoDrain.tla)."""

from collections.abc import Collection, Mapping, Sequence

Members = Mapping[str, Collection[str]]
"""The actor types of each host."""


def DrainsWithinLimits(drained: Collection[str], members: Members, marked: Collection[str]) -> bool:
    """Check the limits on automatic drains.

    Args:
        drained: The automatically drained hosts.
        members: The actor types of each host.
        marked: Hosts that are leaving, or that an operator has cordoned or drained.

    Returns:
        Whether at most a third of the members (or one of two) are drained, and each of their actor types still has a
            host that is neither drained nor marked.
    """
    present = [name for name in drained if name in members]
    offered = {kind for name in members if name not in drained and name not in marked for kind in members[name]}
    few = 3 * len(present) <= len(members) or (len(present), len(members)) == (1, 2)
    return few and all(kind in offered for name in present for kind in members[name])


def trim(wanted: Sequence[str], members: Members, marked: Collection[str]) -> list[str]:
    """Return the drains that hold after a change. Earlier ones in `wanted` take precedence."""
    drained: list[str] = []
    for name in wanted:
        if DrainsWithinLimits([*drained, name], members, marked):
            drained.append(name)
    return drained
