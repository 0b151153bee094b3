"""The limits of the actor runtime that examples shrink."""

from tests.properties.limits.group import Group

_TRAFFIC = ("turns", "messages", "delays", "receipts", "overload")
_CLOCK = "host.runtime.transactions.receipt_clock"
GROUPS = (
    Group(
        (*_TRAFFIC, "pipeline", "together"),
        {
            "host.common.exchange.BATCH_BYTES": (1, 300),
            "host.runtime.activations.activation.PIPELINED_MAX": (2, 3, 8),
            "host.runtime.activations.look_ahead.READS_MAX": (1, 3),
            "host.runtime.activations.sweeper.SLICE_TURNS": (1, 2),
            "host.runtime.reminders.alarms.PROBE": (1, 2),
            "host.runtime.reminders.backlog.QUEUE_ROOM": (1, 8),
            "host.runtime.reminders.backlog.ROOM": (1, 4),
            "host.runtime.reminders.queue.KEPT_PAYLOAD_BYTES_MAX": (0,),
            "host.runtime.transactions.committer.SENDERS_MAX": (1, 2),
            "host.runtime.transactions.entry_cache.HOST_BYTES_MAX": (0, 1000),
            "host.runtime.transactions.pipelined_committer.FOUND_MAX": (1, 2),
            "host.runtime.transactions.receipts.RECENT_MAX": (1, 3),
            "host.runtime.transactions.receipts.SWEEP_PAGE": (1, 2, 5),
            "host.runtime.transactions.receipts.SWEEP_PAGES_MAX": (1, 2),
            "host.runtime.turns.lifecycle.LOADS_MAX": (1, 2),
            "host.runtime.turns.runner.BATCH_TURNS_MAX": (1, 2, 3),
            "host.stores.rows.delayed.PAGE": (1, 2, 5),
        },
    ),
    Group(
        (*_TRAFFIC, "clocks"),
        {
            f"{_CLOCK}.TRUSTED_AFTER_MS": (6_000, 20_000),
            f"{_CLOCK}.GAP_MS_MAX": (2_000, 5_000),
            "host.runtime.messages.pairs.CRASH_DELAY_MAX_MS": (1_000, 10_000),
        },
    ),
    Group(("batches",), {"host.stores.batching.BATCH_REQUESTS_MAX": (1, 2, 3)}),
)
RELATIONS = (
    # Otherwise two readings that are far apart would make a host trust a step that has never lasted.
    (f"{_CLOCK}.GAP_MS_MAX", f"{_CLOCK}.TRUSTED_AFTER_MS"),
)
