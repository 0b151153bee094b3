"""Tests fault injection into a test cluster's replicas and hosts on virtual time."""

import asyncio
import gc
import signal
from itertools import pairwise

import pytest

from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_records import HandoffSettings, HostMark, HostRecord
from callboard.host import (
    Actor,
    Commit,
    MemoryStore,
    NotServedError,
    OutcomeUnknownError,
    StoreUnavailableError,
    method,
    persistent,
)
from callboard.placement.watch import TableWatch
from callboard.protos.generated import admin_pb2
from callboard.server.admin.service import SERVICE
from callboard.testing import ActorTestCluster, settle
from callboard.testing.cluster import CLIENT, NAMESPACE
from callboard.testing.simulated_cluster import OPERATOR
from callboard.transport import Code, Reason, Status, StatusError
from tests.support.cart import Cart
from tests.support.replicas import LONG_TIMEOUTS

HANDOFF = HandoffSettings()


@pytest.mark.slow
@pytest.mark.parametrize("freezes", [False, True])
async def test_relayed_streams_survive_leader_failure(freezes: bool) -> None:
    async with ActorTestCluster([Cart], hosts=6, replicas=3) as cluster:
        leader = cluster.log.leader
        relayed = [
            host._membership.runner
            for host in cluster.hosts.values()
            if host._membership.runner.connection.address.split(":")[0] != leader
        ]
        assert len(relayed) in range(1, 6)
        before = [
            (runner.protocol.incarnation, runner.protocol.epoch, runner.connection.streams_ended) for runner in relayed
        ]
        if freezes:
            cluster.processes[str(leader)].freeze()
        else:
            await cluster.kill(str(leader))
        await cluster.advance(HANDOFF.lease_ms)
        await cluster.until(cluster.settled)
        after = [
            (runner.protocol.incarnation, runner.protocol.epoch - 1, runner.connection.streams_ended)
            for runner in relayed
        ]
        assert after == before


@pytest.mark.slow
async def test_router_switches_from_frozen_replica_despite_frequent_retries() -> None:
    """A router must replace a frozen replica, even if its calls are retried faster than any replica could respond."""
    async with ActorTestCluster([Cart], hosts=2, replicas=3, latency_ms=(100, 100)) as cluster:
        cart, watch = cluster.client.actor(Cart, "alice"), cluster.client._invoker.tables
        await cart.add(1)
        assert isinstance(watch, TableWatch)
        assert watch.watched is not None
        await cluster.kill(cluster.owner(Cart, "alice"))
        cluster.processes[watch.watched.replica.split(":")[0]].freeze()
        calls = []
        for _ in range(2 * HANDOFF.failure_timeout_ms // 83):
            calls.append(asyncio.ensure_future(cart.add(1)))
            await cluster.advance(83)  # not in step with the latency
            if is_served := any(each.done() and not each.exception() for each in calls):
                break
        await asyncio.gather(*calls, return_exceptions=True)
        assert is_served


@pytest.mark.slow
async def test_router_recovers_after_long_outage() -> None:
    async with ActorTestCluster([Cart], hosts=1) as cluster:
        await cluster.kill("host-1")
        await cluster.kill("replica-1")
        await cluster.advance(1_100_000)
        await cluster.start_replica("replica-1")
        await cluster.add_host()
        assert await cluster.client.actor(Cart, "alice", timeout_ms=60_000).add(1) == 1


async def test_router_follows_redirect_to_new_replica_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """A router must follow redirects from the old replicas promptly, but back off while the new ones are not ready."""
    dials: list[tuple[str, float]] = []

    async def rejected(_: TableWatch, address: str) -> None:
        dials.append((address, asyncio.get_running_loop().time()))
        moved = Status(Code.UNAVAILABLE, "any wording", Reason.MOVED, ("new:1",))
        raise StatusError("UNAVAILABLE", "not ready") if address == "new:1" else moved.error()

    async with ActorTestCluster([Cart], replicas=3) as cluster:
        watch = cluster.client._invoker.tables
        assert isinstance(watch, TableWatch)
        await watch.stop()
        monkeypatch.setattr(TableWatch, "_watch_at", rejected)
        watch.start()
        await cluster.advance(5_000)
    pauses_s = [(address, round(next_s - at_s, 2)) for (address, at_s), (_, next_s) in pairwise(dials)]
    assert {pause_s for address, pause_s in pauses_s if address != "new:1"} == {0.05}
    assert max(pause_s for address, pause_s in pauses_s if address == "new:1") == 1


@pytest.mark.slow
async def test_a_stalled_leader_reads_host_messages_before_evicting() -> None:
    """After a stall, the leader must read pending renewals before checking timeouts, or it would evict live hosts."""
    async with ActorTestCluster([Cart], hosts=3) as cluster:
        before = {name: host._membership.runner.protocol.incarnation for name, host in cluster.hosts.items()}
        cluster.processes["replica-1"].freeze()
        await cluster.advance(2 * HANDOFF.failure_timeout_ms)
        cluster.processes["replica-1"].thaw()
        await cluster.advance(HANDOFF.failure_timeout_ms)
        assert {name: host._membership.runner.protocol.incarnation for name, host in cluster.hosts.items()} == before
        await cluster.kill("host-3")
        await cluster.until(cluster.settled, "others serve the slots of a host that is dead")


@pytest.mark.slow
async def test_tables_above_the_usual_limit_of_grpc_are_relayed() -> None:
    """A follower must relay tables that exceed gRPC's default message limit of 4 MiB."""
    labels = tuple((f"l{number:02}", "x" * 900) for number in range(31))
    async with ActorTestCluster([Cart], replicas=2, handoff=LONG_TIMEOUTS) as cluster:
        leader_epoch = await cluster.replicas["replica-1"].wait_for_leader_epoch()
        for name in [f"large-{number}" for number in range(160)]:
            member = HostRecord(name, f"{name}:1", ("Cart",), process="p", labels=labels)
            batch = CommitHostBatch(leader_epoch.number, NAMESPACE, (member,), marks=(HostMark(name, cordoned=True),))
            assert (await leader_epoch.proposer.propose(batch)).succeeded
        for _ in range(3):
            await cluster.add_host()
        assert {host._membership.runner.connection.address.split(":")[0] for host in cluster.hosts.values()} > {
            cluster.log.leader
        }
        assert {
            len(host._membership.view.hosts) for host in cluster.hosts.values() if host._membership.view is not None
        } == {164}


@pytest.mark.slow
async def test_a_cluster_continues_after_all_replicas_died(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Cart], hosts=2, replicas=3) as cluster:
        for name in list(cluster.replicas):
            await cluster.kill(name)
        await cluster.advance(HANDOFF.lease_ms)
        for name in ("replica-1", "replica-2", "replica-3"):
            await cluster.start_replica(name)
        await cluster.add_host()
        assert len({cluster.owner(Cart, str(number)) for number in range(50)}) == 3
        lines = [
            record.getMessage()
            for record in caplog.records
            if record.name.startswith(("callboard.host", "callboard.placement"))
        ]
        prefixes = sorted(line.partition(":")[0] for line in lines)
        assert prefixes == [
            *["cannot get placement tables from any replica"],
            *["cannot register with the placement service"] * 2,
            *["receiving placement tables again"],
            *["registered with the placement service"] * 2,
        ], "each outage and each recovery must be logged once"
        assert sum("start the server there" in line for line in lines) == 3


@pytest.mark.slow
async def test_partitioned_host_logs_outage_promptly(caplog: pytest.LogCaptureFixture) -> None:
    """The host must log the problem without first trying every replica with a doubling timeout."""
    async with ActorTestCluster([Cart], hosts=2, replicas=5) as cluster:
        await cluster.isolate("host-1")
        await cluster.advance(3 * HANDOFF.lease_ms)
        assert caplog.text.count("cannot register with the placement service") == 1
        await cluster.rejoin("host-1")


@pytest.mark.slow
async def test_running_calls_finish_during_graceful_shutdown() -> None:
    """Turns that finish within the drain time succeed, even though the callers' tables no longer list the host."""
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        moving = (name for name in map(str, range(200)) if cluster.owner(Cart, name) == "host-2")
        callers = [cluster.client, cluster.hosts["host-1"].client]
        durations_ms = (200, 500, 800, 1100, 1400)
        calls = [
            asyncio.ensure_future(caller.actor(Cart, next(moving)).hold(duration_ms))
            for caller in callers
            for duration_ms in durations_ms
        ]
        await settle()
        await cluster.stop("host-2")
        assert await asyncio.gather(*calls) == [1] * len(calls), "a turn ran twice"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_second_ctrl_c_cancels_running_turns(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Cart], hosts=2) as cluster:
        name = cluster.owner(Cart, "a")
        host, process = cluster.hosts[name], cluster.processes[name]

        async def serve() -> None:
            await host.serve_until_signal()
            await host.leave()

        turn = asyncio.ensure_future(cluster.client.actor(Cart, "a", timeout_ms=60_000).hold(30_000))
        ended = process.start(serve())
        await settle()
        process.send_signal(signal.SIGINT)
        await cluster.advance(3000)
        (line,) = (record.getMessage() for record in caplog.records)
        assert line == (
            "shutting down; waiting for running turns; Ctrl-C again cancels them: "
            f"host='{name}' turns='default/Cart/a.hold' longest_wait_s=20.0"
        )
        assert not turn.done()
        process.send_signal(signal.SIGINT)
        await cluster.advance(0)
        with pytest.raises(OutcomeUnknownError, match="was cancelled"):
            await turn
        assert await cluster.client.actor(Cart, "a").add() == 1
        await ended


@pytest.mark.slow
@pytest.mark.parametrize("waits_for", ["its turn", "a quorum", "on_activate"])
async def test_unstarted_call_gets_definite_error_despite_clock_drift(waits_for: str) -> None:
    """A host with a slow clock must still reject a waiting call before the caller's deadline."""
    drifting = HandoffSettings(rate_error_ppm=100_000, lease_ms=9000, failure_timeout_ms=12_000)

    class Slow(Cart):
        async def on_activate(self) -> None:
            await asyncio.sleep(20)

    kind = Slow if waits_for == "on_activate" else Cart
    async with ActorTestCluster([kind], replicas=3, handoff=drifting) as cluster:
        cart = cluster.client.actor(kind, "a", timeout_ms=60_000)
        cluster.processes["host-1"].clock_rate, cluster.processes[CLIENT].clock_rate = 0.9, 1.1
        if waits_for == "a quorum":
            for name in ("replica-1", "replica-2"):
                await cluster.kill(name)
            await cluster.advance(2 * drifting.lease_ms)
        busy = asyncio.ensure_future(cart.hold(30_000))
        await settle()
        for timeout_ms in (10_000, 900):
            with pytest.raises(NotServedError):
                await cluster.client.actor(kind, "a", timeout_ms=timeout_ms).add()
        busy.cancel()


@pytest.mark.slow
async def test_failing_call_makes_client_switch_from_silent_replica() -> None:
    """A failing call must trigger a change of replica, even if leases are so long that silence is normal."""
    hours = HandoffSettings(lease_ms=3_600_000, failure_timeout_ms=7_200_000)
    async with ActorTestCluster([Cart], hosts=2, replicas=3, handoff=hours) as cluster:
        await cluster.advance(60_000)
        watched = cluster._router._watch.watched
        assert watched is not None
        cluster.network.cut(CLIENT, watched.replica.partition(":")[0])
        await cluster.stop(cluster.owner(Cart, "a"))
        assert await cluster.client.actor(Cart, "a").add() == 1


async def look_up(cluster: ActorTestCluster, replica: str, *, linearizable: bool) -> str:
    """Ask `replica` which host owns the actor Cart/a."""
    request = admin_pb2.LookupRequest(namespace=NAMESPACE, actor_type="Cart", actor_id="a", linearizable=linearizable)
    channel = cluster.network.transport(OPERATOR).dial(replica, message_bytes=1 << 20)
    try:
        reply = await channel.unary(f"/{SERVICE}/Lookup", request.SerializeToString(), timeout_ms=20_000)
    finally:
        await channel.close()
    return admin_pb2.LookupReply.FromString(reply).host


@pytest.mark.slow
async def test_quorum_loss_fails_linearizable_lookups_and_routers_try_other_replicas() -> None:
    async with ActorTestCluster([Cart], replicas=3) as cluster:
        router = cluster._router
        assert router._watch.watched is not None
        last = router._watch.watched.replica
        assert await look_up(cluster, last, linearizable=True) == "host-1"
        others = [name for name in cluster.replicas if not last.startswith(name)]
        for name in others:
            await cluster.kill(name)
        with pytest.raises(StatusError, match=r"^UNAVAILABLE: no linearizable read: "):
            await look_up(cluster, last, linearizable=True)
        assert await look_up(cluster, last, linearizable=False) == "host-1", "stale lookups need no quorum"
        await cluster.until(lambda: any(name in router.last_error for name in others), "the router asks other replicas")
        for name in others:
            await cluster.start_replica(name)
        await cluster.until(
            lambda: router._watch.watched is not None and router._watch.watched.leader_known, "the watch resumes"
        )
        assert await look_up(cluster, last, linearizable=True) == "host-1"


async def test_stale_leader_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with ActorTestCluster([Cart], hosts=1, replicas=1) as cluster:
        cluster.hosts["host-1"]._membership.runner.protocol.epoch = 9  # as if the replicas' data had been rolled back
        for _ in range(2):
            await cluster.kill("replica-1")
            await cluster.start_replica("replica-1")
            await cluster.advance(HANDOFF.lease_ms)
        assert caplog.text.count("ignoring a leader with an older epoch") == 1
        await cluster.kill("host-1")


@pytest.mark.slow
def test_store_failure_after_its_host_was_killed_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    class Counter(Actor):
        count = persistent(int)

        @method
        async def add(self) -> None:
            self.count += 1

    class FailingStore(MemoryStore):
        async def commit(self, commit: Commit) -> int:
            await asyncio.sleep(1)
            raise StoreUnavailableError("timed out")

    async def kill_during_commit() -> None:
        async with ActorTestCluster([Counter], hosts=2, store=FailingStore()) as cluster:
            call = asyncio.ensure_future(cluster.client.actor(Counter, "a").add())
            await cluster.advance(100)
            await cluster.kill(cluster.owner(Counter, "a"))
            await cluster.advance(2000)
            await asyncio.gather(call, return_exceptions=True)

    asyncio.run(kill_during_commit())
    gc.collect()
    assert "never retrieved" not in caplog.text
