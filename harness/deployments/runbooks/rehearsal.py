"""Run the guide's operational procedures on a real cluster under load, and report the cost of each.

Each step makes an admin change that must survive, then runs a procedure with callboard's own commands. promtool
evaluates the shipped alert rules on replica and host metrics. Exits with 0 only if no acknowledged change was lost
without a warning, no call or message counted twice, and no false alert fired.
"""

import asyncio
import json
import os
import resource
import shutil
import sys
import time
from bisect import bisect_right
from collections import Counter as Tally
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import aiohttp
import click
from attrs import Factory, define
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL
from callboard.host import CallSettings, Router
from callboard.protos.generated import admin_pb2
from callboard.transport.tls import POLL_INTERVAL_S
from harness.checkers.writes import Anomaly, check_writes
from harness.cluster.alerts import HOSTS as HOSTS_JOB
from harness.cluster.alerts import Scraper, Target
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.etcd import EtcdCluster
from harness.cluster.hosts import HostProcess
from harness.cluster.processes import (
    CALLBOARD,
    HOST,
    REPOSITORY,
    Cluster,
    PortLease,
    Ports,
    ProcessError,
    ServerProcess,
    kill_all,
    run_command,
    wait_until,
)
from harness.demo.host import NAMESPACE
from harness.demo.load import CALL_TIMEOUT_MS, FLAGS, HOSTS, SLOT_BITS, Finished, LoadTest, main, pauses_ms, verify
from harness.deployments.runbooks import agent_check, payments
from harness.deployments.runbooks.earlier_wheel import RELEASES, unpack_wheel
from harness.tools.documents import make_terminal_table

REPLICAS_MAX = 3
"""The largest group size."""
ROOM_BYTES = 4096
"""How much a replica's log may grow before its disk counts as full."""
LOST_REPLICA_ALERTS = frozenset({"CallboardReplicaDown", "CallboardReplicaIsolated"})
OUTAGE_ALERTS = LOST_REPLICA_ALERTS | {"CallboardNoLeader", "CallboardHostWithoutLease", "CallboardCallsFail"}
"""The alerts that may fire during an outage."""
EARLIER = "3.0.0"
"""The release with which the cluster starts, and to which it is downgraded."""
EARLIER_LEVEL = 2
"""Its feature level."""
FAILING_WORK_ALERTS = frozenset({"CallboardScheduledWorkFails"})
"""The messages to frozen accounts fail until the upgrade is over."""
MESSAGES_DEADLINE_S = 120
"""Longer than a message's delay, and than the backoff of one that has failed."""


@define
class Cost:
    """The data loss and alerts that one event caused.

    Attributes:
        needed: The alerts that are allowed to fire.
        warned: Whether a command warned that changes may be lost.
        lost: The number of acknowledged calls and admin changes lost.
        alerts: The alerts that fired.
    """

    needed: Collection[str]
    warned: bool = False
    lost: int = 0
    alerts: list[str] = Factory(list)

    @property
    def false_alerts(self) -> list[str]:
        """The alerts that should not have fired."""
        return [name for name in self.alerts if name not in self.needed]


@define(eq=False, kw_only=True)
class Rehearsal(LoadTest):
    """Operational procedures under load. `cluster` reserves ports for two groups, and holds the current one."""

    host_ports: Mapping[str, Sequence[int]]
    """Each host's call port and metrics port."""
    earlier: Mapping[str, str]
    """The environment in which a process runs the earlier release."""
    stops_after_upgrade: bool
    ca: CertificateAuthority = Factory(CertificateAuthority)
    open_router: AsyncExitStack = Factory(AsyncExitStack)
    """Closes the current router."""
    groups: int = 0
    level: int = EARLIER_LEVEL
    """The feature level that new processes support and use."""
    ports: list[Ports] = Factory(lambda self: [server.ports for server in self.cluster.servers], takes_self=True)
    former: Sequence[ServerProcess] = ()
    """The source group during a resize."""
    marks: set[str] = Factory(set)
    """Names of hosts whose cordon the cluster has acknowledged."""
    costs: list[Cost] = Factory(list)
    scraper: Scraper = Factory(lambda self: Scraper(self._iter_targets), takes_self=True)

    async def _run_events(self) -> None:
        began_ns = time.monotonic_ns()
        async with self.scraper.run_in_background():
            await self._run_growth()
            await self._run_upgrade()
            if not self.stops_after_upgrade:
                async with self.step("rotate CA and certificates"):
                    await self._rotate()
                await self._run_unplanned()
                with EtcdCluster(self.directory / "etcd") as etcd:
                    await self._run_later_releases(etcd)
        for alert, after_s in (await self.scraper.list_fired()).items():
            self.costs[self.event_at(began_ns + after_s * 10**9)].alerts.append(alert.name)

    async def _run_growth(self) -> None:
        async with self.step(f"baseline on {EARLIER}"):
            pass
        async with self.step("grow from 1 to 3 replicas"):
            await self._resize(self.make_group(3, "--await-restore"))
        async with self.step("restart hosts and router"), self.open_router.pop_all():
            # A router follows a restore only at its configured addresses, so it needs the new ones too.
            router = _make_router(self.cluster.addresses)
            await (await self.open_router.enter_async_context(router)).ready()
            self.router = router
            await self._restart_hosts(self.earlier)
            await self._expect_release(is_earlier=True)

    async def _run_upgrade(self) -> None:
        """Upgrade, downgrade and upgrade again, one process at a time, with pending messages and live receipts."""
        paying = payments.Payments(lambda: self.router.client)
        async with paying.run_in_background():
            await self._expect_doctor_finding("PermissionError")
            async with self.step(f"upgrade from {EARLIER}", FAILING_WORK_ALERTS):
                await self._restart_replicas()
                await self._restart_hosts()
                await self._expect_release(is_earlier=False)
            async with self.step("refuse an agent", FAILING_WORK_ALERTS):
                await agent_check.expect_refusal(self.cluster.addresses, self.directory)
            async with self.step(f"downgrade to {EARLIER}", FAILING_WORK_ALERTS):
                await self._restart_hosts(self.earlier)
                await self._restart_replicas(self.earlier)
                await self._expect_release(is_earlier=True)
            async with self.step("upgrade, raise level early", FAILING_WORK_ALERTS):
                await self._restart_hosts()
                await self._upgrade_too_early()
                await self._expect_release(is_earlier=False)
            async with self.step("accept an agent", FAILING_WORK_ALERTS):
                await agent_check.expect_shards(self.cluster.addresses, self.directory)
                await self._run_cli("namespace", "delete", agent_check.NAMESPACE, self.addresses)

        async def arrived() -> bool:
            await asyncio.sleep(1)
            return not await paying.count_pending()

        async with self.step("repeat all payments", FAILING_WORK_ALERTS):
            self.console.print(f"{await paying.count_pending()} of {len(paying)} payments are pending")
            self.failures += await paying.repeat()
            await wait_until(arrived, deadline_s=MESSAGES_DEADLINE_S, what="every payment has arrived")
            self.failures += await paying.check()

    async def _run_unplanned(self) -> None:
        async with self.step("lose a disk, replace it", LOST_REPLICA_ALERTS):
            await self._replace(self.cluster.servers[2])
        async with self.step("fill a disk", LOST_REPLICA_ALERTS):
            await self._fill_disk()
        async with self.step("lose 2 disks, save the 3rd", OUTAGE_ALERTS) as cost:
            cost.warned = await self._lose_quorum()
            await self._restore()
        async with self.step("lose 3 disks, restore", OUTAGE_ALERTS):
            await self._run_cli("backup", self._unused_file(), self.addresses)
            await self._run_cli("inspect", self.file)
            await self._restore()

    async def _run_later_releases(self, etcd: EtcdCluster) -> None:
        async with self.step("move to etcd"):
            await self._resize(self.make_group(3, "--await-restore", *etcd.flags, engine="etcd"))
        async with self.step("raise level early (etcd)"):
            await self._upgrade_too_early()
        async with self.step("shrink to 1, without etcd"):
            await self._resize(self.make_group(1, "--await-restore"))

    @asynccontextmanager
    async def step(self, what: str, needed: Collection[str] = ()) -> AsyncIterator[Cost]:
        """Record an event, and check that an admin change survives it. The alerts in `needed` may fire."""
        self.costs.append(cost := Cost(needed))
        async with self.record_event(what, *HOSTS):
            await self._mark()
            yield cost
        listed = json.loads(await self._run_cli("members", "--output=json", self.addresses))
        kept = self.marks & {each["name"] for each in listed["marked"]}
        cost.lost, self.marks = len(self.marks - kept), kept

    def event_at(self, at_ns: int) -> int:
        """Return the index of the last event that started by `at_ns`, or 0 if none did."""
        return max(0, bisect_right([event.begun_ns for event in self.events], at_ns) - 1)

    @property
    def addresses(self) -> str:
        """The --address option for all replicas."""
        return f"--address={','.join(server.address for server in self.cluster.servers)}"

    @property
    def file(self) -> str:
        """The path of the backup file."""
        return str(self.directory / "callboard.backup")

    def _unused_file(self) -> str:
        """Delete the backup of an earlier step, and return its name."""
        Path(self.file).unlink(missing_ok=True)
        return self.file

    @property
    def program(self) -> tuple[str, ...]:
        """The CLI module of the release that supports `level`."""
        return (
            CALLBOARD
            if self.level <= KNOWN_FEATURE_LEVEL
            else ("harness.deployments.runbooks.next_level", str(self.level))
        )

    def _iter_targets(self) -> Iterator[Target]:
        yield from (Target.for_replica(each, each.address) for each in (*self.former, *self.cluster.servers))
        yield from (Target(HOSTS_JOB, name, metrics) for name, (_, metrics) in self.host_ports.items())

    def make_group(self, size: int, *flags: str, engine: str = "pysyncobj", beside: bool = True) -> list[ServerProcess]:
        """Return unstarted, empty replicas, on the spare ports if `beside` is set and otherwise on the current ones."""
        self.groups += 1
        directory = self.cluster.directory / f"group-{self.groups}"
        if beside:
            self.ports = self.ports[REPLICAS_MAX:] + self.ports[:REPLICAS_MAX]
        ports = {f"replica-{number}": ports for number, ports in enumerate(self.ports[:size], 1)}
        peers = ",".join(f"{name}={HOST}:{each.consensus}" for name, each in ports.items())
        servers = []
        for name, each in ports.items():
            tls = self.certify(name) if engine == "pysyncobj" else []
            more = (
                f"--initial-cluster={peers}",
                f"--engine={engine}",
                f"--feature-level={self.level}",
                *FLAGS,
                *tls,
                *flags,
            )
            environment = self.earlier if self.level == EARLIER_LEVEL else None
            servers.append(ServerProcess(name, each, directory / name, more, environment, program=self.program))
        return servers

    def make_host(self, name: str, environment: Mapping[str, str] | None = None) -> None:
        """Add an unstarted host that is configured with the current replicas."""
        calls, metrics = self.host_ports[name]
        options = {
            "cluster": ",".join(self.cluster.addresses),
            "directory": str(self.directory),
            "metrics": f"{HOST}:{metrics}",
        }
        self.hosts[name] = HostProcess(
            name, calls, self.directory, module=[payments.__name__], options=options, environment=environment
        )

    def certify(self, name: str) -> list[str]:
        """Write a new peer certificate for a replica, and return the matching flags."""
        files = self.ca.write(self.cluster.directory / f"tls-{name}", replica_identity(name))
        paths = {"ca": files.ca, "cert": files.certificate, "key": files.key}
        return [f"--raft-tls-{kind}-file={path}" for kind, path in paths.items()]

    async def _run_cli(self, *arguments: str) -> str:
        """Run a callboard command and return its stdout and stderr. Raises ProcessError if it fails."""
        result = await run_command(*arguments, program=self.program)
        if result.returncode != 0:
            raise ProcessError(f"callboard {' '.join(arguments)}: exit code {result.returncode}: {result.stderr}")
        return result.stdout + result.stderr

    async def _expect_doctor_finding(self, text: str) -> None:
        async def is_reported() -> bool:
            return text in " ".join((await run_command("doctor", self.addresses)).stdout.split())

        await wait_until(is_reported, what=f"callboard doctor says {text!r}")

    async def _mark(self) -> None:
        """Make a change that is stored only on the replicas."""
        name = f"spare-{len(self.costs)}-{len(self.marks)}"
        request = admin_pb2.MarkHostRequest(namespace=NAMESPACE, host=name, cordoned=True)
        await (await self.cluster.leader()).call_admin("MarkHost", request.SerializeToString())
        self.marks.add(name)

    async def _resize(self, servers: list[ServerProcess]) -> None:
        """Move to a new group with `callboard resize`, addressing a follower if there is one."""
        leader, self.former = await self.cluster.leader(), self.cluster.servers
        asked = next((server for server in self.former if server is not leader), leader)
        try:
            self.cluster.servers = servers
            self.cluster.start()
            to = f"--to={','.join(self.cluster.addresses)}"
            await self._run_cli("resize", self._unused_file(), "--yes", f"--address={asked.address}", to)
            for server in self.former:
                await server.stop()
        finally:
            kill_all(self.former)
            self.former = ()

    async def _restart(self, server: ServerProcess) -> None:
        await server.stop()
        server.start()
        await self.cluster.wait_ready()
        await wait_until(server.ready, what=f"{server.name} is ready")

    async def _restart_replicas(self, environment: Mapping[str, str] | None = None) -> None:
        for server in self.cluster.servers:
            server.environment = dict(environment or {})
            await self._restart(server)

    async def _restart_hosts(self, environment: Mapping[str, str] | None = None) -> None:
        async def ready(port: int) -> bool:
            with suppress(aiohttp.ClientError):
                async with aiohttp.request("GET", f"http://{HOST}:{port}/readyz") as reply:
                    return reply.ok
            return False

        for name, (_, metrics) in self.host_ports.items():
            await self.hosts[name].stop()
            self.make_host(name, environment)
            self.hosts[name].start()
            await wait_until(partial(ready, metrics), what=f"{name} is ready")

    async def _expect_release(self, *, is_earlier: bool) -> None:
        """Raise ProcessError unless every replica and host runs the earlier release, or unless none does."""
        request = admin_pb2.ListMembersRequest(namespace=NAMESPACE, linearizable=True)
        reply = await (await self.cluster.leader()).call_admin("ListMembers", request.SerializeToString())
        reported = [each.host.callboard_version for each in admin_pb2.ListMembersReply.FromString(reply).members]
        reported += [(await server.status()).callboard_version for server in self.cluster.servers]
        if any((each == f"{EARLIER}+{RELEASES[EARLIER]}") != is_earlier for each in reported):
            which = "every" if is_earlier else "no"
            raise ProcessError(f"{which} process should run {EARLIER}, but they report {sorted(set(reported))}")

    async def _upgrade_too_early(self) -> None:
        """Upgrade each replica with --feature-level already set, and check that the level waits for the last one."""
        before, self.level = self.level, self.level + 1
        *others, last = self.cluster.servers

        async def upgrade(server: ServerProcess) -> None:
            flags = server.command[server.command.index("serve") :]
            server.command = [sys.executable, "-m", *self.program, *flags, f"--feature-level={self.level}"]
            server.environment = {}
            await self._restart(server)

        async def raised() -> bool:
            return {(await server.status()).feature_level for server in self.cluster.servers} == {self.level}

        for server in others:
            await upgrade(server)
        while await self.cluster.leader() is last:
            await self._restart(last)
        await self._expect_doctor_finding(f"waiting for {last.name}. -> Upgrade them")
        if (await last.status(linearizable=True)).feature_level != before:
            raise ProcessError(f"the feature level changed from {before} before {last.name} was upgraded")
        await upgrade(last)
        await wait_until(raised, what=f"feature level {self.level}")

    def _lose_disk(self, server: ServerProcess) -> None:
        """Wipe a replica's data and restart it, as its service manager would."""
        server.kill()
        shutil.rmtree(server.data_dir)
        server.start()

    async def _replace(self, lost: ServerProcess) -> None:
        ticket = str(self.directory / "ticket")
        self._lose_disk(lost)
        await self._expect_doctor_finding(f"callboard replica replace {lost.name}")
        await self._run_cli("replica", "replace", lost.name, ticket, self.addresses)
        await self._expect_doctor_finding(f"callboard replica create --data-dir {lost.data_dir}")
        await lost.stop()
        await self._run_cli("replica", "create", f"--data-dir={lost.data_dir}", ticket)
        lost.start()
        await self.cluster.wait_ready()

    async def _lose_quorum(self) -> bool:
        """Lose two disks with a change that the third replica missed, wait for the alert, and back up the third.

        Returns:
            Whether the backup command warned that changes may be lost.
        """

        async def paged() -> bool:
            await asyncio.sleep(self.scraper.interval_s)
            return any(each.fires and each.name == "CallboardNoLeader" for each in await self.scraper.alerts())

        *lost, survivor = self.cluster.servers
        await survivor.status(linearizable=True)  # it has all earlier changes
        await survivor.stop()
        await self._mark()
        kill_all(lost)
        for server in lost:
            self._lose_disk(server)
        survivor.start()
        await wait_until(paged, what="the alert CallboardNoLeader")
        await self._expect_doctor_finding(
            f"stop {survivor.name}, save its state with `callboard backup FILE --data-dir"
        )
        await survivor.stop()
        return "may be lost" in await self._run_cli("backup", self._unused_file(), f"--data-dir={survivor.data_dir}")

    async def _rotate(self) -> None:
        """Rotate the CA: trust both, switch certificates, drop the old CA, and restart the leader to reconnect."""
        former, self.ca = self.ca, CertificateAuthority()
        names = [server.name for server in self.cluster.servers]
        for name in names:
            path = self.cluster.directory / f"tls-{name}" / "ca.pem"
            path.write_bytes(former.certificate_pem + self.ca.certificate_pem)
        await asyncio.sleep(2 * POLL_INTERVAL_S)
        for name in names:
            self.certify(name)
            path = self.cluster.directory / f"tls-{name}" / "ca.pem"
            path.write_bytes(former.certificate_pem + self.ca.certificate_pem)
        await asyncio.sleep(2 * POLL_INTERVAL_S)
        for name in names:
            (self.cluster.directory / f"tls-{name}" / "ca.pem").write_bytes(self.ca.certificate_pem)
        await self._restart(await self.cluster.leader())

    async def _fill_disk(self) -> None:
        """Limit a follower's file size until it exits, then restart it without the limit."""
        leader = await self.cluster.leader()
        full = next(server for server in self.cluster.servers if server is not leader)
        largest = max(path.stat().st_size for path in [full.log_path, *full.data_dir.iterdir()])
        full.may_end = True
        resource.prlimit(full.pid, resource.RLIMIT_FSIZE, (largest + ROOM_BYTES, resource.RLIM_INFINITY))
        number = 0
        while full.alive:
            number += 1
            request = admin_pb2.CreateNamespaceRequest(name=f"filler-{number}", policy="exclusive")
            await (await self.cluster.leader()).call_admin("CreateNamespace", request.SerializeToString())
        full.start()
        await self.cluster.wait_ready()

    async def _restore(self) -> None:
        """Restore the backup into a new group on the current ports."""

        async def restored() -> bool:
            return (await run_command("restore", "--take-store", self.file, self.addresses)).returncode == 0

        kill_all(self.cluster.servers)
        self.cluster.servers = self.make_group(3, "--await-restore", beside=False)
        self.cluster.start()
        await wait_until(restored, what="the backup is restored")

    async def check(self) -> None:
        """Count lost calls, and record silent data loss and false alerts as failures."""
        findings = check_writes(self.calls, await self.read_tokens())
        lost = {each.write.token for each in findings if each.anomaly is Anomaly.LOST}
        for call in self.calls:
            if call.token in lost:
                self.costs[self.event_at(call.ended_ns)].lost += 1
        for event, cost in zip(self.events, self.costs, strict=True):
            if cost.lost and not cost.warned:
                self.failures.append(f"{event.what}: {cost.lost} acknowledged changes were lost without a warning")
            self.failures += [f"{event.what}: false alert {name}" for name in cost.false_alerts]

    def render_table(self) -> Table:
        """Return a table of each event's downtime, data loss and alerts."""
        failures = [(self.event_at(call.ended_ns), call.failure) for call in self.calls if call.failure]
        failed = Tally(number for number, _ in failures)
        rows = (
            (
                *(event.what, f"{(event.ended_ns - event.begun_ns) / 1e9:.0f}", failed[number]),
                max(pauses_ms(self.calls, event, self.events, moved=moved) for moved in (True, False)),
                f"{cost.lost}, warned" if cost.warned else cost.lost,
                *(len(cost.alerts) - len(cost.false_alerts), len(cost.false_alerts)),
            )
            for number, (event, cost) in enumerate(zip(self.events, self.costs, strict=True))
        )
        headings = (
            "Event",
            "Time\n(s)",
            "Failed\ncalls",
            "Max\npause\n(ms)",
            "Writes\nlost",
            "Valid\nalerts",
            "False\nalerts",
        )
        table = make_terminal_table("Impact of each procedure", headings, rows)
        fired = ", ".join(sorted({name for cost in self.costs for name in cost.alerts}))
        table.caption = (
            "warned: `callboard backup --data-dir` warned of the loss. Only the step that loses 2 disks waits for an "
            f"alert; the others finish before most alerts can fire. Fired: {fired}."
        )
        for number, failure in dict(failures).items():
            if self.costs[number].needed != OUTAGE_ALERTS:
                table.caption += f"\nIn {self.events[number].what!r} a call failed with {escape(failure)}"
        table.caption_justify = "left"
        return table


def _make_router(addresses: Sequence[str]) -> Router:
    return Router(cluster=",".join(addresses), namespace=NAMESPACE, calls=CallSettings(timeout_ms=CALL_TIMEOUT_MS))


async def rehearse(directory: Path, console: Console, *, stops_after_upgrade: bool) -> Finished:
    """Run and verify the rehearsal. Raises TimeoutError or ProcessError if it does not finish."""
    package = await asyncio.to_thread(unpack_wheel, RELEASES[EARLIER], directory)
    earlier = {"PYTHONPATH": f"{package}{os.pathsep}{REPOSITORY}"}
    lease, cluster = PortLease(2 * len(HOSTS)), Cluster(2 * REPLICAS_MAX, directory=directory / "replicas")
    ports = {name: lease.ports[2 * number : 2 * number + 2] for number, name in enumerate(HOSTS)}
    router = _make_router(cluster.addresses[:1])
    rehearsal = Rehearsal(
        cluster,
        router,
        {},
        directory,
        console,
        host_ports=ports,
        earlier=earlier,
        stops_after_upgrade=stops_after_upgrade,
    )
    try:
        cluster.servers = rehearsal.make_group(1, beside=False)
        cluster.start()
        for name in HOSTS:
            rehearsal.make_host(name, earlier)
        namespace = admin_pb2.CreateNamespaceRequest(name=NAMESPACE, policy="exclusive", slot_bits=SLOT_BITS)
        await (await cluster.leader()).call_admin("CreateNamespace", namespace.SerializeToString())
        async with rehearsal.open_router:
            await rehearsal.open_router.enter_async_context(router)
            await rehearsal.run()
            await rehearsal.check()
            return rehearsal, await verify(rehearsal, zombie=False)
    finally:
        kill_all(rehearsal.hosts.values())
        await cluster.close()
        lease.release()


@click.command(help=__doc__)
@click.option("--upgrade-only", is_flag=True, help=f"Stop after the upgrade from {EARLIER}.")
def command(*, upgrade_only: bool) -> None:
    """Run the rehearsal."""
    sys.exit(main("rehearsal", partial(rehearse, stops_after_upgrade=upgrade_only)))


if __name__ == "__main__":
    command()
