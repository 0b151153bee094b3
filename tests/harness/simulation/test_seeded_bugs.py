"""Tests that each simulator checker catches a seeded bug.

Any code change alters what a seed does. `python -m tests.seeded_bugs.seeds simulator` replaces the stale seeds.
"""

import re
from pathlib import Path

import pytest
from attrs import evolve

from callboard.consensus.pysyncobj_engine.options import CoreSettings
from callboard.core.state.versions import Policy
from callboard.testing.shared_log import LogTimes
from harness.seeded_bugs import BUGS, inject_bug
from harness.simulation.monitors.raft import DurableBeforeSend
from harness.simulation.plan import Plan, PlannedFault, QuietKind
from harness.simulation.run import run_plan
from tests.seeded_bugs.seeds import RecordedSeeds
from tests.support.claims import catching
from tests.support.plans import SEEDS_MAX, SMALL, TIMES

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SEEDS = RecordedSeeds("simulator", Path(__file__).with_name("seeds.json"))
IDLE = evolve(SMALL, duration_ms=3000, think_ms=(1000, 3000))
BUSY = evolve(IDLE, callers=2, think_ms=(5, 100))
LONG = evolve(BUSY, long_percent=50, resist_percent=0)
"""Half of the turns are long."""
TRANSFERS = evolve(IDLE, think_ms=(20, 400), workloads=("transfers",))
APPENDS = evolve(IDLE, think_ms=(20, 400), workloads=("idempotent_calls",))
SIDECARS = evolve(IDLE, sidecars=3)
EMBEDDED = evolve(
    IDLE, embedded=CoreSettings(election_min_ms=400, election_max_ms=800, heartbeat_ms=100, fallback_ms=1000)
)
SHORT = evolve(TIMES, lease_ms=300, drain_ms=50, margin_ms=50, tick_ms=50, failure_timeout_ms=400)
"""These leases are short enough to expire while requests to a slow store are in flight."""
LONG_TIMEOUTS = evolve(TIMES, failure_timeout_ms=6000)

JOINS = PlannedFault(500, "join"), PlannedFault(1500, "join")
TWIN = (PlannedFault(800, "twin"),)
LOST = (PlannedFault(500, "lose_host", 0, 1),)
ELECTIONS = tuple(PlannedFault(500 * number, "elect", number) for number in range(1, 5))
CHANGES_AT_ELECTIONS = tuple(
    fault
    for number, kind in enumerate(("join", "join", "leave", "join", "leave"))
    for fault in (PlannedFault(500 + 500 * number, kind), PlannedFault(505 + 500 * number, "elect", number))
)
MARKS_AT_ELECTIONS = (*ELECTIONS, *(PlannedFault(each.at_ms - 10, "mark", 0, 2, 500) for each in ELECTIONS))
SIDECAR_CHURN = tuple(
    fault
    for number in range(1, 9)
    for fault in (
        PlannedFault(300 * number, "reset_sidecar", number),
        PlannedFault(310 * number, "change_types", number + 1, number),
    )
)
CRASHES = tuple(PlannedFault(500 * number, "kill_replica", number, 0, 100) for number in range(1, 6))


def cut(for_ms: int) -> PlannedFault:
    """Return a fault that partitions one host from all replicas."""
    return PlannedFault(500, "cut_host", 0, 0, for_ms)


def require_violation(name: str, expected: str, plan: Plan) -> None:
    """Fail unless the plan, with the seed that is recorded under `name`, has a violation that matches `expected`."""

    def finds(seed: int) -> object:
        result = run_plan(evolve(plan, seed=seed))
        print(f"seed {seed}: {result.violated or 'nothing'} {result.text[:200]}")  # pytest shows this after a failure
        return re.search(f"^(also )?{expected}", f"{result.violated}: {result.text}", re.DOTALL | re.MULTILINE)

    SEEDS.require(name, finds, range(1, SEEDS_MAX + 1))


@pytest.mark.parametrize(
    ("bug", "finding", "plan"),
    [
        # -- the log
        catching(
            "state_depends_on_the_replica",
            "ReplicaAgreement: r. has a different state",
            evolve(IDLE, faults=CRASHES, log=LogTimes(snapshot_entries=10)),
        ),
        catching("replies_are_not_cached", "ApplyOnce: request", evolve(IDLE, log=LogTimes(replies_lost_percent=40))),
        catching("retries_omit_request_id", "ApplyOnce: a retry", evolve(IDLE, log=LogTimes(replies_lost_percent=40))),
        catching("vote_skips_the_sync", "DurableBeforeSend: r. votes", EMBEDDED),
        catching("votes_not_persisted", "DurableBeforeSend: r. votes", EMBEDDED),
        catching(
            "heartbeat_reply_skips_the_sync",
            "DurableBeforeSend: r. acknowledges",
            evolve(EMBEDDED, faults=tuple(PlannedFault(500, "freeze_replica", number, 0, 300) for number in range(2))),
        ),
        catching(
            "relays_wait_longer_for_each_leader",
            "NoRetriesWithoutFaults: .*a host has used up more than half",
            evolve(
                IDLE,
                duration_ms=8000,
                log=LogTimes(replies_lost_percent=0, lag_percent=0),
                quiet=QuietKind.ELECTIONS,
                faults=tuple(PlannedFault(800 * number, "elect") for number in range(1, 10)),
            ),
        ),
        catching("version_never_rises", "GenerationExact", SIDECARS),
        catching(
            "any_epoch_may_write",
            "LinearizableMembership: a command of epoch",
            evolve(IDLE, faults=CHANGES_AT_ELECTIONS, log=LogTimes(late_percent=100, inherited_percent=0)),
        ),
        catching(
            "leaves_reshuffle",
            "MinimalMovement: .* both of which stay",
            evolve(IDLE, faults=(PlannedFault(500, "leave"),)),
        ),
        catching(
            "restarts_reshuffle",
            "MinimalMovement: .* of the same name",
            evolve(IDLE, faults=(PlannedFault(500, "kill_host"),)),
        ),
        catching("new_hosts_get_only_free_slots", "Balance", IDLE),
        catching("fencing_tokens_decrease", "FenceMonotonic: fence of .* falls", IDLE),
        # -- what operators and routers see
        catching(
            "admin_reads_skip_quorum",
            "LinearizableMembership: key mark/",
            evolve(IDLE, duration_ms=8000, faults=(PlannedFault(500, "isolate_replica", 0, 0, 7000),)),
        ),
        catching(
            "unknown_change_reported_as_not_executed",
            "DefiniteOrUnknown: an operator was told",
            evolve(IDLE, faults=MARKS_AT_ELECTIONS, log=LogTimes(commit_ms=(20, 40), inherited_percent=100)),
        ),
        catching("lookups_count_slots_wrongly", "OwnerAgreement", IDLE),
        catching(
            "router_accepts_older_table",
            "TableMonotonic: c. installs",
            evolve(
                IDLE,
                log=LogTimes(lag_percent=60, lag_ms=(300, 800)),
                faults=tuple(PlannedFault(300 * number, ("join", "reset_all")[number % 2]) for number in range(1, 9)),
            ),
        ),
        catching("ranges_are_lost", "TableAgreement", IDLE),
        catching("routers_keep_their_first_table", "Convergence: c. lacks the newest table", IDLE),
        catching("removed_hosts_keep_their_table", "Convergence: .* lacks the newest table", evolve(IDLE, faults=TWIN)),
        # -- grants and leases
        catching("grant_ignores_pending", "SingleActivation: .* both may serve", evolve(BUSY, faults=JOINS)),
        catching("moved_slot_keeps_its_token", "FenceMonotonic: .* gets", IDLE),
        catching(
            "tombstone_removed_immediately",
            "GoneImpliesLeaseExpired",
            evolve(BUSY, faults=(cut(2400), PlannedFault(520, "remove"))),
        ),
        catching(
            "new_leader_does_not_wait",
            "GoneImpliesLeaseExpired",
            evolve(
                BUSY,
                handoff=LONG_TIMEOUTS,
                faults=(cut(2600), PlannedFault(520, "elect"), PlannedFault(1000, "remove")),
            ),
        ),
        catching("renewal_skips_quorum_check", "GoneImpliesLeaseExpired: .* after the last quorum check", BUSY),
        catching(
            "an_earlier_entry_confirms_the_leader",
            "GoneImpliesLeaseExpired: .* after the last quorum check",
            evolve(
                BUSY, faults=(PlannedFault(200, "other_namespace", 0, 0, 2500),) * 3, log=LogTimes(commit_ms=(80, 120))
            ),
        ),
        catching("lease_from_receipt", "GoneImpliesLeaseExpired: .* after the last quorum check", BUSY),
        catching(
            "deregisters_while_serving", "GoneImpliesLeaseExpired: .* declared gone", evolve(BUSY, hosts=1, faults=TWIN)
        ),
        catching(
            "any_process_can_deregister_host",
            "GoneImpliesLeaseExpired",
            evolve(BUSY, faults=(PlannedFault(500, "lie", 0, 0, 2400),)),
        ),
        catching(
            "old_group_renews_leases",
            "GoneImpliesLeaseExpired",
            evolve(BUSY, duration_ms=8000, faults=(PlannedFault(500, "move_cluster"),)),
        ),
        catching(
            "admits_to_lost_slot",
            "TurnsInsideGrants: .* admits",
            evolve(LONG, callers=4, long_percent=80, faults=(PlannedFault(300, "cut_host", 2, 0, 2500), *JOINS)),
        ),
        catching(
            "lease_check_ignores_the_fence",
            "TurnsInsideGrants: .* allows an effect",
            evolve(LONG, handoff=LONG_TIMEOUTS, long_ms=3000, resist_percent=100, faults=(cut(2300),)),
        ),
        catching("admits_up_to_the_cancel_deadline", "DrainIsGiven", evolve(BUSY, faults=(cut(2400),))),
        catching(
            "leases_never_expire",
            "DuplicateWindow",
            evolve(BUSY, policy=Policy.EVENTUAL, handoff=evolve(TIMES, max_isolation_ms=2000), faults=(cut(2400),)),
        ),
        catching(
            "reads_ignore_fencing_token",
            "StoreHasOneCluster",
            evolve(BUSY, faults=(PlannedFault(500, "lose_store", 0, 0, 2000),)),
        ),
        catching(
            "hosts_serve_any_cluster",
            "CallsStayInCluster",
            evolve(BUSY, faults=(PlannedFault(500, "reuse_address", 0, 0, 2500),)),
        ),
        # -- liveness
        catching("silent_hosts_are_not_evicted", "Convergence: members .* are not running", evolve(IDLE, faults=LOST)),
        catching("leader_ignores_table_acks", "Convergence: .* after recovery, without any fault", IDLE),
        catching("tombstones_stay", "EventuallyServed: slot", evolve(IDLE, faults=LOST)),
        catching("leaving_hosts_wait_forever", "EventuallyServed: .* have not left", IDLE),
        catching(
            "grace_without_end",
            "Convergence: members are",
            evolve(
                SIDECARS,
                hosts=1,
                faults=(PlannedFault(500, "kill_leader", 0, 0, 2000), PlannedFault(520, "stop_sidecar")),
            ),
        ),
        catching(
            "one_slow_host_delays_all",
            "SlowHostIsolation: .* though no former owner is slow",
            evolve(
                IDLE, handoff=LONG_TIMEOUTS, faults=(PlannedFault(2800, "lose_host", 0, 1), PlannedFault(2850, "join"))
            ),
        ),
        # -- actors and their callers
        catching("calls_skip_the_turn_lock", "TurnBased", BUSY),
        catching(
            "late_turn_reported_as_not_executed",
            "DefiniteOrUnknown: .* had a turn",
            evolve(BUSY, duration_ms=6000, faults=(PlannedFault(500, "slow_store", 0, 899, 5000),)),
        ),
        catching(
            "unknown_outcomes_retried",
            "DefiniteOrUnknown: .* (appears 2 times|is not linearizable)",
            evolve(BUSY, faults=tuple(PlannedFault(500 * number, "reset_all") for number in range(1, 6))),
        ),
        catching(
            "the_store_reads_from_a_lagging_copy",
            "DefiniteOrUnknown: key list/.* is not linearizable",
            evolve(BUSY, faults=JOINS),
        ),
        *(
            catching(
                bug,
                "FenceMonotonic: .* was accepted after",
                evolve(
                    BUSY,
                    handoff=SHORT,
                    callers=4,
                    long_percent=20,
                    faults=(
                        PlannedFault(200, "slow_store", 0, 899, 1500),
                        *(PlannedFault(1690 + n, "kill_host", n, 0, 300) for n in (0, 1)),
                    ),
                ),
            )
            for bug in ("writes_ignore_fencing_token", "stores_compare_only_versions")
        ),
        catching(
            "the_runtime_skips_the_lease_check",
            "TurnsInsideGrants: .* starts a turn",
            evolve(
                BUSY,
                duration_ms=4000,
                callers=4,
                actors=20,
                think_ms=(1, 20),
                faults=(PlannedFault(300, "slow_store", 0, 298, 3700), PlannedFault(600, "freeze_host", 0, 0, 2300)),
            ),
        ),
        catching(
            "new_leader_misses_leave_request",
            "PlannedChanges: .* could not hand off its actors",
            evolve(IDLE, faults=(PlannedFault(500, "stop_replica", 0, 1, 300), PlannedFault(550, "leave"))),
        ),
        catching("cancels_immediately", "PlannedChanges", evolve(BUSY, faults=JOINS)),
        catching(
            "lost_reminders_are_acknowledged",
            "RemindersFire: .* neither delivered nor in the store",
            evolve(BUSY, faults=(PlannedFault(500, "store_rejects", 0, 1, 2000),)),
        ),
        catching(
            "new_owner_ignores_reminders",
            "RemindersFire: .* was due",
            evolve(BUSY, faults=(PlannedFault(2000, "leave"),)),
        ),
        catching("keys_move_before_functions_return", "SingleActivation: .* starts key", evolve(IDLE, faults=JOINS)),
        catching("only_the_first_grant_starts_keys", "EventuallyServed: key", evolve(IDLE, hosts=2, faults=LOST)),
        catching("cancelled_reminders_stay", "RemindersFire: .* after it was cancelled", BUSY),
        catching("periods_count_from_the_delivery", "RemindersFire: .* drifted from its schedule", BUSY),
        *(
            catching(
                bug, "SeenIsStored: .*Turnstile", evolve(BUSY, faults=(PlannedFault(500, "slow_store", 0, 0, 2000),))
            )
            for bug in ("batches_reply_before_commit", "turns_reply_before_commit")
        ),
        catching(
            "group_commit_replies_when_queued",
            "SeenIsStored",
            evolve(BUSY, faults=(PlannedFault(500, "store_away", 0, 1, 500),)),
        ),
        catching(
            "unanswered_batches_are_retried",
            "NoUnexpectedErrors: .* version conflict with itself",
            evolve(BUSY, faults=(PlannedFault(500, "store_loses_replies", 0, 1, 2000),)),
        ),
        catching("results_are_sent_before_save", "SeenIsStored", BUSY),
        catching(
            "activations_begin_with_an_empty_state",
            "SeenIsStored: .* lost at the end",
            evolve(BUSY, duration_ms=1500, faults=JOINS[:1]),
        ),
        catching("streamed_results_are_duplicated", "DefiniteOrUnknown: operation .* repeats", BUSY),
        catching(
            "ended_streams_keep_their_connections",
            "NothingLeft: .* several connections",
            evolve(BUSY, delay_ms=20, cancel_percent=10),
        ),
        catching("loads_do_not_wait_for_saves", "NoUnexpectedErrors: .* conflict with itself", BUSY),
        catching("abandoned_calls_stay_open", "NothingLeft", evolve(BUSY, delay_ms=20, cancel_percent=10)),
        # -- messages
        catching("messages_of_a_turn_are_reversed", "MessagesApplyOnce: message", TRANSFERS),
        catching("messages_cannot_send_messages", "MessagesApplyOnce: the balances add up to -", TRANSFERS),
        catching(
            "rollbacks_keep_messages",
            "MessagesApplyOnce: the balances add up to [0-9]",
            evolve(TRANSFERS, duration_ms=20_000),
        ),
        # -- idempotent calls
        catching("receipts_are_not_looked_up", "CallsApplyOnce: token .* is doubled", APPENDS),
        catching("exceptions_leave_no_receipt", "AnswersAreTrue: token .* was declined", APPENDS),
        catching("receipts_are_swept_early", "CallsApplyOnce: token .* is doubled", APPENDS),
        # -- entries
        catching("rollbacks_keep_entries", "EntriesFollowState", evolve(TRANSFERS, duration_ms=20_000)),
        catching(
            "reads_ignore_savepoints",
            "EntriesFollowState",
            evolve(TRANSFERS, duration_ms=6000, faults=(PlannedFault(500, "slow_store", 0, 100, 5000),)),
        ),
        # -- sidecars
        catching("update_before_all_have_locked", "BarrierOrder: round", SIDECARS),
        catching("unlock_without_update", "BarrierOrder: .* gets unlock", SIDECARS),
        catching(
            "acknowledgement_without_version",
            "BarrierOrder: round .* has not acknowledged",
            evolve(
                SIDECARS,
                sidecars=5,
                delay_ms=60,
                faults=tuple(sorted(SIDECAR_CHURN + ELECTIONS, key=lambda fault: fault.at_ms)),
            ),
        ),
        catching(
            "push_of_an_old_version",
            "TableMonotonic: dapr/",
            evolve(SIDECARS, faults=(PlannedFault(500, "start_sidecar"), PlannedFault(1200, "reset_sidecar"))),
        ),
        catching(
            "timeout_cuts_everyone",
            "SlowHostIsolation: .* is disconnected although",
            evolve(
                SIDECARS,
                duration_ms=5000,
                faults=(PlannedFault(500, "freeze_sidecar", 0, 0, 4400), PlannedFault(600, "start_sidecar")),
            ),
        ),
        catching(
            "no_timeout",
            "SlowHostIsolation: round .* without timing out",
            evolve(
                SIDECARS,
                duration_ms=6000,
                faults=(PlannedFault(500, "freeze_sidecar", 0, 0, 5400), PlannedFault(600, "start_sidecar")),
            ),
        ),
        # -- processes
        catching("task_exception_is_not_retrieved", "NoUnexpectedErrors: .* never retrieved", IDLE),
        catching(
            "only_the_first_leader_starts_an_epoch", "NoUnexpectedErrors: r. logs", evolve(IDLE, faults=ELECTIONS)
        ),
        catching("stopped_replica_leaks_task", "NoUnexpectedErrors: .* leaves 1 tasks behind", IDLE),
    ],
)
def test_seeded_bug_is_found(bug: str, finding: str, plan: Plan) -> None:
    with inject_bug(BUGS[bug]):
        require_violation(bug, finding, plan)


@pytest.mark.catches("journal_not_synced")
def test_lost_entry_is_detected_without_the_check_of_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DurableBeforeSend, "observe", lambda *_: None)
    plan = evolve(EMBEDDED, faults=tuple(PlannedFault(1000 * number, "power_all", 0, 0, 100) for number in (1, 2)))
    test_seeded_bug_is_found("journal_not_synced", "DurableMembership", plan)


def test_excessive_clock_drift_is_detected() -> None:
    """The simulator must report a lease violation when clocks drift far beyond the tolerated 1%."""
    plan = evolve(BUSY, clock_error_ppm=300_000, faults=(cut(4000),))
    require_violation("excessive_clock_drift", "GoneImpliesLeaseExpired", plan)
