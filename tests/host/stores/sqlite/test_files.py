"""Tests `SqliteStore` with damaged, deleted and mounted files, files of 1.x, and other versions of SQLite."""

import asyncio
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import closing, nullcontext
from functools import partial
from pathlib import Path
from random import Random

import pytest

from callboard.host import ActorKey, Commit, Reminder, SqliteStore, Stored, StoreOwnership, StoreUnavailableError
from callboard.host.common.errors import StoreNotYetError
from callboard.host.stores import direct
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.sqlite import schema as sqlite_schema
from callboard.host.stores.sqlite import store as sqlite
from tests.host.stores.databases import Database, get_open_error, make_context
from tests.host.stores.store_scenarios import BOB, KEY, make_messages


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[SqliteStore]:
    """A store that the test has to open."""
    store = SqliteStore(tmp_path / "state.db", timeout_ms=60_000)
    yield store
    await store.close()


def read_version_after_crash(path: Path) -> int:
    """Return the version in a copy of the files, which is what a crash would leave. Other processes make the copy."""
    (copy := path.with_name("copy")).mkdir()
    subprocess.run(["cp", *path.parent.glob(f"{path.name}*"), copy], check=True)
    with closing(sqlite3.connect(copy / path.name)) as file:
        return file.execute("SELECT version FROM callboard_actor").fetchone()[0]


async def test_sqlite_reports_file_errors(tmp_path: Path) -> None:
    missing = tmp_path / "nowhere" / "state.db"
    assert await get_open_error(SqliteStore(missing)) == f"store {missing}: unable to open database file"
    garbage = tmp_path / "garbage.db"
    garbage.write_bytes(b"no database " * 500)
    assert await get_open_error(SqliteStore(garbage)) == f"store {garbage}: file is not a database"
    newer = tmp_path / "newer.db"
    with closing(sqlite3.connect(newer)) as connection:
        connection.execute("PRAGMA user_version = 7")  # this setting belongs to the application
        await (store := SqliteStore(newer)).open()
        await store.close()
        assert connection.execute("PRAGMA user_version").fetchone() == (7,)
        connection.executescript("UPDATE callboard_store SET format = 99")
    text = f"store {newer} has format 99; this callboard knows formats up to 1"
    assert await get_open_error(SqliteStore(newer)) == text
    with pytest.raises(StoreUnavailableError, match=r"closed.db is not open"):
        await SqliteStore(tmp_path / "closed.db").load(KEY, 0)
    with pytest.raises(ValueError, match="use MemoryStore"):
        SqliteStore(":memory:")


async def test_sqlite_requires_lease_wait_only_while_file_is_open_elsewhere(tmp_path: Path) -> None:
    first, second = SqliteStore(tmp_path / "state.db"), SqliteStore(tmp_path / "state.db")
    await first.open()
    await first.set_ownership("shop", StoreOwnership("dev", 1 << 32, 120_000), replaces="")
    for lease_ms in (120_000, 0):
        await second.open()
        assert await second.get_ownership("shop") == StoreOwnership("dev", 1 << 32, lease_ms)
        await asyncio.gather(first.close(), second.close())


async def test_sqlite_open_waits_for_concurrent_creation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "state.db"
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreNotYetError, match=f"store {path}: database is locked"):
            await SqliteStore(path, timeout_ms=20).open()
        monkeypatch.setattr("callboard.host.stores.sqlite.database.sleep", lambda _: other.rollback())
        await (store := SqliteStore(path, timeout_ms=60_000)).open()
        await store.close()


async def test_sqlite_reports_a_locked_or_damaged_file(tmp_path: Path) -> None:
    path = tmp_path / "state.db"
    store = SqliteStore(path, timeout_ms=20)
    await store.open()
    await store.commit(Commit(KEY, bytes(100_000), expected_version=0, fence=1))
    with closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(StoreUnavailableError, match=f"store {path}: database is locked"):
            await store.commit(Commit(KEY, b"v", expected_version=1, fence=1))
        other.execute("ROLLBACK")
    assert await store.commit(Commit(KEY, bytes(100_000), expected_version=1, fence=1)) == 2, (
        "the store did not recover"
    )
    await store.close()
    with pytest.raises(StoreUnavailableError, match="is not open"):
        await store.load(KEY, 0)
    content = bytearray(path.read_bytes())
    content[4096:] = b"\xff" * (len(content) - 4096)
    path.write_bytes(content)
    text = await get_open_error(SqliteStore(path))
    assert text == f"store {path}: database disk image is malformed"


async def test_sqlite_does_not_write_to_a_deleted_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    store = SqliteStore(Path("state.db"))
    await store.open()
    monkeypatch.chdir("/")
    await store.commit(Commit(KEY, b"1", expected_version=0, fence=1))
    for replaced in (False, True):
        (tmp_path / "state.db").unlink(missing_ok=True)
        if replaced:
            (tmp_path / "state.db").touch()
        with pytest.raises(StoreUnavailableError, match=r"state\.db was deleted or replaced while in use"):
            await store.commit(Commit(KEY, b"2", expected_version=1, fence=1))
    await store.close()


@pytest.mark.parametrize("suffix", ["-wal", "-shm"])
@pytest.mark.parametrize("noticed_by", ["ping", "commit"])
async def test_deleted_log_loses_no_acknowledged_commit(store: SqliteStore, suffix: str, noticed_by: str) -> None:
    await store.open()
    await store.commit(Commit(KEY, b"1", expected_version=0, fence=1))
    store.path.with_name(f"state.db{suffix}").unlink()
    access = store.ping("shop") if noticed_by == "ping" else store.commit(Commit(KEY, expected_version=1, fence=1))
    with pytest.raises(StoreUnavailableError, match=f"state.db{suffix} was deleted or replaced while in use"):
        await access
    assert read_version_after_crash(store.path) == 1


async def test_log_that_is_deleted_during_a_commit_fails_it(
    store: SqliteStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.open()
    monkeypatch.setattr(sqlite, "check_row_count", lambda *_: Path(f"{store.path}-wal").unlink())
    with pytest.raises(StoreUnavailableError, match="-wal was deleted"):
        await store.commit(Commit(KEY, b"1", expected_version=0, fence=0))


async def test_log_that_sqlite_deletes_after_a_copy_loses_no_commit(store: SqliteStore) -> None:
    """Closing the copied file releases the process's locks, so the next reader believes that it is alone."""
    await store.open()
    await store.commit(Commit(KEY, b"1", expected_version=0, fence=1))
    shutil.copy(store.path, store.path.with_name("backup"))
    read = "import sqlite3, sys; c = sqlite3.connect(sys.argv[1]); c.execute('PRAGMA schema_version'); c.close()"
    await asyncio.to_thread(subprocess.run, [sys.executable, "-SIc", read, store.path], check=True)
    has_log = os.access(f"{store.path}-wal", os.F_OK)  # SQLite 3.54 keeps it
    with nullcontext() if has_log else pytest.raises(StoreUnavailableError, match="as a copy does"):
        await store.commit(Commit(KEY, b"2", expected_version=1, fence=1))
    assert read_version_after_crash(store.path) == (2 if has_log else 1)


@pytest.mark.slow
@pytest.mark.parametrize("mounted", ["state.db", "."])
def test_file_that_is_mounted_without_its_directory_is_refused(tmp_path: Path, mounted: str) -> None:
    if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
        pytest.skip("needs unshare, and root or user namespaces")
    volume, container = tmp_path / "volume", tmp_path / "a container\\"
    for directory in (volume, container):
        directory.mkdir()
        (directory / "state.db").touch()
    script = "import asyncio, callboard.host; asyncio.run(callboard.host.SqliteStore('state.db').open())"
    shell = 'mount --bind "$1/$3" "$2/$3" && cd "$2" && "$4" -c "$5"'
    command = ["unshare", "-rm", "sh", "-c", shell, "sh", volume, container, mounted, sys.executable, script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    expected = (0, False) if mounted == "." else (1, True)
    assert (done.returncode, "Mount its directory instead" in done.stderr) == expected, done.stderr


@pytest.mark.parametrize(("existing", "expected"), [("nothing", 0o600), ("link", 0o600), ("file", 0o660)])
async def test_only_new_files_are_private(store: SqliteStore, tmp_path: Path, existing: str, expected: int) -> None:
    if existing == "link":
        store.path.symlink_to("target.db")
    elif existing == "file":
        store.path.touch()
        store.path.chmod(0o660)
    umask = os.umask(0o022)
    try:
        await store.open()
    finally:
        os.umask(umask)
    await store.commit(Commit(KEY, b"secret", expected_version=0, fence=1))
    assert list_modes(tmp_path) == [expected] * 3


def list_modes(directory: Path) -> list[int]:
    return [file.stat().st_mode & 0o777 for file in directory.iterdir() if not file.is_symlink()]


# -- large values, and files of 1.x ----------------------------------------------------------------------


async def create_without_rowids(path: Path) -> SqliteStore:
    """Open a store with the tables that 1.x created."""
    schema = re.sub(r"(id\)|id, name\))\n\);", r"\1\n) WITHOUT ROWID;", sqlite_schema._SCHEMA)
    assert schema.count("WITHOUT ROWID") == sqlite_schema._SCHEMA.count("WITHOUT ROWID") + 2
    with pytest.MonkeyPatch.context() as release:
        release.setattr(sqlite_schema, "_SCHEMA", schema)
        release.setattr(sqlite_schema, "_add_rowids", lambda *_: None)
        await (store := SqliteStore(path, timeout_ms=60_000)).open()
    return store


def count_read_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="counts reads in /proc")
@pytest.mark.parametrize("created_by", ["1.x", "this release"])
@pytest.mark.parametrize("large", ["state", "reminder"])
async def test_small_write_does_not_read_large_neighbors(store: SqliteStore, created_by: str, large: str) -> None:
    async def write(store: SqliteStore, key: ActorKey, size: int, version: int) -> None:
        if large == "state":
            await store.commit(Commit(key, bytes(size), expected_version=version, fence=0))
        else:
            await store.save_reminder(Reminder(key, "r", 1, None, bytes(size), "t"), fence=0)

    numbers = Random(1)
    keys = [ActorKey("shop", "Room", f"{numbers.getrandbits(64):x}") for _ in range(600)]
    creator = await create_without_rowids(store.path) if created_by == "1.x" else store
    await creator.open()
    await asyncio.gather(*(write(creator, key, 200 if key in keys[:50] else 60_000, 0) for key in keys))
    await creator.close()
    await store.open()
    before = count_read_bytes()
    for key in keys[:50]:
        await write(store, key, 200, 1)
    assert (count_read_bytes() - before) / 50 < 30_000


async def test_adding_rowids_keeps_everything_and_running_hosts(store: SqliteStore) -> None:
    running, database = await create_without_rowids(store.path), Database(store.path)
    await running.commit(
        Commit(BOB, b"1", expected_version=0, fence=7, entries=((b"k", b"v"),), messages=make_messages("alice", 0, 2))
    )
    await running.commit(Commit(KEY, expected_version=0, fence=7, delete=True))
    await database.run(
        "ALTER TABLE callboard_actor ADD own TEXT DEFAULT 'column'",
        'ALTER TABLE callboard_actor ADD "own ""size""" INTEGER DEFAULT 1',
        "ALTER TABLE callboard_reminder ADD due_s AS (due_ms / 1000)",
        "CREATE INDEX own_index ON callboard_reminder (due_ms)",
        "CREATE VIEW own_view AS SELECT id FROM callboard_actor",
        "CREATE TABLE own (a, b, c, FOREIGN KEY (a, b, c) REFERENCES callboard_actor ON DELETE CASCADE)",
        "CREATE TRIGGER own_trigger AFTER DELETE ON Callboard_Actor BEGIN DELETE FROM own; END",
        "INSERT INTO own VALUES ('shop', 'Cart', 'bob')",
    )

    def dump() -> list[str]:
        with closing(sqlite3.connect(store.path)) as file:
            return sorted(file.iterdump())

    before = dump()
    assert await store.open() == (await running.read_identity()).id
    assert store.path.with_name("state.db-wal").stat().st_size == 0
    large = ("CREATE TABLE callboard_actor", "CREATE TABLE callboard_reminder")
    assert dump() == [line.replace(" WITHOUT ROWID", "") if line.startswith(large) else line for line in before]
    assert dump() != before
    await database.run(store.fence_check(make_context(7)))
    assert await running.commit(Commit(BOB, expected_version=1, fence=7, delete=True)) == 2
    assert await store.read_entries(BOB, 2, EntryRange(b"a", b"z", 9)) == {}
    await running.close()


async def test_failed_migration_changes_nothing(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    former = await create_without_rowids(store.path)
    await former.commit(Commit(KEY, bytes(100_000), expected_version=0, fence=7))
    await former.close()

    class Full(sqlite3.Connection):
        def __init__(self, *arguments, **options) -> None:
            super().__init__(*arguments, **options)
            self.execute("PRAGMA max_page_count = 1")  # which means its current size

    with monkeypatch.context() as patched:
        patched.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Full))
        assert "disk is full" in await get_open_error(store)
    await store.open()
    assert await store.load(KEY, 7) == Stored(bytes(100_000), 1)


# -- versions of SQLite ----------------------------------------------------------------------------------


async def test_no_statement_needs_sqlite_3_35(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    statements: list[str] = []

    class Traced(sqlite3.Connection):
        def __init__(self, *arguments, **options) -> None:
            super().__init__(*arguments, **options)
            self.set_trace_callback(statements.append)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Traced))
    store_id = await store.open()
    (message,) = make_messages("alice", 0, 1)
    await store.commit(Commit(BOB, b"1", expected_version=0, fence=7, messages=(message,)))
    await store.commit(Commit(KEY, expected_version=0, fence=7))
    assert await store.forget_unused("shop", after_ms=0) == 1
    assert await direct.drop_message(store.path, BOB, message.token, 60_000)
    await direct.change_store_id(store.path, store_id, "other", 60_000)
    assert any("ON CONFLICT (" in each for each in statements)
    assert [each for each in statements if re.search(r"RETURNING|ON CONFLICT DO UPDATE|DROP COLUMN", each)] == []


async def test_trigger_of_1_x_is_rewritten_for_sqlite_3_34(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    await store.open()
    await store.close()
    database, select = Database(store.path), "SELECT sql FROM sqlite_master WHERE name = 'callboard_fence_checked'"
    parsable = await database.run(select)
    as_in_1_x = "UPDATE sqlite_master SET sql = replace(sql, 'CONFLICT (namespace, type, id)', 'CONFLICT')"
    assert await database.run("PRAGMA writable_schema = ON", as_in_1_x, select) != parsable
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    await store.open()
    assert await database.run(store.fence_check(make_context(7)), select) == parsable


async def test_older_sqlite_is_refused(store: SqliteStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    assert "callboard needs 3.34 or newer" in await get_open_error(store)


@pytest.mark.parametrize(
    ("versions", "is_risky"),
    [("3.34.1 3.44.5 3.45.9 3.50.6 3.51.2", True), ("3.44.6 3.44.7 3.50.7 3.51.3 3.53.0", False)],
)
def test_versions_with_known_corruption_are_named(
    monkeypatch: pytest.MonkeyPatch, versions: str, is_risky: bool
) -> None:
    for version in versions.split():
        monkeypatch.setattr(sqlite3, "sqlite_version", version)
        monkeypatch.setattr(sqlite3, "sqlite_version_info", tuple(map(int, version.split("."))))
        assert [f"SQLite {version} can" in each for each in SqliteStore("unused").list_risks()] == [True] * is_risky
