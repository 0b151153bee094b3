"""Handwritten schedules: failures known from other systems, and negative controls.

Scenarios cover what virtual time cannot: paused processes, power loss, full disks, port reuse and clock drift. The rest
are in tests/simulation. A control has a seeded bug, or a fault outside callboard's assumptions, which one of the named
checkers must detect.

A `Schedule` starts with its name, its seed, its duration in seconds and its faults. The cluster has three replicas and
the hosts h1 to h3, with a lease of 2.5 s, unless the schedule says otherwise. Callers use actors throughout, and all
checkers then judge the history. `make faults ONLY=NAME` runs one scenario.

A known availability defect excuses only the `failover` verdict. pytest's `xfail` would also hide violations of safety.
"""

from attrs import evolve

from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy
from harness.faults.schedules import ENGINES, SERVICE_LANE, FaultSpec, Schedule
from harness.faults.service import scenarios as services
from harness.faults.verdicts import HEADLINE
from harness.faults.web_servers import SERVERS
from harness.workloads.catalog import NAMES


def on(lane: str, kind: str, target: str, at_s: float, duration_s: float, **parameters: int | str) -> FaultSpec:
    """Build a fault that hits `target` at `at_s` and heals `duration_s` later. Faults of one lane run in sequence."""
    return FaultSpec(kind, at_s, duration_s, lane, target, parameters)


REMOVED = Schedule(
    "removed-host-has-a-lease",
    1,
    13,
    (
        on("network", "partition", "h1,c1", 0.5, 12, style="refuse"),
        on("replicas", "kill", "leader", 1.5, 3),
        on("hosts", "host_removed", "h1", 3, 1),
    ),
    "An operator removes a cut-off host that still serves: a new leader has to wait for the lease that the former "
    "leader gave",
    times=HandoffSettings(lease_ms=15_000, failure_timeout_ms=16_000),
)
"""Needs a long lease: the usual short one expires before the host is removed, so no leader would have to wait."""
LEADERS_AND_HOSTS = (
    # The first and the last fault are long and alone, so that `failover` checks a failover of each sort.
    on("replicas", "pause", "leader", 0.5, 15),
    on("hosts", "pause", "h1", 17, 9),
    on("replicas", "kill", "leader", 18, 3),
    on("network", "partition", "leader", 26, 6, style="black_hole"),
    on("hosts", "kill", "h2", 30, 3),
    on("network", "partition", "h3", 40, 9, style="refuse"),
)
DEFAULT = Schedule(
    "leaders-and-hosts-fail",  # plain `make faults` runs this scenario
    20,
    49,
    (*LEADERS_AND_HOSTS, on(SERVICE_LANE, "kill", "a1", 17, 9), on(SERVICE_LANE, "pause", "s2", 30, 6)),
    "Leaders, hosts, an agent and a sharded service are frozen, killed and cut off, alone and together",
    service=evolve(services.PYTHON_COUNTER, agents=2),
    require=(*HEADLINE, "failover"),
    has_short_log=True,
    workloads=NAMES,
    has_cleanup=True,
)
SCENARIOS = (
    Schedule(
        "akka-28093-old-leader-writes-late",
        13,
        26,
        tuple(on("replicas", "pause", "leader", at_s, 5) for at_s in (1, 9, 17)),
        "Akka #28093: a frozen leader comes back and finishes what it was writing",
    ),
    Schedule(
        "clock-rates-within-the-bound",
        41,
        44,
        (
            on("h1-clock", "clock_rate", "h1", 0.5, 41, ppm=-9500),
            on("h2-clock", "clock_rate", "h2", 0.5, 41, ppm=9500),
            on("network", "partition", "h1,c1", 10, 7, style="black_hole"),
            on("network", "partition", "h2,c1", 20, 7, style="black_hole"),
            on("network", "partition", "h1,c1", 30, 7, style="refuse"),
        ),
        "Host clocks drift by nearly the allowed maximum while hosts are partitioned and rejoin",
    ),
    Schedule(
        "dapr-3023-quick-restart",
        2,
        20,
        tuple(on("hosts", "restart", host, at_s, 1) for host, at_s in (("h1", 1), ("h2", 8), ("h3", 15))),
        "Dapr #3023: a host restarts on its old address while its previous incarnation is still in the table",
    ),
    Schedule(
        "disk-full",
        52,
        30,
        (on("replicas", "full_disk", "leader", 2, 22),),
        "The leader's disk fills up: it exits with an error, the others keep serving, and it rejoins without data loss",
    ),
    Schedule(
        "disk-hangs",
        53,
        24,
        (on("replicas", "hung_disk", "leader", 1, 20),),
        "The leader's disk hangs, with default timeouts: it reports it, others serve, and it rejoins after the heal "
        "(etcd #15247)",
        times=HandoffSettings(),
        require=("failover",),
    ),
    Schedule(
        "disk-power-fails-everywhere",
        51,
        24,
        (on("replicas", "tail_loss", "all", 2, 8), on("replicas", "tail_loss", "majority", 13, 8)),
        "All replicas lose power in the middle of a sync, and their journals lose the unsynced end: whatever was "
        "acknowledged is still there (etcd #14370)",
    ),
    Schedule(
        "etcd-14370-acknowledged-writes",
        18,
        26,
        tuple(on("replicas", "tail_loss", "all", at_s, 6) for at_s in (1, 9, 17)),
        "etcd #14370: a cluster of one acknowledged writes before they were synced, and they were gone after a crash",
        replicas=1,
    ),
    Schedule(
        "etcd-20418-paused-leader-reads",
        16,
        26,
        (
            on("replicas", "pause", "leader", 1, 4.5),
            on("replicas", "pause", "leader", 9, 6),
            on("network", "partition", "leader", 18, 6, style="black_hole", **{"from": "replicas"}),
        ),
        "etcd #20418: a leader that slept through an election answered reads from its old state",
    ),
    Schedule(
        "host-crashes-alone",
        21,
        18,
        (on("hosts", "kill", "h1", 1, 16),),  # so long that a call which begins after the bound can time out
        "A host crashes and stays down with no other fault active: other hosts must take over in time",
    ),
    *(
        Schedule(
            f"leader-stays-away-on-{engine}",
            22,
            50,
            # `failover` checks the freeze only after the killed replica is back and the cluster had time to recover.
            (on("replicas", "kill", "leader", 1, 18), on(lane, "pause", target, 31, 18)),
            f"The leader crashes, and later {frozen} freezes: each stays down, and the others have to serve meanwhile",
            engine=engine,
        )
        for engine, lane, target, frozen in (
            ("etcd", "etcd", "one", "a member of etcd"),
            ("pysyncobj", "replicas", "leader", "the next leader"),
        )
    ),
    Schedule(
        "orleans-5536-cold-start",
        10,
        20,
        tuple(on("hosts", "kill", "all", at_s, 1) for at_s in (1, 8, 14)),
        "Orleans #5536: all hosts start concurrently and receive calls immediately",
    ),
    # The case that fencing tokens exist for. A pause at a random moment would rarely fall between a lease check and its
    # write, so `pause` (nemesis/process.py) locks the store until writes are waiting, and only then sends SIGSTOP. Each
    # pause outlasts the lease, so other hosts take over. After SIGCONT, the waiting writes arrive with stale tokens.
    # The summary counts those that the store rejected. `writes_ignore_fencing_token` shows that the check can fail.
    Schedule(
        "posthog-76169-two-zombies",
        seed=19,
        duration_s=33,
        faults=tuple(
            on("hosts", "pause", hosts, at_s, duration_s=8)
            for hosts, at_s in (("h1,h2", 1), ("h2,h3", 12), ("all", 23))
        ),
        about="PostHog #76169: several paused hosts resume after their leases have expired",
    ),
    Schedule(
        "slots-swapped-during-faults",
        23,
        26,
        (
            on("operator", "slots_swapped", "h1", 0.5, 1),
            on("network", "partition", "h1,c1", 3, 5, style="black_hole"),
            on("operator", "slots_swapped", "h2", 3.2, 1),
            on("hosts", "pause", "h2", 12, 5),
            on("operator", "slots_swapped", "h3", 12.2, 1),
            on("operator", "slots_swapped", "h1", 20, 1),
            on("replicas", "kill", "leader", 20.2, 3),
        ),
        "Slots are swapped away from a cut-off host and a frozen one, and while the leader crashes",
    ),
    REMOVED,
    DEFAULT,
    *services.SCENARIOS,
    *(
        Schedule(
            f"duplicate-owners-under-{policy}",
            31,
            22,
            (on("network", "partition", "h1,c1", 0.5, 10), on("network", "partition", "leader", 13, 5)),
            f"A partitioned host keeps serving, as policy {policy} allows; placement must converge after the heal",
            policy=policy,
            require=HEADLINE,
        )
        for policy in (Policy.EVENTUAL, Policy.BARRIER)
    ),
    Schedule(
        "lost-replies-and-crashes",  # the default of `make faults APP=`, whose workload uses the links of c1
        33,
        38,
        (
            on("network", "one_way", "c1", 0.5, 5, drop="inbound"),
            on("hosts", "pause", "h1", 8, 5),
            on("replicas", "kill", "leader", 12, 2),
            on("network", "one_way", "c1", 17, 5, drop="inbound"),
            on("network", "partition", "leader", 23, 6),
            on("hosts", "kill", "h2", 24, 2),
            on("network", "one_way", "c1", 33, 5, drop="inbound"),
        ),
        "Calls take effect but lose their replies, hosts freeze and crash, and leaders crash and are cut off",
    ),
    Schedule(
        "idempotent-calls-on-postgres",
        35,
        40,
        (
            on("network", "store_outage", "all", 0.5, 3, mode="lost_replies"),
            on("hosts", "kill", "h1", 7, 2),
            on("network", "one_way", "c1", 13, 3, drop="inbound"),
            on("hosts", "pause", "h2", 18, 5),
            on("network", "store_outage", "h3", 26, 5, mode="late_writes"),
            on("network", "resets", "host", 35, 4, pause_ms=500),
        ),
        "Commits and replies are lost, and hosts and callers crash: each call takes effect once, as its answer says",
        store="postgres",
        workloads=("tickets", "idempotent_calls"),
    ),
    Schedule(
        "store-cut-under-messages",
        36,
        38,
        (
            on("network", "store_outage", "all", 0.5, 4, mode="black_hole"),
            on("hosts", "restart", "h3", 7, 1),
            on("network", "store_outage", "all", 13, 3, mode="lost_replies"),
            on("hosts", "kill", "h1", 20, 4),
            on("network", "store_outage", "h2", 30, 5, mode="late_writes"),
        ),
        "Toxiproxy cuts the connections to PostgreSQL, and hosts move and crash, while messages, delayed messages "
        "and idempotent calls are under way: each takes effect once",
        store="postgres",
        workloads=NAMES,
        has_cleanup=True,
    ),
    Schedule(
        "postgres-outages",
        32,
        26,
        (
            on("network", "store_outage", "h1", 0.5, 7, mode="late_writes"),
            on("network", "store_outage", "h2", 11, 5, mode="lost_replies"),
            on("network", "store_outage", "all", 19, 5),
        ),
        "Writes reach PostgreSQL after their host's lease, commits go unacknowledged, and the database is unreachable",
        store="postgres",
    ),
    Schedule(
        "postgres-switchover",
        54,
        18,
        (on("network", "switchover", "all", 1, 2),),
        "A planned switchover leaves the former primary running: hosts follow within 15 s, and no write is lost",
        times=HandoffSettings(),
        store="postgres",
        workloads=("idempotent_calls",),
    ),
    *(
        Schedule(
            name,
            55,
            30,
            (on("network", "store_restart", "all", 1, 2), on("network", "store_restart", "all", 10, 2, times=5)),
            f"PostgreSQL crashes once, then five times in a row: {outcome}, and no write is lost",
            store="postgres",
            has_wal_functions=has_wal_functions,
        )
        for name, has_wal_functions, outcome in (
            ("postgres-restarts", True, "hosts reconnect"),
            ("postgres-restarts-no-wal", False, "hosts treat each start as a failover"),
        )
    ),
    Schedule(
        "harsh-network",
        33,
        40,
        (
            on("network", "slicer", "leader", 0.5, 3, size_bytes=16),
            on("network", "bandwidth", "leader", 5, 3, rate_kb_s=2),
            on("network", "slow", "h1", 10, 4, latency_ms=2500, jitter_percent=50),
            on("network", "one_way", "leader", 17, 5, drop="inbound"),
            on("network", "bridge", "follower", 25, 5),
            on("network", "one_way", "h2", 33, 5, drop="outbound"),
        ),
        "Slicing, a bandwidth limit, latency around the lease, one-way partitions and a bridge",
        require=HEADLINE,
    ),
    *(
        Schedule(
            f"{name}-on-{engine}",
            34,
            36,
            (fault,),
            f"{what}, with default timeouts: a healthy follower has to take over",
            engine=engine,
            times=HandoffSettings(),
            require=("failover",),
        )
        for name, fault, what in (
            (
                "slow-leader",
                on("network", "slow", "leader", 1, 33, latency_ms=1500),
                "Round trips to the leader take 1.5 s longer",
            ),
            (
                "blocked-leader-port",
                on("network", "blocked_port", "leader", 1, 33),
                "Only the leader's client port is blocked",
            ),
        )
        for engine in ENGINES
    ),
    Schedule(
        "unreachable-host",
        37,
        24,
        (on("network", "blocked_port", "h1", 1, 22),),
        "Nobody reaches the port of a host that keeps renewing its lease, with default timeouts",
        times=HandoffSettings(),
        require=("failover",),
    ),
    *(
        Schedule(
            f"web-workers-of-{server}",
            61,
            50,
            (
                on("hosts", "blocked", "h1", 1, 5),
                on("hosts", "reloaded", "h1", 8, 1),
                on("hosts", "crashed", "h1", 14, 1),
                on("hosts", "hung", "h1", 20, 1),
                on("hosts", "restart", "h1", 44, 1),
            ),
            f"Hosts in {server} workers start concurrently, block for two leases, and are reloaded, killed and stopped",
            hosts=1,
            web_server=server,
        )
        for server in SERVERS
    ),
)


def control(bug: str, checkers: tuple[str, ...], duration_s: float, *faults: FaultSpec) -> Schedule:
    """Build a control schedule in which at least one of `checkers` must detect `bug`."""
    return Schedule(bug, 1, duration_s, faults, expect=checkers, bug=bug, settle_s=40)


def without_bug(control: Schedule) -> Schedule:
    """Return the control's schedule without its bug. This run must pass."""
    return evolve(
        control,
        name=f"{control.name}-without-the-bug",
        bug="",
        expect=(),
        finding="",
        require=tuple(name for name in control.expect if name in HEADLINE),
    )


CONTROLS = (
    *services.CONTROLS,
    control("followers_list_no_members", ("membership_linearizable",), DEFAULT.duration_s, *LEADERS_AND_HOSTS),
    control(
        "minority_acknowledges_removals", ("minority_unavailable",), 7, on("network", "partition", "leader", 0.5, 6)
    ),
    control("only_newest_watch_is_updated", ("placement_converges",), DEFAULT.duration_s, *LEADERS_AND_HOSTS),
    evolve(control("hosts_miss_slot_moves", ("placement_converges",), 1), finding="a weight change"),
    control("routers_keep_their_first_table", ("placement_converges",), DEFAULT.duration_s, *LEADERS_AND_HOSTS),
    evolve(
        control(
            "rounds_are_restarted",
            ("barrier_order",),
            5,
            on("h1", "pause", "h1", 0.5, 4),
            on("h2", "kill", "h2", 1, 3),
            on("h3", "kill", "h3", 2, 2),
        ),
        policy=Policy.BARRIER,
        hosts=4,
    ),
    evolve(control("task_exception_is_not_retrieved", ("logs",), 2), finding="seeded: nobody takes this"),
    evolve(control("calls_skip_the_turn_lock", ("turn_based",), 3), long_turns=0.7),
    evolve(
        control("lease_check_ignores_expiry", ("lease_check",), 10, on("hosts", "pause", "h1,h2", 1, 8)),
        long_turns=0,
        blocking_turns=0.8,
    ),
    evolve(
        control("elections_need_every_replica", ("failover",), 21, on("replicas", "kill", "leader", 0.5, 20)),
        finding="without replica",
    ),
    control("moved_slot_keeps_its_token", ("grants",), 2, on("hosts", "kill", "h1", 0.2, 1.5)),
    control("host_ignores_removal_notice", ("recovery",), 9, on("hosts", "pause", "h1", 0.5, 8)),
    control("hosts_exit_when_removed", ("processes",), 5, on("hosts", "host_removed", "h1", 0.5, 3)),
    control("journal_not_synced", ("linearizability_mark", "replicas"), 8, on("replicas", "tail_loss", "all", 2, 5)),
    control("leases_never_expire", ("grants",), 12, on("network", "partition", "h1", 0.5, 11)),
    *(
        evolve(control(bug, ("single_activation",), REMOVED.duration_s, *REMOVED.faults), times=REMOVED.times)
        for bug in ("grant_ignores_pending", "new_leader_does_not_wait")
    ),
    control("new_leaders_reject_changes", ("recovery",), 1),
    control(
        "admin_reads_skip_quorum",
        ("linearizability_mark",),
        7,
        on("network", "partition", "follower", 0.5, 6, style="refuse", **{"from": "replicas"}),
    ),
    control("replicas_assign_slots_differently", ("replicas", "tables"), 7, on("hosts", "kill", "h1", 0.5, 6)),
    control("restarted_replicas_forget_replies", ("replicas",), 9, on("replicas", "kill", "leader", 0.5, 2)),
    evolve(
        control("group_commit_replies_when_queued", ("saves",), 6, on("network", "store_outage", "all", 1, 4)),
        store="postgres",
    ),
    control("keys_move_before_functions_return", ("single_key_owner",), 4, on("hosts", "restart", "h1", 0.5, 1)),
    control("only_the_first_grant_starts_keys", ("keys_run",), 9, on("hosts", "kill", "h1,h2", 0.5, 8)),
    *(
        evolve(control(bug, ("transfers",), 3), workloads=("transfers",), store="postgres", finding=finding)
        for bug, finding in (
            ("messages_of_a_turn_are_reversed", "received"),
            ("messages_cannot_send_messages", "add up"),
        )
    ),
    *(
        evolve(
            control(bug, ("idempotent_calls",), 8), workloads=("idempotent_calls",), store="postgres", finding=finding
        )
        for bug, finding in (
            ("receipts_are_not_looked_up", "is doubled"),
            ("exceptions_leave_no_receipt", "was declined"),
            ("receipts_are_swept_early", "is doubled"),
        )
    ),
    evolve(control("periods_count_from_the_delivery", ("reminders",), 5), workloads=("reminders",), finding="drifted"),
    evolve(
        control("activations_outlive_deletions", ("sessions",), 8), workloads=("sessions",), finding="later deletion"
    ),
    evolve(
        control("cleanup_removes_stored_state", ("sessions",), 15),
        workloads=("sessions",),
        has_cleanup=True,
        finding="has lost",
    ),
    evolve(control("delays_are_ignored", ("delayed_messages",), 2), workloads=("delayed_messages",), finding="early"),
    control("saves_are_dropped", ("saves",), 2),
    *(
        evolve(
            control(
                f"{kind}_reply_before_commit",
                ("tickets",),
                16,
                *(on("network", "store_outage", "all", at_s, 1) for at_s in (1, 7, 13)),
            ),
            store="postgres",
            finding="Turnstile/",
        )
        for kind in ("batches", "turns")
    ),
    evolve(
        control("silent_hosts_are_not_evicted", ("failover",), 10, on("hosts", "pause", "h1", 1, 9)),
        finding="no other host",
    ),
    evolve(
        control(
            "unknown_outcomes_retried",
            ("acknowledged_once", "linearizability_list", "one_turn"),
            8,
            on("network", "resets", "host", 0.5, 7, pause_ms=500),
        ),
        long_turns=0.7,
    ),
    # Like the scenario with two zombies, but the store lets their late writes through.
    control("stores_compare_only_versions", ("fence_monotonic",), 10, on("hosts", "pause", "h1,h2", 1, 8)),
    control("writes_ignore_fencing_token", ("fence_monotonic",), 10, on("hosts", "pause", "h1,h2", 1, 8)),
    Schedule(
        "clock-rate-beyond-the-bound",
        42,
        58,
        (
            on("h1-clock", "clock_rate", "h1", 0.5, 55, ppm=-600_000),
            # Under libfaketime, a host takes four times as long to start, which can be half a minute.
            on("network", "partition", "h1,c1", 36, 12, style="black_hole"),
        ),
        "A clock that runs at two fifths of its rate, far beyond the bound, lets a cut-off host serve after its lease",
        # The overlap lasts about a second. Calls can miss it, but a key's function runs all the time.
        expect=("single_activation", "single_key_owner"),
    ),
)
