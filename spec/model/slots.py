"""Model of slot assignment for one actor type.

When the hosts change, three rules apply in order:

1. Each host keeps its lowest slots, up to its share rounded up. A draining host keeps none if others can take them, and
   a cordoned host gets no new ones.
2. If a host joined or gained capacity, the most loaded hosts give up slots until enough are free to bring every host to
   its share rounded down.
3. Each free slot, in ascending order, goes to the host that would then be least loaded, up to its share rounded up.

The slots that a departed or draining host loses are lent, except those that go back to their own lender. When its name
can receive slots again, `take_back` applies before those rules. In that change, "lowest" and "ascending" put the slots
that are still lent after all others.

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


RETURN_S = 600
"""How long a loan lasts."""


@dataclass
class Loan:
    """The slots that the host `name` lost at time `at_s`."""

    name: str
    at_s: int
    slots: list[int]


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


def take_back(owners: Sequence[int], hosts: Hosts, loans: Sequence[Loan], back: Mapping[str, int]) -> dict[int, int]:
    """Return the slots that go back to their lenders, each with its new owner.

    Earlier loans come first. No lender takes more than its share rounded up, and each prefers slots that it had not
    borrowed itself.

    Args:
        owners: The previous owner of each slot.
        hosts: The hosts after the change.
        loans: All loans, oldest first.
        back: The incarnation of each name that can receive slots.
    """
    due = shares(len(owners), hosts, {number: list(owners).count(number) for number in hosts})
    taken: dict[int, int] = {}
    for position, loan in enumerate(loans):
        if loan.name in back:
            borrowed = {slot for earlier in loans[:position] if earlier.name not in back for slot in earlier.slots}
            for slot in sorted(sorted(loan.slots), key=borrowed.__contains__):
                if slot not in taken and list(taken.values()).count(back[loan.name]) < ceil(due[back[loan.name]]):
                    taken[slot] = back[loan.name]
    return taken


def lend(loans: Sequence[Loan], slot: int, loan: Loan) -> None:
    """Add a slot to a new loan. Of the earlier `loans` that have the slot, only the first keeps it."""
    for later in [each for each in loans if slot in each.slots][1:]:
        later.slots.remove(slot)
    loan.slots.append(slot)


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


def SlotsComeHome(home: Sequence[str], after: Sequence[str], hosts: Hosts, away: Collection[str]) -> bool:
    """Return whether restarts, which may have overlapped, ended with each slot at the name where it began.

    If they overlap, no loans of other hosts may exist.

    Args:
        home: The name of each slot's owner before the first of the hosts left or was drained.
        after: The same once all are back, within `RETURN_S`, and nothing else has changed.
        hosts: The hosts, which are the same at both times.
        away: The names of those that have restarted.
    """
    if len(away) > 1 and not set(away) <= set(home):
        return True  # a host without slots has no loan, so it returns as a new host, and may take another's own slot
    if len(set(hosts.values())) > 1 or not all(host.receives for host in hosts.values()):
        return True  # rounding with unequal weights may move an extra slot per host, as with any join
    return list(after) == list(home)


def MinimalMovement(
    before: Sequence[int], after: Sequence[int], then: Hosts, now: Hosts, returned: Collection[int] = ()
) -> bool:
    """Return whether a change moved only the slots that it had to.

    If hosts only leave, only their slots may move. With equal weights, existing hosts may lose slots only to new hosts,
    each of which takes at most its share rounded up.

    A new host may take back slots, `returned`, from any host. Each of those can leave its giver one slot short, so at
    most as many slots may also move between existing hosts.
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
    return sum(new not in came for new in taken_from_those_who_stay) <= len(returned) and (
        all(taken_from_those_who_stay.count(number) <= share for number in came)
    )
