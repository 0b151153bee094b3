"""Tests which lost hosts count as replaced, and what `doctor` and the alerts make of them."""

from __future__ import annotations

import json
import re
import time

import pytest

from callboard.core.state.commands import CommitHostBatch, CreateHostNamespace, Removal
from callboard.core.state.slot_records import Cause
from callboard.core.state.versions import Policy
from callboard.host import MemoryStore
from callboard.server.hosts.history import list_departures
from harness.cluster.alerts import scrape
from tests.support.cart import Cart
from tests.support.log_driver import Log, python_host
from tests.support.metrics import find_lasting_alerts
from tests.support.replicas import callboard, make_host, run_replica


@pytest.mark.parametrize(
    ("events", "vanished"),
    [
        pytest.param("67 a1 silent", "a1", id="lost capacity"),
        pytest.param("60 a1 crashed, 62 a3 joins", "", id="replaced"),
        pytest.param("60 a3 joins, 67 a1 silent", "", id="replaced before the removal"),
        pytest.param("59 a3 joins, 60 a1 crashed", "", id="replaced before the crash report"),
        pytest.param("3 a3 joins, 9 a1 silent", "", id="replaced after a short life"),
        pytest.param("9 a1 silent", "a1", id="sibling"),
        pytest.param("50 a3 joins, 67 a1 silent", "a1", id="earlier join"),
        pytest.param("60 a1 crashed, 62 b1 joins", "a1", id="other machine"),
        pytest.param("60 a1 crashed, 61 a2 crashed, 62 a3 joins", "a1", id="one join for two losses"),
        pytest.param("60 a1 crashed, 70 a2 left, 71 a3 joins", "a1", id="survivor restarts"),
        pytest.param("60 a1 crashed, 70 a2 silent, 71 a2 joins", "a1", id="survivor rejoins"),
        pytest.param("30 a2 left, 60 a1 crashed, 62 a3 joins", "", id="earlier scale-down"),
        pytest.param("60 a1 crashed, 62 a3 joins, 70 a3 left", "", id="replacement leaves"),
        pytest.param("60 a1 crashed, 62 a3 joins, 63 a3 crashed", "a3", id="replacement is lost"),
        pytest.param("60 a1 crashed, 61 a2 crashed, 62 a3 joins, 70 a2 removed", "a1", id="other loss acknowledged"),
    ],
)
def test_join_offsets_one_loss(events: str, vanished: str) -> None:
    """An event has a time in seconds, and a host named after its machine and port. The failure timeout is 7 s."""
    log, incarnations = Log(CreateHostNamespace("n", Policy.EXCLUSIVE, 4)), {}
    for at_s, name, what in map(str.split, f"1 a1 joins, 2 a2 joins, {events}".split(",")):
        if what == "joins":
            host = python_host(name=name, address=":".join(name), process=at_s)
            log.add(CommitHostBatch(1, "n", (host,), at_s=int(at_s)))
            incarnations[name] = log.state.host_namespaces["n"].members[name].incarnation
        else:
            log.add(CommitHostBatch(1, "n", (), (Removal(name, incarnations[name], Cause(what)),), at_s=int(at_s)))
    departed = list_departures("n", log.state.host_namespaces["n"], 100)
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
            firing = find_lasting_alerts(scrape({"r1": replica.metrics.exposition().decode()}))
    assert {each for each in firing if "Host" in each} == ({"CallboardHostFlaps"} if finding else set())
