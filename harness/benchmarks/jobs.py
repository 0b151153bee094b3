"""Example of jobs that write their results exactly once.

Create `TABLE` in the database at `DATABASE_URL`, then run `uvicorn jobs:app --workers 3`.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import asyncpg
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from callboard.host import Actor, BadCallError, CallError, Host, PostgresStore, method, persistent

TABLE = "CREATE TABLE result (job TEXT)"
"""Deliberately has no unique key, which would hide duplicate runs."""


class Job(Actor):
    """A job triggered by a reminder."""

    done = persistent(bool)
    pool: ClassVar[Any]

    @method
    async def submit(self, due_ms: int) -> None:
        """Schedule the job unless it has already run. Safe to retry."""
        if not self.done:
            await self.context.remind("run", due_ms=due_ms)

    async def on_reminder(self, name: str, payload: bytes) -> None:  # noqa: ARG002
        """Write the result, save the state and end the reminder, in one transaction."""
        async with self.pool.acquire() as connection, connection.transaction():
            await connection.execute("INSERT INTO result VALUES ($1)", self.context.actor_id)
            self.done = True
            await connection.execute(self.last_statement())

    def last_statement(self) -> str:
        """Return the statement that completes the job. The reminders benchmark overrides this."""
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
    """Run a host for the lifetime of the web worker."""
    async with hosting(Job, os.environ["DATABASE_URL"]) as host:
        app.state.client = host.client
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/jobs/{name}")
async def submit(name: str, due_ms: int) -> None:
    """Schedule a job."""
    await app.state.client.actor(Job, name).submit(due_ms)


@app.exception_handler(CallError)
async def failed(_request: Request, error: CallError) -> JSONResponse:
    """Map a call error to an HTTP status."""
    status = 400 if isinstance(error, BadCallError) else 503 if error.definite else 500
    return JSONResponse(str(error), status)
