"""Tests that a removed host either rejoins or stops its program, and that its calls reach other hosts meanwhile."""

from __future__ import annotations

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

OUT = "host-1"
ACTORS = [f"cart {number}" for number in range(20)]


async def is_removed(cluster: ActorTestCluster) -> None:
    """An operator removes the host."""
    await cluster.operate("RemoveHost", admin_pb2.RemoveHostRequest(namespace=NAMESPACE, host=OUT))


async def stalls(cluster: ActorTestCluster) -> None:
    """The process has no CPU time until the cluster has removed the host."""
    cluster.processes[OUT].freeze()
    await cluster.advance(10_000)
    cluster.processes[OUT].thaw()


async def is_cut_off(cluster: ActorTestCluster) -> None:
    """The host reaches no replica until the cluster has removed it."""
    await cluster.isolate(OUT)
    await cluster.advance(10_000)
    for replica in cluster.replicas:
        cluster.network.heal(OUT, replica)


WAYS: list[Callable[[ActorTestCluster], Awaitable[None]]] = [is_removed, stalls, is_cut_off]


async def serves_all(cluster: ActorTestCluster, host: Host) -> None:
    """The program of the host calls every actor."""
    for name in ACTORS:
        assert await cluster.processes[OUT].start(host.client.actor(Cart, name).add())


@pytest.mark.parametrize("goes_out", WAYS)
async def test_a_removed_host_rejoins(goes_out: Callable[[ActorTestCluster], Awaitable[None]]) -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host = cluster.hosts[OUT]
        before = host.runner.protocol.incarnation
        await goes_out(cluster)
        await serves_all(cluster, host)
        await cluster.until(lambda: host.runner.protocol.incarnation > before, "the host has a new incarnation")
        await cluster.until(cluster.settled)
        assert OUT in cluster.hosts


@pytest.mark.slow
async def test_a_host_whose_name_another_process_took_rejoins_when_the_name_is_free() -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host, twin = cluster.hosts[OUT], cluster._start_process("twin")
        other = Host(
            listen="twin:7301",
            cluster=cluster._cluster,
            actors=[Cart],
            name=OUT,
            namespace=NAMESPACE,
            store=host.store,
            system=cluster._make_system("twin"),
        )
        await cluster.run(twin.start(other.start()))
        await cluster.until(lambda: host.runner.connection.over is not None, "the other process has the name")
        await serves_all(cluster, host)
        await cluster.advance(60_000)
        assert other.runner.connection.over is None, "the hosts do not take the name from each other in turns"
        await serves_all(cluster, host)
        twin.kill()
        await cluster.until(cluster.settled, "the host has its name again")
        await serves_all(cluster, host)


async def test_a_host_whose_name_is_taken_a_second_time_waits_again() -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host = cluster.hosts[OUT]
        for name in ("twin", "triplet"):
            process = cluster._start_process(name)
            other = Host(
                listen=f"{name}:7301",
                cluster=cluster._cluster,
                actors=[Cart],
                name=OUT,
                namespace=NAMESPACE,
                store=host.store,
                system=cluster._make_system(name),
            )
            await cluster.run(process.start(other.start()))
            await cluster.advance(10_000)
            assert other.runner.connection.over is None
            assert host.runner.connection.over is not None
            process.kill()
            await cluster.until(cluster.settled, "the host has its name again")


@pytest.mark.parametrize("awaits", [False, True])
async def test_a_host_that_every_replica_rejects_ends_its_process_or_tells_the_program_that_waits(
    awaits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        host, process = cluster.hosts[OUT], cluster.processes[OUT]
        waiting = process.start(host.stopped()) if awaits else None
        await cluster.advance(0)
        host.runner.connection.policy = Policy.EVENTUAL
        await is_removed(cluster)
        if waiting is None:
            await cluster.until(lambda: OUT not in cluster.hosts, "the process ends")
            assert "this host can never rejoin; sending SIGTERM to its process" in caplog.text
        else:
            assert "has policy eventual" in (await cluster.run(waiting)).reason
            await serves_all(cluster, host)
            assert process.alive


@pytest.mark.catches("hosts_that_are_out_keep_their_table")
async def test_a_program_that_asks_its_own_dead_host_is_detected() -> None:
    with inject_bug(BUGS["hosts_that_are_out_keep_their_table"]), pytest.raises(CallError, match="is shutting down"):
        await test_a_host_whose_name_another_process_took_rejoins_when_the_name_is_free()


class Stubborn(Actor):
    @method
    async def resist(self) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        await asyncio.sleep(0.9)


async def test_a_call_that_is_retried_while_its_host_stops_leaves_no_watch_behind() -> None:
    async with ActorTestCluster([Stubborn], hosts=1) as cluster:
        host, process = cluster.hosts[OUT], cluster.processes[OUT]
        calls: list[Awaitable[object]] = [process.start(host.client.actor(Stubborn, "a").resist())]
        await cluster.advance(10)
        await is_removed(cluster)
        calls.append(process.start(host.client.actor(Cart, "nobody has it").add()))
        await cluster.run(process.start(host.kill()))
        await cluster.run(asyncio.gather(*calls, return_exceptions=True))
        assert host._watch.cancel() is None
