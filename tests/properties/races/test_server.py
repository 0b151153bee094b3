"""Runs the race machines of server.py."""

import asyncio

import pytest

from callboard.core.state.commands import UNPROTECTED, Request, StartEpoch, encode_request
from callboard.testing.virtual_time import settle
from callboard.transport import StatusError
from tests.properties.races.server import SESSION, Changes, HostStreams, Proposals, Watches
from tests.support.races.machine import make_race_test

test_acknowledged_proposals_apply_once_and_rejected_ones_never = make_race_test(Proposals, scripts=150)


test_admin_responses_match_the_changes_that_were_applied = make_race_test(Changes, scripts=70)


test_hosts_reach_each_leader = make_race_test(HostStreams, scripts=70)


@pytest.mark.virtual_time
@pytest.mark.parametrize("committed", [False, True])
async def test_host_joins_despite_leader_loss_during_namespace_creation(committed: bool) -> None:
    machine = HostStreams()
    await machine.begin()
    machine.gate.held.add("proposal")
    await machine.hosts[2].connect("r1")
    await settle()
    if committed:
        for suspended in machine.gate.waiting:
            suspended.apply_effect()
        await settle()
    machine.engines["r1"].lose_contact()
    machine.gate.release()
    await machine.end()
    assert machine.hosts[2].incarnation


@pytest.mark.virtual_time
async def test_leader_starts_a_new_epoch_if_a_late_entry_supersedes_its_own() -> None:
    machine = HostStreams()
    await machine.begin()
    machine.gate.held.add("proposal")
    machine.log.elect("r1")
    await settle()
    for suspended in list(machine.gate.waiting):
        machine.gate.reply(suspended)
    await settle()  # r1's epoch has started in the log, but its session is not open yet
    late = encode_request(Request(StartEpoch("r2", "late"), UNPROTECTED))
    await machine.engines["r1"]._engine.propose(late, timeout_ms=1000)
    machine.gate.release()
    await settle()
    assert machine.state.epoch == (await machine.replicas["r1"].wait_for_leader_epoch()).number
    await machine.end()


test_watchers_have_the_newest_table = make_race_test(Watches, scripts=40)


@pytest.mark.virtual_time
async def test_watches_over_limit_are_rejected() -> None:
    machine = Watches()
    await machine.begin()
    for _ in range(machine.host_service.streams_max):
        machine._open(0)
        await settle()
    with pytest.raises(AssertionError, match="a watch failed") as rejected:
        await asyncio.wait_for(machine._watch(0), 1)
    assert "limit of 3 watches" in str(rejected.value.__context__)


@pytest.mark.virtual_time
async def test_host_streams_over_limit_are_rejected() -> None:
    machine = Watches()
    await machine.begin()
    streams = [machine.dial("r1").stream(SESSION) for _ in range(machine.host_service.streams_max + 1)]
    with pytest.raises(StatusError, match="limit of 3 host streams"):
        await streams[-1].read()
