"""Tests the embedded engine's linearizable reads."""

from unittest.mock import Mock

from callboard.consensus.pysyncobj_engine import reads as raft_reads


def test_new_reads_wait_until_the_previous_noop_entry_commits() -> None:
    reads = raft_reads.LinearizableReads(retry_s=1, last_number=0)
    reads.add(raft_reads.ReadTicket(Mock()))
    assert reads.attach(None, 5)
    reads.on_committed(4)
    reads.add(raft_reads.ReadTicket(Mock()))
    assert not reads.attach(None, 6)


def test_follower_read_waits_until_the_confirmed_entry_is_applied() -> None:
    reads = raft_reads.LinearizableReads(retry_s=1, last_number=0)
    outcomes: list[object] = []
    reads.add(raft_reads.ReadTicket(outcomes.append))
    request = reads.ask_leader(now=0)
    assert request is not None
    reads.on_confirmed(request.number, index=7)
    reads.on_applied(6)
    assert outcomes == []
    reads.on_applied(7)
    assert outcomes == [7]
