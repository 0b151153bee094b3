"""Tests simulated old and new sidecars against real replicas."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from callboard.transport import StatusError
from harness.cluster.processes import DEADLINE_S, Cluster, kill_all, wait_until
from harness.dapr.checks import OrderChecker
from harness.dapr.events import Report, SidecarSettings, SidecarSpec
from harness.dapr.heartbeat import HeartbeatSidecar
from harness.dapr.modern import ModernSidecar
from harness.dapr.shell import Connector, Sidecar, encode
from harness.dapr.tables import TableHost, build_tables
from spec.model import ring

LONG_TIMEOUTS = ("--member-grace-period", "60s", "--disseminate-timeout", "60s")
"""Flags that keep these timeouts from firing on a busy test machine."""
QUICK = SidecarSettings(heartbeat_s=0.1, reconnect_pause_s=0.1, open_failed_pause_s=0.1)


@pytest.mark.slow
@pytest.mark.process
async def test_sidecars_survive_full_outage_and_leader_crash(tmp_path: Path) -> None:
    sidecars, checks = list[Sidecar](), OrderChecker()

    def start(number: int, kind: type[ModernSidecar | HeartbeatSidecar]) -> None:
        spec = SidecarSpec(f"10.0.0.{number}:50002", "app", ("Cart",))
        protocol = kind(spec, len(cluster.addresses), QUICK, Random(number))
        sidecars.append(Sidecar(protocol, Connector(tuple(cluster.addresses)), checks))
        sidecars[-1].start()

    async def wait_for_agreement() -> int:
        """Wait until every sidecar has the same complete table, and return its version."""
        protocols = [sidecar.protocol for sidecar in sidecars]
        digest = build_tables((TableHost(each.spec.name, "app"), ("Cart",)) for each in protocols).digest
        await wait_until(
            lambda: (
                all(each.settled and each.digest == digest for each in protocols)
                and len({each.table_version for each in protocols}) == 1
            ),
            what="all sidecars have the same table",
        )
        return protocols[0].table_version

    async with Cluster(directory=tmp_path, flags=LONG_TIMEOUTS) as cluster:
        try:
            for number in range(6):
                start(number, HeartbeatSidecar if number % 2 else ModernSidecar)
            version = await wait_for_agreement()
            names, leader = [sidecar.name for sidecar in sidecars], await cluster.leader()
            members = {member.name: member.incarnation for member in await leader.members("default")}
            assert members.keys() == set(names)
            assert await leader.owner("default", "Cart", "ada") == ring.owner("ada", names)

            kill_all(cluster.servers)
            cluster.start()
            await cluster.wait_ready()
            assert await wait_for_agreement() == version, "the restart changed the table version"
            leader = await cluster.leader()
            assert {member.name: member.incarnation for member in await leader.members("default")} == members

            leader.kill()
            start(6, ModernSidecar)
            await wait_for_agreement()
            assert checks.violations == []
        finally:
            await asyncio.gather(*(sidecar.kill() for sidecar in sidecars))


@pytest.mark.slow
@pytest.mark.process
async def test_half_close_ends_stream_during_write(tmp_path: Path) -> None:
    """A stream that a sidecar half-closes must end, even if the replica is writing to it at that moment."""
    flags = ("--disseminate-timeout", f"{DEADLINE_S:g}s")  # on a busy machine, 100 first messages take long
    async with Cluster(1, "memory", directory=tmp_path, flags=flags) as cluster:
        connector = Connector(tuple(cluster.addresses))

        async def report_and_leave(number: int) -> str:
            stream, channel = connector.open(0)
            spec = SidecarSpec(f"10.0.0.{number}:50002", f"app-{number}", ("cat",) if number % 2 else ())
            await stream.write(encode(Report("REPORT", spec.namespace, spec.app_id, host=spec)))
            await stream.end_writing()
            try:
                while await stream.read() is not None:
                    pass
            except StatusError as error:
                return str(error)
            finally:
                stream.close()
                await channel.close()
            return "OK"

        async with asyncio.timeout(DEADLINE_S):
            endings = await asyncio.gather(*(report_and_leave(number) for number in range(100)))
        assert set(endings) == {"UNKNOWN: EOF"}
        assert "TOO_MANY_OPERATIONS" not in cluster.servers[0].log_path.read_text()
