"""Receipts in each store: deletions, `forget_unused`, and whole calls."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    ActorQuery,
    Commit,
    MemoryStore,
    Policy,
    PostgresStore,
    SqliteStore,
    StateStore,
    StoreError,
    VersionConflictError,
    method,
    persistent,
)
from callboard.host.common.idempotency import AnswerKind, Key
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.receipts import FORGET_MAX, Receipt, build_rows
from callboard.host.stores.sqlite import receipts as sqlite_receipts
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from tests.host.idempotent.accounts import HOUR, DeclinedError

KEY, OTHER = ActorKey("shop", "Cart", "alice"), ActorKey("other", "Cart", "alice")
EVERYTHING = EntryRange(b"", b"\xff", 1000)
ALL_KINDS = pytest.mark.parametrize("kind", ["memory", "sqlite", "postgres"])
DATABASES = pytest.mark.parametrize("kind", ["sqlite", "postgres"])


@pytest.fixture
def unopened(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> StateStore:
    if kind == "postgres":
        return PostgresStore(request.getfixturevalue("database_server").new_database())
    return MemoryStore() if kind == "memory" else SqliteStore(tmp_path / "state.db")


@pytest.fixture
async def store(unopened: StateStore) -> AsyncIterator[StateStore]:
    await unopened.open()
    yield unopened
    await unopened.close()


def make_rows(key: str, expires_in_s: int) -> dict[bytes, bytes]:
    receipt = Receipt((int(time.time()) + expires_in_s) * 1000, "add", b"", AnswerKind.RESULT, b"\x01")
    return build_rows(Key(key, key.startswith("generated")), receipt)


async def write(store: StateStore, key: ActorKey, version: int, rows: dict[bytes, bytes], **fields: object) -> None:
    await store.commit(Commit(key, expected_version=version, fence=0, entries=tuple(rows.items()), **fields))


@ALL_KINDS
async def test_deletion_spares_receipts_and_may_add_one(store: StateStore) -> None:
    first, second = make_rows("first", 60), make_rows("second", 60)
    neighbors = {name + b"\0sx": b"1" for name in (b"callboard", b"callboard9", b"callboardA")}
    await write(store, KEY, 0, first | neighbors, value=b"state")
    with pytest.raises(StoreError, match="delete=True excludes"):
        await write(store, KEY, 1, second | neighbors, delete=True)
    await write(store, KEY, 1, second, delete=True)
    assert await store.read_entries(KEY, 2, EVERYTHING) == first | second
    assert await store.list_actors(ActorQuery("shop", "Cart")) == ()


@ALL_KINDS
async def test_concurrent_commits_store_only_their_own_rows(store: StateStore) -> None:
    keys = [ActorKey("shop", "Cart", str(number)) for number in range(30)]
    await asyncio.gather(*(write(store, key, 0, {b"old": b"1", b"kept": b"2"}, value=b"first") for key in keys))
    rows = [{b"old": b"x" * n, **make_rows(f"k{n}", 60)} if n % 3 else {} for n in range(len(keys))]
    commits = (write(store, key, 1 if n % 5 else 7, rows[n], value=b"s" * n) for n, key in enumerate(keys))
    outcomes = await asyncio.gather(*commits, return_exceptions=True)
    for n, key in enumerate(keys):
        version, value, added = (2, b"s" * n, rows[n]) if n % 5 else (1, b"first", {})
        assert isinstance(outcomes[n], VersionConflictError) == (version == 1)
        assert (await store.load(key, 0)).value == value
        assert await store.read_entries(key, version, EVERYTHING) == {b"old": b"1", b"kept": b"2", **added}


@pytest.mark.parametrize("kind", ["postgres"])
async def test_commit_fails_if_a_trigger_drops_its_receipt(store: PostgresStore) -> None:
    await write(store, KEY, 0, {}, value=b"first")
    async with store._sessions.borrow() as session:
        await session.execute(
            "CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';"
            "CREATE TRIGGER skip BEFORE INSERT ON callboard_entry FOR EACH ROW EXECUTE FUNCTION skip()"
        )
    with pytest.raises(StoreError, match="affected 0 rows"):
        await write(store, KEY, 1, make_rows("k", 60), value=b"second")
    assert (await store.load(KEY, 0)).value == b"first"


@DATABASES
async def test_forget_unused_removes_the_expired_receipts_of_idle_actors(store: StateStore) -> None:
    expired, kept = make_rows("old", -120), make_rows("within the grace", -10) | make_rows("new", 60) | {b"n\0sx": b"1"}
    expired |= make_rows("generated, old", -120)
    kept |= make_rows("generated within the grace", -10) | make_rows("generated, new", 60)
    for key in (KEY, OTHER):
        await write(store, key, 0, expired | kept, value=b"state")
    await store.forget_unused("shop")
    assert await store.read_entries(KEY, 1, EVERYTHING) == expired | kept, "the actor is not idle"
    assert await store.forget_unused("shop", after_ms=0) == 0
    assert await store.read_entries(KEY, 1, EVERYTHING) == kept
    assert await store.read_entries(OTHER, 1, EVERYTHING) == expired | kept


@DATABASES
@pytest.mark.parametrize("key", ["k", "generated"])
async def test_forget_unused_removes_only_what_has_expired_by_both_clocks(store: StateStore, key: str) -> None:
    old, recent, new = make_rows(f"{key} 1", -7200), make_rows(f"{key} 2", -1800), make_rows(f"{key} 3", 1800)
    await write(store, KEY, 0, old | recent | new, value=b"state")
    now_ms = int(time.time()) * 1000
    for expired_by_ms, kept in (0, old | recent | new), (now_ms - 3_600_000, recent | new), (now_ms + 3_600_000, new):
        await store.forget_unused("shop", expired_by_ms=expired_by_ms)
        assert await store.read_entries(KEY, 1, EVERYTHING) == kept


@DATABASES
async def test_forget_unused_removes_overdue_receipts_of_an_actor_in_use(store: StateStore) -> None:
    """After a move, an actor that gets only ordinary calls does not sweep."""
    await write(store, KEY, 0, make_rows("k", -700) | make_rows("generated", -700), value=b"state")
    await store.forget_unused("shop")
    assert await store.read_entries(KEY, 1, EVERYTHING) == {}


@DATABASES
@pytest.mark.parametrize("expires_in_s", [-120, 60])
@pytest.mark.parametrize("key", ["k", "generated"])
async def test_deleted_actor_is_forgotten_after_its_receipts(store: StateStore, key: str, expires_in_s: int) -> None:
    rows = make_rows(key, expires_in_s)
    await write(store, KEY, 0, rows, delete=True)
    assert await store.forget_unused("shop", after_ms=0) == (expires_in_s < 0)
    assert (await store.load(KEY, 0)).version == 1
    assert await store.read_entries(KEY, 1, EVERYTHING) == ({} if expires_in_s < 0 else rows)
    with pytest.raises(VersionConflictError):
        await store.read_entries(KEY, 0, EVERYTHING)


@DATABASES
@pytest.mark.slow
async def test_forget_unused_removes_more_than_one_transaction_may(store: StateStore) -> None:
    for version in range(2):
        rows = (make_rows(f"{version}/{number}", -120) for number in range(FORGET_MAX // 2 + 1))
        await write(store, KEY, version, dict(row for each in rows for row in each.items()), value=b"state")
    await store.forget_unused("shop", after_ms=0)
    assert await store.read_entries(KEY, 2, EVERYTHING) == {}


@pytest.mark.parametrize("kind", ["sqlite"])
async def test_forget_unused_spares_a_key_that_was_used_again_meanwhile(store: SqliteStore) -> None:
    old, new = make_rows("k", -120), make_rows("k", 60)
    await write(store, KEY, 0, old, value=b"state")
    expired = sqlite_receipts.list_expired("shop", ("", "", "Cart", "alice"), 0, None, store._database._connection)
    await write(store, KEY, 1, dict.fromkeys(old) | new)
    assert (len(expired), sqlite_receipts.remove_receipts(expired, store._database._connection)) == (1, 0)
    assert await store.read_entries(KEY, 2, EVERYTHING) == new


class Wallet(Actor):
    cents = persistent(int)

    @method(idempotent=HOUR)
    async def add(self, cents: int) -> int:
        self.cents += cents
        if self.cents < 0:
            raise DeclinedError
        return self.cents

    @method(idempotent=HOUR)
    async def close(self) -> int:
        await self.context.delete()
        return self.cents


@ALL_KINDS
@pytest.mark.slow
@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
async def test_answers_survive_a_deletion_and_a_crash(unopened: StateStore, policy: Policy) -> None:
    async with ActorTestCluster([Wallet], hosts=3, store=unopened, policy=policy) as cluster:

        def wallet(key: str) -> Wallet:
            return cluster.client.actor(Wallet, "a", idempotency_key=key)

        for _ in range(2):
            with pytest.raises(ActorFailedError, match="DeclinedError"):
                await wallet("declined").add(-5)
            assert (await wallet("added").add(5), await wallet("closed").close()) == (5, 5)
            assert await cluster.store.list_actors(ActorQuery(NAMESPACE, "Wallet")) == ()
            await cluster.kill(cluster.owner(Wallet, "a"))
        assert await wallet("new").add(1) == 1
