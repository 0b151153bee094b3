"""Tests that jobs in impl/examples/scheduler call their webhooks despite host and webhook failures."""

import asyncio
import signal
import sys
from pathlib import Path
from types import ModuleType

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from callboard.cli.dependent import wrap_command
from callboard.host import ReminderQuery
from callboard.testing import ActorTestCluster
from harness.cluster.processes import REPOSITORY, PortLease
from tests.examples.loading import EXAMPLES, load_example
from tests.support.replicas import memory_settings, run_replica

PROGRAM = EXAMPLES / "scheduler" / "jobs.py"
MINUTE_MS = 60_000


@pytest.fixture(scope="module")
def jobs() -> ModuleType:
    return load_example("scheduler/jobs.py")


class Hook:
    """A webhook that records each call's idempotency key, and responds with status 500 while `broken` is set."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.broken = False

    async def respond(self, request: web.Request) -> web.Response:
        self.keys.append(request.headers["Idempotency-Key"])
        return web.Response(status=500 if self.broken else 200)


@pytest.mark.slow
@pytest.mark.parametrize("database", ["sqlite", "postgres"])
async def test_a_job_keeps_running_through_failures(
    jobs: ModuleType, database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    dsn = request.getfixturevalue("database_server").new_database() if database == "postgres" else None
    monkeypatch.setattr(jobs, "DATABASE", dsn)
    monkeypatch.chdir(tmp_path)
    await jobs.rows(jobs.TABLE)
    hook, application = Hook(), web.Application()
    application.router.add_post("/", hook.respond)
    async with (
        ActorTestCluster(actors=[jobs.Job], hosts=2, store=jobs.store()) as cluster,
        TestServer(application) as server,
    ):
        job = cluster.client.actor(jobs.Job, "report")
        await job.start(str(server.make_url("/")), "* * * * * UTC")
        await cluster.until(lambda: len(hook.keys) == 2, "two calls")
        await job.show()  # waits for the end of the delivery
        await cluster.kill(cluster.owner(jobs.Job, "report"))
        await cluster.until(lambda: len(hook.keys) == 3, "one more from the other host")
        await job.show()
        hook.broken = True
        await cluster.until(lambda: len(hook.keys) == 6, "several attempts")
        hook.broken = False
        await cluster.until(lambda: len(hook.keys) == 8, "success, and the next call")
        assert (await job.show()).count == 5
        runs = (await jobs.latest_runs("report"))[::-1]
        assert [attempt for _, attempt, _ in runs] == [1, 1, 1, 4, 1]
        assert hook.keys == [f"report {due}" for due, attempts, _ in runs for _ in range(attempts)]
        await job.remove()
        await cluster.advance(3 * MINUTE_MS)
        assert len(hook.keys) == 8
        assert await cluster.store.list_reminders(ReminderQuery("default", "Job")) == ()


@pytest.mark.process
@pytest.mark.slow
async def test_scheduler_commands_work(tmp_path: Path) -> None:
    ports = PortLease(1)
    async with run_replica(memory_settings()) as replica:
        environment = {
            "CALLBOARD_ADDRESS": f"127.0.0.1:{replica.grpc_port}",
            "PYTHONPATH": str(REPOSITORY / "impl"),
            "PYTHONUNBUFFERED": "1",
        }

        async def start(*arguments: str) -> asyncio.subprocess.Process:
            command = wrap_command(sys.executable, str(PROGRAM), *arguments)
            pipe = asyncio.subprocess.PIPE
            return await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=environment, stdout=pipe)

        async def run(*arguments: str) -> str:
            output, _ = await (await start(*arguments)).communicate()
            return output.decode()

        host = await start("serve", f"--port={ports.ports[0]}")
        assert host.stdout is not None
        assert b"runs jobs" in await host.stdout.readline()
        await run("add", "report", "0 9 * * MON-FRI Europe/Berlin", "http://127.0.0.1:1/")
        assert await run("list") == "report\n"
        assert await run("runs", "report") == ""
        host.send_signal(signal.SIGTERM)
        assert await host.wait() == 0
    ports.release()
