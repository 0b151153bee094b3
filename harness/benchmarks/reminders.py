"""Count the jobs that run twice when a host is killed during a burst of reminders.

Runs one replica, three hosts, and PostgreSQL with added latency. Each job (see jobs.py) inserts a row. Its transaction
uses `PostgresStore.finish` in one run, and only `fence_check` in the other. One host is killed after a third of the
jobs. After two thirds, a table lock makes store statements time out.

Fails if a job is missing or duplicated. With `fence_check`, jobs that were running on the killed host may repeat.
"""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

import asyncpg
import click
from attrs import frozen
from rich.console import Console
from typing_extensions import override

from callboard.host import ActorKey, PostgresStore, Reminder, run
from harness.benchmarks import jobs as application
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, Process, kill_all, run_benchmark, wait_until
from harness.faults.links import run_proxies
from harness.tools.documents import make_terminal_table

STALL_S = 7
"""Exceeds the store's statement timeout."""
WORK_S = 0.2
"""Work before and after the transaction, so that the kill hits jobs on both sides of their commit."""
RUN_MAX_S = 1_800


class Job(application.Job):
    """A job whose reminder names the last statement of its transaction."""

    @override
    async def on_reminder(self, name: str, payload: bytes) -> None:
        print("began", self.context.actor_id, flush=True)
        self.statement = getattr(PostgresStore, name)
        await asyncio.sleep(WORK_S)
        await super().on_reminder(name, payload)
        await asyncio.sleep(WORK_S)

    @override
    def last_statement(self) -> str:
        return str(self.statement(self.context))


async def serve(cluster: str, dsn: str) -> None:
    """Run a host until it is signaled."""
    async with application.hosting(Job, dsn, cluster) as host:
        await host.serve_until_signal()


@frozen
class Outcome:
    """The result of a run. `repeated` jobs have several rows; `running` jobs were in progress on the killed host."""

    statement: str
    missing: int
    repeated: frozenset[str]
    running: frozenset[str]
    seconds: float

    @property
    def is_correct(self) -> bool:
        """Whether the documented guarantees held."""
        return not self.missing and self.repeated <= (frozenset() if self.statement == "finish" else self.running)


async def plan(dsn: str, statement: str, jobs: int) -> float:
    """Schedule all reminders for one instant after host startup, and return it as Unix time."""
    due_s, store = time.time() + 15 + jobs / 500, PostgresStore(dsn, timeout_ms=60_000)
    await store.open()
    for first in range(0, jobs, 100):
        keys = (ActorKey("default", "Job", str(number)) for number in range(first, min(first + 100, jobs)))
        reminders = (Reminder(key, statement, round(due_s * 1000), None, b"", "first") for key in keys)
        await asyncio.gather(*(store.save_reminder(each, fence=0) for each in reminders))
    await store.close()
    return due_s


async def run_once(directory: Path, server: PostgresServer, statement: str, jobs: int, latency_ms: int) -> Outcome:
    """Run the burst, ending each job's transaction with `statement`."""
    await asyncio.to_thread(directory.mkdir)
    async with AsyncExitStack() as stack:
        dsn, direct = server.new_database(), f"{HOST}:{server.port}"
        database = await asyncpg.connect(dsn)
        stack.push_async_callback(database.close)
        await database.execute(application.TABLE)
        cluster = await stack.enter_async_context(Cluster(1, directory=directory / "replicas"))
        (link,) = (await stack.enter_async_context(run_proxies(directory, {("hosts", "database"): direct}))).values()
        await asyncio.to_thread(link.proxy.add_toxic, type="latency", attributes={"latency": latency_ms})
        due_s = await plan(dsn, statement, jobs)
        program = [sys.executable, "-m", "harness.benchmarks.reminders", "--host"]
        where = [cluster.addresses[0], dsn.replace(direct, link.address)]
        hosts = [Process(name, [*program, *where], directory / f"{name}.log") for name in ("h1", "h2", "h3")]
        stack.callback(kill_all, hosts)
        for host in hosts:
            host.start()

        async def until_left(count: int) -> None:
            async def few() -> bool:
                await asyncio.sleep(0.2)  # spares the database
                return hosts[1].pid > 0 and await database.fetchval("SELECT count(*) FROM callboard_reminder") <= count

            await wait_until(few, deadline_s=RUN_MAX_S, what=f"{count} reminders are left")

        await until_left(2 * jobs // 3)
        hosts[0].kill()
        left = {row["id"] for row in await database.fetch("SELECT id FROM callboard_reminder")}
        began = {line.removeprefix("began ") for line in hosts[0].log_path.read_text().splitlines()}
        await until_left(jobs // 3)
        await database.execute(f"BEGIN; LOCK callboard_actor; SELECT pg_sleep({STALL_S}); COMMIT")
        await until_left(0)
        seconds = time.time() - due_s
        rows = dict(await database.fetch("SELECT job, count(*) FROM result GROUP BY job"))
    repeated = frozenset(job for job, count in rows.items() if count > 1)
    return Outcome(statement, jobs - len(rows), repeated, frozenset(began & left), seconds)


async def measure(directory: Path, jobs: int, latency_ms: int) -> list[Outcome]:
    """Run with each of the two statements."""
    with PostgresServer() as server:
        return [await run_once(directory / each, server, each, jobs, latency_ms) for each in ("finish", "fence_check")]


@click.command(help=__doc__)
@click.option("--jobs", type=click.IntRange(100), default=10_000, show_default=True)
@click.option("--latency-ms", type=click.IntRange(0, 1000), default=5, show_default=True, help="Database latency.")
@click.option("--host", nargs=2, hidden=True, help="Be a host: cluster, dsn.")
def main(jobs: int, latency_ms: int, host: tuple[str, str] | None) -> None:
    """Measure, and print the table."""
    if host:
        run(serve(*host))
        return
    found = run_benchmark(lambda directory: measure(directory, jobs, latency_ms))
    headings = ("transaction has", "missing", "repeated", "ran in killed host", "seconds")
    rows = [
        (each.statement, each.missing, len(each.repeated), len(each.running), round(each.seconds)) for each in found
    ]
    title = f"{jobs:,} simultaneous reminders, {latency_ms} ms to the database, one host killed"
    Console().print(make_terminal_table(title, headings, rows))
    for each in found:
        if not each.is_correct:
            others = sorted(each.repeated - each.running or each.repeated)[:10]
            raise click.ClickException(f"with {each.statement}, {each.missing} jobs are missing; repeated: {others}")


if __name__ == "__main__":
    main()
