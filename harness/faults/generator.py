"""Generates the schedule of a seed from the declarations of the nemeses."""

from collections.abc import Iterator
from itertools import count
from random import Random

from attrs import evolve

from callboard.core.state.versions import Policy
from harness.faults.nemesis import NEMESES
from harness.faults.schedules import ENGINES, FaultSpec, Schedule
from harness.workloads.catalog import NAMES

DURATION_S = 40.0
"""No generated fault begins later, and no generated run is shorter."""
WORKLOADS = (
    (Policy.EXCLUSIVE, "sqlite"),
    (Policy.EVENTUAL, "postgres"),
    (Policy.BARRIER, "sqlite"),
    (Policy.EXCLUSIVE, "postgres"),
    (Policy.EVENTUAL, "sqlite"),
)
SIZES = ((3, 3), (3, 4), (3, 3), (5, 4), (3, 3), (3, 4), (1, 3))
"""Replicas and hosts. The lengths of SIZES, WORKLOADS and ENGINES are coprime, so that all combinations occur."""
COVERING_SEEDS = len(WORKLOADS)
"""This many consecutive seeds cover both engines, and every policy with each of its stores."""
SLACK_S = 2.0


def draw(seed: int) -> Schedule:
    """Return the schedule of a seed: one long fault on its own, then overlapping faults in all lanes."""
    engine, (policy, store) = ENGINES[seed % len(ENGINES)], WORKLOADS[seed % len(WORKLOADS)]
    replicas, hosts = SIZES[seed % len(SIZES)]
    name = "-".join(["seed", str(seed), engine, policy, *([] if policy is Policy.BARRIER else [store])])
    schedule = Schedule(
        name, seed, DURATION_S, (), engine=engine, replicas=replicas, hosts=hosts, policy=policy, store=store
    )
    schedule = evolve(schedule, workloads=NAMES, has_cleanup=policy is Policy.EXCLUSIVE)
    first = _draw_failover(schedule)
    lanes = {lane for each in NEMESES.values() for lane in each.generate if lane != "etcd" or engine == "etcd"}
    later = (each for lane in sorted(lanes) for each in _draw_lane(schedule, lane, first.duration_s + SLACK_S))
    return evolve(schedule, faults=(first, *later), require=("failover",) if replicas > 1 else (), generated=True)


def _draw_failover(schedule: Schedule) -> FaultSpec:
    """Return a fault that outlasts the failover bound: of the leader, or of a host if there is only one replica."""
    kind = Random(f"failover/{schedule.seed}").choice(("kill", "pause", "partition"))
    lane, target = ("replicas", "leader") if schedule.replicas > 1 else ("hosts", "h1")
    duration_s = schedule.replica_failover_ms / 1000 + SLACK_S
    return FaultSpec(kind, 0, duration_s, "network" if kind == "partition" else lane, target)


def _draw_lane(schedule: Schedule, lane: str, at_s: float) -> Iterator[FaultSpec]:
    for position in count():
        seed = f"{schedule.seed}/{lane}/{position}"
        at_s += Random(seed).uniform(1.5, 5.0)
        # Each nemesis bids with its own generator, so a new nemesis changes only the positions that it wins.
        bids = []
        for kind, nemesis in NEMESES.items():
            if targets := [
                each for each in nemesis.generate.get(lane, ()) if each != "follower" or schedule.replicas > 1
            ]:
                random = Random(f"{seed}/{kind}")
                bid, duration_s, target = random.random(), random.choice(nemesis.durations_s), random.choice(targets)
                parameters = {
                    name: each.values[random.randrange(len(each.values))] for name, each in nemesis.parameters.items()
                }
                fault = FaultSpec(kind, round(at_s, 1), duration_s, lane, target, parameters)
                if not nemesis.find_problem(fault, schedule):
                    bids.append((bid, fault))
        if at_s >= DURATION_S or not bids:
            return
        _, fault = max(bids, key=lambda each: each[0])
        yield fault
        at_s += fault.duration_s
