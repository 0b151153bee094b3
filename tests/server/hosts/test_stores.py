"""Tests the leader's monitor of state stores. tests/host/stores/test_copies.py tests it with real databases."""

import asyncio

import pytest

from callboard.protos.generated import host_pb2
from callboard.server.hosts.stores import StoreMonitor
from tests.support.protocol.network import ProtocolNetwork
from tests.support.protocol.parts import NAMESPACE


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
