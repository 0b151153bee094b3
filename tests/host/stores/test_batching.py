"""Tests `Batcher` with a fake database. test_stores.py covers it with real databases."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from callboard.host import ActorKey, Commit, SqliteStore, StoreUnavailableError
from callboard.host.stores.batching import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, Batcher, RolledBackError


class Database:
    def __init__(self, connections: int = 1, timeout_ms: int = 60_000) -> None:
        self.batcher = Batcher("test", self._execute, connections=connections, timeout_ms=timeout_ms)
        self.received = asyncio.Queue[tuple[str, asyncio.Future[Sequence[object]]]]()

    async def _execute(self, requests: list[str]) -> Sequence[object]:
        response = asyncio.Future[Sequence[object]]()
        self.received.put_nowait(("".join(requests), response))
        return await response

    async def expect(self, requests: str) -> asyncio.Future[Sequence[object]]:
        batch, response = await self.received.get()
        assert batch == requests
        return response


async def test_requests_are_batched_only_when_all_connections_are_busy() -> None:
    database, responses = Database(connections=3), []
    for request in "azb":
        reply = database.batcher.submit(request)
        await asyncio.sleep(0)
        responses.append(database.received.get_nowait()[1])
    for request in "cd":
        database.batcher.submit(request)
        await asyncio.sleep(0)
    assert not reply.done()
    responses[2].set_result("B")
    assert await reply == "B"
    await database.expect("cd")
    await database.batcher.abort()


async def test_batches_are_bounded() -> None:
    database = Database()
    for request in "a" * BATCH_REQUESTS_MAX + "bcd":
        database.batcher.submit(request, BATCH_BYTES_MAX + 1 if request == "c" else 1)
    for batch in ("a" * BATCH_REQUESTS_MAX, *"bcd"):
        (await database.expect(batch)).set_result(batch)
    await database.batcher.abort()


@pytest.mark.virtual_time
async def test_batches_shrink_while_the_database_is_slow() -> None:
    database = Database(timeout_ms=5_000)
    for request in "a" * 300:
        database.batcher.submit(request)
    for size, seconds in ((BATCH_REQUESTS_MAX, 4.9), (32, 0.01), (BATCH_REQUESTS_MAX, 0.01)):
        response = await database.expect("a" * size)
        await asyncio.sleep(seconds)
        response.set_result("A" * size)
    await database.batcher.abort()


async def test_cancelled_request_does_not_affect_its_batch() -> None:
    database = Database()
    sent, queued, other = map(database.batcher.submit, "abc")
    queued.cancel()
    response = await database.expect("ac")
    sent.cancel()
    response.set_result("AC")
    assert await other == "C"


async def test_only_a_batch_that_rolled_back_is_retried() -> None:
    database = Database()
    replies = asyncio.gather(*map(database.batcher.submit, "abcd"), return_exceptions=True)
    for batch in ("abcd", "ab", "a"):
        (await database.expect(batch)).set_exception(RolledBackError(ValueError()))
    (await database.expect("b")).set_result("B")
    (await database.expect("cd")).set_exception(ConnectionResetError())
    assert list(map(type, await replies)) == [ValueError, str, StoreUnavailableError, StoreUnavailableError]


async def test_queued_requests_expire_only_on_database_failure() -> None:
    database = Database(timeout_ms=0)
    *_, last = (database.batcher.submit(request, BATCH_BYTES_MAX) for request in "abc")
    (await database.expect("a")).set_result("A")
    (await database.expect("b")).set_exception(StoreUnavailableError("no response"))
    with pytest.raises(StoreUnavailableError, match="no response"):
        await last


async def test_event_loops_can_share_an_sqlite_store(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "state.db")
    await store.open()

    async def write(name: str) -> None:
        for version in range(10):
            await store.commit(Commit(ActorKey("shop", "Cart", name), expected_version=version, fence=1))

    await asyncio.gather(write("here"), asyncio.to_thread(asyncio.run, write("there")))
    await store.close()
