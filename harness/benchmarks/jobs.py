"""Jobs that write their results exactly once: `uvicorn jobs:app --workers 3`, with DATABASE_URL and TABLE in there."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import asyncpg
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from callboard.host import Actor, BadCallError, CallError, Host, PostgresStore, method, persistent

TABLE = "CREATE TABLE result (job TEXT)"
"""Has no key, which would hide a job that ran twice."""


class Job(Actor):
    """One job, which a reminder runs."""

    done = persistent(bool)
    pool: ClassVar[Any]

    @method
    async def submit(self, due_ms: int) -> None:
        """Have the job run after some time, unless it has run. So a caller may repeat this call."""
        if not self.done:
            await self.context.remind("run", due_ms=due_ms)

    async def on_reminder(self, name: str, payload: bytes) -> None:  # noqa: ARG002
        """Write the result, save the state and end the reminder, in one transaction."""
        async with self.pool.acquire() as connection, connection.transaction():
            await connection.execute("INSERT INTO result VALUES ($1)", self.context.actor_id)
            self.done = True
            await connection.execute(self.last_statement())

    def last_statement(self) -> str:
        """`harness.benchmarks.reminders` compares this statement with another one."""
        return PostgresStore.finish(self.context)


@asynccontextmanager
async def hosting(job: type[Job], dsn: str, cluster: str | None = None) -> AsyncIterator[Host]:
    """Run a host for jobs. The pool outlasts the host, whose last turns need it."""
    async with (
        asyncpg.create_pool(dsn, min_size=0) as job.pool,  # with 0, the process can start while the database is down
        Host(listen="127.0.0.1:0", cluster=cluster, actors=[job], store=PostgresStore(dsn)) as host,
    ):
        yield host


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with hosting(Job, os.environ["DATABASE_URL"]) as host:
        app.state.client = host.client
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/jobs/{name}")
async def submit(name: str, due_ms: int) -> None:
    await app.state.client.actor(Job, name).submit(due_ms)


@app.exception_handler(CallError)
async def failed(_request: Request, error: CallError) -> JSONResponse:
    status = 400 if isinstance(error, BadCallError) else 503 if error.definite else 500
    return JSONResponse(str(error), status)
