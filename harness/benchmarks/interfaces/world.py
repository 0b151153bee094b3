"""The servers, hosts and connections that the rows use. Each starts when a row first needs it."""

import asyncio
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate

import asyncpg
from attrs import Factory, define

from callboard.host import Client, Host, HostTls, PostgresStore, Router, SqliteStore, StateStore, SyncRouter
from callboard.transport.identity import HostIdentity
from harness.benchmarks.interfaces import actors
from harness.benchmarks.interfaces.baselines import TABLES, Database, make_tls_context
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.postgres import PostgresServer
from harness.cluster.processes import HOST, Cluster, PortLease, Process, wait_until


def _once[**Given, Part](
    start: Callable[Concatenate[World, Given], Awaitable[Part]],
) -> Callable[Concatenate[World, Given], Awaitable[Part]]:
    @wraps(start)
    async def get(world: World, /, *arguments: Given.args, **named: Given.kwargs) -> Part:
        if (key := (start, *arguments, *named.values())) not in world.parts:
            world.parts[key] = await start(world, *arguments, **named)
        part: Part = world.parts[key]
        return part

    return get


@define
class Remote:
    """The ways to reach a host in another process."""

    router: Client
    peer: Client
    """The client of another host."""
    sync: SyncRouter
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def echo(self, size_bytes: int, count: int = 1) -> None:
        """Send messages on a plain socket, and read them back."""
        for _ in range(count):
            self.writer.write(bytes(size_bytes))
        for _ in range(count):
            await self.reader.readexactly(size_bytes)


@define
class World:
    """`store` is "sqlite" or "postgres", and `link` is "tcp" or "tls"."""

    directory: Path
    stack: AsyncExitStack
    row_stack: AsyncExitStack = Factory(AsyncExitStack)
    """Closed after each row, so that its hosts, streams and large states do not slow down the next."""
    parts: dict[object, Any] = Factory(dict)

    @_once
    async def cluster(self, link: str) -> tuple[str, HostTls | None]:
        """Return the address of a replica, and the TLS files of hosts in the namespace `remote`."""
        directory, flags, tls = self.directory / link, ["--failure-timeout=10m"], None
        if link == "tls":
            authority = CertificateAuthority()
            tls = authority.write(directory / "host", HostIdentity("remote", "remote"))
            own = authority.write(directory / "replica", replica_identity("replica-1"))
            flags += ["--tls-enabled", f"--tls-ca-file={own.ca}", f"--tls-cert-file={own.certificate}"]
            flags += [f"--tls-key-file={own.key}"]
        cluster = Cluster(1, directory=directory, flags=flags)
        self.stack.push_async_callback(cluster.close)
        cluster.start()
        await wait_until(lambda: cluster.servers[0].ready(make_tls_context(tls, serves=False)), what="a replica serves")
        return cluster.addresses[0], tls

    @_once
    async def _start_postgres(self) -> str:
        return self.stack.enter_context(PostgresServer(durable=True)).dsn("postgres")

    async def make_host(self, store: str, namespace: str, kinds: list[Any]) -> Host:
        """Return a host that has not started."""
        path = self.directory / f"{namespace}.db"
        made: StateStore = SqliteStore(path) if store == "sqlite" else PostgresStore(await self._start_postgres())
        cluster, _ = await self.cluster("tcp")
        listen = f"{HOST}:0"
        return Host(
            listen=listen, cluster=cluster, namespace=namespace, actors=kinds, store=made, settings=actors.SETTINGS
        )

    @_once
    async def host(self, store: str) -> Host:
        """Return a host in this process, whose namespace is the name of its store."""
        return await self.stack.enter_async_context(await self.make_host(store, store, actors.ACTORS))

    @_once
    async def database(self, store: str) -> Database:
        """Return a plain connection to the same kind of database."""
        if store == "sqlite":
            connection = self.stack.enter_context(closing(sqlite3.connect(self.directory / "plain.db")))
            connection.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
        else:
            connection = await asyncpg.connect(await self._start_postgres())
            self.stack.push_async_callback(connection.close)
        database = Database(connection)
        for statement in TABLES:
            await database.run(statement)
        return database

    @_once
    async def remote(self, link: str) -> Remote:
        """Return connections to a host in another process, which uses SQLite."""
        (cluster, tls), lease, stack = await self.cluster(link), PortLease(1), self.stack
        stack.callback(lease.release)
        path, files = self.directory / link / "remote.db", (tls.ca, tls.certificate, tls.key) if tls else ()
        command = [sys.executable, "-m", actors.__name__, cluster, *map(str, (path, *lease.ports, *files))]
        process = Process("remote", command, path.with_suffix(".log"))
        stack.callback(process.kill)
        process.start()
        shared: dict[str, Any] = {"cluster": cluster, "namespace": "remote", "tls": tls}
        router = await stack.enter_async_context(Router(calls=actors.SETTINGS.calls, **shared))
        await wait_until(lambda: process.pid > 0 and router.client.owner("Echo", "0") is not None, what="a host serves")
        other = type("Other", (actors.Echo,), {})
        peer = Host(listen=f"{HOST}:0", name="remote/peer", actors=[other], store=SqliteStore(path), **shared)
        await stack.enter_async_context(peer)
        sync = SyncRouter(calls=actors.SETTINGS.calls, **shared)
        stack.push_async_callback(asyncio.to_thread, sync.close)
        reader, writer = await asyncio.open_connection(HOST, lease.ports[0], ssl=make_tls_context(tls, serves=False))
        stack.callback(writer.transport.abort)
        return Remote(router.client, peer.client, sync, reader, writer)
