"""Tests that each Raft checker catches its violation and accepts a valid run."""

from collections.abc import Callable
from contextlib import nullcontext

import pytest

from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.core import CoreView
from callboard.consensus.pysyncobj_engine.journal import JOURNAL_FILE, Journal, LogEntry
from harness.checkers.violation import PropertyViolation
from harness.simulation.environment.disk import SimDisk
from harness.simulation.monitors.raft import Checkers, DurableBeforeSend


def _log(*terms: int) -> list[LogEntry]:
    """Build a log with one entry per term in `terms`. Each command encodes its index and term."""
    return [(b"%d/%d" % (index, term), index, term) for index, term in enumerate(terms, 1)]


def _view(term: int, log: list[LogEntry], commit: int = 1, *, leads: bool = False) -> CoreView:
    return CoreView("leader" if leads else "follower", term, None, tuple(log), commit, commit, 0, None)


def test_a_valid_run_is_accepted() -> None:
    checkers = Checkers()
    for name in "AB":
        checkers.on_started(name)
        checkers.observe(name, _view(0, _log(0)))
    log = _log(0, 1, 1)
    checkers.observe("A", _view(1, _log(0, 1), leads=True))
    checkers.observe("A", _view(1, log, leads=True))
    checkers.observe("B", _view(1, log))
    checkers.observe("A", _view(1, log, 3, leads=True))
    checkers.observe("B", _view(2, _log(0, 1, 1, 2), 3, leads=True))


def _two_leaders(checkers: Checkers) -> None:
    checkers.observe("A", _view(2, _log(0, 2), leads=True))
    checkers.observe("B", _view(2, _log(0, 2), leads=True))


def _leader_truncates(checkers: Checkers) -> None:
    checkers.observe("A", _view(2, _log(0, 1, 2, 2), leads=True))
    checkers.observe("A", _view(2, _log(0, 1, 2), leads=True))


def _leader_replaces(checkers: Checkers) -> None:
    checkers.observe("A", _view(2, _log(0, 1, 2), leads=True))
    checkers.observe("A", _view(2, [*_log(0, 1), (b"other", 3, 2), (b"more", 4, 2)], leads=True))


def _other_command(checkers: Checkers) -> None:
    checkers.observe("A", _view(1, _log(0, 1)))
    checkers.observe("B", _view(1, [*_log(0), (b"other", 2, 1)]))


def _other_prefix(checkers: Checkers) -> None:
    checkers.observe("A", _view(3, _log(0, 1, 3)))
    checkers.observe("B", _view(3, _log(0, 2, 3)))


def _gap(checkers: Checkers) -> None:
    checkers.observe("A", _view(1, [*_log(0), (b"5/1", 5, 1)]))


def _empty_log(checkers: Checkers) -> None:
    checkers.observe("A", _view(1, []))


def _leader_lacks_committed(checkers: Checkers) -> None:
    checkers.observe("A", _view(1, _log(0, 1, 1), 3, leads=True))
    checkers.observe("B", _view(2, _log(0, 1), leads=True))


def _other_entry_committed(checkers: Checkers) -> None:
    checkers.observe("A", _view(1, _log(0, 1, 1), 3, leads=True))
    checkers.observe("B", _view(2, _log(0, 1, 2), 3))


@pytest.mark.parametrize(
    ("rule", "wrong"),
    [
        ("ElectionSafety", _two_leaders),
        ("LeaderAppendOnly", _leader_truncates),
        ("LeaderAppendOnly", _leader_replaces),
        ("LogMatching", _other_command),
        ("LogMatching", _other_prefix),
        ("LogMatching", _gap),
        ("LogMatching", _empty_log),
        ("LeaderCompleteness", _leader_lacks_committed),
        ("StateMachineSafety", _other_entry_committed),
    ],
)
def test_an_invalid_run_is_rejected(rule: str, wrong: Callable[[Checkers], None]) -> None:
    checkers = Checkers()
    for name in "AB":
        checkers.on_started(name)
    with pytest.raises(PropertyViolation) as found:
        wrong(checkers)
    assert found.value.name == rule


@pytest.mark.parametrize(
    ("message", "is_durable"),
    [
        (codec.Vote(3), True),
        (codec.Vote(4), False),
        (codec.Vote(2), True),  # B can never vote in term 2 again
        (codec.RequestVote(3, 3, 1), False),  # its synced vote is for A
        (codec.Acknowledge(0, 3, next_index=3, reset=False, success=True), True),
        (codec.Acknowledge(0, 3, next_index=4, reset=False, success=True), False),  # B has synced another entry 3
        (codec.Acknowledge(0, 3, next_index=5, reset=False, success=True), False),
        (codec.Acknowledge(0, 3, next_index=5, reset=True, success=False), True),
        (codec.Acknowledge(0, 4, next_index=3, reset=False, success=True), False),
    ],
)
def test_a_message_is_compared_with_the_synced_journal(message: codec.Message, *, is_durable: bool) -> None:
    disk, checker = SimDisk(), DurableBeforeSend()
    journal = Journal.create(disk, "B")
    for entry in _log(0, 1, 1)[1:]:
        journal.add(*entry)
    journal.setCurrentTerm(3, "A")
    journal.sync()
    append = codec.Append(0, 3, 1, previous_index=2, previous_term=1, entries=_log(0, 1, 3, 3)[2:])
    checker.observe("A", "B", append, disk.read_durable(JOURNAL_FILE))
    with nullcontext() if is_durable else pytest.raises(PropertyViolation, match="DurableBeforeSend"):
        checker.observe("B", "A", message, disk.read_durable(JOURNAL_FILE))
