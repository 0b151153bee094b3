"""The rows of the benchmark. Each function prepares the rows of one group, which share a kind of baseline."""

import asyncio
import hashlib
import itertools
import os
import subprocess
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any

import msgspec
import pydantic
from attrs import frozen

from callboard import testing
from callboard.host import Host, OwnedKey, Router, owned, resubscribe, scan_entries, scan_state
from harness.benchmarks.interfaces.actors import (
    CARRIERS,
    HOLDERS,
    LINES,
    SIZES,
    Countdown,
    Echo,
    Worker,
    get_lines,
    make_line,
)
from harness.benchmarks.interfaces.world import World
from harness.cluster.processes import ENVIRONMENT, ProcessError

Operation = Callable[[], Awaitable[object]]

KINDS = ("struct", "dataclass", "pydantic", "dict")
STORES = ("postgres", "sqlite")
LINKS = ("tcp", "tls")
_numbers = itertools.count()


@frozen
class Trial:
    """Two operations that do the same `units` of work. If `reset` is given, it runs before each of them, untimed."""

    ours: Operation
    baseline: Operation
    units: int = 1
    reset: Operation | None = None
    note: str = ""
    """What the group's description leaves open."""


@frozen
class Row:
    """A named trial. `description` says what its group does, and states the baseline."""

    name: str
    description: str
    prepare: Callable[[World], Awaitable[Trial]]


ROWS: list[Row] = []


def rows[Prepare: Callable[..., Awaitable["Trial"]]](pattern: str, *choices: Any) -> Callable[[Prepare], Prepare]:
    """Add a row for each combination of choices, which fill the name's `pattern` and follow the `World` argument."""

    def add(prepare: Prepare) -> Prepare:
        for chosen in itertools.product(*choices):
            bound = partial(lambda world, chosen: prepare(world, *chosen), chosen=chosen)
            ROWS.append(Row(pattern.format(*chosen), " ".join(str(prepare.__doc__).split()), bound))
        return prepare

    return add


async def _run_task() -> None:
    await asyncio.create_task(asyncio.sleep(0))


def _get_codec(kind: str) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    lines: Any = list.__class_getitem__(LINES[kind])
    if kind == "pydantic":
        adapter = pydantic.TypeAdapter[Any](lines)
        return adapter.dump_json, adapter.validate_json
    return msgspec.msgpack.Encoder().encode, msgspec.msgpack.Decoder(lines).decode


async def _fill(world: World, client: Any, kind: str, size: str) -> Any:
    holder = client.actor(HOLDERS[kind], str(next(_numbers)))
    await holder.fill(size)
    world.row_stack.push_async_callback(holder.leave)
    return holder


async def _count(results: Any) -> int:
    return len([None async for _ in results])


# -- starting and stopping

_RPC, _FILE, _LIBRARY = "click, grpc, google.protobuf.message", "click, sqlite3, msgspec", "asyncio, attrs, msgspec"
_COMMANDS = {
    "help": ("-m callboard --help", "click"),
    "status": ("-m callboard status {address}", _RPC),
    "lookup": ("-m callboard lookup {address} --namespace=sqlite Worker shown", _RPC),
    "members": ("-m callboard members {address} --namespace=sqlite", _RPC),
    "doctor": ("-m callboard doctor {address}", _RPC),
    "backup": ("-m callboard backup {address} backup-{number}", _RPC),
    "actor-list": ("-m callboard actor list --store=sqlite.db --namespace=sqlite Worker", _FILE),
    "actor-show": ("-m callboard actor show --store=sqlite.db --namespace=sqlite Worker shown", _FILE),
    "actor-call": ("-m callboard actor call {address} --namespace=sqlite Worker shown add", _RPC),
    "dev": ("-m callboard dev --port=0 --console-port=0 --data-dir=dev -- true", f"{_RPC}, aiohttp.web, pysyncobj"),
    "import-host": ("-c from~callboard.host~import~Host", _LIBRARY),
    "import-testing": ("-c import~callboard.testing", _LIBRARY),
}
"""Python's arguments, with ~ for a space within one, and the libraries of the baseline."""


@rows("command/{}", _COMMANDS)
async def command(world: World, name: str) -> Trial:
    """A whole process. Baseline: Python imports the libraries in parentheses, and exits."""
    await (await world.host("sqlite")).client.actor(Worker, "shown").add()
    (line, libraries), (address, _) = _COMMANDS[name], await world.cluster("tcp")
    # As in an installed package, the bytecode is cached.
    environment = ENVIRONMENT | {"PATH": os.defpath, "PYTHONPYCACHEPREFIX": str(world.directory / "bytecode")}

    async def run(line: str) -> None:
        words = line.format(address=f"--address={address}", number=next(_numbers)).split()
        arguments = [sys.executable, *(each.replace("~", " ") for each in words)]
        start = partial(subprocess.run, capture_output=True, text=True, cwd=world.directory, env=environment)
        done = await asyncio.to_thread(start, arguments)
        if done.returncode > (name == "doctor"):  # it exits with 1 for a finding
            raise ProcessError(f"{name} exited with {done.returncode}: {done.stderr}")

    return Trial(partial(run, line), partial(run, f"-c import~{libraries.replace(' ', '')}"), note=libraries)


@rows("host/{}/{}/{}-keys", ("start", "stop"), STORES, (0, 1000))
async def life(world: World, step: str, store: str, count: int) -> Trial:
    """A host starts, until it has answered and its @owned keys run, or it stops. Baseline: one commit."""
    hosts, running, namespace = list[Host](), Countdown(0), f"life-{next(_numbers)}"

    async def serve(key: OwnedKey) -> None:
        running.count()
        await key.wait_until_leaving()

    async def start() -> None:
        nonlocal running
        running, tenants = Countdown(count), [owned("Tenant", keys=[*map(str, range(count))])(serve)] if count else []
        hosts.append(await world.make_host(store, namespace, [Worker, *tenants]))
        await hosts[0].start()
        await hosts[0].client.actor(Worker, "0").add()
        if count:
            await running.done.wait()

    async def stop() -> None:
        if hosts:
            await hosts.pop().leave()

    async def ensure_started() -> None:
        if not hosts:
            await start()

    world.row_stack.push_async_callback(stop)
    commit = partial((await world.database(store)).insert, 1)
    return Trial(start, commit, reset=stop) if step == "start" else Trial(stop, commit, reset=ensure_started)


@rows("router/start-call-stop/{}", LINKS)
async def router_life(world: World, link: str) -> Trial:
    """A new router makes one call. Baseline: an echo on an open socket."""
    remote, (cluster, tls) = await world.remote(link), await world.cluster(link)

    async def run() -> None:
        async with Router(cluster=cluster, namespace="remote", tls=tls) as router:
            await router.client.actor(Echo, "0").echo(b"")

    return Trial(run, partial(remote.echo, 20))


@rows("testing/{}", ("1-host", "10-hosts", "100-writes", "a-week"))
async def testing_cluster(_: World, work: str) -> Trial:
    """A test with ActorTestCluster, from start to stop. Baseline: asyncio.run of one task."""

    async def test() -> None:
        async with testing.ActorTestCluster([Worker], hosts={"1-host": 1, "10-hosts": 10}.get(work, 3)) as cluster:
            for _ in range(100 if work == "100-writes" else 1):
                await cluster.client.actor(Worker, "0").add()
            if work == "a-week":
                await cluster.advance(7 * 86_400_000)

    return Trial(
        partial(asyncio.to_thread, lambda: testing.run(test())), lambda: asyncio.to_thread(asyncio.run, _run_task())
    )


# -- calls


@rows("lookup")
async def lookup(world: World) -> Trial:
    """Client.owner of a new id. Baseline: a BLAKE2 hash of that id."""
    client = (await world.host("sqlite")).client
    await client.actor(Echo, "0").echo(b"")  # waits for the table

    async def repeat(function: Callable[[str], object]) -> None:
        for _ in range(1000):
            function(f"customer-{next(_numbers)}")

    ours, baseline = partial(client.owner, "Echo"), lambda text: hashlib.blake2b(text.encode()).digest()
    return Trial(partial(repeat, ours), partial(repeat, baseline), 1000)


@rows("call/local")
async def local_call(world: World) -> Trial:
    """A call within the host's process, without state. Baseline: an asyncio task."""
    return Trial(partial((await world.host("sqlite")).client.actor(Echo, "0").echo, b""), _run_task)


@rows("call/{}/{}", LINKS, ("router", "router-64-callers", "router-10kB", "router-1MB", "host", "sync-router"))
async def remote_call(world: World, link: str, caller: str) -> Trial:
    """A call to another process, without state. Baseline: an echo of as many bytes on an asyncio socket."""
    remote, size_bytes = await world.remote(link), {"router-10kB": 10**4, "router-1MB": 10**6}.get(caller, 20)
    client, value = remote.peer if caller == "host" else remote.router, bytes(size_bytes)
    if caller == "router-64-callers":
        actors = [client.actor(Echo, str(number)) for number in range(64)]
        return Trial(lambda: asyncio.gather(*(each.echo(value) for each in actors)), partial(remote.echo, 20, 64), 64)
    if caller != "sync-router":
        return Trial(partial(client.actor(Echo, "0").echo, value), partial(remote.echo, size_bytes))

    def call_all() -> None:
        for _ in range(50):
            remote.sync.run(remote.sync.actor(Echo, "0").echo(value))

    async def echo_all() -> None:
        for _ in range(50):
            await remote.echo(size_bytes)

    return Trial(partial(asyncio.to_thread, call_all), echo_all, 50)


@rows("{}/{}/{}", ("argument", "result"), KINDS, SIZES)
async def payload(world: World, direction: str, kind: str, size: str) -> Trial:
    """A local call with a list of objects. Baseline: one encoding and decoding, with msgspec or pydantic's JSON."""
    carrier = (await world.host("sqlite")).client.actor(CARRIERS[kind], "0")
    lines, (encode, decode) = get_lines(kind, size), _get_codec(kind)

    async def convert() -> None:
        decode(encode(lines))

    return Trial(partial(carrier.take, lines) if direction == "argument" else partial(carrier.give, size), convert)


# -- state


@rows("read/{}/{}", LINES, SIZES)
async def read(world: World, kind: str, size: str) -> Trial:
    """A local call that reads a list of objects, or a tuple of named tuples. Baseline: a local call without state."""
    client = (await world.host("sqlite")).client
    return Trial((await _fill(world, client, kind, size)).read, partial(client.actor(Echo, "0").echo, b""))


@rows("write/{}/{}/{}", ["sqlite"], ["struct"], SIZES)
@rows("write/{}/{}/{}", ["postgres"], KINDS, SIZES)
async def write(world: World, store: str, kind: str, size: str) -> Trial:
    """A local call that replaces one object of the state. Baseline: one encoding and one upsert."""
    database, lines, (encode, _) = await world.database(store), list(get_lines(kind, size)), _get_codec(kind)

    async def save() -> None:
        lines[len(lines) // 2] = make_line(kind)
        await database.save(kind + size, encode(lines))

    return Trial((await _fill(world, (await world.host(store)).client, kind, size)).write, save)


@rows("activation/{}/{}", KINDS, SIZES)
async def activation(world: World, kind: str, size: str) -> Trial:
    """An actor loads its state from PostgreSQL, and deactivates. Baseline: one SELECT and one decoding."""
    database, (encode, decode) = await world.database("postgres"), _get_codec(kind)
    await database.save(kind + size, encode(get_lines(kind, size)))

    async def load() -> None:
        decode((await database.run("SELECT v FROM state WHERE id = $1", kind + size))[0][0])

    return Trial((await _fill(world, (await world.host("postgres")).client, kind, size)).leave, load)


@rows("counter/{}/{}", STORES, ("plain", "idempotent", "through-an-actor"))
async def counter(world: World, store: str, how: str) -> Trial:
    """A local call that adds to a number, or to two in two actors. Baseline: one commit."""
    worker = (await world.host(store)).client.actor(Worker, how)
    calls: dict[str, Operation] = {"plain": worker.add, "idempotent": worker.add_once}
    return Trial(
        calls.get(how, partial(worker.tell, 1, 1, sends=False)), partial((await world.database(store)).insert, 1)
    )


# -- streams


@rows("stream/{}/{}", ("local", "router", "sync-router"), SIZES)
async def stream(world: World, caller: str, size: str) -> Trial:
    """Each result of a stream, by the size of the state. Baseline: each message of a burst on a socket."""
    remote, count = await world.remote("tcp"), 20 if size == "1MB" else 200
    client = (await world.host("sqlite")).client if caller == "local" else remote.router
    holder, baseline = await _fill(world, client, "dataclass", size), partial(remote.echo, 20, count)
    if caller != "sync-router":
        return Trial(lambda: _count(holder.stream(count)), baseline, count)
    blocking = remote.sync.actor(HOLDERS["dataclass"], size)
    await asyncio.to_thread(remote.sync.run, blocking.fill(size))
    return Trial(partial(asyncio.to_thread, lambda: [*remote.sync.stream(blocking.stream(count))]), baseline, count)


@rows("subscribers/{}/{}", [1000], ("100B", "10kB"))
@rows("subscribers/{}/{}", (1, 100), SIZES)
async def subscribers(world: World, count: int, size: str) -> Trial:
    """One change in SQLite reaches a router's subscribers. Baseline: one commit, and a message for each on a socket."""
    remote, database = await world.remote("tcp"), await world.database("sqlite")
    holder = await _fill(world, remote.router, "dataclass", "100B")  # each new subscription encodes the state
    streams = [holder.follow() for _ in range(count)]
    world.row_stack.push_async_callback(lambda: asyncio.gather(*(each.aclose() for each in streams)))
    await asyncio.gather(*map(anext, streams))
    await holder.fill(size)
    await asyncio.gather(*map(anext, streams))

    async def publish() -> None:
        await holder.write()
        await asyncio.gather(*map(anext, streams))

    async def broadcast() -> None:
        await database.insert(1)
        await remote.echo(20, count)

    return Trial(publish, broadcast)


async def _watch(world: World, name: str, count: int, size: str) -> tuple[Any, list[AsyncGenerator[int]]]:
    """Return a remote actor with a state of this size, and its watchers, which have read their first result."""
    router = (await world.remote("tcp")).router
    holder, watched = router.actor(HOLDERS["dataclass"], name), router.watch(HOLDERS["dataclass"], name)
    await holder.fill(size)
    streams = [watched.follow_changes() for _ in range(count)]
    world.row_stack.push_async_callback(lambda: asyncio.gather(*(each.aclose() for each in streams)))
    await asyncio.gather(*map(anext, streams))
    return holder, streams


async def _publish(holder: Any, streams: list[AsyncGenerator[int]]) -> None:
    await holder.write()
    await asyncio.gather(*map(anext, streams))


@rows("watch/host/{}/{}", [3000], ("100B", "1MB"))
async def watched_host(world: World, count: int, size: str) -> Trial:
    """What a change costs a host with a router's watchers, of which only one reads on. Baseline: one watcher."""
    (crowded, streams), alone = await _watch(world, "crowded", count, size), await _watch(world, "alone", 1, size)
    return Trial(partial(_publish, crowded, streams[:1]), partial(_publish, *alone))


@rows("watch/readers/{}/{}", (1, 3000), ("100B", "1MB"))
async def watchers(world: World, count: int, size: str) -> Trial:
    """One change in SQLite reaches a router's watchers. Baseline: one commit, and a message for each on a socket."""
    remote, database = await world.remote("tcp"), await world.database("sqlite")

    async def broadcast() -> None:
        await database.insert(1)
        await remote.echo(20, count)

    return Trial(partial(_publish, *await _watch(world, "watched", count, size)), broadcast)


@rows("resubscribe/{}", ("100B", "1MB"))
async def resubscribed(world: World, size: str) -> Trial:
    """Each result of a router's stream, read through resubscribe. Baseline: the same stream without it."""
    holder = await _fill(world, (await world.remote("tcp")).router, "dataclass", size)
    count = 20 if size == "1MB" else 200
    stream = partial(holder.stream, count)
    return Trial(lambda: _count(resubscribe(stream)), lambda: _count(stream()), count)


# -- entries, reminders and messages


async def _fill_entries(worker: Worker, count: int) -> None:
    for done in range(0, count, 100):
        await worker.put(min(100, count - done))


@rows("entries/{}/{}/{}", STORES, ("get", "scan-20", "put-1"), (100, 100_000))
@rows("entries/{}/{}/{}", STORES, ("scan-1000", "put-1000"), (1000,))
async def use_entries(world: World, store: str, operation: str, stored: int) -> Trial:
    """A local call to an actor with this many entries. Baseline: one SELECT, or INSERTs in one transaction."""
    worker, database = (await world.host(store)).client.actor(Worker, str(stored)), await world.database(store)
    if await worker.get() is None:
        await _fill_entries(worker, stored)
        await database.insert(stored)
    verb, _, number = operation.partition("-")
    count = int(number or 1)
    if verb == "put":
        return Trial(partial(worker.put, count), partial(database.insert, count))
    select = partial(database.run, "SELECT * FROM job ORDER BY id DESC LIMIT $1", count)
    return Trial(worker.get if verb == "get" else partial(worker.scan, count), select)


@rows("delete/{}/{}", STORES, (100, 100_000))
async def delete(world: World, store: str, count: int) -> Trial:
    """An actor with this many entries deletes itself. Baseline: one DELETE of as many rows."""
    worker, database = (await world.host(store)).client.actor(Worker, "deleted"), await world.database(store)
    inserted: list[int] = []

    async def fill() -> None:
        if await worker.get() is None:
            await _fill_entries(worker, count)
        if not inserted:
            inserted.append((await database.insert(count))[0])

    return Trial(worker.delete, lambda: database.run("DELETE FROM job WHERE id >= $1", inserted.pop()), reset=fill)


@rows("scan/{}/{}", STORES, ("state", "entries"))
async def scan(world: World, store: str, what: str) -> Trial:
    """Each of 1,000 results of scan_state or scan_entries. Baseline: each row of one SELECT."""
    database, namespace = await world.database(store), f"scan-{next(_numbers)}"
    host = await world.row_stack.enter_async_context(await world.make_host(store, namespace, [Worker]))
    await database.insert(1000)
    select = partial(database.run, "SELECT * FROM job ORDER BY id LIMIT 1000")
    if what == "entries":
        await host.client.actor(Worker, "0").put(1000)
        return Trial(lambda: _count(scan_entries(host.store, namespace, Worker, Worker.history)), select, 1000)
    for first in range(0, 1000, 50):
        await asyncio.gather(*(host.client.actor(Worker, str(first + each)).add() for each in range(50)))
    return Trial(lambda: _count(scan_state(host.store, namespace, Worker, Worker.count)), select, 1000)


@rows("message/{}/{}-for-{}", STORES, [200], (1, 200))
@rows("message/{}/{}-for-{}", STORES, [1], [1])
async def message(world: World, store: str, count: int, receivers: int) -> Trial:
    """Each message, sent and delivered, for this many actors. Baseline: a job table, with a commit for each job."""
    client = (await world.host(store)).client
    send = partial(client.actor(Worker, "sender").tell, count, receivers, sends=True)
    ours = partial(_deliver, count, send, client.actor(Worker, f"receiver-{receivers - 1}"))
    return Trial(ours, partial((await world.database(store)).run_jobs, count), count)


@rows("delayed/{}/{}-from-{}", STORES, [10_000], [100])
@rows("delayed/{}/{}-from-{}", STORES, [1], [1])
async def delayed(world: World, store: str, count: int, senders: int) -> Trial:
    """Each of this many actors' delayed messages, which are due when they are stored. Baseline: ordinary messages."""
    client = (await world.host(store)).client
    workers = [client.actor(Worker, f"scheduler-{number}") for number in range(senders)]

    async def send(delay: timedelta | None) -> None:
        await asyncio.gather(*(each.schedule(count // senders, delay) for each in workers))

    last = client.actor(Worker, f"after-scheduler-{senders - 1}")
    ours, ordinary = (partial(_deliver, count, partial(send, delay), last) for delay in (timedelta(0), None))
    return Trial(ours, ordinary, count)


@rows("delay/{}/beside-{}", STORES, (0, 100_000))
async def delay(world: World, store: str, pending: int) -> Trial:
    """A local call stores a delayed message beside this many others. Baseline: it stores an entry instead."""
    worker, year = (await world.host(store)).client.actor(Worker, f"waiting-{pending}"), timedelta(days=365)
    for _ in range(0, pending, 1000):
        await worker.schedule(1000, year)
    return Trial(partial(worker.schedule, 1, year), partial(worker.put, 1))


@rows("reminder/{}/{}-for-{}", STORES, [100], (1, 100))
@rows("reminder/{}/{}-for-{}", STORES, [1], [1])
async def reminder(world: World, store: str, count: int, actors: int) -> Trial:
    """Each reminder, set and delivered, for this many actors. Baseline: a job table, with a commit for each job."""
    client = (await world.host(store)).client
    workers = [client.actor(Worker, f"alarm-{number}") for number in range(actors)]
    ours = partial(
        _deliver, count, lambda: asyncio.gather(*(each.remind(count // actors) for each in workers)), workers[-1]
    )
    return Trial(ours, partial((await world.database(store)).run_jobs, count), count)


async def _deliver(count: int, begin: Operation, last: Worker) -> None:
    Worker.countdown = Countdown(count)
    await begin()
    await Worker.countdown.done.wait()
    await last.put(0)  # changes nothing, but waits for the actor's commit
