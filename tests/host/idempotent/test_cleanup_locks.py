"""The cleanup of receipts holds the rows of live actors only briefly, also behind a pooler."""

from contextlib import AsyncExitStack

import asyncpg
import pytest

from callboard.host import ActorKey, Commit
from callboard.host.common.idempotency import AnswerKind, Key
from callboard.host.stores.rows.receipts import FORGET_MAX, Receipt, build_rows
from harness.cluster.postgres import PgBouncer, PostgresServer
from tests.host.stores.databases import open_store

RECORD_REMOVALS = """
CREATE TABLE removal (transaction xid8, count bigint);
CREATE FUNCTION record_removal() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN INSERT INTO removal SELECT pg_current_xact_id(), count(*) FROM removed; RETURN NULL; END $$;
CREATE TRIGGER record_removal AFTER DELETE ON callboard_entry REFERENCING OLD TABLE AS removed
    EXECUTE FUNCTION record_removal()"""


@pytest.mark.parametrize("has_pooler", [False, True])
async def test_each_transaction_removes_a_bounded_number(database_server: PostgresServer, has_pooler: bool) -> None:
    dsn, expired = database_server.new_database(), Receipt(1, "add", b"", AnswerKind.RESULT, b"\x01")
    keys = (Key(str(number), is_generated=True) for number in range(FORGET_MAX // 2))
    rows = tuple(row for key in keys for row in build_rows(key, expired).items())
    async with AsyncExitStack() as stack:
        route = stack.enter_context(PgBouncer(database_server)).dsn(dsn) if has_pooler else dsn
        store = await stack.enter_async_context(open_store(route))
        admin = await asyncpg.connect(dsn)
        stack.push_async_callback(admin.close)
        await admin.execute(RECORD_REMOVALS)
        for actor_id in "abc":
            actor = ActorKey("shop", "Cart", actor_id)
            await store.commit(Commit(actor, b"state", expected_version=0, fence=0, entries=rows))
        await store.forget_unused("shop")
        totals = await admin.fetch("SELECT sum(count) FROM removal WHERE count > 0 GROUP BY transaction ORDER BY 1")
    assert [total for [total] in totals] == [FORGET_MAX // 2, FORGET_MAX]
