"""Tests the leader's monitor of state stores. tests/host/stores/test_copies.py tests it with real databases."""

import asyncio

import pytest
from attrs import evolve

from callboard.core.hosts.messages import Hello
from callboard.core.state.slot_records import OwnedStore, StoreOwnership
from callboard.protos.generated import host_pb2
from callboard.server.hosts import stores
from callboard.server.hosts.stores import StoreMonitor
from tests.support.protocol.network import ProtocolNetwork
from tests.support.protocol.parts import NAMESPACE
from tests.support.store_owners import host

CLAIM = StoreOwnership("cluster/leader/1.1", 0, 6000)


class Leader:
    """Follows a namespace whose store has the progress 10, and passes hellos to its monitor as the driver does."""

    def __init__(self) -> None:
        self.namespace = ProtocolNetwork().namespace
        self.monitor = StoreMonitor(NAMESPACE, self.namespace)
        self.streams = 0
        self.set_progress(10)

    def set_progress(self, progress: int, claim: StoreOwnership = CLAIM) -> None:
        self.monitor.follow(evolve(self.namespace, stores=(OwnedStore("db", claim, progress=progress),)))

    def greet(self, process: str, progress: int) -> int | None:
        """Return the progress that the protocol sees in a host's hello, or None if the host must try again."""
        self.streams += 1
        hello = Hello(NAMESPACE, self.namespace.policy, host("new", CLAIM, process=process), store_progress=progress)
        hello = self.monitor.credit_progress(hello)
        return None if self.monitor.admit(self.streams, hello, host_pb2.StoreIdentity()) else hello.store_progress


@pytest.mark.virtual_time
async def test_only_a_store_that_catches_up_gets_credit_for_later_progress() -> None:
    leader = Leader()
    assert [leader.greet("member", 10), leader.greet("slow", 9), leader.greet("copy", 9)] == [10, None, None]
    leader.set_progress(20)
    assert [leader.greet("slow", 10), leader.greet("copy", 9), leader.greet("restarted", 10)] == [20, 9, None]


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["limit", "claim", "no members"])
async def test_forgotten_host_is_asked_to_read_again(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stores, "DEMANDS_MAX", 1)
    leader = Leader()
    assert leader.greet("slow", 9) is None
    leader.set_progress(20, evolve(CLAIM, owner="cluster/leader/1.2") if cause == "claim" else CLAIM)
    if cause != "claim":
        leader.greet("other", 9 if cause == "limit" else 20)
        leader.monitor.forget(leader.streams)
    assert leader.greet("slow", 10) is None


@pytest.mark.virtual_time
async def test_new_leader_reports_copies_among_hosts_that_joined_earlier() -> None:
    network = ProtocolNetwork()
    network.start("a", ("cart",))
    network.start("b", ("cart",))
    network.advance(300, settle=True)
    monitor = StoreMonitor(NAMESPACE, network.namespace)
    for _ in range(30):
        await asyncio.sleep(0.1)
        for name, member in network.namespace.members.items():
            monitor.record(
                member.incarnation, member.incarnation, host_pb2.StoreIdentity(id="store", location=f"server of {name}")
            )
    (problems,) = monitor.describe()
    assert sorted(problems.copies) == ["a (server of a)", "b (server of b)"]
