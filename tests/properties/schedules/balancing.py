"""Random fleets and loads for the balancer, in rounds whose length is drawn around its waits."""

from collections import Counter
from random import Random

from attrs import evolve

from callboard.core.hosts.balancer import BUSY, CPU_MOVED_MIN, LASTING_MS, History, plan_swaps
from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_records import Balance, HostMark
from tests.properties.limits import draw_around
from tests.support.fleet import KINDS, Fleet, Loads
from tests.support.models import require

SLOTS = range(32)
ROUNDS = 8


def draw_loads(random: Random) -> Loads:
    """Return CPU time for A and B, keys for K and K2, and one key for each singleton."""

    def pick_slots() -> list[int]:
        return random.sample(SLOTS, random.choice([0, 2, 6, 20]))

    sizes = [CPU_MOVED_MIN, BUSY // 8, BUSY]
    return (
        {kind: {slot: draw_around(random, random.choice(sizes)) for slot in pick_slots()} for kind in KINDS[:2]}
        | {kind: {slot: random.randint(1, 4) for slot in pick_slots()} for kind in KINDS[2:4]}
        | {kind: {random.choice(SLOTS): 1} for kind in KINDS[4:]}
    )


def walk_balancing(seed: int) -> Counter[str]:
    """Check that only a lasting load causes swaps, that the log accepts them, and that balancing ends."""
    random = Random(seed)
    weights = random.choices([100, 100, 30, 250], k=random.randint(2, 6))
    kinds = {host: tuple(sorted(random.sample(KINDS, 4))) for host in range(3, 7) if random.random() < 0.3}
    fleet = Fleet(*weights, kinds=kinds)
    marks = random.sample([HostMark("h1", cordoned=True), HostMark("h3", draining=True)], random.choice([0, 0, 1, 2]))
    fleet.add(CommitHostBatch(1, "n", marks=tuple(marks)))
    fleet.finish_handoffs()
    loads, history, passed_ms = draw_loads(random), History(), 0
    for _ in range(ROUNDS):
        reports = {host: report for host, report in fleet.report(loads).items() if random.random() < 0.95}
        passed_ms += (elapsed_ms := draw_around(random, LASTING_MS // 3))
        if swaps := plan_swaps(evolve(fleet.namespace, balance=Balance.CPU), reports, history, elapsed_ms):
            require("MinimalMovement", passed_ms >= LASTING_MS, f"a load causes swaps after only {passed_ms} ms")
            require("SwapsKeepShares", fleet.add(fleet.swap(*swaps)).succeeded, f"the log rejects {swaps}")
            fleet.finish_handoffs()
    fleet.balance(loads)
    return Counter({"rounds with swaps": fleet.namespace.version.counter - 1})
