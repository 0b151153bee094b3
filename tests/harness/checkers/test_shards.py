"""Tests the checkers of a sharded service, and their report, on handwritten histories."""

from pathlib import Path

import pytest
from attrs import evolve

from harness.checkers import shards
from harness.checkers.history import History, Note, RecordedFault, save
from harness.checkers.processes import MS
from harness.checkers.verdict import Verdict
from harness.faults.report.terminal import describe_run
from harness.faults.runner import HISTORY, SCHEDULE, RunReport, find_gaps
from harness.faults.schedules import save as save_schedule
from harness.faults.service.scenarios import DEFAULT

BIG = 7 << 60
"""A fence of a cluster that takes its generation from the clock."""


def ack(process: str, fence: int, sent_ms: int, received_ms: int = 0, *, held_ms: int = 0, shard: int = 3) -> Note:
    fields = {"shard": shard, "fence": BIG + fence, "process": process, "sent_ns": sent_ms * MS, "held_ms": held_ms}
    return Note(shards.ACK, (received_ms or sent_ms + held_ms + 1) * MS, fields)


def fault(kind: str, target: str, **parameters: str) -> RecordedFault:
    return RecordedFault(kind, target, 500 * MS, 6000 * MS, parameters, "an effect")


def served(at_ms: int, *problems: str, is_last: bool = False) -> Note:
    return Note(shards.SERVED, at_ms * MS, {"shards": 12, "problems": [*problems], "is_last": is_last})


MOVE = (ack("s1/1", 1, 100), ack("s2/1", 2, 3000))


@pytest.mark.parametrize(
    "late",
    [
        ack("s1/1", 1, 2999, 5000),  # frozen between its check and its reply
        ack("s1/1", 1, 2100, 5000, held_ms=800),  # its work may have ended in time
        ack("s1/1", 1, 4000, shard=4),
    ],
)
def test_a_late_reply_to_an_earlier_probe_is_no_overlap(late: Note) -> None:
    history = History(notes=(*MOVE, late))
    assert shards.check_one_owner(history).verdict is Verdict.VALID
    assert shards.check_fences_rise(history).verdict is Verdict.VALID


@pytest.mark.parametrize(
    ("stale", "active", "rule"),
    [
        (ack("s1/1", 1, 5900), fault("polls", "s1", mode="black_hole"), shards.DEADLINE_RULE),
        (ack("s1/1", 1, 4000), fault("pause", "a1,s1"), shards.DEADLINE_RULE),
        (ack("s1/1", 1, 3100), fault("polls", "s1", mode="black_hole"), shards.SENDING_RULE),
        (ack("s1/1", 1, 5900), fault("polls", "s1", mode="late_replies"), shards.SENDING_RULE),
        (ack("s1/1", 1, 3002), fault("polls", "s3", mode="black_hole"), shards.OMITTED_RULE),
        (ack("s1/1", 1, 3002), fault("move", "a1"), shards.OMITTED_RULE),
        (ack("s1/1", 1, 3002), fault("partition", "a1"), shards.VALIDITY_RULE),
        (ack("s1/1", 1, 3600), fault("handoff", "a1"), shards.FENCE_RULE),
        (ack("s1/1", 1, 600, held_ms=5000), fault("move", "a1"), shards.LONG_REQUEST_RULE),
        (ack("s1/1", 1, 2600, held_ms=5000), fault("move", "a1"), shards.HOLDING_RULE),
        (ack("s1/1", 1, 2900, held_ms=800), fault("handoff", "a1"), shards.HOLDING_RULE),
    ],
)
def test_an_overlap_names_the_shard_both_processes_the_fault_and_the_rule(
    stale: Note, active: RecordedFault, rule: str
) -> None:
    result = shards.check_one_owner(History(faults=(active,), notes=(*MOVE, stale, ack("s2/1", 2, 4100))))
    assert result.verdict is Verdict.INVALID
    owners = "shard 3 had two owners: s1/1 served it", "after s2/1 had begun"
    for words in (*owners, f"the fault: {active.kind}", f"of {active.target}", rule):
        assert words in "\n".join(result.explanation)


@pytest.mark.parametrize("later", [ack("s3/1", 1, 4000), ack("s3/1", 2, 4000), ack("s2/2", 2, 4000)])
def test_a_new_owner_needs_a_higher_fence(later: Note) -> None:
    assert shards.check_fences_rise(History(notes=(*MOVE, later))).verdict is Verdict.INVALID


def test_a_service_that_never_serves_or_never_loses_a_shard_does_not_pass() -> None:
    never = shards.check_served(History(notes=(served(9000, "s1 served no shard"),)))
    assert (never.verdict, never.explanation) == (Verdict.INVALID, ("before any fault, s1 served no shard",))
    assert shards.check_served(History(notes=(served(1),))).verdict is Verdict.NOT_EXERCISED
    assert shards.check_one_owner(History(notes=MOVE[:1])).verdict is Verdict.NOT_EXERCISED
    faults = (fault("kill", "a1"), fault("pause", "s2"), fault("kill", "replica-2"))
    idle = list(shards.find_idle_faults(History(faults=faults, notes=MOVE)))
    assert idle == ["no shard of s2 moved, in spite of the pause of s2"]


@pytest.mark.parametrize(
    ("last", "may_skip"), [(ack("s2/1", 2, 4000), False), (ack("s1/1", 1, 4000), True), (ack("s3/1", 2, 4000), True)]
)
def test_only_a_violation_excuses_the_remaining_faults(last: Note, *, may_skip: bool) -> None:
    assert bool(list(find_gaps(History(notes=(*MOVE, last)), DEFAULT))) != may_skip


@pytest.mark.slow
def test_the_report_of_an_overlap_draws_it_and_escapes_the_command(tmp_path: Path) -> None:
    assert DEFAULT.service
    schedule = evolve(DEFAULT, faults=(), service=evolve(DEFAULT.service, commands=("./kv '<b>'",)))
    phases = (Note("phase", at_ms * MS, {"phase": name}) for at_ms, name in ((1, "before"), (7000, "after")))
    notes = (*phases, *MOVE, ack("s1/1", 1, 5900), served(7000, is_last=True))
    save_schedule(schedule, tmp_path / SCHEDULE)
    save(History(faults=(fault("pause", "a1"),), notes=notes), tmp_path / HISTORY)
    assert "shard_owner" in RunReport.from_directory(tmp_path).write()["problems"]
    page, lines = (tmp_path / "report.html").read_text(), list(describe_run(tmp_path))
    for words in ("Shard 3 in detail", f"served by s2/1 with fence {BIG + 2}", "two owners for 2899 ms", "&lt;b&gt;"):
        assert words in page
    assert shards.DEADLINE_RULE in " ".join(" ".join(lines).split())
    assert max(map(len, lines[:-1])) <= 80
