"""Tests that two applications' actors survive host failures."""

import asyncio

import asyncpg

from callboard.host import PostgresStore
from callboard.testing import ActorTestCluster
from harness.cluster.postgres import PostgresServer
from tests.applications.documents import Document, Edit, Text
from tests.applications.jobs import TABLE, Job


async def test_only_one_concurrent_edit_succeeds() -> None:
    async with ActorTestCluster(actors=[Document], hosts=2) as cluster:
        document = cluster.client.actor(Document, "plan")
        assert await asyncio.gather(*(document.edit(Edit(revision=0, at=0, line=line)) for line in "ab")) == [1, None]
        await cluster.kill(cluster.owner(Document, "plan"))
        assert await document.edit(Edit(revision=1, at=0, line="b")) == 2
        assert await document.read() == Text(revision=2, lines=["b", "a"])


async def test_resubmitted_job_runs_once(database_server: PostgresServer) -> None:
    dsn = database_server.new_database()
    async with (
        asyncpg.create_pool(dsn, min_size=0) as Job.pool,
        ActorTestCluster(actors=[Job], hosts=2, store=PostgresStore(dsn)) as cluster,
    ):
        await Job.pool.execute(TABLE)
        for _ in range(2):
            await cluster.client.actor(Job, "report").submit(1_000)
            await cluster.kill(cluster.owner(Job, "report"))
            await cluster.add_host()
            await cluster.advance(15_000)
            assert await Job.pool.fetchval("SELECT count(*) FROM result") == 1
