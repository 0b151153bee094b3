"""Tests `PostgresStore` with a real database that hangs, or fails over to a standby that lacks commits."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, ClassVar

import asyncpg
import pytest

from callboard.core.state.store_owners import FAILOVER
from callboard.host import (
    Actor,
    ActorKey,
    Commit,
    OwnedKey,
    PostgresStore,
    Reminder,
    StaleFenceError,
    StoreOwnership,
    StoreUnavailableError,
    method,
    owned,
    persistent,
)
from callboard.host.common.errors import StoreNotYetError
from callboard.host.stores.direct import change_store_id
from callboard.host.stores.postgres.url import parse_url
from callboard.testing import ActorTestCluster
from harness.cluster.postgres import PgBouncer, PostgresServer, Standby
from harness.cluster.processes import DEADLINE_S, wait_until
from harness.seeded_bugs import BUGS, inject_bug
from tests.host.stores.databases import PausingProxy, make_context, open_store
from tests.support.owned_work import KEYS, Work

KEY = ActorKey("shop", "Cart", "ada")


class Counter(Actor):
    count = persistent(int)
    fences: ClassVar[list[int]] = []

    @method
    async def add(self, amount: int) -> int:
        Counter.fences.append(self.context.fence)
        self.count += amount
        return self.count


@pytest.fixture
def primary() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        server.run_sql("CREATE ROLE application LOGIN", "CREATE DATABASE shop OWNER application")
        yield server


@pytest.mark.slow
async def test_failover_rejects_old_tokens_and_reloads_actors(
    primary: PostgresServer, caplog: pytest.LogCaptureFixture
) -> None:
    with Standby(primary) as standby:
        servers = ",".join(f"127.0.0.1:{server.port}" for server in (primary, standby))
        dsn = f"postgresql://application@{servers}/shop"
        with pytest.raises(StoreNotYetError, match="the server is a standby or read-only"):
            await PostgresStore(f"postgresql://application@127.0.0.1:{standby.port}/shop", timeout_ms=60_000).open()
        store = PostgresStore(dsn, timeout_ms=60_000)
        async with ActorTestCluster(actors=[Counter], hosts=2, store=store) as cluster:
            counters = [cluster.client.actor(Counter, str(number)) for number in range(8)]
            assert [await each.add(1) for each in counters] == [1] * 8
            await store.commit(Commit(KEY, b"without a floor", expected_version=0, fence=6))
            standby.cut_off()
            await store.load(KEY, 7)
            assert await store.set_ownership("lost", first_claim := StoreOwnership("first"), replaces="")
            assert [await each.add(10) for each in counters] == [11] * 8
            old_fence = Counter.fences[-1]
            standby.take_over()

            other, application = PostgresStore(dsn), await asyncpg.connect(dsn)
            await other.open()
            with pytest.raises(StaleFenceError, match="has failed over, and may have lost fencing tokens"):
                await other.commit(Commit(KEY, b"late", expected_version=1, fence=6))
            with pytest.raises(asyncpg.RaiseError, match="the database has failed over"):
                await application.execute(PostgresStore.fence_check(make_context(6)))
            assert not await other.set_ownership("lost", first_claim, replaces=""), "an outdated claim succeeded"
            assert FAILOVER in (found := await other.get_ownership("lost")).owner
            assert await other.set_ownership("lost", StoreOwnership("second"), replaces=found.owner)

            await cluster.advance(30_000)
            assert [await each.add(0) for each in counters] == [1] * 8, "an actor kept state that the database lost"
            assert [await each.add(1) for each in counters] == [2] * 8
            with pytest.raises(StaleFenceError):
                await other.load(ActorKey("default", "Counter", "7"), old_fence)
            await other.close()
            await application.close()
    assert not [record for record in caplog.records if record.name.startswith("asyncpg")]


@pytest.mark.slow
async def test_switchover_during_commit_logs_no_actor_failure(
    primary: PostgresServer, caplog: pytest.LogCaptureFixture
) -> None:
    with Standby(primary) as standby:
        dsn = f"postgresql://application@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/shop"
        async with ActorTestCluster(actors=[Counter], store=PostgresStore(dsn, timeout_ms=60_000)) as cluster:
            counter = cluster.client.actor(Counter, "a")
            assert await counter.add(1) == 1
            standby.switch_over()
            for amount in (10, 0):  # the first call leaves a commit in doubt, which the old token cannot resolve
                await asyncio.gather(counter.add(amount), return_exceptions=True)
            await cluster.advance(15_000)
            assert await counter.add(1) == 2
    assert "an actor raised an exception" not in caplog.text


@pytest.mark.slow
async def test_switchover_reconnects_whole_pool(primary: PostgresServer) -> None:
    """After a PostgreSQL switchover, every pooled connection must move to the new primary, even if it only reads."""
    # The former primary keeps running read-only, so reads cause no error there.
    async with AsyncExitStack() as stack:
        standby = stack.enter_context(Standby(primary))
        dsn = f"postgresql://application@127.0.0.1:{primary.port},127.0.0.1:{standby.port}/shop"
        reader, writer = stores = [PostgresStore(dsn, connections_max=3, timeout_ms=60_000) for _ in range(2)]

        async def read_owners(store: PostgresStore) -> set[str]:
            """Read on all connections of the pool."""
            return {each.owner for each in await asyncio.gather(*(store.get_ownership("shop") for _ in range(3)))}

        for store in stores:
            await store.open()
            stack.push_async_callback(store.close)
            await store.set_ownership("shop", StoreOwnership("ours", 1 << 32, 6000), replaces="")
            assert await read_owners(store) == {"ours"}
        standby.switch_over()

        commit = Commit(ActorKey("unclaimed", "Cart", "a"), b"v", expected_version=0, fence=0)
        await reader.get_ownership("shop")
        with pytest.raises(StoreUnavailableError, match="read-only transaction"):
            await writer.commit(commit)
        for store in stores:
            (owner,) = await read_owners(store)
            assert FAILOVER in owner
        assert await writer.commit(commit) == 1
        assert (await reader.load(commit.key, 0)).value == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["take_over", "switch_over"])
async def test_failover_is_followed_with_a_pooler_on_each_server(primary: PostgresServer, change: str) -> None:
    async def await_owner(store: PostgresStore, text: str) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                with suppress(StoreUnavailableError):
                    await store.open()
                    if text in (await store.get_ownership("shop")).owner:
                        return
                await asyncio.sleep(0.05)

    async with AsyncExitStack() as stack:
        standby = stack.enter_context(Standby(primary))
        first, second = (stack.enter_context(PgBouncer(each)).dsn(each.dsn("shop")) for each in (primary, standby))
        both = f"{first.removesuffix('/shop')},{second.partition('@')[2]}"
        stores = [PostgresStore(dsn, timeout_ms=2000) for dsn in (both, both, both, second)]
        for store in stores:
            stack.push_async_callback(store.close)
        await stack.enter_async_context(open_store(both))
        for store in stores[:2]:  # a pooler tells only one of its clients that the server has become read-only
            await await_owner(store, "")
        with pytest.raises(StoreNotYetError, match="standby or read-only"):  # which the second pooler now remembers
            await PostgresStore(second, timeout_ms=60_000).open()
        standby.await_true(f"SELECT pg_last_wal_replay_lsn() >= '{primary.run_sql('SELECT pg_current_wal_lsn()')}'")
        getattr(standby, change)()
        await asyncio.gather(*(await_owner(store, FAILOVER) for store in stores))


@pytest.mark.slow
async def test_pool_does_not_return_to_unresponsive_server(primary: PostgresServer) -> None:
    """The pool must stay on the new server when the old one recovers, or commits would be split between the two."""
    async with AsyncExitStack() as stack:
        standby, proxy = stack.enter_context(Standby(primary)), PausingProxy(stack)
        async with open_store(primary.dsn("shop")) as store:
            await store.set_ownership("shop", StoreOwnership("ours"), replaces="")
        standby.cut_off()
        standby.run_sql("SELECT pg_promote()")
        dsn = (await proxy.start(primary.dsn("shop"))).replace("/shop", f",127.0.0.1:{standby.port}/shop")
        store = PostgresStore(dsn, timeout_ms=3_000)
        await store.open()
        stack.push_async_callback(store.close)

        async def read_from_standby(connections: int) -> set[bool]:
            found = await asyncio.gather(*(store.get_ownership("shop") for _ in range(connections)))
            return {FAILOVER in each.owner for each in found}

        assert await read_from_standby(3) == {False}
        proxy.writes_left = 0
        with pytest.raises(StoreUnavailableError, match="did not respond"):
            await read_from_standby(1)
        assert await read_from_standby(1) == {True}
        proxy.writes_left = -1
        assert await read_from_standby(3) == {True}


@pytest.mark.slow
async def test_two_writable_servers_leave_one_owner(primary: PostgresServer, caplog: pytest.LogCaptureFixture) -> None:
    """An `@owned` key must never run on two hosts, even if they use different PostgreSQL servers after a failover."""
    work, overlaps = Work(), list[str]()

    @owned("Work", keys=KEYS, grace_ms=0)
    async def hold(key: OwnedKey) -> None:
        overlaps.extend(each.name for each in work.keys if each.name == key.name and each.held)
        await work.run(key)

    async with AsyncExitStack() as stack:
        standby, proxy = stack.enter_context(Standby(primary)), PausingProxy(stack)
        second, proxy.writes_left = f",127.0.0.1:{standby.port}/shop", 0
        near = await stack.enter_async_context(open_store(primary.dsn("shop").replace("/shop", second)))
        far = (await proxy.start(primary.dsn("shop"))).replace("/shop", f"{second}?connect_timeout=3")
        async with ActorTestCluster([hold], store=near) as cluster:
            await cluster.until(lambda: work.holds(KEYS))
            standby.cut_off()
            standby.run_sql("SELECT pg_promote()")
            cluster.store = await stack.enter_async_context(open_store(far))
            await cluster.isolate("host-1")  # only the expiry of its lease can stop this host
            await cluster.add_host()
            await cluster.until(lambda: len(work.keys) == 2 * len(KEYS))
            await cluster.rejoin("host-1")
            await cluster.until(lambda: "of host host-1 is an outdated copy" in caplog.text)
            await cluster.until(lambda: work.holds(KEYS))
    assert not overlaps


@pytest.mark.slow
@pytest.mark.catches("pool_stays_on_former_primary")
async def test_pool_that_stays_on_former_primary_is_detected(primary: PostgresServer) -> None:
    with inject_bug(BUGS["pool_stays_on_former_primary"]), pytest.raises(AssertionError, match="before failover"):
        await test_switchover_reconnects_whole_pool(primary)


@pytest.mark.slow
async def test_commit_waiting_for_standby_is_never_cancelled(primary: PostgresServer) -> None:
    """A commit that awaits replication must not be cancelled, because other sessions would see unreplicated data."""
    # The test also checks that each timeout error names its cause.
    dsn = primary.dsn("shop")
    patient, hasty = PostgresStore(dsn, timeout_ms=60_000), PostgresStore(dsn, timeout_ms=2_000, connections_max=2)
    await patient.open()
    await hasty.open()
    keys = [ActorKey("shop", "Cart", str(number)) for number in range(5)]
    for key in keys:
        await patient.load(key, 1)
    primary.run_sql("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
    primary.stop()  # restart, because no query reveals when a reload has reached all sessions
    primary.start()

    def start_writes(store: PostgresStore, one: ActorKey, other: ActorKey) -> list[asyncio.Future[Any]]:
        """Start one write that is a single statement, and one that is a transaction."""
        reminder = Reminder(other, "r", 0, None, b"", "t")
        accesses = store.commit(Commit(one, b"v", expected_version=0, fence=1)), store.save_reminder(reminder, fence=1)
        return [asyncio.ensure_future(access) for access in accesses]

    watcher = await asyncpg.connect(dsn)

    async def count_waiting() -> int:
        return int(await watcher.fetchval("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))

    async def are_two_waiting() -> bool:
        return await count_waiting() == 2

    cancelled = start_writes(patient, *keys[:2])
    await wait_until(are_two_waiting, what="both commits wait for the standby")
    for write in cancelled:
        write.cancel()
    timed_out = start_writes(hasty, *keys[2:4])
    await asyncio.sleep(0)  # the load must miss the commit's batch
    timed_out.append(asyncio.ensure_future(hasty.load(keys[4], 1)))
    for access, slow in zip(
        timed_out, ["respond to a statement within 2000 ms"] * 2 + ["of the pool were busy"], strict=True
    ):
        with pytest.raises(StoreUnavailableError, match=f"store postgresql://127.0.0.1:{primary.port}/shop: .*{slow}"):
            await access
    assert await count_waiting() == 4
    assert await watcher.fetchval("SELECT count(value) FROM callboard_actor") == 0
    assert await watcher.fetchval("SELECT count(*) FROM callboard_reminder") == 0
    for each in (patient, hasty, watcher):
        await each.close()


@pytest.mark.slow
@pytest.mark.parametrize("has_pooler", [False, True])
async def test_commit_whose_wait_for_standby_is_cancelled_has_unknown_outcome(
    primary: PostgresServer, has_pooler: bool
) -> None:
    """PostgreSQL reports success for such a commit, with a warning that this database's setting would hide."""
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    async with open_store(primary.dsn("shop")) as store:
        store_id = await store.open()
    primary.run_sql(
        "ALTER DATABASE shop SET client_min_messages = error", "ALTER SYSTEM SET synchronous_standby_names = 'nobody'"
    )
    primary.stop()
    primary.start()
    async with AsyncExitStack() as stack:
        dsn = primary.dsn("shop")
        dsn = stack.enter_context(PgBouncer(primary)).dsn(dsn) if has_pooler else dsn
        store = await stack.enter_async_context(open_store(dsn))
        for write in (
            partial(store.commit, Commit(KEY, b"v", expected_version=0, fence=1)),
            partial(store.commit, Commit(KEY, b"w", expected_version=1, fence=1)),
            partial(store.load, KEY, 2),
            partial(store.save_reminder, Reminder(KEY, "r", 0, None, b"", "t"), fence=2),
            partial(store.set_ownership, "shop", StoreOwnership("ours"), replaces=""),
            partial(store.advance_progress, "shop", 0),
            partial(change_store_id, parse_url(dsn), store_id, "other", 60_000),
        ):
            writing = asyncio.ensure_future(write())
            await asyncio.to_thread(primary.await_true, f"SELECT count(*) = 1 {waiting}")
            primary.run_sql(f"SELECT pg_cancel_backend(pid) {waiting}")
            with pytest.raises(StoreUnavailableError, match="a failover may undo it"):
                await writing
        await store.ping("shop")


@pytest.mark.slow
async def test_failover_is_followed_to_a_server_behind_a_pooler(primary: PostgresServer) -> None:
    async def load() -> bool:
        with suppress(StoreUnavailableError):
            return (await store.load(KEY, 0)).value == b"v"
        return False

    with Standby(primary) as standby, PgBouncer(standby) as pooler:
        second = pooler.dsn(standby.dsn("shop")).partition("@")[2]
        async with open_store(f"{primary.dsn('shop').removesuffix('/shop')},{second}") as store:
            await store.commit(Commit(KEY, b"v", expected_version=0, fence=0))
            standby.cut_off()
            standby.take_over()
            await wait_until(load, what="the store reaches the second server")
            async with store._sessions.borrow() as session:
                assert await session.fetchval("SHOW idle_in_transaction_session_timeout") == "5s"


async def test_pool_wait_has_no_timeout_while_database_responds(database_server: PostgresServer) -> None:
    store = PostgresStore(database_server.new_database(), connections_max=1, timeout_ms=60_000)
    await store.open()
    loop = asyncio.get_running_loop()
    async with store._sessions.borrow():
        waiting = asyncio.ensure_future(store.load(KEY, 1))
        await asyncio.sleep(0)
        time = loop.time
        loop.time = lambda: time() + 61  # type: ignore[method-assign]
    assert (await waiting).version == 0
    await store.close()


async def test_unsupported_postgres_version_is_rejected(
    database_server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("callboard.host.stores.postgres.store.SERVER_VERSION_MIN", 99)
    with pytest.raises(StoreUnavailableError, match=r"runs PostgreSQL \d\d; callboard needs 99 or newer") as raised:
        await PostgresStore(database_server.new_database(), timeout_ms=60_000).open()
    assert not isinstance(raised.value, StoreNotYetError), "a host would keep retrying"
