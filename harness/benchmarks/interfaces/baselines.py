"""What a program would do without callboard: echo on a socket, and use a database through its plain library."""

import asyncio
import itertools
import sqlite3
import ssl
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any

from callboard.host import HostTls
from harness.cluster.processes import HOST

TABLES = ("CREATE TABLE state (id TEXT PRIMARY KEY, v BYTEA)", "CREATE TABLE job (id BIGINT PRIMARY KEY, v TEXT)")


def make_tls_context(tls: HostTls | None, *, serves: bool) -> ssl.SSLContext | None:
    """Return a context for mutual TLS, or None without files."""
    if tls is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if serves else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
    context.load_verify_locations(tls.ca)
    context.load_cert_chain(tls.certificate, tls.key)
    return context


async def serve_echo(port: int, tls: HostTls | None) -> asyncio.Server:
    """Start a server that sends back whatever it receives."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 20):
                writer.write(data)

    return await asyncio.start_server(echo, HOST, port, ssl=make_tls_context(tls, serves=True))


class Database:
    """One connection of asyncpg or sqlite3, with the `TABLES`. Each commit is synced."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._ids = itertools.count()

    async def run(self, statement: str, *arguments: object) -> Sequence[Any]:
        """Run a statement in a transaction of its own, and return its rows."""
        if isinstance(self._connection, sqlite3.Connection):
            with self._connection:
                return self._connection.execute(statement.replace("$", "?"), arguments).fetchall()
        return list(await self._connection.fetch(statement, *arguments))

    async def save(self, key: str, value: bytes) -> None:
        """Store a value."""
        await self.run("INSERT INTO state VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET v = excluded.v", key, value)

    async def insert(self, count: int) -> list[int]:
        """Insert rows of 100 bytes in one transaction, and return their ascending ids."""
        rows = [(next(self._ids), "x" * 100) for _ in range(count)]
        if isinstance(self._connection, sqlite3.Connection):
            with self._connection:
                self._connection.executemany("INSERT INTO job VALUES (?, ?)", rows)
        else:
            await self._connection.executemany("INSERT INTO job VALUES ($1, $2)", rows)
        return [number for number, _ in rows]

    async def run_jobs(self, count: int) -> None:
        """Insert jobs together, and delete each in a commit of its own."""
        for number in await self.insert(count):
            await self.run("DELETE FROM job WHERE id = $1 RETURNING v", number)
