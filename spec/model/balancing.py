"""What a swap of slots may change, and what balancing must achieve (tla/hosts/Balancing.tla)."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from fractions import Fraction
from math import ceil


def SwapsKeepShares(before: Sequence[int], after: Sequence[int], receivers: Collection[int]) -> bool:
    """Check that every host keeps its number of slots, and that slots move only between `receivers`."""
    moved = {host for pair in zip(before, after, strict=True) if pair[0] != pair[1] for host in pair}
    takers = [new for old, new in zip(before, after, strict=True) if old != new]
    is_gift = len(takers) == 1 and takers[0] not in before  # the exception: one slot to a host without any
    return (is_gift or Counter(before) == Counter(after)) and all(host in receivers for host in moved)


def BalancingEnds(tables: Sequence[object]) -> bool:
    """Check that balancing a steady load never returns to an earlier table. There are only finitely many."""
    return all(table not in tables[:number] for number, table in enumerate(tables))


def list_overloaded(keys: Mapping[int, int], weights: Mapping[int, int]) -> list[int]:
    """Return the hosts in `weights` that run more keys than both their share rounded up and 115% of it."""
    total = sum(keys.get(host, 0) for host in weights)
    shares = {host: Fraction(total * weight, sum(weights.values())) for host, weight in weights.items()}
    return [host for host, share in shares.items() if keys.get(host, 0) > max(Fraction(ceil(share)), share * 115 / 100)]
