"""One table of load shapes: admission control must leave a healthy host alone, and keep an overloaded one useful.

To compare two designs, run this with `-s`, which prints each result. SHAPES_SEED selects other arrivals, but the
thresholds for overload fit only the default seed.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import Processor
from harness.seeded_bugs import BUGS, inject_bug
from tests.host.runtime.load import shapes
from tests.host.runtime.load.shapes import Load, beside_large_calls, mixed, slow_then_cheap, steady, uneven

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]

SEED = int(os.environ.get("SHAPES_SEED", "1"))
ALL = None
STALL = "2x, a dependency hangs for 12 s"
streams = partial(steady, wait_ms=1000, cpu_ms=20, steps=20, streams=True)

SHAPES: dict[str, tuple[Callable[[Load], Awaitable[float | None]], float | None]] = {
    # These fit the host, which must serve all calls.
    "first call imports for 3 s": (partial(beside_large_calls, cpu_ms=3000, after_s=0), ALL),
    "one call of 2 s": (partial(beside_large_calls, cpu_ms=2000), ALL),
    "pauses of 1 s": (partial(beside_large_calls, cpu_ms=1000, after_s=3, times=4, seconds=20), ALL),
    "one call with 30 tasks": (partial(beside_large_calls, cpu_ms=5, steps=100, children=30, seconds=20), ALL),
    "2% take 500 ms": (partial(mixed, rate=50, share=0.02, cpu_ms=500), ALL),
    "25% take 300 ms": (partial(mixed, rate=10, share=0.25, cpu_ms=300), ALL),
    "1 slow activation": (partial(slow_then_cheap, call=Load.activate, slow=1, cpu_ms=3000, cheap=3000), ALL),
    "1 slow call, then polls": (partial(slow_then_cheap, slow=1, wait_ms=9000), ALL),
    "20 slow activations": (partial(slow_then_cheap, call=Load.activate, cheap=1000), ALL),
    "20 slow calls": (slow_then_cheap, ALL),
    "20 slow calls beside a poll": (shapes.slow_then_cheap_beside_a_poll, ALL),
    "20 slow timers": (partial(slow_then_cheap, call=Load.work_in_timer), ALL),
    "a batch, then steady calls": (shapes.batch_then_steady, ALL),
    "two batches, then a burst": (shapes.two_batches_then_burst, ALL),
    "subscriptions": (shapes.subscriptions, ALL),
    "chat": (shapes.chat, ALL),
    "0.8x": (partial(steady, factor=0.8, timeout_ms=2000), ALL),
    "0.8x, five steps": (partial(steady, factor=0.8, wait_ms=20, cpu_ms=20, steps=5, timeout_ms=2000), ALL),
    "0.8x, four methods": (partial(steady, factor=0.8, cpu_ms=100, methods=4, timeout_ms=4000), ALL),
    "0.8x, streams": (partial(streams, factor=0.8), ALL),
    # These overload it. The number is the least goodput, as a share of the CPU's capacity.
    "3x, no wait": (partial(steady, factor=3, wait_ms=0), 0.9),
    "2x, short query": (partial(steady, factor=2, wait_ms=5, cpu_ms=10), 0.85),
    "1.2x": (partial(steady, factor=1.2), 0.85),
    "2x": (partial(steady, factor=2), 0.85),
    "3x, short timeout": (partial(steady, factor=3, timeout_ms=2000), 0.8),
    "5x": (partial(steady, factor=5), 0.8),
    "2x, wait of 2 s": (partial(steady, factor=2, wait_ms=2000), 0.77),
    "2x, child task": (partial(steady, factor=2, children=1, timeout_ms=2000), 0.7),
    "2x, uneven": (uneven, 0.67),
    "2x, cache misses": (partial(uneven, cheap_wait_ms=1, wait_ms=500), 0.6),
    "a burst of slow cache misses": (shapes.slow_cache_misses, 0.5),
    "2x, slow store": (shapes.slow_store, 0.4),
    "2x, busy loop": (shapes.busy_loop, 0.5),
    "3x, five steps": (partial(steady, factor=3, wait_ms=20, cpu_ms=20, steps=5), 0.9),
    "3x, four methods": (partial(steady, factor=3, cpu_ms=100, methods=4), 0.9),
    "3x, twelve methods": (partial(steady, factor=3, cpu_ms=100, methods=12), 0.87),
    "3x, 300 ms": (partial(steady, factor=3, cpu_ms=300), 0.8),
    "3x, streams": (partial(streams, factor=3), 0.9),
    STALL: (shapes.stall, 0.4),
}


@pytest.mark.parametrize("name", SHAPES)
async def test_load_is_shed_only_above_capacity(name: str) -> None:
    shape, goodput_min = SHAPES[name]
    async with ActorTestCluster(shapes.ACTORS, store=shapes.SlowStore(), slot_bits=4, seed=SEED) as cluster:
        cluster.processes["host-1"].processor = Processor(0)
        load, light = Load(cluster, SEED), Load(cluster, SEED)
        running = asyncio.ensure_future(shape(load))
        await light.offer(10, math.inf, lambda: light.actor(shapes.Neighbor).work(50, 0), running.done)
        goodput = running.result() or 0
        unknown = sum(not each.definite for each in load.errors)
        print(f"\n{name}: served {len(load.served_s)}, failed {len(load.errors)}, unknown {unknown}, {goodput=:.2f}")
        await cluster.advance(15_000)  # the callers may have given up on a host that is still blocked
        assert "lease" not in cluster.hosts["host-1"]._runtime.stats.deactivations, "the host lost its lease"
    assert not light.errors
    if goodput_min is None:
        assert not load.errors, "a healthy host lost calls"
    else:
        assert goodput >= goodput_min
        if name != STALL:  # the calls that wait for a hung dependency must time out
            assert unknown < 0.01 * (len(load.served_s) + len(load.errors))


@pytest.mark.catches("pacing_never_corrects")
async def test_stale_estimate_is_detected() -> None:
    with inject_bug(BUGS["pacing_never_corrects"]), pytest.raises(AssertionError, match="a healthy host lost calls"):
        await test_load_is_shed_only_above_capacity("20 slow calls")


@pytest.mark.catches("pacing_forgets_during_a_stall")
async def test_forgotten_estimate_is_detected() -> None:
    with inject_bug(BUGS["pacing_forgets_during_a_stall"]), pytest.raises(AssertionError, match="lost its lease"):
        await test_load_is_shed_only_above_capacity(STALL)
