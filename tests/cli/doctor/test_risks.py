"""Tests that `callboard doctor` names the known risks of the state store, and that they leave the cluster healthy."""

import json
import re
import sqlite3
from pathlib import Path

import pytest

from callboard.host import PostgresStore, SqliteStore
from tests.support.cart import Cart
from tests.support.doctor import run, wait_for_findings
from tests.support.replicas import make_host, run_replica

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.mark.parametrize(
    ("kind", "risk"), [("sqlite", "SQLite 3.46.1 can"), ("postgres", "PostgreSQL runs with fsync=off")]
)
async def test_doctor_names_a_risk_once_for_all_hosts(
    kind: str, risk: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.46.1")
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 46, 1))
    if kind == "sqlite":
        stores = [SqliteStore(tmp_path / "state.db") for _ in "ab"]
    else:
        dsn = request.getfixturevalue("database_server").new_database()
        stores = [PostgresStore(dsn, timeout_ms=60_000) for _ in "ab"]
    async with (
        run_replica() as replica,
        make_host(replica, "a", Cart, store=stores[0]),
        make_host(replica, "b", Cart, store=stores[1]),
    ):
        address = f"127.0.0.1:{replica.grpc_port}"
        await wait_for_findings([address], 0)
        (found,) = json.loads((await run("doctor", "--output=json", f"--address={address}")).stdout)["risks"]
        text = (await run("doctor", f"--address={address}")).stdout
    print(text)
    assert found.startswith(f"the state store of a, b: {risk}")
    assert f"Known risks: - {found}" in re.sub(r"\s+", " ", text)
