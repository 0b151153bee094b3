"""`callboard actor show` and `drop-message` with delayed messages."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from callboard.host import Actor, PostgresStore, SqliteStore, method, persistent
from callboard.testing import ActorTestCluster
from tests.support.doctor import run


class Event(Actor):
    sends_messages = True
    expired = persistent(list[int])

    @method
    async def hold(self, count: int, receiver: str) -> None:
        for number in range(count):
            await self.context.send(Event, receiver, due=timedelta(seconds=1 + number / 100)).expire(number)

    @method
    async def expire(self, number: int) -> None:
        if self.context.actor_id == "broken":
            raise KeyError
        self.expired.append(number)

    @method
    async def read(self) -> list[int]:
        return self.expired


async def show(*options: str) -> Any:
    result = await run("actor", "show", "Event", "e", *options, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


async def drop(message: dict[str, Any]) -> int:
    return (await run("actor", "drop-message", "Event", "e", message["id"], "--yes")).exit_code


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sqlite", "postgres"])
async def test_delayed_messages_are_listed_and_can_be_dropped(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = request.getfixturevalue("database_server").new_database() if kind == "postgres" else tmp_path / "a.db"
    create_store = PostgresStore if kind == "postgres" else SqliteStore
    monkeypatch.setenv("CALLBOARD_ACTOR_STORE", str(location))
    async with ActorTestCluster([Event], store=create_store(location)) as cluster:
        await cluster.client.actor(Event, "e").hold(102, "broken")
        await cluster.advance(3_000)
        await cluster.client.actor(Event, "e").hold(20, "e")

    shown = await show()
    assert (len(shown["messages"]), shown["delayed_count"], shown["entries"]) == (100, 22, [])
    listed = shown["delayed_messages"]
    assert [each["arguments"]["number"] for each in listed] == [100, 101, *range(18)]
    text = (await run("actor", "show", "Event", "e")).output
    assert all(each in text for each in (listed[0]["id"], "Event/e", "expire", f"--delayed --after {listed[-1]['id']}"))
    rest = await show("--delayed", "--after", listed[-1]["id"], "--limit=1")
    assert [(each["arguments"], each["id"]) for each in rest["delayed_messages"]] == [({"number": 18}, rest["next"])]

    assert [await drop(each) for each in (listed[0], listed[2], shown["messages"][0], listed[2])] == [0, 0, 0, 1]
    assert (await run("actor", "show", "Event", "e", "--delayed", "--after", listed[2]["id"])).exit_code == 1
    assert (await show())["delayed_count"] == 20
    async with ActorTestCluster([Event], store=create_store(location)) as cluster:
        await cluster.advance(30_000)
        assert await cluster.client.actor(Event, "e").read() == list(range(1, 20))
