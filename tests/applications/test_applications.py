"""Tests that the three applications' actors survive host failures."""

from __future__ import annotations

import asyncio

import asyncpg
import pytest

from callboard.host import OutcomeUnknownError, PostgresStore
from callboard.testing import ActorTestCluster
from harness.cluster.postgres import PostgresServer
from tests.applications.chat import WORDS, Chat, Exchange
from tests.applications.documents import Document, Edit, Text
from tests.applications.jobs import TABLE, Job


@pytest.mark.slow
async def test_chat_answer_survives_reader_and_host_loss() -> None:
    async with ActorTestCluster(actors=[Chat], hosts=2) as cluster:
        chat = cluster.client.actor(Chat, "alice", timeout_ms=60_000)
        number = await chat.ask("why?")
        words = [await anext(chat.follow(number, 0))]
        stream = chat.follow(number, 1)
        words.append(await anext(stream))
        await cluster.kill(cluster.owner(Chat, "alice"))
        with pytest.raises(OutcomeUnknownError):
            await anext(stream)
        words += [word async for word in chat.follow(number, 2)]
        assert len(words) == WORDS

        number = await chat.ask("how?")
        first = await anext(chat.follow(number, 0))
        assert await chat.stop(number) == [first]
        await cluster.advance(5_000)
        assert await chat.history() == [Exchange("why?", words, over=True), Exchange("how?", [first], over=True)]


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
