"""Tests which lost hosts count as replaced, and what `doctor` and the alerts make of them."""

import json
import re
import time
from itertools import count
from typing import Any, override

import pytest
from attrs import evolve
from prometheus_client import generate_latest

from callboard.core.state.commands import CommitHostBatch, Removal
from callboard.core.state.records import CommandResult
from callboard.core.state.slot_records import Cause, HostRecord
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore
from callboard.server.hosts.history import list_departures
from harness.cluster.alerts import scrape
from tests.support.cart import Cart
from tests.support.leader_driver import NAME, SETTINGS, LeaderDriver, record
from tests.support.log_driver import python_host
from tests.support.metrics import find_lasting_alerts
from tests.support.replicas import callboard, make_host, run_replica


class TimedDriver(LeaderDriver):
    """Adds the time to each batch, as the server does."""

    @override
    def add(self, *commands: Any, **options: Any) -> CommandResult:
        return super().add(
            *(
                evolve(each, at_s=self.now_ms // 1000) if isinstance(each, CommitHostBatch) else each
                for each in commands
            ),
            **options,
        )


@pytest.mark.parametrize(
    ("events", "vanished"),
    [
        pytest.param("a1 dies", "a1", id="lost capacity"),
        pytest.param("a1 dies, a1 expires, a3 joins", "", id="replaced"),
        pytest.param("a1 dies, a3 joins", "", id="replaced before the removal"),
        pytest.param("a1 dies, a3 joins, a1 reported", "", id="replaced before the crash report"),
        pytest.param("a1 dies, a3 joins, a3 dies, a4 joins", "", id="replaced after a short life"),
        pytest.param("a1 dies, leader changes, a3 joins", "", id="replaced after an election"),
        pytest.param("a1 dies, a3 joins, a1 expires, leader changes", "", id="later election"),
        pytest.param("a3 joins, a1 dies, leader changes", "a1", id="election hides no loss"),
        pytest.param("a3 joins, a1 dies", "a1", id="earlier join"),
        pytest.param("a1 dies, b1 joins", "a1", id="other machine"),
        pytest.param("a1 dies, a3 joins lamp", "a1", id="other application"),
        pytest.param("a1 dies, a2 dies, a3 joins", "a1", id="one join for two losses"),
        pytest.param("a1 dies, a1 expires, a2 leaves, a3 joins", "a1", id="survivor restarts"),
        pytest.param("a1 dies" + ", a2 dies, a2 expires, a2 joins" * 11, "a1", id="survivor rejoins"),
        pytest.param("a1 dies, a3 joins, a3 dies, a3 expires, a3 joins", "", id="replacement rejoins"),
        pytest.param("a2 leaves, a1 dies, a3 joins", "", id="earlier scale-down"),
        pytest.param("a1 dies, a3 joins, a3 leaves", "", id="replacement leaves"),
        pytest.param("a1 dies, a3 joins, a3 dies", "a3", id="replacement is lost"),
        pytest.param("a1 dies, a2 dies, a3 joins, a2 expires, a2 acknowledged", "a1", id="other loss acknowledged"),
    ],
)
def test_join_offsets_one_loss(events: str, vanished: str) -> None:
    """Hosts are named after their machine and port. Events are one tick apart, and live hosts renew between them."""
    driver, numbers = TimedDriver(Policy.EVENTUAL), count(1)
    streams, incarnations = dict[str, int](), dict[str, int]()

    def tick() -> None:
        for name, stream in streams.items():
            driver.renew(stream, incarnations[name], next(numbers), connection=stream)
        driver.at(driver.now_ms + SETTINGS.tick_ms)
        driver.commit_all()

    def connect(name: str, host: HostRecord, incarnation: int = 0) -> None:
        streams[name] = next(numbers)
        driver.hello(streams[name], host, incarnation, streams[name])

    for name, what, *kinds in map(str.split, f"a1 joins, a2 joins, {events}, all expires".split(",")):
        match what:
            case "joins":
                connect(name, evolve(record(name, *kinds, process=str(next(numbers))), address=":".join(name)))
                driver.at(driver.now_ms + SETTINGS.tick_ms)
                driver.commit_all()
                incarnations[name] = driver.namespace.members[name].incarnation
            case "dies":
                driver.end(streams.pop(name))
            case "leaves":
                driver.deregistration(streams.pop(name), incarnations[name])
            case "reported":
                driver.deregistration(next(numbers), incarnations[name], driver.namespace.members[name].host.process)
            case "acknowledged":
                driver.log(CommitHostBatch(driver.state.epoch, NAME, (), (Removal(name, incarnations[name]),)))
            case "changes":
                driver.new_leader()
                for each in streams:
                    connect(each, driver.namespace.members[each].host, incarnations[each])
            case "expires":
                for _ in range(SETTINGS.failure_timeout_ms // SETTINGS.tick_ms + 2):
                    tick()
                assert driver.namespace.members.keys() == streams.keys()
        tick()
    departed = list_departures(NAME, driver.namespace, driver.now_ms // 1000)
    assert [each.name for each in departed if each.has_vanished] == vanished.split()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "ago_s", "finding"),
    [
        ("ab", 100, ""),
        ("abc", 100, "127.0.0.1 may be in a crash loop: 3 hosts .* last c "),
        ("abc", 700, ""),
        ("z", 100, ""),
        ("zzz", 100, "Host z is flapping"),
    ],
)
async def test_only_repeated_crashes_are_reported(names: str, ago_s: int, finding: str) -> None:
    """Hosts crash one after another, starting `ago_s` ago. Then host z joins."""
    async with run_replica() as replica:
        await callboard(replica, "namespace", "create", "default")
        epoch, at_s = await replica.wait_for_leader_epoch(), int(time.time()) - ago_s
        for name in names:
            host = python_host(name=name, address="127.0.0.1:1", actor_types=("Cart",), process=str(at_s))
            await epoch.proposer.propose(CommitHostBatch(epoch.number, "default", (host,), at_s=at_s))
            crash = Removal(name, replica.state.host_namespaces["default"].members[name].incarnation, Cause.CRASHED)
            await epoch.proposer.propose(CommitHostBatch(epoch.number, "default", (), (crash,), at_s=at_s + 8))
            at_s += 10
        async with make_host(replica, "z", Cart, store=MemoryStore()):
            output = (await callboard(replica, "doctor", "-o", "json")).stdout
            texts = [each["what"] for each in json.loads(output)["findings"]]
            about_losses = [each for each in texts if re.search("lost|vanished", each)]
            assert [bool(finding and re.search(finding, each)) for each in about_losses] == [True] * bool(finding)
            firing = find_lasting_alerts(scrape({"r1": generate_latest(replica.metrics.registry).decode()}))
    assert {each for each in firing if "Host" in each} == ({"CallboardHostFlaps"} if finding else set())
