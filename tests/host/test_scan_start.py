"""A scan refuses an `after` that is no actor id, in the same way on each store."""

from pathlib import Path
from typing import Any

import pytest

from callboard.host import (
    Actor,
    MemoryStore,
    PostgresStore,
    SqliteStore,
    StateStore,
    StoreError,
    entries,
    method,
    persistent,
    scan_entries,
    scan_state,
)


class Wallet(Actor):
    cents = persistent(int)
    payments = entries("payments", int, int)

    @method
    async def read(self) -> int:
        return self.cents


@pytest.fixture(params=["memory", pytest.param("sqlite", marks=pytest.mark.slow), "postgres"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> StateStore:
    if request.param == "postgres":
        return PostgresStore(request.getfixturevalue("database_server").new_database(), timeout_ms=60_000)
    return SqliteStore(tmp_path / "state.db") if request.param == "sqlite" else MemoryStore()


async def test_a_scan_refuses_to_begin_after_something_that_is_no_id(store: StateStore) -> None:
    """SQL finds no id above NULL, so a scan after None would report that there are no actors."""
    problems: dict[Any, str] = {None: "has to be a str", 5: "has to be a str", "\0": "NUL", "\ud800": "valid Unicode"}
    await store.open()
    try:
        for after, problem in problems.items():
            with pytest.raises(StoreError, match=f"^after .*{problem}"):
                await anext(scan_state(store, "default", Wallet, Wallet.cents, after=after))
            with pytest.raises(StoreError, match=f"^after .*{problem}"):
                await anext(scan_entries(store, "default", Wallet, Wallet.payments, after=after))
    finally:
        await store.close()
