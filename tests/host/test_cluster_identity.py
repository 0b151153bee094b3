"""Tests CallsStayInCluster and StoreHasOneCluster with several clusters that reuse each other's addresses."""

import asyncio
from itertools import cycle

import pytest
from attrs import evolve

from callboard.core.state.commands import AwaitState, EndGroup, TakeStore
from callboard.core.state.snapshot import encode_state
from callboard.core.state.versions import Policy
from callboard.host import HostRefusedError, HostSettings, MemoryStore, NotServedError
from callboard.host.client.client import Client
from callboard.host.common.errors import NotOwnerError
from callboard.host.common.limits import RuntimeLimits
from callboard.protos.generated import console_pb2, relays_pb2
from callboard.testing.simulated_cluster import REPLICA_PORT
from callboard.testing.virtual_time import step
from callboard.transport import StatusError
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.cart import Cart
from tests.support.datacenter import open_datacenter

pytestmark = pytest.mark.virtual_time

MISMATCH = "connection reached the wrong process"
CARTS = 20


async def add_to_all(client: Client) -> set[int]:
    return set(await asyncio.gather(*(client.actor(Cart, str(n), timeout_ms=20_000).add() for n in range(CARTS))))


async def assert_not_served(client: Client) -> None:
    with pytest.raises(NotServedError):
        await client.actor(Cart, "0", timeout_ms=15_000).add()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cluster", "options"),
    [("s", {}), ("s", {"name": "other"}), ("p", {"namespace": "other"}), ("p", {"name": "other"})],
)
async def test_calls_avoid_wrong_host_at_reused_address(
    cluster: str, options: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    async with open_datacenter() as center:
        stores = {"p": MemoryStore(), "s": MemoryStore()}
        for node in stores:
            await center.start_cluster(node)
        for node in ("h1", "h2"):
            await center.start_host(node, "p", stores["p"])
        web = await center.start_router("p")
        assert await add_to_all(web) == {1}
        center.kill("h1")
        await asyncio.sleep(0.1)  # until the reset arrives, calls have an unknown outcome
        adding = asyncio.ensure_future(add_to_all(web))
        await center.start_host("h1", cluster, stores[cluster], **options)
        assert await adding == {2}
        assert await add_to_all(web) == {3}
    assert caplog.text.count(MISMATCH) == 1


async def test_a_redirect_hint_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_datacenter() as center:
        await center.start_cluster("p")
        await center.start_host("h1", "p", MemoryStore())
        web = await center.start_router("p")
        assert await add_to_all(web) == {1}
        owner = web.owner("Cart", "0")
        assert owner is not None
        redirect = NotOwnerError("moved")
        redirect.owner, redirect.version = evolve(owner, incarnation=99, address="nowhere:1"), 1 << 60

        async def redirect_once(*_: object) -> bytes:
            monkeypatch.undo()
            raise redirect

        monkeypatch.setattr(web._invoker.pool, "send", redirect_once)
        assert await web.actor(Cart, "0").add() == 2
        assert web._invoker.stats.redirected == 1, "the client did not follow the hint exactly once"


@pytest.mark.slow
async def test_foreign_replica_at_reused_address_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    """A host must reject a replica of another cluster by its cluster id, even under `eventual`."""
    # Under `eventual` the store has no owner check, so only the cluster id keeps the host out of the other cluster.
    async with open_datacenter(Policy.EVENTUAL) as center:
        await center.start_cluster("p1 p2 p3")
        await center.start_host("h1", "p1 p2 p3", MemoryStore())
        web = await center.start_router("p1 p2 p3")
        assert await add_to_all(web) == {1}
        center.kill("p1 p2 p3")
        stranger = await center.start_cluster("p2")
        await center.start_host("s1", "p2", MemoryStore())
        await asyncio.sleep(70)
        assert list(stranger.state.host_namespaces["default"].members) == ["s1"]
        assert await add_to_all(web) == {2}
    assert caplog.text.count(MISMATCH) == 2, "expected one warning from the host and one from the router"


@pytest.mark.slow
@pytest.mark.parametrize("has_met_cluster", [True, False])
async def test_redirect_to_foreign_cluster_is_rejected(has_met_cluster: bool) -> None:
    async with open_datacenter() as center:
        former, stranger = await center.start_cluster("p"), await center.start_cluster("s")
        await center.start_host("s1", "s", MemoryStore())
        await center.start_host("h1", "p", MemoryStore())
        if has_met_cluster:
            assert await add_to_all(web := await center.start_router("p")) == {1}
        await (await former.wait_for_leader_epoch()).proposer.propose(EndGroup("next", (f"s:{REPLICA_PORT}",)))
        if not has_met_cluster:
            web = await center.start_router("p")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(center.start_host("h2", "p", MemoryStore(), namespace="new"), 15)
        await assert_not_served(web)
        assert list(stranger.state.host_namespaces) == ["default"]


@pytest.mark.slow
async def test_follower_does_not_relay_to_foreign_cluster() -> None:
    async with open_datacenter() as center:
        stranger = await center.start_cluster("s")
        leader = await center.start_cluster("p1 p2 p3", dial=(("p1", f"s:{REPLICA_PORT}"),))
        await center.start_host("h1", "p2", MemoryStore())
        assert leader.fitness.state.step_downs == 1, "the unreachable leader must step down exactly once"
        assert not stranger.state.host_namespaces
        channel = center.network.transport("p3").dial(f"s:{REPLICA_PORT}", message_bytes=1 << 20)
        for method, request in (
            ("console.v1.Console/Ask", console_pb2.Question(method="state", cluster_id="p")),
            ("relays.v1.Upgrade/Report", relays_pb2.KnownLevel(cluster_id="p")),
        ):
            with pytest.raises(StatusError, match="this address belongs to cluster"):
                await channel.unary(f"/callboard.{method}", request.SerializeToString(), timeout_ms=1000)
        probes = channel.stream("/callboard.relays.v1.Probes/Probe")
        await probes.write(relays_pb2.ProbeRequest(cluster_id="p").SerializeToString())
        with pytest.raises(StatusError, match="this address belongs to cluster"):
            await probes.read()
        await channel.close()


@pytest.mark.slow
@pytest.mark.parametrize("take_store", [True, False])
async def test_running_hosts_and_routers_follow_a_restore(take_store: bool) -> None:
    async with open_datacenter() as center:
        lost = await center.start_cluster("p1 p2 p3")
        host, web = await center.start_host("h1", "p1 p2 p3", MemoryStore()), await center.start_router("p1 p2 p3")
        assert await add_to_all(web) == {1}
        center.kill("p1 p2 p3")
        restored = await center.start_cluster("p1 p2 p3", await_restore=True)
        await restored.admin.restorer.restore(encode_state(lost.state), 0, take_store=take_store)
        while host._membership.cluster_id == lost.state.cluster_id:
            await step(1000)
        assert len(host._runtime.table) == 0
        if not take_store:
            await assert_not_served(web)
            assert "--take-store or run: callboard namespace take-store default" in host._membership.runner.no_contact
            await (await restored.wait_for_leader_epoch()).proposer.propose(TakeStore("default"))
        assert await add_to_all(web) == {2}
        assert await add_to_all(host.client) == {3}


@pytest.mark.slow
@pytest.mark.parametrize("given", ["lb", "lb lb2", "lb lb lb"])
@pytest.mark.parametrize("is_copy", [False, True], ids=["staging", "restored copy"])
async def test_stale_load_balancer_does_not_switch_cluster(given: str, is_copy: bool) -> None:
    async with open_datacenter() as center:
        production = await center.start_cluster("p")
        center.balancers = dict.fromkeys(given.split(), cycle("p"))
        host, web = await center.start_host("h1", given, MemoryStore()), await center.start_router(given)
        assert await add_to_all(web) == {1}
        other = await center.start_cluster("s", await_restore=is_copy)
        if is_copy:
            await other.admin.restorer.restore(encode_state(production.state), 0, take_store=True)
        await center.start_host("s1", "s", MemoryStore())
        center.balancers = dict.fromkeys(given.split(), cycle("s"))
        for name in center.balancers:
            center.network.reset(name, "p")
        await asyncio.sleep(2)
        assert "belongs to cluster" in host._membership.runner.no_contact
        assert host._membership.cluster_id == production.state.cluster_id
        center.balancers = dict.fromkeys(given.split(), cycle("p"))
        assert await add_to_all(web) == {2}


@pytest.mark.slow
async def test_clients_with_one_replica_address_need_restart_after_restore(caplog: pytest.LogCaptureFixture) -> None:
    async with open_datacenter() as center:
        lost, store = await center.start_cluster("p"), MemoryStore()
        await center.start_host("h1", "p", store)
        web = await center.start_router("p")
        assert await add_to_all(web) == {1}
        center.kill("p")
        await asyncio.sleep(6)
        restored = await center.start_cluster("p", await_restore=True)
        await restored.admin.restorer.restore(encode_state(lost.state), 0, take_store=True)
        await assert_not_served(web)
        assert sum(MISMATCH in each and "restart this process" in each for each in caplog.messages) == 2
        center.kill("h1 web")
        await center.start_host("h1", "p", store)
        assert await add_to_all(await center.start_router("p")) == {2}


@pytest.mark.slow
async def test_clients_with_one_replica_address_keep_working_after_cluster_resize() -> None:
    async with open_datacenter() as center:
        former, successor = await center.start_cluster("p"), await center.start_cluster("q", await_restore=True)
        host, web = await center.start_host("h1", "p", MemoryStore()), await center.start_router("p")
        assert await add_to_all(web) == {1}
        await (await successor.wait_for_leader_epoch()).proposer.propose(AwaitState("next"))
        end = EndGroup(successor.state.awaiting, (f"q:{REPLICA_PORT}",))
        await (await former.wait_for_leader_epoch()).proposer.propose(end)
        await successor.admin.restorer.restore(encode_state(former.state), 0)
        await asyncio.sleep(10)
        assert (await add_to_all(web), host._membership.incarnation) == ({2}, 1)


@pytest.mark.slow
async def test_call_waiting_for_grant_is_rejected_when_host_changes_cluster() -> None:
    async with open_datacenter() as center:
        lost = await center.start_cluster("p1 p2 p3")
        settings = HostSettings(limits=RuntimeLimits(early_wait_ms=60_000))
        host = await center.start_host("h1", "p1 p2 p3", MemoryStore(), settings=settings)
        web = await center.start_router("p1")  # with one address, it keeps the old cluster
        assert await add_to_all(web) == {1}
        center.kill("p1 p2 p3")
        await asyncio.sleep(10)
        waiting = asyncio.ensure_future(web.actor(Cart, "0", timeout_ms=30_000).add())
        await asyncio.sleep(1)
        assert host._runtime.early.permits.held == 1
        restored = await center.start_cluster("p1 p2 p3", await_restore=True)
        await restored.admin.restorer.restore(encode_state(lost.state), 0, take_store=True)
        assert await center.processes["h1"].start(add_to_all(host.client)) == {2}
        with pytest.raises(NotServedError):
            await waiting


@pytest.mark.slow
async def test_accidental_separate_clusters_do_not_share_store() -> None:
    async with open_datacenter() as center:
        store, clusters = MemoryStore(), [await center.start_cluster(node) for node in ("a", "b", "c")]
        for number in range(6):
            await center.start_host(f"h{number}", "a b c", store)
        sizes = {each.settings.replica_id: len(each.state.host_namespaces["default"].members) for each in clusters}
        assert sorted(sizes.values()) == [0, 0, 6]
        with pytest.raises(HostRefusedError, match=r"belongs to another placement cluster .* take-store default"):
            await center.start_host("late", min(sizes, key=sizes.__getitem__), store)


@pytest.mark.slow
async def test_old_hosts_stop_before_store_takeover_completes() -> None:
    async with open_datacenter() as center:
        store, blue, green = MemoryStore(), await center.start_cluster("blue"), await center.start_cluster("green")
        old, web = await center.start_host("h1", "blue", store), await center.start_router("blue")
        assert await add_to_all(web) == {1}
        epoch = await green.wait_for_leader_epoch()
        await epoch.leader_runner("default")
        await epoch.proposer.propose(TakeStore("default"))
        new = await center.start_host("h2", "green", store)
        assert await center.processes["h2"].start(add_to_all(new.client)) == {2}
        assert len(old._runtime.table) == 0, "the old host still has active actors, which could serve stale reads"
        await assert_not_served(web)
        assert old._membership.get_contact()[1] == 0, "the old host still reports a lease, so /readyz would pass"
        await (await blue.wait_for_leader_epoch()).proposer.propose(TakeStore("default"))
        assert await add_to_all(web) == {3}


@pytest.mark.slow
@pytest.mark.catches("hosts_ignore_the_store_owner")
async def test_host_that_keeps_serving_after_store_takeover_is_detected() -> None:
    with inject_bug(BUGS["hosts_ignore_the_store_owner"]), pytest.raises(AssertionError, match="serve stale reads"):
        await test_old_hosts_stop_before_store_takeover_completes()


@pytest.mark.slow
@pytest.mark.catches("any_replica_replaces_the_cluster")
async def test_host_that_follows_replica_of_foreign_cluster_is_detected(caplog: pytest.LogCaptureFixture) -> None:
    with inject_bug(BUGS["any_replica_replaces_the_cluster"]), pytest.raises(AssertionError, match="h1"):
        await test_foreign_replica_at_reused_address_is_rejected(caplog)
