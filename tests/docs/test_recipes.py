"""Tests the recipe for request ids, and the guide's advice on tasks, streams, scans, deploys and fences."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType

import anyio
import asyncpg
import pytest

from callboard.host import ActivationFailedError, ActorKey, ActorQuery, Commit, PostgresStore, SqliteStore
from callboard.testing import ActorTestCluster, run
from callboard.testing.cluster import NAMESPACE
from harness.benchmarks.deploy_order import ORDERS, measure
from harness.cluster.postgres import PostgresServer
from harness.tools.docs import GUIDE, extract_blocks

RECIPE = "\n".join(extract_blocks(Path(__file__).with_name("request_id_recipe.md")))
ACTORS = "\n".join(extract_blocks(GUIDE / "actors.md"))
Load = Callable[[str], ModuleType]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    def load(source: str) -> ModuleType:
        module = ModuleType("account")
        del module.__spec__  # otherwise Python warns of its missing loader in each traceback
        monkeypatch.setitem(sys.modules, "account", module)
        exec(source, vars(module))  # noqa: S102
        return module

    return load


@pytest.mark.slow
async def test_deposit_counts_once_whenever_the_host_crashes(load: Load) -> None:
    recipe, reached = load(RECIPE), set()
    for crash_ms in (0, 5, 500, 1015, 1500):
        store = recipe.SlowStore()
        async with ActorTestCluster([recipe.Account], hosts=2, store=store, latency_ms=(10, 10)) as cluster:
            alice = cluster.client.actor(recipe.Account, "alice")
            call = asyncio.create_task(recipe.deposit(alice, "a", 500))
            await cluster.advance(crash_ms)
            reached.add((bool(await store.list_actors(ActorQuery(NAMESPACE, "Account"))), call.done()))
            await cluster.kill(cluster.owner(recipe.Account, "alice"))
            assert await call == 500
            assert await recipe.deposit(alice, "b", 1) == 501
            assert await recipe.deposit(alice, "a", 500) == 500
    assert reached == {(False, False), (True, False), (True, True)}, "before the commit, before the reply, and after"


@pytest.mark.slow
async def test_deposit_counts_twice_without_the_check(load: Load) -> None:
    broken = RECIPE.replace("if receipt := await self.receipts.get(request_id)", "if False")
    await load(broken.replace("== 500", "== 1000").replace("== 501", "== 1001")).test_deposit_counts_once()


async def test_definite_error_does_not_hide_an_earlier_commit(load: Load) -> None:
    recipe = load(RECIPE)
    store = recipe.SlowStore()
    async with ActorTestCluster([recipe.Account], hosts=1, store=store) as cluster:
        alice = cluster.client.actor(recipe.Account, "alice")
        call = asyncio.create_task(recipe.deposit(alice, "a", 500))
        await cluster.until(lambda: store.has_committed)
        await cluster.kill("host-1")
        with pytest.raises(recipe.UnconfirmedError) as caught:
            await call
        assert caught.value.__cause__.definite
        await cluster.add_host()
        assert await recipe.deposit(alice, "b", 1) == 501
        assert await recipe.deposit(alice, "a", 500) == 500


@pytest.mark.slow
async def test_receipts_expire(load: Load) -> None:
    recipe = load(RECIPE)
    async with ActorTestCluster([recipe.Account]) as cluster:
        alice = cluster.client.actor(recipe.Account, "alice")
        await alice.deposit("z", 1)  # sorts last, so only a later page of the sweep has it
        for minutes, deposits, result in ((59, 300, 1), (2, 1000, 2)):
            await cluster.advance(minutes * 60_000)
            for number in range(deposits):
                await alice.deposit(f"after {minutes}: {number}", 0)
            assert await alice.deposit("z", 1) == result


@pytest.mark.slow
@pytest.mark.parametrize(("call", "saved"), [("meter.add(1)", 3), ("self.add(1)", 0)])
async def test_a_background_task_saves_only_through_a_reference(load: Load, call: str, saved: int) -> None:
    recipe = load(ACTORS.replace("meter.add(1)", call))
    async with ActorTestCluster([recipe.Meter], hosts=2) as cluster:
        meter = cluster.client.actor(recipe.Meter, "a")
        await meter.add(0)
        await cluster.advance(3_500)
        await cluster.kill(cluster.owner(recipe.Meter, "a"))
        assert await meter.add(0) == saved


@pytest.mark.slow
async def test_a_held_client_is_closed_and_reopened(load: Load, caplog: pytest.LogCaptureFixture) -> None:
    recipe = load(f"{ACTORS}\n    @method\n    async def use(self) -> int:\n        return self.client")
    connections: list[asyncio.Future[None]] = []
    closed: list[int] = []
    is_down = True

    async def read(connection: asyncio.Future[None]) -> None:
        await connection

    @asynccontextmanager
    async def connect() -> AsyncIterator[int]:
        if is_down:
            raise ConnectionRefusedError
        connections.append(asyncio.get_running_loop().create_future())
        number = len(connections)
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(read, connections[-1])
                yield number
        finally:
            closed.append(number)

    vars(recipe)["connect"] = connect
    async with ActorTestCluster([recipe.Assistant], hosts=2) as cluster:
        assistant = cluster.client.actor(recipe.Assistant, "a")
        with pytest.raises(ActivationFailedError, match="ConnectionRefusedError"):
            await assistant.use()
        is_down = False
        await cluster.advance(1_000)
        assert await assistant.use() == 1

        connections[0].set_exception(ConnectionResetError())
        await cluster.advance(1_000)
        assert await assistant.use() == 2

        caplog.clear()
        await cluster.move(recipe.Assistant, "a")
        assert await assistant.use() == 3
        await cluster.isolate(cluster.owner(recipe.Assistant, "a"))
        await cluster.advance(10_000)
        assert closed == [1, 2, 3]
        assert "an actor raised an exception" not in caplog.text


async def test_closing_a_stream_early_frees_the_actor(load: Load) -> None:
    recipe = load("\n".join(extract_blocks(GUIDE / "calls.md")))
    async with ActorTestCluster([recipe.Chat]) as cluster:
        chat = cluster.client.actor(recipe.Chat, "a", timeout_ms=500)
        assert [await recipe.get_first_word(chat) for _ in range(2)] == ["why", "why"]


@pytest.mark.slow
async def test_a_scan_needs_no_host(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    recipe = load("\n".join(extract_blocks(GUIDE / "state.md")).replace("from wallet import Wallet", ""))
    monkeypatch.chdir(tmp_path)
    async with ActorTestCluster([recipe.Wallet], store=SqliteStore("callboard-state.db")) as cluster:
        await cluster.client.actor(recipe.Wallet, "alice").add(500)
        await cluster.client.actor(recipe.Wallet, "bob").add(80)
    await recipe.main()
    assert capsys.readouterr().out == "total: 580\n"


async def test_states_are_compressed_with_lz4(database_server: PostgresServer) -> None:
    (statement,) = re.findall(r"^ALTER TABLE .*lz4;$", (GUIDE / "stores.md").read_text(), re.MULTILINE)
    dsn = database_server.new_database()
    key = ActorKey(NAMESPACE, "Chat", "a")
    state = b"a long history " * 4_000
    store = PostgresStore(dsn)
    await store.open()
    try:
        async with asyncpg.create_pool(dsn, min_size=0) as pool:
            await pool.execute(statement)
            stored = await store.load(key, 0)
            await store.commit(Commit(key, state, expected_version=stored.version, fence=0))
            assert await pool.fetchval("SELECT pg_column_compression(value) FROM callboard_actor") == "lz4"
            assert (await store.load(key, 0)).value == state
    finally:
        await store.close()


@pytest.mark.slow
def test_recommended_deploy_order_moves_keys_less() -> None:
    usual, *_, recommended = ORDERS.values()
    assert run(measure(recommended, hosts=4, keys=40)) < run(measure(usual, hosts=4, keys=40))


async def test_sql_for_shards_refuses_a_former_owner(database_server: PostgresServer) -> None:
    (recipe,) = re.findall(r"```sql\n(.*?)```", (GUIDE / "agent.md").read_text(), re.DOTALL)
    create, arrive, check = recipe.split(";")[:-1]
    connection = await asyncpg.connect(database_server.new_database())
    try:
        await connection.execute(create)
        changed = [await connection.execute(arrive, 3, fence) for fence in (2**62, 2**62, 2**62 + 1, 2**62)]
        assert changed == ["INSERT 0 1", "INSERT 0 1", "INSERT 0 1", "INSERT 0 0"]
        assert [await connection.fetchval(check, 3, fence) for fence in (2**62, 2**62 + 1)] == [None, 1]
    finally:
        await connection.close()
