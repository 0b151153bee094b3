"""Turns the workers' logs into the time that each shard had no owner, or two."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise

from attrs import frozen

SHARDS = 64


@frozen
class Belief:
    """From `at_ns`, a process would serve the shards in `mask`, until `until_ns` or its next belief."""

    at_ns: int
    mask: int
    until_ns: int


@frozen
class Span:
    """A time in which a worker served the shards in `mask`."""

    worker: str
    first_ns: int
    last_ns: int
    mask: int


@frozen
class Cost:
    """What one event cost: for the worst shard, summed over all shards, and in changes of owner."""

    unserved_ms: float
    total_unserved_ms: float
    two_owners_ms: float
    moves: int


def parse_beliefs(log: str) -> list[Belief]:
    """Return the beliefs in a worker's log. Other lines are skipped."""
    lines = (line.split() for line in log.splitlines())
    return [Belief(*map(int, words[1:])) for words in lines if len(words) == 4 and words[0] == "serve"]


def iter_spans(worker: str, beliefs: Sequence[Belief], absences: Sequence[tuple[int, int]]) -> Iterator[Span]:
    """Yield when a worker served. It serves nothing during `absences`, the times in which it was frozen."""
    for place, belief in enumerate(beliefs, start=1):
        first_ns = belief.at_ns
        last_ns = min(belief.until_ns, beliefs[place].at_ns) if place < len(beliefs) else belief.until_ns
        for gone_ns, back_ns in [*sorted(absences), (last_ns, last_ns)]:
            if belief.mask and first_ns < min(gone_ns, last_ns):
                yield Span(worker, first_ns, min(gone_ns, last_ns), belief.mask)
            first_ns = max(first_ns, back_ns)


def measure_cost(spans: Iterable[Span], first_ns: int, last_ns: int) -> Cost:
    """Return the cost of the event between these two times."""
    within = [each for each in spans if each.last_ns > first_ns and each.first_ns < last_ns]
    unserved_ns, shared_ns, moves = [], [], 0
    for shard in range(SHARDS):
        own = sorted((each for each in within if each.mask >> shard & 1), key=lambda each: each.first_ns)
        moves += sum(earlier.worker != later.worker for earlier, later in pairwise(own))
        edges = [edge for each in own for edge in ((max(each.first_ns, first_ns), 1), (min(each.last_ns, last_ns), -1))]
        spent_ns, owners = [0, 0, 0], 0
        for (at_ns, change), (next_ns, _) in pairwise([(first_ns, 0), *sorted(edges), (last_ns, 0)]):
            owners += change
            spent_ns[min(owners, 2)] += next_ns - at_ns
        unserved_ns.append(spent_ns[0])
        shared_ns.append(spent_ns[2])
    return Cost(max(unserved_ns) / 1e6, sum(unserved_ns) / 1e6, max(shared_ns) / 1e6, moves)
