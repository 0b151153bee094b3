"""Writes the files of a finished fault run."""

from pathlib import Path
from typing import Any

from harness.checkers.history import Outcome, RecordedFault, Recorder, save
from harness.faults.runner import HISTORY, SCHEDULE
from harness.faults.schedules import Schedule
from harness.faults.schedules import save as save_schedule
from tests.support.histories import MS

PAUSE = RecordedFault("pause", "h1 <b>&", 1, 2, effect="stopped by SIGSTOP")


def write_run(directory: Path, *, stale: bool) -> None:
    """Save a run in which an actor moves from h1 to h2. With `stale`, h1 then runs a turn under its old token."""
    recorder = Recorder()
    for outcome in Outcome:
        recorder.complete(recorder.invoke(recorder.new_process(), "append", "list/k1", 1), outcome, [1])
    recorder.complete(recorder.invoke(recorder.new_process(), "write", "mark/k2", 1), Outcome.FAIL)
    recorder.note("phase", phase="during")
    recorder.faults.append(PAUSE)
    now_ns = recorder.now_ns()
    for place, (host, fence) in enumerate((("h1", 1), ("h2", 2), *([("h1", 1)] if stale else []))):
        at_ns = now_ns + 10 * place * MS
        slots: dict[str, Any] = {"host": host, "incarnation": 1, "first": 0, "count": 256}
        recorder.note("granted", at_ns=at_ns, fence=fence, **slots)
        served: dict[str, Any] = {"actor": "Journal/k1", "host": host, "incarnation": 1, "fence": fence}
        recorder.note("turn", at_ns=at_ns, begun_ns=at_ns, ended_ns=at_ns + MS, **served)
        recorder.note("ended", at_ns=at_ns + 5 * MS, reason="lease", **slots)
    if stale:
        recorder.note("passed", asked_ns=now_ns + 35 * MS, access="load", **served)
    recorder.note("phase", at_ns=now_ns + 40 * MS, phase="after")
    recorder.note("stall", at_ns=now_ns + 40 * MS, late_ms=1)
    save_schedule(Schedule("seed-4", 4, 9.0, ()), directory / SCHEDULE)
    save(recorder.history(), directory / HISTORY)
