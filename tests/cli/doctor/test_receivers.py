"""The console and the commands agree with the leader on whether a drained host can hand over its slots."""

import json
from itertools import product

import pytest

from callboard.cli.doctor.namespace_rules import find_types_without_receiver
from callboard.core.state.commands import CommitHostBatch
from callboard.core.state.slot_membership import list_receivers
from callboard.core.state.slot_records import AutoDrain, HostFault, HostMark, HostRecord
from callboard.protos.generated import admin_pb2
from callboard.server.console.service import VIEW_MS
from callboard.server.hosts.views import list_members
from callboard.testing.virtual_time import advance
from tests.support.races.group import Group

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(("cordoned", "leaving", "faulty"), list(product((False, True), repeat=3)))
async def test_a_drain_warns_only_if_no_host_takes_the_slots(*, cordoned: bool, leaving: bool, faulty: bool) -> None:
    group = Group()
    await group.begin()
    leader = group.replicas["r1"]
    epoch = await leader.wait_for_leader_epoch()
    hosts = (
        HostRecord("a", "a:1", ("Cart",), process="p", leaving=leaving),
        HostRecord("b", "b:1", ("Cart",), process="p"),
    )
    drains = (AutoDrain("a", HostFault.STORE),) if faulty else ()
    command = CommitHostBatch(epoch.number, "first", hosts, marks=(HostMark("a", cordoned=cordoned),), drains=drains)
    assert (await epoch.proposer.propose(command)).succeeded
    await advance(VIEW_MS)
    assert leader._console is not None
    other, drained = json.loads(await leader._console.ask("state", b"{}", operator=""))["namespace"]["hosts"]
    assert other["drained_automatically"] == faulty

    await leader.admin.mutations.mark_host(admin_pb2.MarkHostRequest(namespace="first", host="b", draining=True))
    namespace = leader.state.host_namespaces["first"]
    is_last = not list_receivers(namespace)["Cart"]
    assert is_last == (cordoned or leaving)
    assert bool(drained["last_of"]) == is_last
    suggested = [each.hosts[0] for each in find_types_without_receiver(list_members("first", namespace, None))]
    assert suggested == (["b" if leaving else "a"] if is_last else []), "`uncordon` must name a host that stays"
