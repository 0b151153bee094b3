"""Small seeded simulator runs, with one scenario per trace specification."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from attrs import evolve

from callboard.consensus.interface import ApplyResult, QueueFull
from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.core.state import membership as replicated
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy
from callboard.testing.shared_log import LogTimes
from callboard.testing.simulated_cluster import ReplicaProcess
from harness.simulation.plan import Kinds, Plan, PlannedFault, generate_faults
from harness.traces.clients import run_clients
from harness.traces.simulation import Recording, TracedWorld, record

RATE_ERROR_PPM = 50_000
HANDOFF = HandoffSettings(
    lease_ms=600, drain_ms=100, margin_ms=50, tick_ms=50, rate_error_ppm=RATE_ERROR_PPM, failure_timeout_ms=700
)
EXCLUSIVE: Kinds = {
    "freeze_host": (6, 300, 1500),
    "cut_host": (6, 300, 1500),
    "kill_host": (3, 50, 1000),
    "elect": (5, 0, 0),
    "isolate_leader": (3, 300, 1500),
    "kill_leader": (2, 50, 500),
    "join": (4, 0, 0),
    "leave": (4, 0, 0),
    "mark": (5, 500, 2000),
    "slow_store": (8, 1000, 3000),
}
EVENTUAL: Kinds = {
    "cut_host": (6, 500, 2500),
    "kill_host": (4, 100, 1500),
    "freeze_host": (4, 500, 2500),
    "reset_node": (4, 0, 0),
    "kill_leader": (3, 50, 500),
    "elect": (3, 0, 0),
}
ISOLATIONS_MS = (0, 700, 2000)
"""Values of `max_isolation_ms` that seeds cycle through; 0 means no limit."""
BARRIER: Kinds = {
    "kill_sidecar": (4, 100, 6000),
    "freeze_sidecar": (5, 2500, 5000),
    "reset_sidecar": (5, 0, 0),
    "kill_leader": (3, 50, 500),
    "isolate_leader": (3, 500, 2000),
}
MEMBERSHIP: Kinds = {"elect": (5, 0, 0), "kill_leader": (3, 50, 500), "isolate_leader": (2, 200, 800)}
SESSIONS_MAX = 4
"""Low enough that sessions expire in short runs."""
RAFT: Kinds = {
    "kill_leader": (4, 50, 800),
    "kill_replica": (2, 50, 800),
    "power_leader": (4, 50, 800),
    "power_all": (2, 50, 300),
    "die_writing": (8, 500, 1500),
    "isolate_leader": (4, 500, 1500),
    "cut_peers": (3, 500, 1500),
    "elect": (4, 0, 0),
}


def record_exclusive(seed: int) -> Recording:
    """Record three hosts whose slots move about once a second."""
    return record(_plan_exclusive(seed, 4000))


def record_leases(seed: int) -> Recording:
    """Record a shorter `exclusive` run, with turns that outlast their leases."""
    return record(evolve(_plan_exclusive(seed, 1500), long_percent=60, long_ms=1500))


def record_retained(seed: int) -> Recording:
    """Record an `exclusive` run whose turns outlast the drain time, so that hosts retain their actors."""
    return record(evolve(_plan_exclusive(seed, 3000), callers=3, long_percent=60, long_ms=900))


def _plan_exclusive(seed: int, until_ms: int) -> Plan:
    random = Random(f"exclusive {seed}")
    faults = generate_faults(random, EXCLUSIVE, (4, 10), until_ms)
    callers = 1
    if seed % 4 == 1:  # cordon all hosts and remove one, which leaves its slots unowned for a while
        faults += [
            *(PlannedFault(100 + host, "mark", host, for_ms=1900) for host in range(3)),
            PlannedFault(700, "remove"),
        ]
    if seed % 4 == 2:  # hosts die with slow store accesses in flight, which their successors overtake; then one leaves
        faults, callers = [PlannedFault(until_ms, "leave")], 3
        for at_ms in range(200, until_ms - 1000, 1200):
            faults.append(PlannedFault(at_ms, "slow_store", other=899, for_ms=150))
            faults += [PlannedFault(at_ms + 150, "kill_host", for_ms=10)] * 3
    if seed % 4 == 3:  # two partitioned leaders both wait for a removed host's lease to expire
        frozen, removed = PlannedFault(500, "freeze_host", for_ms=3000), PlannedFault(510, "remove")
        faults = [frozen, removed, PlannedFault(700, "isolate_leader", for_ms=2000)]
    return Plan(
        seed=seed,
        faults=faults,
        duration_ms=until_ms + 1000,
        hosts=3,
        handoff=HANDOFF,
        clock_error_ppm=RATE_ERROR_PPM,
        log=LogTimes(check_quorum=seed % 4 < 2),
        callers=callers,
        actors=4,
        think_ms=(5, 60),
        long_percent=20,
        long_ms=300,
    )


def record_eventual(seed: int) -> Recording:
    """Record three hosts under the `eventual` policy."""
    plan = Plan(
        seed=seed,
        faults=generate_faults(Random(f"eventual {seed}"), EVENTUAL, (4, 10), 5000),
        duration_ms=6000,
        policy=Policy.EVENTUAL,
        hosts=3,
        handoff=evolve(HANDOFF, max_isolation_ms=ISOLATIONS_MS[seed % len(ISOLATIONS_MS)]),
        clock_error_ppm=RATE_ERROR_PPM,
        callers=1,
        actors=4,
        think_ms=(20, 200),
    )
    return record(plan)


def record_barrier(seed: int) -> Recording:
    """Record three sidecars and no Python hosts."""
    random = Random(f"barrier {seed}")
    plan = Plan(
        seed=seed,
        faults=generate_faults(random, BARRIER, (3, 9), 8000),
        duration_ms=9000,
        hosts=0,
        sidecars=3,
        log=LogTimes(check_quorum=random.random() < 0.5),
    )
    return record(plan, _inject_rejections)


async def _inject_rejections(world: TracedWorld, process: ReplicaProcess) -> None:
    """Periodically reject all proposals, as if the queue were full."""
    random = world.random(f"queue of {process.name} at {world.now_ns()}")

    async def reject(_command: bytes, *, timeout_ms: int) -> ApplyResult:
        raise QueueFull(f"injected rejection (timeout {timeout_ms} ms)")

    while True:
        await asyncio.sleep(random.uniform(1, 4))
        with patch.object(process.replica.engine, "propose", reject):
            await asyncio.sleep(0.3)


def record_membership(seed: int) -> Recording:
    """Record clients that write to the log while many replies are lost."""
    random = Random(f"membership {seed}")
    plan = Plan(
        seed=seed,
        faults=generate_faults(random, MEMBERSHIP, (1, 4), 1500),
        duration_ms=1500,
        hosts=0,
        log=LogTimes(check_quorum=random.random() < 0.5, replies_lost_percent=15),
    )
    with _limit_sessions():
        return record(plan, run_clients)


@contextmanager
def _limit_sessions() -> Iterator[None]:
    before, replicated.SESSIONS_MAX = replicated.SESSIONS_MAX, SESSIONS_MAX
    try:
        yield
    finally:
        replicated.SESSIONS_MAX = before


def record_raft(seed: int) -> Recording:
    """Record the embedded engine without hosts or snapshots. Leaders stay until another is elected."""
    engine = CoreSettings(
        election_min_ms=200, election_max_ms=400, heartbeat_ms=50, fallback_ms=60_000, snapshot_entries=1_000_000
    )
    faults = generate_faults(Random(f"raft {seed}"), RAFT, (2, 6), 900)
    plan = Plan(seed=seed, faults=faults, duration_ms=2000, hosts=0, embedded=engine)
    return record(plan, lambda world, process: run_clients(world, process, mean_ms=600, count=1))
