"""Tests that a leader accepts a message about an incarnation only from that incarnation."""

import pytest
from attrs import evolve

from callboard.core.hosts.leader_events import SendReply
from callboard.core.state.commands import CommitHostBatch, RemoveTombstones
from callboard.core.state.snapshot import decode_state, encode_state
from tests.support.leader_driver import NAME, SETTINGS, LeaderDriver, record

VICTIM = record("victim", process="secret of the victim")
IMPOSTOR = record("liar", process="secret of the liar")
NON_MEMBER = 9
"""The stream id of a process that has never been welcomed as a member."""


@pytest.fixture
def cluster() -> tuple[LeaderDriver, int, int]:
    """Return a leader and the incarnations of two members: the victim on stream 1 and the impostor on stream 2."""
    driver = LeaderDriver()
    victim, impostor = driver.join(1, VICTIM), driver.join(2, IMPOSTOR)
    driver.now_ms += SETTINGS.tick_ms
    return driver, victim, impostor


def is_victim_unaffected(driver: LeaderDriver, victim: int) -> bool:
    """Return whether the victim can still renew its lease, and the leader has proposed no removal."""
    driver.now_ms += SETTINGS.tick_ms
    driver.renew(1, victim, 1000)
    driver.check_quorum()
    answered = [each.reply.incarnation for each in driver.of(SendReply)]
    return answered == [victim] and not driver.proposed(CommitHostBatch) and not driver.proposed(RemoveTombstones)


@pytest.mark.parametrize("guess", ["", IMPOSTOR.process, "another secret", VICTIM.process])
def test_a_member_cannot_deregister_another(cluster: tuple[LeaderDriver, int, int], guess: str) -> None:
    """A host must not be able to deregister another host, even with the other host's secret token."""
    # The leader also compares the host name, which TLS authenticates.
    driver, victim, _ = cluster
    driver.deregistration(2, victim, guess)
    assert driver.closed() == [(2, "PERMISSION_DENIED")]
    assert is_victim_unaffected(driver, victim)
    driver.remove(victim)
    driver.hello(3, IMPOSTOR, driver.namespace.members["liar"].incarnation, 2)
    driver.deregistration(3, victim, guess)
    assert not driver.proposed(RemoveTombstones), "the impostor shortened the wait for the victim's lease"


def test_non_member_cannot_deregister_member(cluster: tuple[LeaderDriver, int, int]) -> None:
    driver, victim, _ = cluster
    driver.hello(NON_MEMBER, evolve(VICTIM, process="a guess"), victim)
    driver.deregistration(NON_MEMBER, victim)
    assert driver.closed() == [(NON_MEMBER, "PERMISSION_DENIED")]
    driver.deregistration(NON_MEMBER + 1, victim, VICTIM.process)
    assert driver.closed() == [(NON_MEMBER + 1, "PERMISSION_DENIED")]
    assert is_victim_unaffected(driver, victim)


@pytest.mark.parametrize("leader_epochs", [0, 1])
def test_removed_host_can_deregister_on_a_new_stream(leader_epochs: int) -> None:
    # The tombstone stores the process token, so a leader elected after the removal can verify it too.
    driver = LeaderDriver()
    victim = driver.join(1, VICTIM)
    driver.now_ms += SETTINGS.tick_ms
    driver.remove(victim)
    for _ in range(leader_epochs):
        driver.new_leader()
    driver.hello(2, evolve(VICTIM, process="secret of its next life"))
    driver.deregistration(2, victim, VICTIM.process)
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones(NAME, (victim,))]


def test_a_host_cannot_renew_or_leave_for_another(cluster: tuple[LeaderDriver, int, int]) -> None:
    driver, victim, _ = cluster
    driver.hello(NON_MEMBER, evolve(VICTIM, process="a guess"), victim)
    for stream_id in (2, NON_MEMBER):
        driver.renew(stream_id, victim, 5000, leaving=True)
        driver.at(driver.now_ms + SETTINGS.tick_ms)
        assert not driver.checks, "a forged renewal started a quorum check"
    assert is_victim_unaffected(driver, victim)


def test_process_tokens_are_stored_but_never_printed(cluster: tuple[LeaderDriver, int, int]) -> None:
    driver, victim, _ = cluster
    driver.remove(victim)
    assert driver.namespace.tombstones[victim].process == VICTIM.process
    assert decode_state(encode_state(driver.state)) == driver.state
    assert "secret" not in f"{driver.state} {driver.effects}"
