"""Simulation plans, generated from a seed by `draw` and minimized by `shrink`."""

from collections.abc import Iterable
from enum import StrEnum
from random import Random

from attrs import evolve, field, frozen

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy
from callboard.testing.shared_log import LogTimes
from harness.workloads.catalog import NAMES

RESTART_MS = 300
"""Delay before the simulated supervisor restarts a process."""
AGENTS_NAMESPACE = "kv"


@frozen
class PlannedFault:
    """A fault that starts `at_ms` into the fault phase and lasts `for_ms`.

    `target` and `other` are random numbers that select the victim and the variant when the fault starts.
    """

    at_ms: int
    kind: str
    target: int = 0
    other: int = 0
    for_ms: int = 0


def _sort_faults(faults: Iterable[PlannedFault]) -> tuple[PlannedFault, ...]:
    return tuple(sorted(faults, key=lambda fault: fault.at_ms))


class QuietKind(StrEnum):
    """What happens in a quiet run."""

    CALM = "calm"
    ELECTIONS = "elections"
    MEMBERS = "planned changes of members"


@frozen
class Plan:
    """The parameters of a run that are fixed before it starts."""

    seed: int
    faults: tuple[PlannedFault, ...] = field(default=(), converter=_sort_faults)
    duration_ms: int = 15_000
    """Length of the fault phase."""
    replicas: int = 3
    namespace: str = "shop"
    policy: Policy = Policy.EXCLUSIVE
    hosts: int = 4
    sidecars: int = 0
    agents: int = 0
    """The number of machines with an agent and its service. `run_plan` then runs neither hosts nor their workloads."""
    shards: int = 12
    handoff: HandoffSettings = field(factory=HandoffSettings)
    slot_bits: int = 4
    clock_error_ppm: int = 10_000
    """Maximum clock drift in either direction."""
    log: LogTimes = field(factory=LogTimes)
    embedded: CoreSettings | None = None
    """Embedded engine settings. If None, replicas use the in-memory shared log, configured by `log`."""
    callers: int = 4
    actors: int = 8
    """Number of actors per type."""
    think_ms: tuple[int, int] = (20, 400)
    long_percent: int = 10
    """Percentage of turns that last up to `long_ms`."""
    long_ms: int = 500
    resist_percent: int = 10
    """Percentage of long turns that ignore cancellation."""
    delay_ms: int = 0
    cancel_percent: float = 0
    """See `Perturbations` for this and `delay_ms`. Cancellations occur only in the fault phase."""
    quiet: QuietKind | None = None
    """Set if `NoRetriesWithoutFaults` has to hold."""
    workloads: tuple[str, ...] = ()
    """The names of the workloads that run beside the calls to lists, if the policy supports them."""


QUICK = HandoffSettings(
    lease_ms=2000, drain_ms=400, margin_ms=200, tick_ms=200, rate_error_ppm=10_000, failure_timeout_ms=2300
)
SLOPPY_CLOCKS = HandoffSettings(
    lease_ms=2000, drain_ms=300, margin_ms=200, tick_ms=200, rate_error_ppm=100_000, failure_timeout_ms=3000
)
LONG_TIMEOUTS = HandoffSettings(
    lease_ms=1500, drain_ms=300, margin_ms=150, tick_ms=150, rate_error_ppm=20_000, failure_timeout_ms=5000
)
"""Leases run out long before a host is removed."""
DEFAULT = HandoffSettings()


Kinds = dict[str, tuple[int, int, int]]
"""(weight, minimum ms, maximum ms) by fault kind."""
KINDS: Kinds = {
    "isolate_replica": (3, 500, 6000),
    "isolate_leader": (4, 500, 6000),
    "cut_peers": (4, 500, 8000),
    "halves": (3, 500, 6000),
    "ring": (2, 500, 6000),
    "one_way": (4, 500, 6000),
    "deaf_leader": (3, 500, 5000),
    "cut_host": (5, 200, 8000),
    "one_replica": (2, 500, 6000),
    "unreachable_host": (2, 200, 4000),
    "slow_node": (3, 500, 5000),
    "reset_node": (4, 0, 0),
    "reset_all": (2, 0, 0),
    "slow_store": (4, 500, 5000),
    "store_away": (2, 200, 4000),
    "store_rejects": (2, 200, 4000),
    "store_loses_replies": (3, 200, 4000),
    "freeze_host": (6, 100, 6000),
    "freeze_replica": (3, 100, 6000),
    "freeze_leader": (3, 100, 6000),
    "kill_host": (5, 0, 4000),
    "twin": (2, 0, 0),
    "replace_host": (3, 500, 5000),
    "kill_replica": (3, 50, 4000),
    "kill_leader": (4, 50, 4000),
    "kill_all": (1, 50, 1000),
    "stop_replica": (3, 50, 2000),
    "rolling_restart": (2, 50, 1000),
    "slow_disk": (2, 500, 5000),
    "elect": (5, 0, 0),
    "set_clock": (2, 500, 6000),
    "join": (5, 0, 0),
    "leave": (5, 0, 0),
    "storm": (2, 0, 0),
    "mark": (5, 500, 6000),
    "remove": (2, 0, 0),
    "lie": (3, 1000, 6000),
    "large_call": (2, 0, 0),
    "other_namespace": (2, 1000, 6000),
    "restore_backup": (2, 0, 3000),
    "lose_store": (2, 500, 3000),
    "lose_replica": (2, 0, 0),
    "lose_host": (2, 0, 0),
    "lose_link": (2, 0, 0),
}
PLANNED: Kinds = {
    "join": (5, 0, 0),
    "leave": (4, 0, 0),
    "mark": (4, 500, 6000),
    "rolling_restart": (2, 50, 1000),
    "elect": (2, 0, 0),
    "stop_replica": (3, 50, 2000),
}
"""Routine operations, which on their own must not cause caller errors."""
SIDECAR_KINDS: Kinds = {
    "start_sidecar": (3, 0, 0),
    "stop_sidecar": (2, 0, 0),
    "kill_sidecar": (3, 0, 3000),
    "freeze_sidecar": (5, 500, 8000),
    "change_types": (4, 0, 0),
    "reset_sidecar": (3, 0, 0),
}
"""Only for seeds with sidecars."""
DISK_KINDS: Kinds = {
    "power_replica": (3, 50, 4000),
    "power_leader": (4, 50, 4000),
    "power_all": (4, 50, 1000),
    "die_writing": (8, 1000, 4000),
    "break_disk": (3, 500, 3000),
    "replace_disk": (2, 50, 2000),
}
"""Only for the embedded engine, since the shared log has no disks."""
AGENT_KINDS: Kinds = {
    "lose_polls": (10, 2000, 10_000),
    "cut_service": (4, 200, 5000),
    "freeze_service": (4, 100, 6000),
    "kill_service": (3, 0, 3000),
    "stop_service": (3, 0, 0),
    "second_client": (3, 0, 0),
    "sicken_service": (2, 1000, 8000),
    "freeze_agent": (4, 100, 6000),
    "cut_agent": (5, 200, 8000),
    "kill_agent": (4, 0, 3000),
    "stop_agent": (3, 0, 2000),
    "end_command": (4, 0, 2000),
    "add_agent": (3, 0, 0),
    "twin_agent": (2, 500, 5000),
    "drain_agent": (10, 50, 3000),
    "remove_agent": (3, 0, 0),
    "move_shard": (3, 0, 0),
}
"""Only for seeds with agents."""
AGENT_CLUSTER_KINDS: Kinds = {
    kind: KINDS[kind]
    for kind in (
        "isolate_leader",
        "halves",
        "one_way",
        "slow_node",
        "reset_all",
        "freeze_leader",
        "kill_leader",
        "elect",
    )
}
"""The faults of replicas and the network in those seeds."""
AGENT_UPHEAVALS: Kinds = {
    "lengthen_lease": (1, 500, 3000),
    "restore_backup": (1, 0, 3000),
    "replace_cluster": (1, 0, 0),
    "move_cluster": (1, 0, 0),
}
"""A seed has at most one: a cluster that follows a lost one cannot know of a lease that was lengthened in between."""
MOVING_SHARE = 0.15
"""Fraction of seeds without sidecars that also move the cluster to a new replica group."""
REUSING_SHARE = 0.4
"""Fraction of seeds with unplanned faults in which another cluster reuses dead hosts' addresses."""
THEMES: dict[str, tuple[str, ...]] = {
    "anything": (),
    "leaders": (
        "isolate_leader", "cut_peers", "deaf_leader", "freeze_leader", "kill_leader", "elect", "ring", "stop_replica",
    ),
    "hosts": ("cut_host", "one_replica", "freeze_host", "kill_host", "twin", "replace_host", "mark", "remove", "lie"),
    "partitions": ("halves", "one_way", "ring", "isolate_replica", "cut_host", "one_replica", "slow_node"),
    "members": ("join", "leave", "storm", "mark", "remove", "kill_host", "twin", "replace_host", "rolling_restart"),
    "sidecars": (*SIDECAR_KINDS, "elect", "kill_leader", "slow_node"),
    "planned": (),
    "stores": ("slow_store", "store_away", "store_rejects", "store_loses_replies", "freeze_host", "join", "leave"),
}  # fmt: skip
"""Each seed picks a theme, whose fault kinds get a higher weight."""


def draw(seed: int, *, embedded: bool = False) -> Plan:
    """Generate the plan for a seed. Without `embedded`, every fifth seed is a quiet run."""
    plan = _draw_cluster(seed, embedded=embedded)
    # The callers of idempotent methods abandon and repeat calls, which a quiet run would report.
    return evolve(plan, workloads=tuple(name for name in NAMES if not plan.quiet or name != "idempotent_calls"))


def draw_agents(seed: int) -> Plan:
    """Generate the plan for a seed with agents instead of hosts."""
    random = Random(f"agents {seed}")
    handoff = random.choices([QUICK, SLOPPY_CLOCKS, LONG_TIMEOUTS, DEFAULT], [4, 3, 3, 1])[0]
    duration_ms = random.choice([6, 9]) * handoff.lease_ms
    faults = generate_faults(random, _choose_swarm(random, "anything", AGENT_KINDS), (8, 24), duration_ms)
    faults += generate_faults(random, AGENT_CLUSTER_KINDS, (0, 5), duration_ms)
    faults += generate_faults(random, AGENT_UPHEAVALS, (0, 2), duration_ms)
    return Plan(
        seed=seed,
        faults=_cluster_faults(random, faults, duration_ms) if random.random() < 0.5 else faults,
        duration_ms=duration_ms,
        namespace=AGENTS_NAMESPACE,
        hosts=0,
        agents=random.choice([2, 2, 3, 4]),
        shards=random.choice([1, 3, 12, 12, 50]),
        handoff=handoff,
        clock_error_ppm=handoff.rate_error_ppm,
        log=LogTimes(check_quorum=random.random() < 0.6, replies_lost_percent=random.choice([0, 3])),
        delay_ms=random.choice([2, 5, 20]),
    )


def _draw_cluster(seed: int, *, embedded: bool) -> Plan:
    if not embedded and seed % 5 == 0:
        return _generate_quiet(seed)
    plan = _draw(seed)
    if embedded:
        return _with_embedded_engine(plan)
    random = Random(f"address {seed}")
    if not are_all_planned(plan.faults) and random.random() < REUSING_SHARE:
        reuses = generate_faults(random, {"reuse_address": (1, 500, 6000)}, (1, 3), plan.duration_ms)
        plan = evolve(plan, faults=(*plan.faults, *reuses))
    random = Random(f"move {seed}")  # a separate generator, so that other seeds keep their plans
    if plan.sidecars or random.random() > MOVING_SHARE:
        return plan
    return evolve(plan, faults=(*plan.faults, PlannedFault(random.randrange(plan.duration_ms), "move_cluster")))


def _generate_quiet(seed: int) -> Plan:
    random, duration_ms, kind = Random(f"quiet {seed}"), 10_000, list(QuietKind)[seed // 5 % 3]
    faults: list[PlannedFault] = []
    if kind is QuietKind.ELECTIONS:
        between_ms = random.choice([800, 1500, 3000])
        faults = [PlannedFault(at_ms, "elect", at_ms // between_ms) for at_ms in range(500, duration_ms, between_ms)]
    elif kind is QuietKind.MEMBERS:
        faults = _generate_member_changes(random, duration_ms)
    return Plan(
        seed=seed,
        faults=faults,
        duration_ms=duration_ms,
        hosts=random.randrange(4 if kind is QuietKind.MEMBERS else 2, 6),
        sidecars=0 if kind is QuietKind.ELECTIONS else random.choice([0, 2]),  # sidecars dial each new leader
        handoff=QUICK,
        log=LogTimes(replies_lost_percent=0, lag_percent=0),
        actors=random.choice([3, 8, 20]),
        long_percent=0,
        delay_ms=2,
        quiet=kind,
    )


def _generate_member_changes(random: Random, duration_ms: int) -> list[PlannedFault]:
    """Return planned membership changes that always leave some host able to take slots.

    One host joins, and weights change in near-simultaneous pairs. In addition, either all hosts restart, or one leaves
    and one is drained.
    """

    def change(kind: str, at_ms: int, other: int = 0) -> PlannedFault:
        return PlannedFault(at_ms, kind, random.randrange(1000), other, random.randrange(500, 3000))

    moments_ms = [random.randrange(duration_ms - 3000) for _ in range(8)]
    weighed_ms = (at_ms + after_ms for at_ms in moments_ms[3:] for after_ms in (0, random.randrange(5)))
    faults = [change("join", moments_ms[0]), *(change("mark", at, 3 * random.randrange(999) + 2) for at in weighed_ms)]
    if random.random() < 0.3:
        return [*faults, change("rolling_restart", moments_ms[1] // 2)]
    return [*faults, change("leave", moments_ms[1]), change("mark", moments_ms[2], 1)]


def _draw(seed: int) -> Plan:
    random = Random(f"plan {seed}")
    theme = random.choice(list(THEMES))
    handoff = random.choices([QUICK, SLOPPY_CLOCKS, LONG_TIMEOUTS, DEFAULT], [4, 2, 3, 1])[0]
    duration_ms = random.choice([8_000, 12_000, 16_000])
    sidecars = random.choice([2, 3, 4]) if theme == "sidecars" or random.random() < 0.2 else 0
    kinds = _choose_swarm(random, theme, KINDS | SIDECAR_KINDS if sidecars else KINDS)
    if theme == "planned":
        kinds = PLANNED
    elif theme == "sidecars":  # rounds are short, so it takes many related faults to overlap within one
        kinds = {kind: kinds[kind] for kind in THEMES[theme]}
    faults = generate_faults(random, kinds, (4, 24 if theme == "sidecars" else 12), duration_ms)
    if random.random() < 0.5:
        faults = _cluster_faults(random, faults, duration_ms)
    busy = random.random() < 0.15
    policy = Policy.EVENTUAL if random.random() < 0.15 else Policy.EXCLUSIVE
    if policy is Policy.EVENTUAL and random.random() < 0.5:
        handoff = evolve(handoff, max_isolation_ms=2 * handoff.lease_ms)
    return Plan(
        seed=seed,
        faults=faults,
        duration_ms=duration_ms,
        replicas=random.choices([3, 5], [9, 1])[0],
        policy=policy,
        hosts=random.choice([2, 3, 4, 5]),
        sidecars=sidecars,
        handoff=handoff,
        slot_bits=random.choice([4, 4, 5]),
        clock_error_ppm=handoff.rate_error_ppm,
        log=LogTimes(
            check_quorum=random.random() < 0.6,
            replies_lost_percent=random.choice([0, 1, 3]),
            snapshot_entries=random.choice([20, 60, 200]),
        ),
        callers=random.choice([2, 4]),
        actors=random.choice([3, 8, 20]),
        think_ms=(2, 60) if busy else (20, 400),
        long_percent=0 if theme == "planned" else random.choice([5, 10, 40]),
        long_ms=random.choice([1, 2, 4]) * handoff.drain_ms + 150,
        resist_percent=random.choice([5, 15, 30]),
        delay_ms=random.choice([2, 2, 5, 20]),
        cancel_percent=0 if are_all_planned(faults) else random.choice([1, 3, 10]),
    )


def are_all_planned(faults: Iterable[PlannedFault]) -> bool:
    """Return whether all of these are changes that operators plan, so that no call may fail."""
    return all(fault.kind in {*PLANNED, "move_cluster"} for fault in faults)


def _with_embedded_engine(plan: Plan) -> Plan:
    """Adapt a plan to the embedded engine, adding disk faults."""
    random = Random(f"disks {plan.seed}")
    keep_entries, snapshot_entries = random.choice([0, 5]), random.choice([12, 40, 200])
    settings = CoreSettings(
        election_min_ms=400,
        election_max_ms=800,
        heartbeat_ms=100,
        fallback_ms=1000,
        batch_bytes=random.choice([500, 5_000, 1 << 18]),
        chunk_bytes=random.choice([500, 1 << 18]),
        snapshot_entries=snapshot_entries,
        keep_entries=keep_entries,
    )
    faults = list(plan.faults)
    if random.random() < 0.5:  # only leader and disk faults, with a small workload to save CPU
        kinds = {kind: KINDS[kind] for kind in THEMES["leaders"]} | _choose_swarm(random, "anything", DISK_KINDS)
        faults = generate_faults(random, kinds, (6, 20), plan.duration_ms)
        plan = evolve(plan, hosts=2, callers=2, sidecars=0)
    elif not are_all_planned(faults):
        kinds = _choose_swarm(random, "anything", DISK_KINDS)
        faults += generate_faults(random, kinds, (1, 6), plan.duration_ms)
    cancel_percent = 0 if are_all_planned(faults) else plan.cancel_percent
    return evolve(plan, faults=faults, embedded=settings, cancel_percent=cancel_percent)


def _choose_swarm(random: Random, theme: str, kinds: Kinds) -> Kinds:
    """Return fault weights that favor the theme.

    Half of the seeds omit half of the fault kinds, so that the rest coincide more often (swarm testing).
    """
    left_out = set(random.sample(sorted(kinds), len(kinds) // 2)) if random.random() < 0.5 else set()
    found = {}
    for kind, (weight, shortest, longest) in kinds.items():
        if kind in THEMES[theme]:
            found[kind] = (4 * weight, shortest, longest)
        elif kind not in left_out:
            found[kind] = (weight, shortest, longest)
    return found


def generate_faults(random: Random, kinds: Kinds, counts: tuple[int, int], duration_ms: int) -> list[PlannedFault]:
    """Generate `randrange(*counts)` faults that start within `duration_ms`."""
    return [_generate_fault(random, kinds, duration_ms) for _ in range(random.randrange(*counts))]


def _generate_fault(random: Random, kinds: Kinds, duration_ms: int) -> PlannedFault:
    kind = random.choices(list(kinds), [weight for weight, _, _ in kinds.values()])[0]
    _, shortest, longest = kinds[kind]
    for_ms = random.randrange(shortest, longest) if longest > shortest else shortest
    return PlannedFault(random.randrange(duration_ms), kind, random.randrange(1000), random.randrange(1 << 16), for_ms)


def _cluster_faults(random: Random, faults: list[PlannedFault], duration_ms: int) -> list[PlannedFault]:
    """Cluster the start times around a few instants, since rare bugs need overlapping faults."""
    moments = [random.randrange(duration_ms - 1000) for _ in range(random.randrange(1, 4))]
    return [evolve(fault, at_ms=random.choice(moments) + random.randrange(1000)) for fault in faults]
