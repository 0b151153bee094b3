"""Tests `callboard owners` and the admin service behind it against the tables that the replica really had."""

import json
import random
import re
import sys
import time
from collections.abc import Iterator
from datetime import datetime

import pytest
from attrs import evolve

from callboard.cli.owners import parse_time
from callboard.cli.printing import format_timestamp, print_columns
from callboard.core.state import owner_history
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import Cause, OwnerCause
from callboard.protos.generated import admin_pb2
from callboard.server.admin import owners
from callboard.server.replica import Replica
from tests.support.replicas import callboard, join, memory_settings, run_replica
from tests.support.shards import NAMESPACE, change_agents, create_shards

HERE = f"--namespace={NAMESPACE}"


def read_table(replica: Replica) -> list[tuple[str, int]]:
    """Return each shard's owner and fence."""
    namespace = replica.state.host_namespaces[NAMESPACE]
    members = map(namespace.find_member, namespace.tables[SHARD_TYPE].owners)
    pairs = zip(members, namespace.grants[SHARD_TYPE].fences, strict=True)
    return [(member.name, fence) if member else ("", 0) for member, fence in pairs]


async def list_owners(replica: Replica, *arguments: str) -> list[dict[str, object]]:
    result = await callboard(replica, "owners", HERE, "--output=json", *arguments)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)["owners"]


@pytest.mark.parametrize("history_bytes", [owner_history.HISTORY_BYTES, 1000])
async def test_the_past_is_exact_or_unknown(history_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(owner_history, "HISTORY_BYTES", history_bytes)
    choice, tables = random.Random(1), {}
    async with run_replica() as replica:
        await create_shards(replica, 7)
        for ago_s in range(400, 0, -10):
            name = choice.choice("abc")
            if name in replica.state.host_namespaces[NAMESPACE].members:
                await change_agents(replica, leaving=(name,), ago_s=ago_s)
            else:
                await change_agents(replica, name, ago_s=ago_s)
            tables[int(time.time()) - ago_s] = read_table(replica)
        known = 0
        for at_s, table in tables.items():
            reply = await replica.admin.list_owners(admin_pb2.ListOwnersRequest(namespace=NAMESPACE, at_s=at_s))
            if at_s < reply.begins_s:
                assert not any(each.HasField("host") for each in reply.owners)
                continue
            known += 1
            for each, (host, fence) in zip(reply.owners, table, strict=True):
                assert (each.host, each.fence) == (host, fence if each.since_s else 0)
                assert each.since_s <= at_s < (each.until_s or at_s + 1)
        assert known > 3
        assert (known == len(tables)) is (history_bytes > 1000)


@pytest.mark.slow
async def test_owners_lists_who_since_when_and_why(monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_replica() as replica:
        await create_shards(replica, 12)
        assert {each["host"] for each in await list_owners(replica)} == {""}
        await change_agents(replica, "a", "b", ago_s=300)
        first = read_table(replica)
        shard = str([host for host, _ in first].index("b"))
        await change_agents(replica, leaving=("b",), cause=Cause.CRASHED, ago_s=200)
        await change_agents(replica, "b", ago_s=100)
        await callboard(replica, "drain", "b", HERE)

        assert [(each["host"], each["fence"]) for each in await list_owners(replica)] == read_table(replica)
        assert [(each["host"], each["fence"]) for each in await list_owners(replica, "--at=250s")] == first
        history = await list_owners(replica, shard, "--history")
        assert [(each["host"], each["reason"]) for each in history] == [
            ("a", "an operator drained b"),
            ("b", "returned from a"),
            ("a", "b crashed"),
            ("b", "had no owner"),
        ]
        assert history[0]["since_s"] == pytest.approx(time.time(), abs=90), "a drain has its own time"
        assert [each["until_s"] for each in history] == [0, *(each["since_s"] for each in history[:-1])]

        whole = await list_owners(replica, "--history")
        monkeypatch.setattr(owners, "PAGE_ROWS", 5)
        assert await list_owners(replica, "--history") == whole
        assert [each["id"] for each in await list_owners(replica)] == [str(number) for number in range(12)]

        table = (await callboard(replica, "owners", shard, "--history", HERE)).stdout
        begins = f"The record begins at {format_timestamp(1000 * history[-1]['since_s'])}."
        assert re.match(r"shard +agent +fence +since +until +why\n", table)
        assert table.endswith(f"had no owner\n{begins}\n")
        for arguments, code, text in (
            (("--at=1h",), 1, f"are not known. {begins}"),
            (("--at=2999-01-01T00:00Z",), 2, "is in the future"),
            (("--at=noon",), 2, "is not a time such as 14:03"),
            (("--at=1 0m ago",), 2, "is not a time such as 14:03"),
            (("--at=9:",), 2, "is not a time such as 14:03"),
            (("12",), 1, "the shards are numbered from 0 to 11"),
            (("1",) * 10_001, 1, "10001 ids are given; the limit is 10000"),
            (("Cart", "x"), 1, "has shards, not actors of type Cart"),
        ):
            result = await callboard(replica, "owners", HERE, *arguments)
            assert (result.exit_code, text in result.stderr) == (code, True), result.output


@pytest.mark.slow
@pytest.mark.parametrize("level", [2, 3])
async def test_owners_takes_the_ids_of_actors(level: int) -> None:
    async with run_replica(evolve(memory_settings(), feature_level=level)) as replica:
        await callboard(replica, "namespace", "create", NAMESPACE, "--slot-bits=4")
        await join(replica, "h1", "h2", namespace=NAMESPACE)
        for each in await list_owners(replica, "Cart", "alice", "7", "a\nb"):
            found = await callboard(replica, "lookup", "Cart", str(each["id"]), HERE, "--output=json")
            assert (each["host"], each["slot"]) == tuple(map(json.loads(found.stdout).get, ("host", "slot")))
        assert len(await list_owners(replica, "Cart")) == 16
        assert "needs a TYPE; its types are: Cart, Lamp" in (await callboard(replica, "owners", HERE)).stderr
        assert "has no type Cat" in (await callboard(replica, "owners", "Cat", HERE)).stderr
        table = (await callboard(replica, "owners", "Cart", "a\nb", HERE)).stdout
        assert "\na\\nb  h" in table
        assert level == 3 or "The record is empty. It begins with the first move at feature level 3." in table


@pytest.fixture
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("berlin")
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("10m", "2026-03-29T07:50Z"),
        ("10m ago", "2026-03-29T07:50Z"),
        ("1 hour 10 minutes ago", "2026-03-29T06:50Z"),
        ("7:03 UTC", "2026-03-29T07:03Z"),
        ("2026-03-01 12:00:05 utc", "2026-03-01T12:00:05Z"),
        ("9:03", "2026-03-29T07:03Z"),
        ("14:03", "2026-03-28T13:03Z"),  # yesterday, before the clocks changed
        ("07:03:20Z", "2026-03-29T07:03:20Z"),
        ("2026-03-01 12:00", "2026-03-01T11:00Z"),
        ("2026-03-01T12:00:00Z", "2026-03-01T12:00Z"),
    ],
)
def test_times_are_local_unless_they_have_a_zone(text: str, expected: str) -> None:
    assert parse_time(text, datetime.fromisoformat("2026-03-29T08:00Z").astimezone()) == datetime.fromisoformat(
        expected
    )


@pytest.mark.parametrize("is_terminal", [True, False])
def test_long_names_fit_a_terminal_and_stay_whole(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, is_terminal: bool
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    name, former = "inventory-eu-west-1-7d9f8b6c5d-x2k4q", "inventory-eu-west-1-7d9f8b6c5d-m8z7w"
    row = {"shard": "7", "agent": name, "fence": str(2**62), "since": "2027-01-09T14:03:20Z", "until": ""}
    print_columns([row | {"why": f"an operator drained {former}"}])
    lines = capsys.readouterr().out.splitlines()
    assert {*row.values(), former} - {""} <= {word for line in lines for word in line.split()}
    assert max(map(len, lines)) <= 80 if is_terminal else len(lines) == 3


def test_every_cause_has_a_description() -> None:
    assert owners.REASONS.keys() == set(OwnerCause)
