"""Runs the web examples under faults: on a test cluster, and in real workers."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

from attrs import frozen

from callboard.cli.dependent import wrap_command
from callboard.host import (
    ActorKey,
    Commit,
    MemoryStore,
    Reminder,
    Router,
    Stored,
    StoreUnavailableError,
    VersionConflictError,
)
from callboard.testing import ActorTestCluster
from harness.cluster.processes import HOST, REPOSITORY, PortLease, wait_until
from harness.cluster.programs import find_program, suggest_package
from tests.examples.loading import EXAMPLES


class UnreliableStore(MemoryStore):
    """Fails while `outage` is set. It "refuses" requests, "loses replies", or "conflicts", which ends an activation."""

    outage = ""

    def check(self, outage: str) -> None:
        if self.outage == outage:
            raise StoreUnavailableError(f"the store {outage}")

    async def load(self, key: ActorKey, fence: int) -> Stored:
        self.check("refuses")
        return await super().load(key, fence)

    async def commit(self, commit: Commit) -> int:
        self.check("refuses")
        if self.outage == "conflicts":
            raise VersionConflictError("the store has another version")
        version = await super().commit(commit)
        self.check("loses replies")
        return version

    async def save_reminder(self, reminder: Reminder, *, fence: int, replaces: str | None = None) -> bool:
        self.check("refuses")
        saved = await super().save_reminder(reminder, fence=fence, replaces=replaces)
        self.check("loses replies")
        return saved


async def interrupt(cluster: ActorTestCluster, store: UnreliableStore, fault: str, owner: str) -> None:
    if fault == "deploy":
        for host in tuple(cluster.hosts):
            await cluster.add_host()
            await cluster.stop(host)
    elif fault == "crash":
        await cluster.kill(owner)
        await cluster.add_host()
    elif fault == "lost lease":
        await cluster.isolate(owner)
        await cluster.advance(10_000)
        await cluster.rejoin(owner)
    else:
        store.outage = fault
        await cluster.advance(3_000)
        store.outage = ""


FAULTS = ["deploy", "crash", "lost lease", "refuses", "loses replies", "conflicts"]


@contextmanager
def run_uvicorn(name: str, cluster: str, directory: Path, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an example with its state and its log in `directory`."""
    environment = {**os.environ, "CALLBOARD_ADDRESS": cluster, "PYTHONPATH": str(REPOSITORY / "impl")}
    command = [sys.executable, "-m", "uvicorn", f"{name}:app", f"--app-dir={EXAMPLES / name}", *flags]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(
            wrap_command(*command, number=signal.SIGTERM),  # after SIGKILL, the workers would stay
            cwd=directory,
            env=environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@frozen
class WebServer:
    """uvicorn, with two workers."""

    url: str
    process: subprocess.Popen[bytes]
    log: Path

    def read_log(self) -> str:
        return self.log.read_text(encoding="utf-8")

    async def wait_for_workers(self, count: int) -> None:
        """Wait until this many workers have started, including those that have ended."""
        await wait_until(lambda: self.read_log().count("Application startup complete") == count, what="workers start")

    async def deploy(self) -> None:
        self.process.send_signal(signal.SIGHUP)
        await wait_until(lambda: self.read_log().count("Finished server process") == 2, what="both old workers stop")


@asynccontextmanager
async def serve_example(name: str, cluster: str, directory: Path) -> AsyncIterator[WebServer]:
    """Run an example with the command in its docstring."""
    lease = PortLease(1)
    flags = ["--workers=2", "--timeout-graceful-shutdown=1", "--timeout-worker-healthcheck=60"]
    with run_uvicorn(name, cluster, directory, f"--port={lease.ports[0]}", *flags) as process:
        server = WebServer(f"http://{HOST}:{lease.ports[0]}/", process, directory / "log")
        await server.wait_for_workers(2)
        lease.release()
        yield server


def kill_owner(router: Router, actor_type: str, actor_id: str) -> None:
    """Send SIGKILL to the worker that hosts an actor."""
    owner = router.client.owner(actor_type, actor_id)
    assert owner is not None
    port = owner.address.rpartition(":")[2]
    command = [find_program("ss", suggest_package("iproute2")), "-Hltnp", f"sport = :{port}"]
    (pid,) = set(re.findall(r"pid=(\d+)", subprocess.check_output(command, text=True)))
    os.kill(int(pid), signal.SIGKILL)
