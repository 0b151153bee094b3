"""`make demo`: kills hosts and the Raft leader under load, then reports downtime and lost writes.

Runs three durable replicas and several hosts with SQLite state as real processes, for about a minute. A deploy first
replaces all hosts during long turns. Then one host joins, one leaves, one is killed, and one is frozen past its lease
and resumed. Then the leader is killed, followed by a host that `callboard run` supervises. Finally, one process of a
sharded service is killed, which holds its shards through `callboard agent`.

Exits with 0 only if every guarantee held.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import define, field
from rich.console import Console

from callboard.host import CallError, CallSettings, Router
from callboard.protos.generated import admin_pb2
from callboard.trace_file import VARIABLE, TraceFile
from harness.cluster.hosts import demo_host, store_locked
from harness.cluster.processes import Cluster, PortLease, kill_all, wait_until
from harness.demo.host import NAMESPACE, Export
from harness.demo.load import CALL_TIMEOUT_MS, FLAGS, HOSTS, SLOT_BITS, STEADY_S, LoadTest, main, verify
from harness.demo.shards import Crash, open_counters

OLD = ("old-1", "old-2", "old-3")
NEW = HOSTS
"""Hosts before and after the deploy."""
EXPORTS = 6
EXPORT_S = 9.0
"""Duration of an export turn. It must outlast the start of the deploy's last new host."""


@define(eq=False)
class Tour(LoadTest):
    """The events that the ExclusiveHandoff specification covers. The `environment` trace records killed processes."""

    environment: TraceFile = field(kw_only=True)

    async def deploy(self, turn_s: float, *, replicas: bool = False) -> None:
        """Replace the OLD hosts with the NEW ones in a rolling deploy, while long turns run.

        Args:
            turn_s: Duration of the long turns. An old host exits when its last turn has finished.
            replicas: Also restart each replica.
        """
        async with self.record_event("rolling deploy", *NEW):
            exports = [asyncio.ensure_future(self._export(f"export-{number}", turn_s)) for number in range(EXPORTS)]
            for number, (old, new) in enumerate(zip(OLD, NEW, strict=True), start=1):
                self.hosts[new].start()
                await self.wait_for_members(*NEW[:number], others=OLD)
                self.hosts[old].terminate()
            for server in self.cluster.servers if replicas else ():
                server.terminate()
                await server.wait_exit()
                server.start()
                await self.cluster.wait_ready()
            self.long_turns = await asyncio.gather(*exports)
        for old in OLD:
            if await self.hosts[old].wait_exit() != 0:
                self.failures.append(f"{old} did not leave gracefully: {self.hosts[old].log_tail()}")
        self.failures += [f"a long turn failed: {each}" for each in self.long_turns if each]

    def summarize(self) -> dict[str, int]:
        """Return further totals for the report."""
        return {}

    async def _export(self, actor_id: str, turn_s: float) -> str:
        """Run one long turn and return its error, or an empty string on success."""
        try:
            await self.router.client.actor(Export, actor_id, timeout_ms=round(turn_s * 2000) + 60_000).write(turn_s)
        except CallError as error:
            return f"{type(error).__name__}: {error}"
        return ""

    async def _run_events(self) -> None:
        hosts = self.hosts

        def h1_writes(since_ns: int) -> bool:
            return any(line["kind"] == "writes" and line["at_ns"] >= since_ns for line in hosts["h1"].trace())

        async with self.record_event("baseline (no fault)", "h1", "h2", "h3"):
            await asyncio.sleep(STEADY_S)
        async with self.record_event("h4 joins", "h1", "h2", "h3", "h4"):
            hosts["h4"].start()
        async with self.record_event("h2 leaves gracefully", "h1", "h3", "h4"):
            hosts["h2"].terminate()
        if await hosts["h2"].wait_exit() != 0:
            self.failures.append(f"h2 did not leave gracefully: {hosts['h2'].log_tail()}")
        async with self.record_event("h3 killed (SIGKILL)", "h1", "h4"):
            hosts["h3"].kill()
            self.environment("Crash", {"process": "host h3"})
        async with self.record_event("h1 frozen (SIGSTOP)", "h4"):
            with store_locked(self.directory / "ledger.db"):
                # A turn that writes now blocks on the ledger, so the host freezes in mid-write.
                since_ns = time.monotonic_ns()
                await wait_until(lambda: h1_writes(since_ns), what="h1 writes to the ledger")
                with store_locked(self.directory / "state.db"):
                    await hosts["h1"].suspend()
        async with self.record_event("h1 resumes and rejoins", "h1", "h4"):
            hosts["h1"].resume()
        async with self.record_event("Raft leader killed", "h1", "h4"):
            (await self.cluster.leader()).kill()
            await self.cluster.leader()


@define(eq=False)
class FullTour(Tour):
    """Adds a deploy and a supervised host, whose traces the ExclusiveHandoff specification does not cover."""

    first = OLD
    crash: Crash | None = field(default=None, kw_only=True)

    async def run(self) -> None:
        """Run the hosts' events under load, and then the crash of a sharded service."""
        async with open_counters(self.directory, ",".join(self.cluster.addresses)) as counters:
            counters.start()
            await super().run()
            self.console.print("finally: one of 3 processes of a sharded service is killed (SIGKILL)")
            self.crash = await counters.kill_one()
        if self.crash.overlaps:
            self.failures.append(f"{self.crash.overlaps} shards had two owners")

    def summarize(self) -> dict[str, int]:
        """Return the results of the sharded service."""
        assert self.crash
        return {
            "shards moved from the killed service": self.crash.moved,
            "longest pause of those shards (ms)": self.crash.pause_ms,
            "shards with two owners": self.crash.overlaps,
            "probes checked for overlap": self.crash.probes,
        }

    async def _run_events(self) -> None:
        await self.deploy(EXPORT_S)
        await super()._run_events()
        async with self.record_event("h4 killed (supervised)", "h1"):
            self.hosts["h4"].crash()


@asynccontextmanager
async def open_tour(directory: Path, console: Console, kind: type[Tour]) -> AsyncIterator[Tour]:
    """Start a cluster and yield a tour for it. Each process writes a `trace-*.jsonl` in `directory`."""
    names = (*OLD, *NEW, "h4")
    lease = PortLease(len(names))
    traced = {VARIABLE: str(directory / "trace-{pid}.jsonl")}
    async with Cluster(directory=directory / "replicas", flags=FLAGS, environment=traced) as cluster:
        addresses = ",".join(cluster.addresses)
        hosts = {
            name: demo_host(name, port, addresses, directory, traced, has_parent=kind is FullTour and name == "h4")
            for name, port in zip(names, lease.ports, strict=True)
        }
        namespace = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy="exclusive", slot_bits=SLOT_BITS)
        await (await cluster.leader()).call_admin("CreateNamespace", namespace.SerializeToString())
        environment = TraceFile(directory / "trace-environment.jsonl", "environment")
        calls = CallSettings(timeout_ms=CALL_TIMEOUT_MS)
        async with Router(cluster=addresses, namespace=NAMESPACE, calls=calls) as router:
            try:
                yield kind(cluster, router, hosts, directory, console, environment=environment)
            finally:
                kill_all(hosts.values())
                lease.release()


async def run_tour(directory: Path, console: Console, kind: type[Tour] = FullTour) -> tuple[Tour, dict[str, int]]:
    """Run and verify a tour.

    Returns:
        The finished tour and its stats.

    Raises:
        TimeoutError: The cluster did not recover from an event.
        ProcessError: A process failed, or actors stopped responding.
    """
    async with open_tour(directory, console, kind) as tour:
        await tour.run()
        return tour, await verify(tour) | tour.summarize()


if __name__ == "__main__":
    sys.exit(main("demo", run_tour))
