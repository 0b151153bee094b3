"""Tests `callboard actor` with real hosts, SQLite and PostgreSQL."""

import asyncio
import json
import re
import sqlite3
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from attrs import evolve

from callboard.host import (
    Actor,
    ActorKey,
    Commit,
    MemoryStore,
    PostgresStore,
    Reminder,
    SqliteStore,
    method,
    persistent,
)
from callboard.host.serialization.declaration import MARK
from callboard.host.serialization.encoding import encode
from callboard.host.stores.entries import EntryKeys
from callboard.host.stores.rows.messages import Message, build_row, number_row
from callboard.transport.identity import ClientIdentity, HostIdentity, Identity, OperatorIdentity
from harness.cluster.certificates import CertificateAuthority, replica_identity
from harness.cluster.postgres import PgBouncer, PostgresServer
from harness.tools.docs import REPOSITORY
from tests.host.idempotent.accounts import Account
from tests.support.doctor import run
from tests.support.replicas import callboard, make_host, memory_settings, run_replica


@dataclass
class Line:
    price: Decimal
    at: datetime


@dataclass
class Order:
    lines: list[Line] = field(default_factory=list)


class Basket(Actor):
    order = persistent(Order)

    @method
    async def add(self, line: Line) -> Order:
        self.order.lines.append(line)
        await self.context.remind("expire", due_ms=3_600_000, period_ms=60_000, payload=b"soon")
        return self.order

    @method
    async def clear(self) -> None:
        await self.context.delete()

    @method
    async def fail(self) -> None:
        raise ValueError("sold out")

    @method
    async def hang(self) -> None:
        await asyncio.Event().wait()

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


class Alarm(Actor):
    @method
    async def set(self) -> None:
        await self.context.remind("ring", schedule="0 9 29 2 * UTC")

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


LINE = {"price": "9.90", "at": "2026-01-02T03:04:05Z"}
ADD = ("add", json.dumps({"line": LINE}))
both_stores = pytest.mark.parametrize("location", ["sqlite", "postgres"], indirect=True)
on_postgres = pytest.mark.parametrize("location", ["postgres"], indirect=True)


@pytest.fixture
def location(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The store that the commands read, which does not exist yet."""
    found = str(tmp_path / "state #1?.db")
    if getattr(request, "param", "") == "postgres":
        found = request.getfixturevalue("database_server").new_database()
    monkeypatch.setenv("CALLBOARD_ACTOR_STORE", found)
    return found


def create_store(location: str) -> SqliteStore | PostgresStore:
    return PostgresStore(location) if "://" in location else SqliteStore(location)


async def save(location: str, states: dict[str, bytes]) -> None:
    store = create_store(location)
    await store.open()
    for actor_id, value in states.items():
        await store.commit(Commit(ActorKey("default", "T", actor_id), value, expected_version=0, fence=0))
    await store.close()


async def execute(location: str, statement: str) -> None:
    if "://" in location:
        connection = await asyncpg.connect(location)
        await connection.execute(statement)
        await connection.close()
    else:
        with closing(sqlite3.connect(location)) as file:
            file.executescript(statement)


async def read(*arguments: str) -> Any:
    result = await run("actor", *arguments, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


async def fail(*arguments: str, code: int = 1) -> str:
    result = await run("actor", *arguments)
    assert (result.exit_code, result.stdout) == (code, ""), result.output
    return result.stderr


@pytest.mark.slow
@both_stores
async def test_call_then_list_and_show(location: str) -> None:
    async with run_replica() as replica, make_host(replica, "h", Basket, Alarm, store=create_store(location)):
        for name in ("alice", "deleted"):
            result = await callboard(replica, "actor", "call", "Basket", name, *ADD, "-o", "json", "--timeout=1m")
            assert json.loads(result.stdout) == {"result": {"lines": [LINE]}}
        for call in ("Basket deleted clear", "Alarm a set"):
            assert (await callboard(replica, "actor", "call", *call.split(), "--timeout=1m")).stdout == "null\n"
        shown = await read("show", "Basket", "alice")
    assert await read("show", "Basket", "alice") == shown
    assert (shown["state"], shown["version"], shown["schema_version"]) == ({"lines": [LINE]}, 1, 1)
    assert [(each["name"], each["payload"]) for each in shown["reminders"]] == [("expire", "c29vbg==")]
    assert re.search(r"expire +\S+Z +every 1m0s +b'soon'", (await run("actor", "show", "Basket", "alice")).stdout)
    assert re.search(r"(?s)no state.*ring .* 0 9 29 2 \* UTC", (await run("actor", "show", "Alarm", "a")).stdout)
    assert [(await read("list", kind))["ids"] for kind in ("Basket", "Alarm", "Other")] == [["alice"], ["a"], []]
    assert (await read("list", "Basket", "--namespace=other"))["ids"] == []
    for name in ("deleted", "unknown"):
        assert f"default/Basket/{name} has no state or reminders" in await fail("show", "Basket", name)


async def test_call_with_a_key_counts_once() -> None:
    async with run_replica() as replica, make_host(replica, "h", Account, store=MemoryStore()):
        for key, expected in (("k", "5\n"), ("k", "5\n"), ("other", "10\n")):
            call = ("Account", "a", "add", '{"cents": 5}', "--timeout=1m", "--idempotency-key", key)
            assert (await callboard(replica, "actor", "call", *call)).stdout == expected


@both_stores
async def test_list_is_paged(location: str) -> None:
    await save(location, dict.fromkeys(["é", "a b", "Z", "b\x1b"], b""))
    assert await read("list", "T", "--limit=2") == {"ids": ["Z", "a b"], "next": "a b"}
    assert await read("list", "T", "--limit=2", "--after=a b") == {"ids": ["b\x1b", "é"], "next": None}
    assert "--after 'a b'" in (await run("actor", "list", "T", "--limit=2")).stderr
    assert (await run("actor", "list", "T")).output == "Z\na b\nb\\x1b\né\n"


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ({(1, 2): b"\xff", 3: None}, {"[1, 2]": {"base64": "/w=="}, "3": None}),
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        ([2**70, float("nan"), re.compile(r"a+")], [2**70, "nan", "a+"]),
        ([16**4000], ["0x1" + "0" * 4000]),
        (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00Z"),
        ("\x9b\x1b", "\x9b\x1b"),
    ],
)
async def test_state_becomes_json(location: str, value: object, shown: object) -> None:
    await save(location, {"a": MARK + encode((2, value))})
    assert (await read("show", "T", "a"))["state"] == shown
    assert (await run("actor", "show", "T", "a")).stdout.replace("\n", "").isprintable()


@both_stores
async def test_entries_are_counted_and_paged(location: str) -> None:
    value = MARK + encode([1, {"cents": 5}])
    keys = [*map(EntryKeys("lines", int).encode, (-1, 2, 10)), EntryKeys("line", str).encode("é")]
    store = create_store(location)
    await store.open()
    changes = tuple((key, value) for key in keys)
    await store.commit(Commit(ActorKey("default", "T", "a"), value, expected_version=0, fence=0, entries=changes))
    await store.close()
    assert "1 in line, 3 in lines" in (await run("actor", "show", "T", "a")).stdout
    assert (await read("show", "T", "a"))["entries"][1] == {"name": "lines", "keys": "int", "count": 3}
    page = await read("show", "T", "a", "--entries=lines", "--after=-1", "--limit=1")
    assert page == {"entries": [{"key": 2, "schema_version": 1, "value": {"cents": 5}}], "next": 2}
    assert (await run("actor", "show", "T", "a", "--entries=line")).stdout.startswith('"é": {')
    assert "it has: line, lines" in await fail("show", "T", "a", "--entries=other")
    assert "not a valid key of type int" in await fail("show", "T", "a", "--entries=lines", "--after=x")
    assert "need --entries" in await fail("show", "T", "a", "--after=x", code=2)
    await execute(location, "DROP TABLE callboard_entry")  # as in a store of 1.0
    assert (await read("show", "T", "a"))["entries"] == []


async def test_blank_id_is_shown_and_paged(location: str) -> None:
    await save(location, {" ": b"", "a": b""})
    assert (await read("show", "T", " "))["id"] == " "
    assert (await read("list", "T", "--after= "))["ids"] == ["a"]


@pytest.mark.parametrize("number", ["12345678901234567.89", "1.000000000000000001", "1e999"])
async def test_number_is_never_rounded(number: str) -> None:
    assert "would be rounded" in await fail("call", "T", "a", "add", f'{{"a": 1.10, "b": {number}}}', code=2)


async def test_raw_and_corrupt_state(location: str) -> None:
    corrupt = {"cut": b"\xa5a", "text": b"\xa1\xff", "extension": b"\xd4\x09a", "deep": b"\x91" * 5000 + b"\x01"}
    await save(location, {"raw": b"hi"} | {name: MARK + b"\x92\x01" + value for name, value in corrupt.items()})
    assert (await read("show", "T", "raw")).items() >= {"schema_version": 0, "state": "aGk="}.items()
    for name in corrupt:
        assert f"cannot decode the state of default/T/{name} (version 1" in await fail("show", "T", name)


@both_stores
async def test_other_databases_are_rejected(location: str) -> None:
    await execute(location, "CREATE TABLE other (id TEXT)")
    for _ in range(2):
        assert "no callboard tables" in await fail("list", "T")
    await save(location, {})
    await execute(location, "UPDATE callboard_store SET format = 2")
    assert "has format 2" in await fail("list", "T")


async def test_no_file_is_created_or_changed(location: str, tmp_path: Path) -> None:
    def read_files() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in tmp_path.iterdir()}

    assert "there is no file" in await fail("list", "T", f"--store={tmp_path}/missing.db")
    assert not read_files()
    await save(location, {"a": b""})
    before = read_files()
    await read("show", "T", "a")
    assert read_files() == before
    assert "not a database" in await fail("list", "T", f"--store={__file__}")


@on_postgres
async def test_read_only_role_reads_old_schema(location: str, database_server: PostgresServer) -> None:
    await save(location, {"a": b""})
    await execute(location, "DROP FUNCTION callboard_batch; COMMENT ON TABLE callboard_store IS NULL")
    database_server.run_sql("CREATE ROLE support LOGIN", "ALTER ROLE support SET default_transaction_read_only = on")
    store = f"--store={location.replace('callboard@', 'support@')}"
    grant = (await fail("list", "T", store)).partition("run: ")[2]
    assert grant.startswith("GRANT SELECT ON callboard_store,")
    await execute(location, grant)
    assert (await read("list", "T", store))["ids"] == ["a"]
    assert (await read("show", "T", "a", store))["version"] == 1


@on_postgres
async def test_show_through_pooler(location: str, database_server: PostgresServer) -> None:
    await save(location, {"a": b""})
    with PgBouncer(database_server) as pooler:
        for _ in range(2):
            assert (await read("show", "T", "a", f"--store={pooler.dsn(location)}"))["version"] == 1


@pytest.mark.parametrize(
    ("store", "code"),
    [("postgresql://u:secret@127.0.0.1:1/d", 1), ("postgresql://u:a@secret@h", 2), ("host=h password=secret", 2)],
)
async def test_errors_hide_password(store: str, code: int) -> None:
    assert "secret" not in await fail("list", "T", f"--store={store}", code=code)


@pytest.mark.parametrize("text", ["{number: 2}", "[2]", "", '{"a": NaN}', '{"a": "\udcff"}'])
async def test_bad_json_is_rejected(text: str) -> None:
    assert "pass an object" in await fail("call", "T", "a", "add", text, code=2)


@pytest.mark.slow
async def test_exit_code_tells_whether_method_may_have_run() -> None:
    async with run_replica() as replica, make_host(replica, "h", Basket, store=MemoryStore()):
        address = f"--address=127.0.0.1:{replica.grpc_port}"
        for call, code, text in (
            ("Basket a missing", 1, "has no method 'missing'"),
            ('Basket a add {"line":1}', 1, "argument line"),
            ("Basket a fail", 3, "ValueError: sold out"),
            ("Basket a hang --timeout=3s", 3, "may have had an effect"),
            ("Other a add --timeout=2s", 1, "Other"),
        ):
            assert text in await fail("call", address, "--timeout=1m", *call.split(), code=code)
    assert "was not sent" in await fail("call", "Basket", "a", "fail", address, "--timeout=100ms", code=1)


@pytest.mark.slow
async def test_call_needs_client_certificate(tmp_path: Path) -> None:
    async def call(issuer: CertificateAuthority, identity: Identity, *flags: str) -> int:
        own = issuer.write(tmp_path / "caller", identity)
        flags += (f"--tls-ca-file={tls.ca}", f"--tls-cert-file={own.certificate}", f"--tls-key-file={own.key}")
        return (await run("actor", "call", "Basket", "a", *ADD, address, *flags)).exit_code

    ca = CertificateAuthority()
    tls = ca.write(tmp_path / "h", HostIdentity("shop", "h"))
    settings = evolve(memory_settings(), tls=ca.write(tmp_path / "r1", replica_identity("r1")))
    async with run_replica(settings) as replica, make_host(replica, "h", Basket, store=MemoryStore(), tls=tls) as host:
        address = f"--address=127.0.0.1:{replica.grpc_port}"
        assert await call(ca, OperatorIdentity("ada"), "--namespace=shop") == 2
        assert await call(ca, ClientIdentity("other", "ada"), "--namespace=shop") == 2
        assert await call(CertificateAuthority(), ClientIdentity("shop", "ada"), "--timeout=500ms") != 0
        assert host._runtime.stats.turns == 0
        assert await call(ca, ClientIdentity("shop", "ada"), "--timeout=1m") == 0
    assert "needs all of" in await fail("call", "T", "a", "add", f"--tls-ca-file={tls.ca}", code=2)


@both_stores
async def test_a_stuck_message_is_shown_and_can_be_dropped(location: str) -> None:
    key = ActorKey("default", "Order", "17")
    message = Message("Stock", "tea", "reserve", encode({"pieces": 3}), "KeyError: [tea]")
    rows = [number_row(build_row(key, message, f"m{index}", 0), 0, index) for index in range(3)]
    rows[2] = evolve(rows[2], payload=b"corrupt")
    store = create_store(location)
    await store.open()
    await store.commit(Commit(key, expected_version=0, fence=0, messages=tuple(rows)))
    await store.close()
    shown = (await run("actor", "show", "Order", "17")).stdout
    for text in ("m0", "Stock/tea", "reserve", '{"pieces": 3}', "1970-01-01", "KeyError: [tea]", "1 more", "decode"):
        assert text in shown
    assert (await run("actor", "drop-message", "Order", "17", "m1")).exit_code, "it was not confirmed"
    for name in ("m0", "m2"):
        assert (await run("actor", "drop-message", "Order", "17", name, "--yes")).exit_code == 0
    assert "has no pending message m0" in await fail("drop-message", "Order", "17", "m0", "--yes")
    left = await read("show", "Order", "17")
    assert (left["reminders"], [each["id"] for each in left["messages"]]) == ([], ["m1"])


@pytest.mark.slow
@both_stores
async def test_failing_reminder_is_shown_with_its_error(location: str) -> None:
    failures = asyncio.Queue[None]()

    class Broken(Actor):
        @method
        async def set(self) -> None:
            await self.context.remind("pay", due_ms=0)

        async def on_reminder(self, name: str, payload: bytes) -> None:
            failures.put_nowait(None)
            raise ValueError("no price for \0 \udcff " + "é" * 1000)

    async with run_replica() as replica, make_host(replica, "h", Broken, store=create_store(location)) as host:
        await host.client.actor(Broken, "a", timeout_ms=60_000).set()
        async with asyncio.timeout(60):
            for _ in range(2):
                await failures.get()
    [reminder] = (await read("show", "Broken", "a"))["reminders"]
    assert re.fullmatch(r"ValueError: no price for \\x00 \\udcff é{200,300}", reminder["error"])
    assert re.search("last error +ValueError: no price", (await run("actor", "show", "Broken", "a")).stdout)


@pytest.mark.slow
async def test_a_role_that_cannot_find_secrets_needs_a_grant_or_the_option(database_server: PostgresServer) -> None:
    location = database_server.new_database()
    await save(location, {"a": b""})
    database_server.run_sql("CREATE ROLE viewer LOGIN")
    guide = (REPOSITORY / "spec/guide/troubleshooting.md").read_text().partition("## Inspect an actor")[2]
    await execute(location, guide.split("```sql")[1].split("```")[0].replace("support", "viewer"))
    store = f"--store={location.replace('callboard@', 'viewer@')}"
    assert (await read("show", "T", "a", store))["version"] == 1

    await execute(location, "REVOKE SELECT ON callboard_class FROM viewer")
    for command in (["show", "T", "a"], ["show", "T", "a", "--receipts"], ["drop-message", "T", "a", "m"]):
        error = await fail(*command, store)
        assert "--show-secrets" in error
        assert "GRANT SELECT ON callboard_class TO viewer;" in error
    assert (await read("list", "T", store))["ids"] == ["a"]
    assert (await read("show", "T", "a", store, "--show-secrets"))["version"] == 1
    assert "no pending message" in await fail("drop-message", "T", "a", "m", store, "--show-secrets")


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_only_a_terminal_gets_shortened_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_terminal: bool
) -> None:
    key, long = ActorKey("default", "Order", "17"), "x" * 1000
    message = Message("Stock", "tea", "reserve", encode({"note": f"{long}arguments"}), "")
    await (store := SqliteStore(tmp_path / "state.db")).open()
    row = number_row(build_row(key, message, "m0", 0), 0, 0)
    await store.commit(Commit(key, expected_version=0, fence=0, messages=(row,)))
    await store.save_reminder(Reminder(key, "expire", 0, None, f"{long}bytes".encode(), "token"), fence=0)
    await store.close()
    monkeypatch.setattr("callboard.cli.printing._is_terminal", lambda: is_terminal)
    shown = (await run("actor", "show", "Order", "17", f"--store={store.path}")).stdout
    assert [f"{long}{end}" in shown for end in ("arguments", "bytes")] == [not is_terminal] * 2
    assert len(shown) < 2000 or not is_terminal
