"""Model of slot assignment for one actor type.

When the hosts change, three rules apply in order:

1. Each host keeps its lowest slots, up to its share rounded up. A draining host keeps none if others can take them, and
   a cordoned host gets no new ones.
2. If a host joined or gained capacity, the most loaded hosts give up slots until enough are free to bring every host to
   its share rounded down.
3. Each free slot, in ascending order, goes to the host that would then be least loaded, up to its share rounded up.

Load is slots / weight, compared exactly. Ties go to the older incarnation.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from math import ceil, floor

NOBODY = 0


@dataclass(frozen=True)
class Host:
    """A host's weight and operator marks."""

    weight: int = 1
    cordoned: bool = False
    draining: bool = False

    @property
    def receives(self) -> bool:
        """Whether the host may receive new slots."""
        return not self.cordoned and not self.draining


Hosts = Mapping[int, Host]
"""Hosts by incarnation."""


def shares(slots: int, hosts: Hosts, owned: Mapping[int, int]) -> dict[int, Fraction]:
    """Return each host's fair share, after setting aside the slots that cordoned or draining hosts keep."""
    receivers = {number: host for number, host in hosts.items() if host.receives}
    if not receivers:
        return {number: Fraction(owned[number]) for number in hosts}
    found: dict[int, Fraction] = {}
    staying = sum(host.weight for host in hosts.values() if not host.draining)
    for number, host in hosts.items():
        if host.draining:
            found[number] = Fraction(0)
        elif host.cordoned:
            found[number] = Fraction(min(owned[number], ceil(Fraction(slots * host.weight, staying))))
    left = slots - sum(found.values(), Fraction(0))
    weights = sum(host.weight for host in receivers.values())
    return found | {number: left * Fraction(host.weight, weights) for number, host in receivers.items()}


def assign(owners: Sequence[int], hosts: Hosts, *, stronger: bool) -> list[int]:
    """Return the owner of each slot after a change of hosts.

    Args:
        owners: The previous owner of each slot.
        hosts: The hosts after the change.
        stronger: Whether a host joined, gained weight, or became eligible for slots again.
    """
    owned = {number: list(owners).count(number) for number in hosts}
    due = shares(len(owners), hosts, owned)
    keeps = {number: min(owned[number], ceil(due[number])) for number in hosts}
    receivers = sorted(number for number, host in hosts.items() if host.receives)

    def load(number: int, more: int = 0) -> Fraction:
        return Fraction(keeps[number] + more, hosts[number].weight)

    if stronger and receivers:
        left = len(owners) - sum(keeps[number] for number in hosts if number not in receivers)
        weights = sum(hosts[number].weight for number in receivers)
        least = {number: floor(Fraction(left * hosts[number].weight, weights)) for number in receivers}
        while sum(max(0, least[n] - keeps[n]) for n in receivers) > left - sum(keeps[n] for n in receivers):
            keeps[max((n for n in receivers if keeps[n] > least[n]), key=lambda n: (load(n), -n))] -= 1

    after = []
    kept = dict(keeps)
    for owner in owners:
        keep = kept.get(owner, 0) > 0
        after.append(owner if keep else NOBODY)
        if keep:
            kept[owner] -= 1
    for slot, owner in enumerate(after):
        if owner == NOBODY:
            hungry = [number for number in receivers if keeps[number] < ceil(due[number])]
            if hungry:
                after[slot] = min(hungry, key=lambda number: (load(number, 1), number))
                keeps[after[slot]] += 1
    return after


def Balance(owners: Sequence[int], hosts: Hosts, came: Collection[int] = ()) -> bool:
    """Return whether an assignment is balanced.

    No host may exceed its share rounded up, and each new host in `came` must have at least its share rounded down.
    Every slot must have an owner if any host can receive slots.
    """
    owned = {number: list(owners).count(number) for number in hosts}
    due = shares(len(owners), hosts, owned)
    fair = all(owned[number] <= ceil(due[number]) for number in hosts)
    fair = fair and all(owned[number] >= floor(due[number]) for number in came)
    receivers = any(host.receives for host in hosts.values())
    return fair and (not receivers or all(owner in hosts for owner in owners))


def MinimalMovement(before: Sequence[int], after: Sequence[int], then: Hosts, now: Hosts) -> bool:
    """Return whether a change moved only the slots that it had to.

    If hosts only leave, only their slots may move. With equal weights, existing hosts may lose slots only to new hosts,
    each of which takes at most its share rounded up.
    """
    moved = [(old, new) for old, new in zip(before, after, strict=True) if old != new]
    came = now.keys() - then.keys()
    if any(then[number] != now[number] for number in then.keys() & now.keys()):
        return True  # only Balance applies when weights or marks change
    if not came:
        return all(old not in now for old, _ in moved)
    if len({*then.values(), *now.values()}) > 1 or not all(host.receives for host in now.values()):
        return True  # unequal weights may move an extra slot per host, and marked hosts also shed slots
    taken_from_those_who_stay = [new for old, new in moved if old in now]
    share = ceil(Fraction(len(after), len(now)))
    return all(new in came for new in taken_from_those_who_stay) and (
        all(taken_from_those_who_stay.count(number) <= share for number in came)
    )
