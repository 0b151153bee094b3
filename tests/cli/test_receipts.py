"""Receipts in `callboard actor show`."""

import json
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from callboard.host import Actor, ActorFailedError, ActorKey, Commit, SqliteStore, entries, method, persistent
from callboard.testing import ActorTestCluster
from tests.support.doctor import run


class Wallet(Actor):
    cents = persistent(int)
    notes = entries("notes", int, str)

    @method(idempotent=timedelta(hours=1))
    async def add(self, cents: int) -> int:
        if cents < 0:
            raise ValueError("too low\x1b[2J")
        await self.notes.put(cents, "added")
        return cents

    @method(idempotent=timedelta(hours=1))
    async def close(self) -> None:
        await self.context.delete()


async def show(actor_id: str, *options: str) -> Any:
    result = await run("actor", "show", "Wallet", actor_id, *options)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout) if "json" in options else result.output


@pytest.mark.slow
async def test_receipts_are_counted_and_paged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_ACTOR_STORE", str(path := tmp_path / "state.db"))
    async with ActorTestCluster([Wallet], store=SqliteStore(path)) as cluster:
        await cluster.client.actor(Wallet, "a").add(1)
        await cluster.client.actor(Wallet, "a", idempotency_key="first").add(5)
        with pytest.raises(ActorFailedError):
            await cluster.client.actor(Wallet, "a", idempotency_key="second").add(-5)
        await cluster.client.actor(Wallet, "deleted").close()
    shown = await show("a", "-o", "json")
    assert (shown["receipts"], [each["name"] for each in shown["entries"]]) == ({"keys": 2, "generated": 1}, ["notes"])
    assert re.search(r"entries +2 in notes *\n *receipts +2 with a caller's key, 1 generated", await show("a"))
    page = await show("a", "--receipts", "--limit=1", "-o", "json")
    assert ([(each["key"], each["method"], each["result"]) for each in page["receipts"]], page["next"]) == (
        [("first", "add", 5)],
        "first",
    )
    text = await show("a", "--receipts", "--after=first")
    assert re.fullmatch(r"\s*key +second\s+method +add\s+expires +\S+Z\s+error +ValueError: too low[^\x1b]*", text)
    assert "no state" in await show("deleted")
    assert "No receipts with a caller's key" in await show("deleted", "--receipts")
    assert (await run("actor", "show", "Wallet", "a", "--receipts", "--entries=notes")).exit_code == 2


async def test_receipt_of_an_unknown_version_is_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CALLBOARD_ACTOR_STORE", str(path := tmp_path / "state.db"))
    await (store := SqliteStore(path)).open()
    rows = ((b"callboard:keys\0sk", b"\xc1\x92\x02\xc0"),)
    await store.commit(Commit(ActorKey("default", "Wallet", "a"), expected_version=0, fence=0, entries=rows))
    await store.close()
    assert "cannot decode the receipt: it has an unknown version" in await show("a", "--receipts")
