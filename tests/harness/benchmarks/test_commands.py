"""Smoke tests for the benchmarks. They assert table sizes, but not speed.

Benchmarks that plot are imported inside their tests, because `make test` does not install matplotlib.
"""

from pathlib import Path

import pytest
from click.testing import CliRunner
from rich.progress import Progress

from callboard.host import BusyError, OutcomeUnknownError
from callboard.testing import ActorTestCluster
from harness.benchmarks import engines, hosts, polls, slots
from harness.benchmarks.overload import measure as overload
from harness.cluster.postgres import find_postgres
from harness.cluster.processes import Cluster, ProcessError


@pytest.mark.slow
def test_interface_benchmark_prints_the_selected_rows() -> None:
    from harness.benchmarks.interfaces.__main__ import main

    names = ["call/tcp/router", "result/pydantic/100B", "write/sqlite/struct/100B", "message/sqlite/1-for-1"]
    result = CliRunner().invoke(main, ["--rounds=1", "--seconds=0", *(f"{name}$" for name in names)])
    assert result.exit_code == 0, result.output
    trips = {words[0]: words[-1] for words in map(str.split, result.output.splitlines()) if words and words[0] in names}
    assert list(trips) == names
    assert (trips["result/pydantic/100B"], trips["write/sqlite/struct/100B"]) == ("-", "1.00")
    assert max(map(len, result.output.splitlines())) <= 80
    assert "no row matches 'typo'" in CliRunner().invoke(main, ["typo"]).output


@pytest.mark.slow
async def test_host_cost_benchmark_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosts, "SETTLE_S", 0.1)
    monkeypatch.setattr(hosts, "RESTART_S", 0)
    monkeypatch.setattr(hosts, "APART_S", 0.1)
    table, (crash,) = await hosts.measure(Cluster(1), hosts=4, seconds=2, churn=2, faults=["leader"])
    assert crash.elections >= 1
    assert hosts.render_crashes("", [crash]).row_count == 1
    assert table.row_count == 1
    assert "hosts replaced: " in str(table.caption)


@pytest.mark.slow
async def test_poll_benchmark_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polls, "SETTLE_S", 0)
    monkeypatch.setattr(polls, "JOINS", 1)
    row = await polls.measure(polls.Size(shards=12, agents=2, routers=3), seconds=0.1)
    assert row[:3] == ["12", "2", "3"]
    assert float(row[4]) > 0


@pytest.mark.slow
async def test_overload_benchmark_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overload, "CAPACITY_S", 0.3)
    monkeypatch.setattr(overload, "RECOVERY_S", 0.1)
    (trial,) = await overload.measure(overload.Workload("cpu", 10, 1_000, local=False), [5], 1, print, tmp_path)
    assert trial.throughput >= trial.load.goodput > 0
    assert trial.light.lags_s
    assert trial.load.rejected + trial.load.unknown + len(trial.load.latencies_s) == len(trial.load.lags_s)


@pytest.mark.slow
async def test_balancing_benchmark_runs(tmp_path: Path) -> None:
    from harness.benchmarks import balancing

    calls = await balancing.measure(0.1, 1, print, tmp_path)
    assert balancing.summarize(calls, 0, 1)["host-1"] > 0


@pytest.mark.slow
async def test_durable_calls_share_commits(tmp_path: Path) -> None:
    from harness.benchmarks.durable import __main__ as durable
    from harness.benchmarks.durable.report import plot_throughput

    find_postgres()  # the benchmark would otherwise run without PostgreSQL
    measured = await durable.measure(tmp_path, ["local", "sqlite"], ["cold", "awaiting"], runs=1, seconds=0.2)
    postgres, _sqlite = measured.values()
    (ours,), (row_lock,), (orm,), _ = postgres["cold actors"].values()
    assert 0 < (ours.commits or 0) < 1 <= min(row_lock.commits or 0, orm.commits or 0)
    assert ours.cpu_us.keys() - orm.cpu_us.keys() == {"host", "replica"}
    assert list(postgres["with an await"]) == ["callboard"]
    assert len(plot_throughput(measured).axes) == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["hot", "batched", "ids"])
async def test_durable_benchmark_notices_a_wrong_count(name: str) -> None:
    from harness.benchmarks.durable.workloads import WORKLOADS, Actors

    workload = WORKLOADS[name]
    async with ActorTestCluster([workload.actor]) as cluster:
        ours = Actors(cluster.client, {})
        await ours.write(workload, "0")
        await ours.verify(workload)
        await ours.write(workload, "0")
        await Actors(cluster.client, {}).write(workload, "0")  # as if the write had been repeated
        with pytest.raises(ProcessError, match="key 0 has the count 3 after 2 acknowledged writes"):
            await ours.verify(workload)


@pytest.mark.slow
async def test_purchases_are_counted_once_their_seats_are_sold() -> None:
    from harness.benchmarks.durable.actors import EVENT, Event, Hall, TicketCart
    from harness.benchmarks.durable.workloads import WORKLOADS, Actors, for_each

    workload = WORKLOADS["purchase"]
    async with ActorTestCluster([TicketCart, Event]) as cluster:
        ours, event = Actors(cluster.client, {}), cluster.client.actor(Event, EVENT)
        await for_each("abc", lambda key: ours.write(workload, key))
        await ours.verify(workload)
        assert await event.read() == Hall(held=3, sold=3)
        await event.hold("a")  # as if a hold had been repeated
        with pytest.raises(ProcessError, match=r"Hall\(held=4, sold=3\) after 3 purchases"):
            await ours.settle(workload)


def test_slot_benchmark_shows_deltas_smaller_than_full_tables() -> None:
    found = slots.measure((20,), (1, 3), slots.Clock(1), Progress(disable=True))
    changes = {(each.what, each.types, each.tables): each for each in found}
    assert len(changes) == slots.render_table(found).row_count == 2 * (2 + 3)
    for types, tables in ((1, "shared"), (3, "shared"), (3, "separate")):
        join, leave = changes["join", types, tables], changes["leave", types, tables]
        assert join.moved == 1024 // 21
        assert 1024 // 20 <= leave.moved <= 1024 // 20 + 1
        assert join.bytes_each < join.newcomer_bytes
        assert join.bytes_each < changes["join", types, "full"].bytes_each
        assert min(join.apply_ms, join.leader_ms, join.host_ms) > 0


@pytest.mark.slow
@pytest.mark.process
async def test_engine_benchmark_runs(tmp_path: Path) -> None:
    result = await engines.measure(tmp_path, "memory", failovers=1, seconds=0.2)
    assert all(rate > 0 for rate, _, _ in result.loads.values())
    assert engines.render_table({"memory": result}).row_count == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stored", "problem"),
    [
        ([0], None),
        ([0, 1], None),
        ([], "write 0 is stored 0 times"),
        ([0, 1, 1], "write 1 is stored 2 times"),
        ([0, 2], "write 2 is stored 1 times"),
    ],
)
def test_outage_scenario_notices_a_wrong_write(stored: list[int], problem: str | None) -> None:
    from harness.benchmarks import outage

    writes = [outage.Write("a", 0, 1, error) for error in (None, OutcomeUnknownError("lost"), BusyError("full"))]
    found = next(outage.find_wrong_writes(writes, [], {"a": stored}), None)
    assert (found and found.partition(",")[0]) == problem


@pytest.mark.slow
@pytest.mark.parametrize(("last", "seen"), [([], set()), ([0], {0, 1})])
def test_outage_scenario_notices_a_misled_subscriber(last: list[int], seen: set[int]) -> None:
    from harness.benchmarks import outage

    assert list(outage.find_wrong_writes([], [outage.Subscriber("a", last, seen)], {"a": [0]}))
