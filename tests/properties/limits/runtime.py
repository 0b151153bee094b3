"""The limits of the actor runtime that examples shrink."""

from tests.properties.limits.group import Group

TRAFFIC = ("bursts", "messages", "receipts", "overload")
"""The searches that play the plans of traffic/plans.py. They share their limits."""
_ALL = (*TRAFFIC, "turns", "pipeline", "together")
_RECEIPT_CLOCK = "host.runtime.transactions.receipt_clock"
_STEADY_CLOCK = "host.runtime.reminders.steady_clock"
_REMINDERS = "host.common.limits.ReminderSettings"
_RUNTIME = "host.common.limits.RuntimeLimits"
_RECEIPTS = "host.stores.rows.receipts"

_TRANSACTIONS = Group(
    (*_ALL, "savepoints"),
    {
        "host.actor.state._SMALL_BYTES": (0, 40),
        "host.actor.state._TINY_BYTES": (0, 40),
        "host.runtime.activations.untracked.TRACKED_MAX": (0, 1),
        "host.runtime.isolation.references.USES_BEFORE_COUNT": (1, 2),
        "host.runtime.isolation.snapshots.CHECKED_MAX": (2, 3),
        "host.runtime.transactions.entry_cache.HOST_BYTES_MAX": (0, 1000, 4000),
        "host.stores.base.ReminderQuery.limit": (1, 2, 5),
        "host.stores.batching.BATCH_REQUESTS_MAX": (1, 2, 3),
    },
)
_SIZES = Group(
    _ALL,
    {
        "host.actor.envelopes.WINDOW_MAX": (3, 5),
        "host.client.invoker.HINTS_MAX": (1,),
        "host.client.stream.LOSSES_MAX": (1,),
        "host.common.exchange.BATCH_BYTES": (1, 300),
        "host.common.exchange.MESSAGES_AHEAD": (2,),
        f"{_REMINDERS}.page": (1, 2, 5),
        "host.common.results.AHEAD_MAX": (1, 2),
        "host.runtime.activations.activation.PIPELINED_MAX": (2, 3, 8),
        "host.runtime.activations.failures.REPORT_THRESHOLD": (1, 2),
        "host.runtime.activations.look_ahead.READS_MAX": (1, 3),
        "host.runtime.activations.sweeper.SLICE_STEPS": (1, 2),
        "host.runtime.activations.sweeper.SLICE_TURNS": (1, 2),
        "host.runtime.reminders.alarms.PROBE": (1, 2),
        "host.runtime.reminders.backlog.QUEUE_ROOM": (1, 8),
        "host.runtime.reminders.backlog.ROOM": (1, 4),
        "host.runtime.reminders.queue.KEPT_PAYLOAD_BYTES_MAX": (0,),
        "host.runtime.transactions.committer.SENDERS_MAX": (1, 2),
        "host.runtime.transactions.pipelined_committer.FOUND_MAX": (1, 2),
        "host.runtime.transactions.receipts.RECENT_MAX": (1, 3, 8),
        "host.runtime.transactions.receipts.SWEEP_PAGE": (1, 2, 5),
        "host.runtime.transactions.receipts.SWEEP_PAGES_MAX": (1, 2),
        "host.runtime.transactions.reruns.WAITING_MAX": (2, 4),
        "host.runtime.turns.lifecycle.LOADS_MAX": (1, 2),
        "host.runtime.turns.runner.BATCH_TURNS_MAX": (1, 2, 3),
        "host.stores.rows.delayed.PAGE": (1, 2, 5),
    },
)
_WAITS = Group(
    _ALL,
    {
        "host.client.invoker.HINT_TTL_MS": (10, 200),
        "host.client.pool.IDLE_MS": (2_000,),
        "host.client.repeats.PAUSE_MAX_MS": (200, 500),
        "host.common.limits.LOST_MAX_MS": (5_000, 30_000),
        f"{_RUNTIME}.early_wait_ms": (20, 200),
        f"{_RUNTIME}.idle_check_ms": (500,),
        "host.runtime.context.timers.RETRY_MS": (20,),
        "host.runtime.messages.delivery.AGE_CHECK_MS": (3_000,),
        "host.runtime.messages.delivery.SLOW_CALL_MS": (5, 100),
        "host.runtime.messages.pairs.CRASH_DELAY_MAX_MS": (1_000, 10_000),
        "host.runtime.messages.stuck.LATE_MS": (1_000, 10_000),
        "host.runtime.reminders.delivery.LONG_MS": (10, 300),
        "host.runtime.reminders.fast_clocks.PAUSE_MS": (1_000,),
        "host.runtime.transactions.reruns.KEPT_MS": (90_000,),
        "host.runtime.turns.deadlines.OVERDUE_MS": (100, 1_000),
        "host.runtime.turns.executor.CLOSE_GRACE_MS": (10, 100),
    },
)
_CLOCKS = Group(
    (*TRAFFIC, "clocks"),
    {
        f"{_RECEIPT_CLOCK}.GAP_MS_MAX": (2_000, 5_000),
        f"{_RECEIPT_CLOCK}.STEP_MS": (100,),
        f"{_RECEIPT_CLOCK}.TRUSTED_AFTER_MS": (6_000, 20_000),
        f"{_STEADY_CLOCK}.CLOCK_CHECK_MS": (1_000,),
        f"{_STEADY_CLOCK}.JUMP_DELAY_MS": (3_000, 20_000),
        f"{_STEADY_CLOCK}.STEP_MS": (100,),
        "host.runtime.transactions.delays.AHEAD_MS": (3_000, 10_000),
    },
)
_SCHEDULES = Group(
    TRAFFIC,
    {
        "host.cleaner.CHECK_MS": (2_000, 10_000),
        "host.cleaner.INTERVAL_MS": (30_000, 120_000),
        f"{_REMINDERS}.accesses_max": (1, 2),
        f"{_REMINDERS}.deliveries_max": (1, 2),
        f"{_REMINDERS}.retry_max_ms": (2_000, 5_000),
        f"{_REMINDERS}.retry_ms": (20, 200),
        f"{_REMINDERS}.scan_ms": (500, 5_000),
        f"{_REMINDERS}.waiting_max": (0, 1),
        f"{_RUNTIME}.retain_ms": (100, 3_000),
        "host.execution.saves.SAVE_GRACE_MS": (1, 20),
        "host.runtime.reminders.scanner.SCAN_MAX_MS": (120_000,),
        f"{_RECEIPTS}.GRACE_MS": (6_000, 15_000),
        f"{_RECEIPTS}.OVERDUE_MS": (20_000, 90_000),
    },
)
CAPACITIES = Group(
    TRAFFIC,
    {
        "host.common.exchange.CALLS_MAX": (4, 12),
        f"{_REMINDERS}.loaded_max": (1, 2, 4),
        f"{_RUNTIME}.activations_max": (1, 2),
        f"{_RUNTIME}.early_calls_max": (0, 2),
        f"{_RUNTIME}.timers_per_actor_max": (4,),
        "host.runtime.load.shedding.QUEUED_MAX": (2, 8),
        "host.runtime.load.shedding.QUEUED_MS": (10, 100),
        "host.runtime.load.shedding.TARGET_MS": (1, 10),
        "host.runtime.load.store_window.INITIAL_WINDOW": (1, 2),
        "host.stores.base.MESSAGES_PER_ACTOR_MAX": (2, 4, 12),
        "host.stores.base.REMINDERS_PER_ACTOR_MAX": (2, 4),
        "host.stores.base.WAITING_MAX": (2, 4),
        "host.stores.entries.CHANGES_MAX": (2, 6, 20),
        "host.stores.rows.delayed.DELAYED_PER_ACTOR_MAX": (2, 5),
        "host.common.idempotency.ANSWER_BYTES_MAX": (33, 60),
    },
    share=0.4,
)
"""Beyond these, work is refused or put off. So calls may fail, and messages may be late, without any fault."""
_BATCHES = Group(
    ("batches",),
    {
        "host.stores.base.ReminderQuery.limit": (1, 2),
        "host.stores.batching.BATCH_BYTES_MAX": (1, 15_000),
        "host.stores.batching.BATCH_REQUESTS_MAX": (1, 2, 3),
        "host.stores.sqlite.database.LOG_BYTES_MAX": (50_000,),
    },
)
GROUPS = (_TRANSACTIONS, _SIZES, _WAITS, _CLOCKS, _SCHEDULES, CAPACITIES, _BATCHES)
RELATIONS = (
    # Otherwise two readings that are far apart would make a host trust a step that has never lasted.
    (f"{_RECEIPT_CLOCK}.GAP_MS_MAX", f"{_RECEIPT_CLOCK}.TRUSTED_AFTER_MS"),
    # An adjustment that is trusted immediately must neither end a receipt, nor look like a faulty clock.
    (f"{_RECEIPT_CLOCK}.STEP_MS", f"{_RECEIPTS}.GRACE_MS"),
    (f"{_STEADY_CLOCK}.STEP_MS", "host.runtime.transactions.delays.AHEAD_MS"),
    # The cleanup leaves the receipts of an actor that is in use for longer, and never removes one sooner.
    (f"{_RECEIPTS}.GRACE_MS", f"{_RECEIPTS}.OVERDUE_MS"),
    ("host.cleaner.CHECK_MS", "host.cleaner.INTERVAL_MS"),
    # Tickets must last until the next attempt.
    ("host.common.limits.LOST_MAX_MS", "host.runtime.transactions.reruns.KEPT_MS"),
)
