"""Small simulator plans."""

from callboard.core.state.slot_records import HandoffSettings
from harness.simulation.plan import Plan

TIMES = HandoffSettings(lease_ms=2000, drain_ms=400, margin_ms=200, tick_ms=200, failure_timeout_ms=2300)
SMALL = Plan(seed=1, handoff=TIMES, duration_ms=6000, hosts=3, callers=1, workloads=("tickets", "reminders"))
SEEDS_MAX = 100
"""The maximum number of seeds that a test tries in order to reach a situation."""
