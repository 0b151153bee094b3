"""Checks `NoRetriesWithoutFaults` while a quiet run lasts. `monitors/retries.py` defines waste and its exemptions."""

import asyncio

from callboard.server.hosts.table_streams import TableStream
from callboard.util.notifier import ChangeNotifier
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.world import World
from harness.simulation.monitors.retries import Waste

POLL_INTERVAL_S = 0.05
"""Sampling interval for leases and client retry counts."""
REGULAR_TIMEOUTS = frozenset({TableStream.wait.__qualname__, ChangeNotifier.wait.__qualname__})
"""Functions that time out by design: the watch heartbeat, and the retry backoff (counted as `Waste.RETRIED`)."""


async def check_no_retries(world: World, for_ms: int) -> None:
    """TableStream the cluster for `for_ms`, then raise `PropertyViolation` if any work was wasted."""
    monitor = world.quiet

    def on_timeout(function: str) -> None:
        if function not in REGULAR_TIMEOUTS:
            monitor.record_waste(Waste.TIMEOUT, function)

    monitor.is_watching = True
    world.loop.timed_out = on_timeout
    until_s = world.now_s() + for_ms / 1000
    retried = world.count_retries()
    while world.now_s() < until_s:
        await asyncio.sleep(POLL_INTERVAL_S)
        for host in world.living_hosts():
            if host.may_serve() and 2 * (host.lease_remaining_ms() or 0) < world.plan.handoff.lease_ms:
                monitor.record_waste(Waste.OLD_LEASE, host.name)
        before = retried
        retried = world.count_retries()
        if retried > before:
            monitor.record_waste(Waste.RETRIED, f"{retried - before} calls")
    monitor.is_watching = False
    world.loop.timed_out = None
    if monitor.found:
        lines = (f"{waste}, {len(each)} times, first {each[0]}" for waste, each in monitor.found.items())
        raise PropertyViolation("NoRetriesWithoutFaults", "\n".join(lines))
