"""One connection per tenant, and one janitor, spread over the workers of a web server.

export DATABASE_URL=postgresql://localhost/tenants
callboard dev
uvicorn tenants:app --workers 3
curl -X POST localhost:8000/tenants/alice/jobs
curl localhost:8000/owners
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import asyncpg
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from callboard.host import Host, OwnedKey, PostgresStore, owned

log = logging.getLogger("tenants")

DATABASE_URL = os.environ["DATABASE_URL"]
SESSION = {"idle_in_transaction_session_timeout": "5s"}
"""Without this limit, a worker that pauses inside a transaction would block the key's next owner."""
SCHEMA = """
SELECT pg_advisory_xact_lock(1);  -- all workers start together
CREATE TABLE IF NOT EXISTS tenant (name text PRIMARY KEY);
CREATE TABLE IF NOT EXISTS job (id bigserial PRIMARY KEY, tenant text REFERENCES tenant, done_at timestamptz);
CREATE TABLE IF NOT EXISTS owner (key text PRIMARY KEY, pid integer);
"""


async def list_tenants() -> list[str]:
    """Return the keys that should run. Every worker repeats this query."""
    return [row["name"] for row in await app.state.pool.fetch("SELECT name FROM tenant")]


@owned("Tenant", keys=list_tenants, refresh_ms=1_000)
async def serve_tenant(key: OwnedKey) -> None:
    """Complete a tenant's jobs on its own connection. If the connection breaks, the function is restarted."""
    connection = await asyncpg.connect(DATABASE_URL, server_settings=SESSION)
    try:
        async with announce(key):
            while not key.leaving:
                statement = "UPDATE job SET done_at = now() WHERE tenant = $1 AND done_at IS NULL"
                await write(connection, key, statement, key.name)
                await pause(key, seconds=1)
    finally:
        await connection.close(timeout=1)


@owned("Janitor", keys=["singleton"])
async def delete_old_jobs(key: OwnedKey) -> None:
    """Delete old jobs once a minute, in one worker of the whole cluster."""
    async with announce(key):
        while not key.leaving:
            async with app.state.pool.acquire() as connection:
                await write(connection, key, "DELETE FROM job WHERE done_at < now() - interval '1 day'")
            await pause(key, seconds=60)


async def write(connection: asyncpg.Connection, key: OwnedKey, statement: str, *arguments: object) -> None:
    """Execute a statement. PostgreSQL rejects it if the key has a newer owner."""
    async with connection.transaction():
        await connection.execute(PostgresStore.fence_check(key))
        await connection.execute(statement, *arguments)


async def pause(key: OwnedKey, seconds: float) -> None:
    """Sleep, but wake up when the key has to move."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await key.wait_until_leaving()


@asynccontextmanager
async def announce(key: OwnedKey) -> AsyncIterator[None]:
    """List this worker as the key's owner. Without fencing, a paused worker would delete its successor's row."""
    name = f"{key.actor_type}/{key.name}"
    async with app.state.pool.acquire() as connection:
        statement = "INSERT INTO owner VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET pid = $2"
        await write(connection, key, statement, name, os.getpid())
    try:
        yield
    finally:
        try:
            # Cleanup must be bounded: a function that does not end after its cancellation stops the process.
            async with asyncio.timeout(3), app.state.pool.acquire() as connection:
                await write(connection, key, "DELETE FROM owner WHERE key = $1", name)
        except asyncpg.PostgresError as error:
            log.warning("last write of %s was rejected: %s", name, error)


async def add_job(request: Request) -> Response:
    """Queue a job, and create its tenant if needed."""
    tenant = request.path_params["name"]
    await app.state.pool.execute("INSERT INTO tenant VALUES ($1) ON CONFLICT DO NOTHING", tenant)
    job = await app.state.pool.fetchval("INSERT INTO job (tenant) VALUES ($1) RETURNING id", tenant)
    return JSONResponse({"job": job}, status_code=202)


async def list_owners(_request: Request) -> Response:
    """Return the process id of each key's last known owner."""
    return JSONResponse(dict(await app.state.pool.fetch("SELECT key, pid FROM owner ORDER BY key")))


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    """Run a host in each worker. The pool outlives the host, whose functions use it until they return."""
    async with asyncpg.create_pool(DATABASE_URL, min_size=1, max_size=4, server_settings=SESSION) as app.state.pool:
        await app.state.pool.execute(SCHEMA)
        async with Host(namespace="tenants", actors=[serve_tenant, delete_old_jobs], store=PostgresStore(DATABASE_URL)):
            yield


routes = [Route("/tenants/{name}/jobs", add_job, methods=["POST"]), Route("/owners", list_owners)]
app: Starlette = Starlette(routes=routes, lifespan=lifespan)
