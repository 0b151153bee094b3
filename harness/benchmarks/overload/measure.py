"""Starts a replica, a host and its store, measures their capacity, and offers multiples of it."""

import asyncio
import gc
import itertools
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
from attrs import define, frozen
from prometheus_client.parser import text_string_to_metric_families

from callboard.host import Client, Router
from harness.benchmarks.overload.generator import Phase, compute_p99, offer_load
from harness.benchmarks.overload.host import Worker, create_host
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, PortLease, Process

ROW_MS = 10
SLOW_WRITES = (
    (
        "CREATE FUNCTION slow_write() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$ BEGIN PERFORM pg_sleep({ROW_MS / 1000}); RETURN NEW; END $$"
    ),
    (
        "CREATE TRIGGER slow_write BEFORE UPDATE ON callboard_actor FOR EACH ROW "
        "WHEN (OLD.version <> NEW.version) EXECUTE FUNCTION slow_write()"
    ),
)
"""Lowers the store's capacity, so that one generator can offer a multiple of it."""
CALLERS = 64
CAPACITY_S = 2
RECOVERY_S = 5
PATIENT_MS = 60_000
LIGHT_RATE = 5
"""Calls per second of the light caller, which uses another method and other actors during each load."""


@frozen
class Workload:
    """Benchmark parameters. `bottleneck` names the `Worker` method; `local` runs the callers inside the host."""

    bottleneck: str
    actors: int
    timeout_ms: int
    local: bool


@define
class Trial:
    """The results for one offered load. `after` runs at half capacity, `RECOVERY_S` after an overload."""

    capacity: float
    load: Phase
    after: Phase
    light: Phase
    throughput: float = 0.0
    """Methods run per second, whether or not their callers got the result."""
    lease_min_s: float = float("inf")
    probe_max_s: float = 0.0

    @property
    def generator_kept_up(self) -> bool:
        """Whether 99% of the calls were late by at most 5% of the trial's length."""
        return compute_p99(self.load.lags_s) <= self.load.seconds / 20


@asynccontextmanager
async def _start_host(directory: Path, workload: Workload) -> AsyncIterator[tuple[Client, str]]:
    """Yield a client, and the address of the host's metrics."""
    async with AsyncExitStack() as stack:
        lease = PortLease(1)
        stack.callback(lease.release)
        postgres = stack.enter_context(PostgresServer()) if workload.bottleneck == "store" else None
        cluster = await stack.enter_async_context(Cluster(1, directory=directory / "replicas", engine="memory"))
        metrics = f"{HOST}:{lease.ports[0]}"
        arguments = cluster.addresses[0], metrics, postgres.dsn("postgres") if postgres else ""
        if workload.local:
            client = (await stack.enter_async_context(create_host(*arguments))).client
        else:
            process = Process("host", [sys.executable, "-m", Worker.__module__, *arguments], directory / "host.log")
            process.start()
            stack.callback(process.kill)
            client = (await stack.enter_async_context(Router(cluster=cluster.addresses[0]))).client
            gc.freeze()  # shortens the generator's pauses; the host keeps Python's defaults
            stack.callback(gc.unfreeze)
        await client.actor(Worker, "0", timeout_ms=PATIENT_MS).store()
        if postgres:
            postgres.run_sql(*SLOW_WRITES)
        yield client, metrics


async def _measure_capacity(calls: Sequence[Callable[[], Awaitable[object]]]) -> float:
    """Return the calls per second of a closed loop."""
    began_s, completed, cycle = time.monotonic(), itertools.count(), itertools.cycle(calls)

    async def call_repeatedly() -> None:
        while time.monotonic() < began_s + CAPACITY_S:
            await next(cycle)()
            next(completed)

    await asyncio.gather(*(call_repeatedly() for _ in range(CALLERS)))
    return next(completed) / (time.monotonic() - began_s)


async def _probe(address: str, trial: Trial, ended: asyncio.Future[None]) -> None:
    """Scrape the host's health port every second, and record the shortest lease and the slowest response."""
    async with aiohttp.ClientSession() as session:
        while not ended.done():
            began_s = time.monotonic()
            async with session.get(f"http://{address}/metrics") as response:
                families = text_string_to_metric_families(await response.text())
            trial.probe_max_s = max(trial.probe_max_s, time.monotonic() - began_s)
            lease = next(each for each in families if each.name == "callboard_host_lease_remaining_seconds")
            trial.lease_min_s = min(trial.lease_min_s, lease.samples[0].value)
            await asyncio.wait([ended], timeout=1)


async def measure(
    workload: Workload, factors: Sequence[float], seconds: float, report: Callable[[str], None], directory: Path
) -> list[Trial]:
    """Offer each multiple of the capacity for `seconds`. `report` receives progress messages."""
    trials = []
    async with _start_host(directory, workload) as (client, metrics):
        patient, actors = (
            [client.actor(Worker, str(number), timeout_ms=timeout_ms) for number in range(workload.actors)]
            for timeout_ms in (PATIENT_MS, workload.timeout_ms)
        )
        await asyncio.gather(*(actor.count_runs(0.0, 0.0) for actor in patient))  # activates them
        calls = [getattr(actor, workload.bottleneck) for actor in patient]
        capacity = max([await _measure_capacity(calls) for _ in range(3)])  # a disturbed round would flatter goodput
        calls = [getattr(actor, workload.bottleneck) for actor in actors]
        light = [client.actor(Worker, f"light-{number}", timeout_ms=workload.timeout_ms).light for number in range(50)]
        for factor in factors:
            report(f"{workload.bottleneck}: {factor:g} x {capacity:.0f} calls/s for {seconds:g} s ...")
            trial = Trial(
                capacity, Phase(factor * capacity, seconds), Phase(capacity / 2, 1), Phase(LIGHT_RATE, seconds)
            )
            recovery = (Phase(capacity / 2, RECOVERY_S), trial.after) if factor > 1 else ()
            load = asyncio.ensure_future(offer_load(calls, trial.load, *recovery))
            await asyncio.gather(load, offer_load(light, trial.light), _probe(metrics, trial, load))
            trial.throughput = await patient[0].count_runs(trial.load.began_s, trial.load.began_s + seconds) / seconds
            trials.append(trial)
    return trials
