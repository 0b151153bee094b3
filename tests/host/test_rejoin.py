"""Tests that a removed host either rejoins or stops its program, and that its calls reach other hosts meanwhile."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from callboard.core.state.versions import Policy
from callboard.host import Actor, CallError, Host, method
from callboard.protos.generated import admin_pb2
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from harness.seeded_bugs import BUGS
from harness.seeded_bugs.registry import inject_bug
from tests.support.cart import Cart

REMOVED = "host-1"
ACTORS = [f"cart {number}" for number in range(20)]


async def remove_host(cluster: ActorTestCluster) -> None:
    """Remove the host as an operator would."""
    await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host=REMOVED))


async def pause_host(cluster: ActorTestCluster) -> None:
    """Freeze the host's process until the cluster has removed it."""
    cluster.processes[REMOVED].freeze()
    await cluster.advance(10_000)
    cluster.processes[REMOVED].thaw()


async def partition_host(cluster: ActorTestCluster) -> None:
    """Partition the host from all replicas until the cluster has removed it."""
    await cluster.isolate(REMOVED)
    await cluster.advance(10_000)
    for replica in cluster.replicas:
        cluster.network.heal(REMOVED, replica)


REMOVALS: list[Callable[[ActorTestCluster], Awaitable[None]]] = [remove_host, pause_host, partition_host]


async def call_all_actors(cluster: ActorTestCluster, host: Host) -> None:
    """Check that the host's own client can call every actor."""
    for name in ACTORS:
        assert await cluster.processes[REMOVED].start(host.client.actor(Cart, name).add())


@pytest.mark.slow
@pytest.mark.parametrize("goes_out", REMOVALS)
async def test_a_removed_host_rejoins(goes_out: Callable[[ActorTestCluster], Awaitable[None]]) -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host = cluster.hosts[REMOVED]
        before = host._membership.runner.protocol.incarnation
        await goes_out(cluster)
        await call_all_actors(cluster, host)
        await cluster.until(
            lambda: host._membership.runner.protocol.incarnation > before, "the host has a new incarnation"
        )
        await cluster.until(cluster.settled)
        assert REMOVED in cluster.hosts


@pytest.mark.slow
async def test_replaced_host_rejoins_when_name_is_free() -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host, twin = cluster.hosts[REMOVED], cluster._start_process("twin")
        other = Host(
            listen="twin:7301",
            cluster=cluster._simulated.addresses,
            actors=[Cart],
            name=REMOVED,
            namespace=NAMESPACE,
            store=host.store,
            system=cluster._simulated.make_system("twin"),
        )
        await cluster.run(twin.start(other.start()))
        await cluster.until(
            lambda: host._membership.runner.connection.over is not None, "the other process has the name"
        )
        await call_all_actors(cluster, host)
        await cluster.advance(60_000)
        assert other._membership.runner.connection.over is None, (
            "the replaced host took its name back from a running host"
        )
        await call_all_actors(cluster, host)
        twin.kill()
        await cluster.until(cluster.settled, "the host has its name again")
        await call_all_actors(cluster, host)


@pytest.mark.slow
async def test_host_waits_to_rejoin_each_time_its_name_is_taken() -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host = cluster.hosts[REMOVED]
        for name in ("twin", "triplet"):
            process = cluster._start_process(name)
            other = Host(
                listen=f"{name}:7301",
                cluster=cluster._simulated.addresses,
                actors=[Cart],
                name=REMOVED,
                namespace=NAMESPACE,
                store=host.store,
                system=cluster._simulated.make_system(name),
            )
            await cluster.run(process.start(other.start()))
            await cluster.advance(10_000)
            assert other._membership.runner.connection.over is None
            assert host._membership.runner.connection.over is not None
            process.kill()
            await cluster.until(cluster.settled, "the host has its name again")


@pytest.mark.slow
@pytest.mark.parametrize("awaits", [False, True])
async def test_permanently_rejected_host_stops_program(awaits: bool, caplog: pytest.LogCaptureFixture) -> None:
    """The host sends SIGTERM to its own process, unless the program is awaiting `Host.stopped`."""
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host, process = cluster.hosts[REMOVED], cluster.processes[REMOVED]
        waiting = process.start(host.stopped()) if awaits else None
        await cluster.advance(0)
        host._membership.runner.connection.policy = Policy.EVENTUAL
        await remove_host(cluster)
        if waiting is None:
            await cluster.until(lambda: REMOVED not in cluster.hosts, "the process ends")
            assert "this host can never rejoin; sending SIGTERM to its process" in caplog.text
        else:
            assert "has policy eventual" in await cluster.run(waiting)
            await call_all_actors(cluster, host)
            assert process.alive


@pytest.mark.slow
@pytest.mark.catches("removed_hosts_keep_their_table")
async def test_stale_table_on_removed_host_is_detected() -> None:
    with inject_bug(BUGS["removed_hosts_keep_their_table"]), pytest.raises(CallError, match="is shutting down"):
        await test_replaced_host_rejoins_when_name_is_free()


class Stubborn(Actor):
    @method
    async def resist(self) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        await asyncio.sleep(0.9)


async def test_retry_during_shutdown_leaks_no_watch() -> None:
    async with ActorTestCluster([Stubborn], hosts=1) as cluster:
        host, process = cluster.hosts[REMOVED], cluster.processes[REMOVED]
        calls: list[Awaitable[object]] = [process.start(host.client.actor(Stubborn, "a").resist())]
        await cluster.advance(10)
        await remove_host(cluster)
        calls.append(process.start(host.client.actor(Cart, "nobody has it").add()))
        await cluster.run(process.start(host.kill()))
        await cluster.run(asyncio.gather(*calls, return_exceptions=True))
        assert host._watch.cancel() is None
