"""Compare durable actor calls with a row lock, a single UPDATE and Restate.

The row lock runs with asyncpg alone, and through SQLAlchemy's ORM (not on
SQLite). `generated` is `counters` with an idempotent method. In `pipelined`,
each call is idempotent and also adds an entry. A `purchase` is a keyed call to
a new cart, which holds a seat of one hot event with a derived key, and settles
by message. Its runs last until all messages have arrived. Two workloads without
state show the cost of a call itself.
Restate runs beside the local PostgreSQL, if you supply its server. The final
counts of callboard and Restate must equal their acknowledged writes.

Starts a replica, a host and PostgreSQL with fsync. For `remote`, toxiproxy
delays the database's responses by 2 ms. This process runs 64 callers. Each
contender may use 10 connections. Runs alternate between the contenders, and
the tables show medians. `spread` is the widest range of any contender's runs.
CPU times cover the callers and all processes that work for them.
"""

import asyncio
import itertools
import os
import random
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from statistics import median
from typing import Any

import asyncpg
import click
import psutil
from attrs import Factory, frozen
from rich.console import Console
from sqlalchemy.ext.asyncio import create_async_engine

from callboard.host import Router
from harness.benchmarks.durable import actors
from harness.benchmarks.durable.report import (
    CONTENDERS,
    ORM_LOCK,
    OURS,
    RESTATE,
    ROW_LOCK,
    UPDATE,
    Results,
    Run,
    plot_throughput,
    render_tables,
)
from harness.benchmarks.durable.restate_server import start_restate
from harness.benchmarks.durable.workloads import (
    CONNECTIONS,
    INITIAL_ROWS,
    TABLES,
    WORKLOADS,
    Actors,
    Contender,
    ObjectRuntime,
    OrmLock,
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
    baselines: Mapping[str, Contender]
    monitor: Any = None
    processes: Mapping[str, int] = Factory(dict)
    """The id of the server's main process, under the name `database`."""

    async def count_commits(self) -> int:
        """Return the number of PostgreSQL transactions that have written so far."""
        query = "SELECT txid_snapshot_xmax(txid_current_snapshot())"
        return int(await self.monitor.fetchval(query)) if self.monitor else 0


async def start_database(stack: AsyncExitStack, name: str, directory: Path) -> Database:
    """Start one of `DATABASES`. Raises MissingProgramError without PostgreSQL or toxiproxy."""
    if name == "sqlite":
        files = [stack.enter_context(closing(kind(directory / kind.__name__))) for kind in (SqliteLock, SqliteUpdate)]
        return Database("SQLite", str(directory / "state.db"), dict(zip((ROW_LOCK, UPDATE), files, strict=True)))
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
    engine = create_async_engine(dsn.replace("://", "+asyncpg://"), pool_size=CONNECTIONS)
    stack.push_async_callback(engine.dispose)
    baselines = {ROW_LOCK: RowLock(pool), ORM_LOCK: OrmLock(engine), UPDATE: SingleUpdate(pool)}
    return Database(title, dsn, baselines, monitor, {"database": psutil.Process(monitor.get_server_pid()).ppid()})


def read_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its children, including those that have exited."""
    parent = psutil.Process(pid)
    total_s = sum(parent.cpu_times()[:4])
    for child in parent.children():
        with suppress(psutil.NoSuchProcess):
            total_s += sum(child.cpu_times()[:2])
    return total_s


async def run_once(contender: Contender, workload: Workload, seconds: float, database: Database) -> Run:
    """Run a workload for `seconds`, and until the last call has returned and the last message has arrived."""
    processes = contender.processes if isinstance(contender, ObjectRuntime) else database.processes
    latencies: list[float] = []

    async def call_repeatedly() -> None:
        while (now := time.perf_counter()) < started + seconds:
            key = str(random.randrange(workload.keys)) if workload.keys else f"new-{next(_new_keys)}"
            call = contender.read if random.random() < workload.read_share else contender.write
            await call(workload, key)
            latencies.append(time.perf_counter() - now)

    commits, before = await database.count_commits(), {name: read_cpu_s(pid) for name, pid in processes.items()}
    started, caller_s = time.perf_counter(), time.process_time()
    await asyncio.gather(*(call_repeatedly() for _ in range(workload.callers)))
    if isinstance(contender, ObjectRuntime):
        await contender.settle(workload)
    elapsed, calls = time.perf_counter() - started, len(latencies)
    cpu_s = {"caller": time.process_time() - caller_s}
    cpu_s |= {name: read_cpu_s(pid) - before[name] for name, pid in processes.items()}
    commits = await database.count_commits() - commits
    latencies.sort()
    p50_ms, p99_ms = (latencies[calls * percent // 100] * 1000 for percent in (50, 99))
    cpu_us = {name: used_s / calls * 1e6 for name, used_s in cpu_s.items()}
    return Run(calls / elapsed, p50_ms, p99_ms, commits / calls if database.monitor else None, cpu_us)


async def compare(
    runtimes: Mapping[str, ObjectRuntime], workload: Workload, database: Database, *, runs: int, seconds: float
) -> dict[str, list[Run]]:
    """Warm up, measure, verify the final counts, and return each contender's runs."""
    names = [name for name in CONTENDERS if name == OURS or name in workload.rivals]
    runtimes = {name: each for name, each in runtimes.items() if name in names}
    available = {**runtimes, **database.baselines}
    contenders = {name: available[name] for name in names if name in available}
    for runtime in runtimes.values():
        await runtime.prepare(workload)
    for contender in contenders.values():
        await run_once(contender, workload, seconds / 5, database)
    measured: dict[str, list[Run]] = {name: [] for name in contenders}
    for number in range(runs):
        for name in reversed(contenders) if number % 2 else contenders:
            measured[name].append(await run_once(contenders[name], workload, seconds, database))
    for runtime in runtimes.values():
        await runtime.verify(workload)
    return measured


async def measure(
    directory: Path,
    databases: Sequence[str],
    workloads: Sequence[str],
    *,
    runs: int,
    seconds: float,
    restate: Path | None = None,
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
                processes = {**database.processes, "host": host.pid, "replica": cluster.servers[0].pid}
                runtimes: dict[str, ObjectRuntime] = {OURS: Actors(router.client, processes)}
                if restate is not None and name == "local":
                    runtimes[RESTATE] = await start_restate(stack, restate, directory)
                results = {}
                for number, workload in enumerate((WORKLOADS[each] for each in workloads), 1):
                    click.echo(f"{name} [{number}/{len(workloads)}] {workload.title}", err=True)
                    results[workload.title] = await compare(runtimes, workload, database, runs=runs, seconds=seconds)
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
@click.option("--seconds", type=click.FloatRange(0.1), default=2.0, show_default=True, help="Duration of a run.")
@click.option(
    "--restate",
    envvar="RESTATE_SERVER",
    show_envvar=True,
    type=click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True, path_type=Path),
    help="Path to restate-server.",
)
def main(databases: Sequence[str], workloads: Sequence[str], runs: int, seconds: float, restate: Path | None) -> None:
    """Measure, print the tables and save the plot."""
    databases, workloads = databases or DATABASES, workloads or list(WORKLOADS)
    click.echo(f"Durable calls on {os.cpu_count()} cores: medians of {runs} alternating runs of {seconds:g} s")
    measured = run_benchmark(
        lambda directory: measure(directory, databases, workloads, runs=runs, seconds=seconds, restate=restate)
    )
    if not measured:
        raise click.ClickException("none of the selected databases could be started")
    click.echo("The final counts equal the acknowledged writes.")
    if not any(RESTATE in contenders for results in measured.values() for contenders in results.values()):
        reason = "it needs a durable workload on the local PostgreSQL" if restate else "RESTATE_SERVER is not set"
        click.echo(f"Restate: not run: {reason}")
    click.echo(f"Plot: {save_figure(plot_throughput(measured), 'throughput')}")


if __name__ == "__main__":
    main()
