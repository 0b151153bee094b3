"""The ownership workload: an `owned` function that nobody calls.

It checks `SingleActivation` and `FenceMonotonic` at each start, and `EventuallyServed` after the last fault.
"""

import asyncio
from typing import cast

from callboard.host import OwnedKey, owned
from callboard.testing.virtual_time import current_process
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.hosts import HostProcess
from harness.simulation.environment.world import World, get_world
from harness.simulation.plan import are_all_planned

TYPE_NAME = "Tenant"
KEYS = ("a", "b", "c", "d")
GRACE_MS = 600
CLEANUP_MS = 30
RESTART_S = 5.0
"""Exceeds the backoff after two crashes in a row."""


@owned(TYPE_NAME, keys=KEYS, grace_ms=GRACE_MS)
async def serve_tenant(key: OwnedKey) -> None:
    """Hold the key until it leaves. If the plan has long turns, sometimes outlast the drain or the grace period."""
    process = cast("HostProcess", current_process())
    world = get_world()
    _check_start(world, process, key)
    process.note("key_started", key=key.name, fence=key.fence)
    process.running_keys[key.name] = process.incarnation
    try:
        await key.wait_until_leaving()
        is_slow = world.long_turns and world.plan.long_percent
        await asyncio.sleep(process.random.uniform(0, 1.5 * GRACE_MS if is_slow else CLEANUP_MS) / 1000)
    except asyncio.CancelledError:
        await asyncio.sleep(CLEANUP_MS / 1000)
        raise
    finally:
        process.running_keys.pop(key.name, None)


def _list_holders(world: World, name: str) -> list[HostProcess]:
    """Return the processes that run a key under a valid lease. `OwnedKey.held` would hide a premature release."""
    running = (each for each in world.lives if each.alive and each.running_keys.get(name) == each.incarnation)
    return [each for each in running if each.lease_remaining_ms()]


def _check_start(world: World, process: HostProcess, key: OwnedKey) -> None:
    what = f"{process.name} starts key {key.name}"
    for other in _list_holders(world, key.name):
        world.report_violation("SingleActivation", f"{what}, which {other.name} still runs under a valid lease")
    if key.fence < (newest := world.key_fences.get(key.name, 0)):
        world.report_violation("FenceMonotonic", f"{what} with token {key.fence} after {newest}")
    world.key_fences[key.name] = key.fence


async def check_keys_run(world: World) -> None:
    """Wait up to `RESTART_S` for every key to run.

    Repeated crashes delay a key for minutes by design, so after unplanned faults a reported backoff is accepted.

    Raises:
        PropertyViolation: A key is not running.
    """
    until_s = world.loop.time() + RESTART_S
    while idle := {name for name in KEYS if not _list_holders(world, name)}:
        if world.loop.time() >= until_s:
            break
        await asyncio.sleep(0.1)
    if not are_all_planned(world.plan.faults):
        idle -= {name for life in world.living_hosts() for each in life.host._runtime.owned for name in each.backed_off}  # noqa: SLF001
    if idle:
        raise PropertyViolation("EventuallyServed", f"key {min(idle)} does not run, although placement has settled")
