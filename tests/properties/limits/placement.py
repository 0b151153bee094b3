"""The limits of the placement service, its engines and its members that examples shrink.

The walks draw the settings that they pass to the code themselves, such as those of an engine or a namespace.
"""

from tests.properties.limits.group import Group

_PROTOCOL = ("handoff", "operations", "stalls", "eventual")
_ETCD, _RAFT = "consensus.etcd_engine", "consensus.pysyncobj_engine"
_LEADER = "core.hosts.leader_events.LeaderLimits"
_SLOTS = "core.state.slot_membership"
_ENGINES = (
    Group(
        ("etcd",),
        {
            f"{_ETCD}.client.REDIAL_INTERVAL_S": (0.05,),
            f"{_ETCD}.client.REDIAL_TIMEOUT_S": (0.05, 1),
            f"{_ETCD}.client.REDIAL_WAIT_S": (0.01,),
            f"{_ETCD}.engine.CALL_TIMEOUT_MS": (300, 1000),
            f"{_ETCD}.engine.COMPACTION_RECHECK_S": (0.5, 3),
            f"{_ETCD}.engine.ETCD_POLL_S": (1, 3),
            f"{_ETCD}.engine.RESIGN_TIMEOUT_MS": (10, 100),
            f"{_ETCD}.engine.RETRY_PAUSE_S": (0.05,),
            f"{_ETCD}.follower.LOAD_TIMEOUT_MS": (500, 2000),
            f"{_ETCD}.follower.PAGE_ENTRIES": (1, 2, 5),
            f"{_ETCD}.follower.REJECTED_PAUSE_S": (0.1,),
            f"{_ETCD}.follower.REWATCH_PAUSE_S": (0.05,),
            f"{_ETCD}.follower.WATCH_PATIENCE_S": (0.01, 0.1),
            f"{_ETCD}.proposer.SEND_PAUSE_S": (0.02,),
            f"{_ETCD}.proposer.SEND_TIMEOUT_MS": (20, 100, 400),
            f"{_ETCD}.reads.READ_TIMEOUT_MS": (100, 400),
            f"{_ETCD}.snapshots.DELETE_POSITIONS": (2, 7),
        },
    ),
    Group(("etcd", "proposals"), {f"{_ETCD}.proposer.BATCH_COMMANDS_MAX": (1, 2, 5)}),
    Group(
        ("raft", "raft-steps", "cluster"),
        {f"{_RAFT}.core.READS_PER_PROPOSAL": (1, 2), f"{_RAFT}.reads.PEER_REQUESTS_MAX": (1, 2)},
    ),
    Group(("raft", "cluster"), {f"{_RAFT}.transport.CALLERS_LIMIT": (2, 4)}),
)
_CORE = (
    Group(
        _PROTOCOL,
        {
            "core.hosts.messages.ITEMS_MAX": (1, 2, 5),
            "core.hosts.joins.FORMER_PROCESSES_MAX": (1, 2),
            "core.state.table_view._PIECE": (1, 3, 8),
        },
    ),
    Group(
        (*_PROTOCOL, "cluster"),
        {
            "core.hosts.grants.REQUESTS_MAX": (1, 3),
            "core.hosts.host.HELLO_REPEAT_MS": (600,),
            "core.hosts.leader.INSTALL_TICKS": (1, 2),
            "core.hosts.liveness.BLACKOUT_MEMBERS_MIN": (1, 2),
            "core.hosts.liveness.BLACKOUT_TIMEOUTS": (2, 3),
            "core.hosts.liveness.LAGGING_IGNORED": (0, 1),
            "core.hosts.pacing.BURST": (1, 2),
            "core.hosts.streams.TAKEOVER_AFTER_MS": (100,),
            f"{_LEADER}.batch_items_max": (1, 2),
            f"{_LEADER}.steps_kept": (1, 2),
        },
    ),
    Group(
        ("operations",),
        {
            "core.hosts.host.RETAIN_AFTER_MS": (10, 60),
            "core.hosts.host.UNANSWERED_MAX": (2, 4),
            "core.hosts.leader.STORE_TAKEOVERS_MAX": (1, 2),
            "core.hosts.leader.WAITS_MAX": (8, 40),
            "core.hosts.leases.BLOCKED_MS": (100, 200),
            "core.hosts.messages.RETAINED_BYTES_MAX": (11, 25, 60),
            f"{_LEADER}.command_bytes_max": (1, 200),
            f"{_LEADER}.grants_max": (1, 3),
            f"{_LEADER}.streams_max": (6, 8),
            f"{_SLOTS}.HOST_MEMBERS_MAX": (4,),
            f"{_SLOTS}.TOMBSTONES_MAX": (6,),  # one batch may remove all of the walk's hosts
        },
    ),
    Group(
        ("operations", "drains", "cluster"),
        {
            "core.hosts.auto_drain.CONFIRM_PERIODS": (1, 2),
            "core.hosts.auto_drain.DOUBLINGS_MAX": (0, 1),
            "core.hosts.auto_drain.EXCUSED_PERIODS": (1, 2),
            "core.hosts.auto_drain.RECOVERY_PERIODS": (3, 5),
            "core.hosts.auto_drain.RESET_PERIODS": (12, 25),
            "core.hosts.auto_drain.SETTLE_PERIODS": (0, 1),
        },
    ),
    Group(
        ("connection", "cluster"),
        {
            "core.hosts.connection.GIVE_UP_MS": (4000, 10_000),
            "core.hosts.connection.LONGEST_PAUSE_MS": (100, 400),
            "core.hosts.connection.MUTE_AFTER_TIMEOUTS": (1, 2),
            "core.hosts.connection.SILENCE_MS": (1500,),
            "core.hosts.connection.TIMEOUT_DOUBLINGS_MAX": (0, 1),
        },
    ),
    Group(
        ("commands", "operations", "cluster", "hostile"),
        {
            "core.state.host_history.DEPARTURES_MAX": (2, 3),  # with 1, a removal would hide an eviction
            "core.state.loans.RETURN_S": (1, 5),
            "core.state.owner_history.HISTORY_BYTES": (0, 300, 1500),
            "core.state.store_owners.STORES_KEPT": (1, 2),
            f"{_SLOTS}.SWAPS_MAX": (1, 2),
        },
    ),
    Group(
        ("commands", "operations", "hostile"),  # the cluster's clients learn of evictions from this history
        {"core.state.host_history.FORMER_HOSTS_MAX": (1, 2), "core.state.host_history.KEPT_S": (2, 10)},
    ),
    Group(
        ("commands",),
        {
            "core.state.deleted_namespaces.NAMES_KEPT": (0, 1),
            "core.state.handoff.SPANS_MAX": (2, 4),
            "core.state.membership.NAMESPACES_MAX": (1, 2),
            "core.state.membership.OPERATOR_RESULTS_MAX": (1, 3),
            "core.state.membership.RESULTS_PER_SESSION_MAX": (1, 3),
            "core.state.membership.SESSIONS_MAX": (2, 3),
            "core.state.membership.SESSION_IDLE_ENTRIES": (5, 20),
            "core.state.records.ACTOR_TYPES_PER_HOST_MAX": (2,),
            "core.state.records.HOST_RECORD_BYTES_MAX": (200,),
            "core.state.sidecar_membership.MEMBERS_MAX": (1, 2),
            "core.state.table_view._PIECE": (1, 3, 8),
            f"{_SLOTS}.ACTOR_TYPES_PER_NAMESPACE_MAX": (2, 3),
            f"{_SLOTS}.HOST_MEMBERS_MAX": (2, 3),
            f"{_SLOTS}.LABELS_MAX": (1,),
            f"{_SLOTS}.MARKS_MAX": (1, 2),
            f"{_SLOTS}.SLOTS_PER_NAMESPACE_MAX": (32, 48),
            f"{_SLOTS}.TOMBSTONES_MAX": (2, 4),
        },
    ),
    Group(("tables",), {"core.state.table_view._PIECE": (1, 3, 8)}),
    Group(
        ("liveness",),
        {"core.hosts.liveness.BLACKOUT_MEMBERS_MIN": (1, 2), "core.hosts.liveness.BLACKOUT_TIMEOUTS": (2, 3)},
    ),
    Group(("balancing",), {"core.hosts.balancer.TABLE_SLOTS_MAX": (64, 128), f"{_SLOTS}.SWAPS_MAX": (1, 2, 5)}),
)
_SERVICE = Group(
    ("cluster",),
    {
        "agent.session.HOLD_MS": (100, 300),
        "agent.session.LEAVE_TIMEOUT_MS": (100, 1000),
        "core.fitness.BACKOFF_MAX": (1, 2),
        "core.fitness.BACKOFF_RESET_S": (3,),
        "core.fitness.LAG_SAMPLES": (2,),
        "core.fitness.RECOVERY_S": (0.5, 2),
        "core.fitness.RETRY_S": (1, 3),
        "core.hosts.balancer.LASTING_MS": (0, 1000),
        "core.hosts.host.RETAIN_AFTER_MS": (10, 60),
        "core.hosts.host.UNANSWERED_MAX": (3, 6),
        "core.hosts.joins.FORMER_PROCESSES_MAX": (1, 2),
        "core.hosts.leases.PROBE_HOLD_MS": (200, 1000),
        "core.hosts.messages.ITEMS_MAX": (16,),  # a load report lists up to 16 slots
        "core.hosts.spreading.EXCESS_HOSTS_MAX": (0, 1),
        "core.hosts.store_copies.RECONNECT_MS": (100,),
        "core.state.membership.OPERATOR_RESULTS_MAX": (32,),
        "core.state.membership.RESULTS_PER_SESSION_MAX": (4, 8),
        "core.state.membership.SESSIONS_MAX": (2, 3),
        "core.state.membership.SESSION_IDLE_ENTRIES": (5, 20),
        "placement.driver.CUT_OFF_MS": (100,),
        "placement.driver.DEREGISTER_TIMEOUT_MS": (100, 1000),
        "placement.driver.OUTGOING_MAX": (8,),
        "placement.quorum_probe.CONFIRM_PAUSE_MAX_S": (2,),
        "placement.quorum_probe.RETRY_PAUSE_S": (0.3,),
        "placement.usage.WINDOW_MS": (500, 2000),
        "placement.watch.OLDER_TABLES_S": (3,),
        "placement.watch.WATCH_SILENCE_S": (3,),
        "placement.watch.WATCH_START_S": (0.5, 1),
        "server.admin.mutations.RESULTS_KEPT": (1, 4),
        "server.dapr.stream.WAITING_ORDERS_MAX": (4, 6),
        "server.dapr.stream.WRITING_MAX": (1, 2),
        "server.failing_work.OUTAGE_S": (10,),
        "server.hosts.admission.BATCH_SIZE": (1, 2),
        "server.hosts.admission.QUORUM_TIMEOUT_MS": (100, 300),
        "server.hosts.balancing.QUIET_MS": (500, 2000),
        "server.hosts.balancing.ROUND_MS": (500, 1000),
        "server.hosts.driver.PROBES_MAX": (1,),
        "server.hosts.driver.TABLES_KEPT": (1, 2),
        "server.hosts.limits.WINDOW_BYTES": (200, 1000),
        "server.hosts.limits.WINDOW_MESSAGES": (4, 8),
        "server.hosts.relay.PARTS_BYTES": (1, 300),
        "server.hosts.relay.SILENT_S": (1, 2),
        "server.hosts.relay.WAITING_BYTES": (5000,),
        "server.hosts.stores.CHECK_INTERVAL_MS": (100,),
        "server.hosts.stores.DEMANDS_MAX": (1,),
        "server.hosts.stream.DIGESTS_KEPT": (1, 2),
        "server.hosts.table_streams.DELTAS_KEPT": (1, 2),
        "server.leader.port_probes.AWAIT_PEERS_S": (1, 3),
        "server.leader.port_probes.REDIAL_S": (1,),
        "server.replica.LEADER_POLL_S": (0.3,),
        "server.settings.HostServiceSettings.hello_timeout_ms": (500,),
        "server.settings.HostServiceSettings.leader_timeout_ms": (300, 1500),
        "server.settings.HostServiceSettings.waiting_messages_max": (16,),
        "server.settings.READ_BARRIER_TIMEOUT_MS": (100, 500),
        "server.sidecar_service.SMALL_ORDER_BYTES": (0, 100),
        f"{_LEADER}.grants_max": (2, 4),
        f"{_RAFT}.options.CoreSettings.batch_bytes": (100, 1000),
        f"{_RAFT}.options.CoreSettings.chunk_bytes": (500, 2000),
        f"{_RAFT}.options.CoreSettings.snapshot_bytes": (1000,),
        f"{_RAFT}.options.PysyncobjOptions.handshake_ms": (1000,),
        f"{_RAFT}.options.PysyncobjOptions.silence_ms": (500, 1000),
    },
)
GROUPS = (*_ENGINES, *_CORE, _SERVICE)
RELATIONS = (
    # Otherwise a process that repeats its hello only once could not take over its name.
    ("core.hosts.streams.TAKEOVER_AFTER_MS", "core.hosts.host.HELLO_REPEAT_MS"),
    # Otherwise a drained host would return before its first probation has ended.
    ("core.hosts.auto_drain.RECOVERY_PERIODS", "core.hosts.auto_drain.RESET_PERIODS"),
)
