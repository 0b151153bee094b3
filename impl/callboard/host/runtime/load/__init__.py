"""Admission control, and the measurements that it needs.

A host that accepts more calls than it can run answers all of them too late, and may even fail to renew its lease. But a
turn that has begun is an ordinary asyncio task, which the host must not pause. So the host decides everything before a
turn begins, from what it has measured of earlier turns. Read the modules in this order:

    `shedding`       Which calls are rejected
    `fair_queue`     When the other calls begin
    `monitor`        How much CPU time a turn uses
    `store_window`   How much work the store can take. `store_shares` divides that work between kinds of call
    `interrupts`     What happens if one turn blocks the event loop all the same
"""
