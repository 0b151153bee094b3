"""Compare durable actor calls with a row lock and a single UPDATE.

Starts a replica, a host and PostgreSQL with fsync. For `remote`, toxiproxy
delays the database's responses by 2 ms. This process runs 64 callers. Each
contender may use 10 connections. Runs alternate between the contenders, and
the tables show medians. `spread` is the widest range of any contender's runs.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any

import asyncpg
import click
import psutil
from attrs import frozen
from rich.console import Console

from callboard.host import Router
from harness.benchmarks.durable import actors
from harness.benchmarks.durable.report import Results, Run, plot_throughput, render_tables
from harness.benchmarks.durable.workloads import (
    CONNECTIONS,
    INITIAL_ROWS,
    TABLES,
    WORKLOADS,
    Actors,
    Contender,
    RowLock,
    SingleUpdate,
    SqliteLock,
    SqliteUpdate,
    Workload,
)
from harness.benchmarks.plots import save_figure
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, Process, run_benchmark, wait_until
from harness.cluster.programs import MissingProgramError
from harness.faults.links import run_proxies

DATABASES = ("local", "remote", "sqlite")
DELAY_MS = 2
_new_keys = itertools.count()


@frozen
class Database:
    """A running database. `address` is a DSN or a path; `monitor` is a direct connection to PostgreSQL."""

    title: str
    address: str
    baselines: Sequence[Contender]
    monitor: Any = None

    async def count_commits(self) -> int:
        """Return the number of PostgreSQL transactions that have written so far."""
        query = "SELECT txid_snapshot_xmax(txid_current_snapshot())"
        return int(await self.monitor.fetchval(query)) if self.monitor else 0


async def start_database(stack: AsyncExitStack, name: str, directory: Path) -> Database:
    """Start one of `DATABASES`. Raises MissingProgramError without PostgreSQL or toxiproxy."""
    if name == "sqlite":
        files = [stack.enter_context(closing(kind(directory / kind.__name__))) for kind in (SqliteLock, SqliteUpdate)]
        return Database("SQLite", str(directory / "state.db"), files)
    server = stack.enter_context(PostgresServer(durable=True))
    dsn, direct = server.dsn("postgres"), f"{HOST}:{server.port}"
    monitor = await asyncpg.connect(dsn)
    stack.callback(monitor.terminate)
    await monitor.execute(TABLES)
    for table, rows in INITIAL_ROWS.items():
        await monitor.copy_records_to_table(table, records=rows)
    if name == "remote":
        (link,) = (await stack.enter_async_context(run_proxies(directory, {("clients", "store"): direct}))).values()
        link.delay(DELAY_MS)
        dsn = dsn.replace(direct, link.address)

    async def skip_reset(_connection: object) -> None:
        """Skip asyncpg's connection reset, which would add a round trip to each baseline call."""

    pool = await asyncpg.create_pool(dsn, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=skip_reset)
    stack.callback(pool.terminate)
    round_trips = []
    async with pool.acquire() as connection:
        for _ in range(50):
            started = time.perf_counter()
            await connection.execute("SELECT")
            round_trips.append(time.perf_counter() - started)
    title = f"{name} PostgreSQL ({median(round_trips) * 1000:.1f} ms round trip)"
    return Database(title, dsn, [RowLock(pool), SingleUpdate(pool)], monitor)


async def run_once(contender: Contender, workload: Workload, seconds: float, database: Database, host: Process) -> Run:
    """Run a workload for `seconds`, and until the last call has returned."""
    latencies: list[float] = []

    async def read_meters() -> tuple[float, ...]:
        return await database.count_commits(), time.process_time(), sum(psutil.Process(host.pid).cpu_times()[:2])

    async def call_repeatedly() -> None:
        while (now := time.perf_counter()) < started + seconds:
            key = str(random.randrange(workload.keys)) if workload.keys else f"new-{next(_new_keys)}"
            await (contender.read(key) if random.random() < workload.read_share else contender.write(workload, key))
            latencies.append(time.perf_counter() - now)

    before, started = await read_meters(), time.perf_counter()
    await asyncio.gather(*(call_repeatedly() for _ in range(workload.callers)))
    elapsed, calls = time.perf_counter() - started, len(latencies)
    commits, caller_s, host_s = ((end - start) / calls for start, end in zip(before, await read_meters(), strict=True))
    latencies.sort()
    p50_ms, p99_ms = (latencies[calls * percent // 100] * 1000 for percent in (50, 99))
    return Run(calls / elapsed, p50_ms, p99_ms, commits if database.monitor else None, caller_s * 1e6, host_s * 1e6)


async def compare(
    ours: Actors, workload: Workload, database: Database, host: Process, *, runs: int, seconds: float
) -> list[list[Run]]:
    """Activate the actors, warm up, and return each contender's runs."""
    for first in range(0, workload.keys, 100):
        await asyncio.gather(*(ours.write(workload, str(key)) for key in range(workload.keys)[first : first + 100]))
    contenders: list[tuple[Contender, list[Run]]] = [(each, []) for each in (ours, *database.baselines)]
    for contender, _ in contenders:
        await run_once(contender, workload, seconds / 5, database, host)
    for number in range(runs):
        for contender, measured in reversed(contenders) if number % 2 else contenders:
            measured.append(await run_once(contender, workload, seconds, database, host))
    return [measured for _, measured in contenders]


async def measure(
    directory: Path, databases: Sequence[str], workloads: Sequence[str], runs: int, seconds: float
) -> dict[str, Results]:
    """Print the tables of each database that can be started, and return the results by its title."""
    console, measured = Console(highlight=False), dict[str, Results]()
    async with Cluster(1, directory=directory / "replicas") as cluster:
        for name in dict.fromkeys(databases):
            async with AsyncExitStack() as stack:
                try:
                    database = await start_database(stack, name, directory)
                except MissingProgramError as error:
                    console.print(f"skipping {name}: {error}")
                    continue
                host = await start_host(stack, cluster, name, database, directory)
                router = await stack.enter_async_context(Router(cluster=cluster.addresses[0], namespace=name))
                ours, results = Actors(router.client), {}
                for number, workload in enumerate((WORKLOADS[each] for each in workloads), 1):
                    click.echo(f"{name} [{number}/{len(workloads)}] {workload.title}", err=True)
                    results[workload.title] = await compare(ours, workload, database, host, runs=runs, seconds=seconds)
                measured[database.title] = results
                console.print("", *render_tables(database.title, results))
    return measured


async def start_host(
    stack: AsyncExitStack, cluster: Cluster, name: str, database: Database, directory: Path
) -> Process:
    """Start a host in the namespace `name`, and wait until it serves."""
    command = [sys.executable, "-m", actors.__name__, cluster.addresses[0], name, database.address]
    host = Process("host", command, directory / f"host-{name}.log")
    stack.callback(host.kill)
    host.start()
    await wait_until(lambda: host.pid > 0 and "serving" in host.log_path.read_text(), what="the host serves")
    return host


@click.command(help=__doc__)
@click.option("-d", "--database", "databases", type=click.Choice(DATABASES), multiple=True, help="Default: all.")
@click.option("-w", "--workload", "workloads", type=click.Choice(list(WORKLOADS)), multiple=True, help="Default: all.")
@click.option("--runs", type=click.IntRange(1), default=5, show_default=True, help="For each contender and workload.")
@click.option("--seconds", type=click.FloatRange(0.1), default=0.6, show_default=True, help="Duration of a run.")
def main(databases: Sequence[str], workloads: Sequence[str], runs: int, seconds: float) -> None:
    """Measure, print the tables and save the plot."""
    databases, workloads = databases or DATABASES, workloads or list(WORKLOADS)
    click.echo(f"Durable calls on {os.cpu_count()} cores: medians of {runs} alternating runs of {seconds:g} s")
    measured = run_benchmark(lambda directory: measure(directory, databases, workloads, runs, seconds))
    if not measured:
        raise click.ClickException("none of the selected databases could be started")
    click.echo(f"Plot: {save_figure(plot_throughput(measured), 'throughput')}")


if __name__ == "__main__":
    main()
