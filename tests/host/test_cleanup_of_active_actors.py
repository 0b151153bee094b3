"""The cleanup may remove the row of an active actor that stores nothing, which must not fail that actor's calls."""

from datetime import timedelta
from functools import cache
from itertools import count
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from callboard.host import Actor, ActorKey, CallError, Commit, Policy, SqliteStore, method, persistent
from callboard.host.stores.rows.receipts import CALLERS_KEYS
from callboard.testing import ActorTestCluster


class Alarm(Actor):
    rings = persistent(int)

    @method
    async def ring(self) -> int:
        self.rings += 1
        return self.rings

    @method(idempotent=timedelta(hours=1))
    async def ring_once(self) -> int:
        return await self.ring()

    @method
    async def remove(self) -> None:
        await self.context.delete()

    @method(read_only=True)
    async def read(self) -> int:
        return self.rings


class PipelinedAlarm(Alarm):
    type_name = "Alarm"
    pipeline_turns = True


@cache
def find_neighbors() -> tuple[str, str]:
    """Return two ids with the same hash position."""
    seen: dict[int, str] = {}
    pairs = ((seen.setdefault(ActorKey("default", "Alarm", str(n)).position, str(n)), str(n)) for n in count())
    return next((one, other) for one, other in pairs if one != other)


async def clean_up_beside_a_reader(cluster: ActorTestCluster, store: SqliteStore) -> str:
    """Return an actor that is active, and whose version the cleanup has changed from one above 0."""
    active, neighbor = find_neighbors()
    await cluster.client.actor(Alarm, active).remove()
    await cluster.client.actor(Alarm, active).read()
    for _ in range(2):
        await cluster.client.actor(Alarm, neighbor).ring()
    await cluster.client.actor(Alarm, neighbor).remove()
    assert await store.forget_unused("default", after_ms=0) == 2
    return active


@pytest.mark.slow
@pytest.mark.parametrize("policy", [Policy.EXCLUSIVE, Policy.EVENTUAL])
@pytest.mark.parametrize("kind", [Alarm, PipelinedAlarm])
@pytest.mark.parametrize("key", [None, "first"])
async def test_first_commit_succeeds(tmp_path: Path, policy: Policy, kind: type[Alarm], key: str | None) -> None:
    store = SqliteStore(tmp_path / "state.db")
    async with ActorTestCluster([kind], store=store, policy=policy) as cluster:
        active = await clean_up_beside_a_reader(cluster, store)
        alarm = cluster.client.actor(Alarm, active, idempotency_key=key) if key else cluster.client.actor(Alarm, active)
        with capture_logs() as lines:
            assert await (alarm.ring_once() if key else alarm.ring()) == 1
        assert not lines, "a client would hide the failure of an idempotent call"


@pytest.mark.slow
@pytest.mark.parametrize("written", [{"value": b"other"}, {"entries": ((CALLERS_KEYS.encode("k"), b"receipt"),)}])
async def test_write_of_another_owner_remains_a_conflict(tmp_path: Path, written: dict) -> None:
    store = SqliteStore(tmp_path / "state.db")
    async with ActorTestCluster([Alarm], store=store, policy=Policy.EVENTUAL) as cluster:
        alarm = cluster.client.actor(Alarm, "a")
        await alarm.read()
        await store.commit(Commit(ActorKey("default", "Alarm", "a"), expected_version=0, fence=0, **written))
        with pytest.raises(CallError, match="has version 1"):
            await alarm.ring()
