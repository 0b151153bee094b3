"""Projects the records of `turn_runs` to lines of TraceOverlappingTurns."""

from __future__ import annotations

from harness.modelcheck.traces import Line, Trace
from harness.traces.tracelines import Record


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of a run."""
    lines: list[Line] = []
    current = None
    for record in records:
        line = {"name": record["event"], **{key: record[key] for key in record.keys() - {"event", "activation"}}}
        if line["name"] == "Activate":  # only the runtime knows when, and why, the previous activation has ended
            lines += [{"name": "End"}, line]
            current = record["activation"]
        elif record.get("activation", current) == current:
            lines += [line, {"name": "Drop"}] if line["name"] == "Reject" else [line]
            current = None if line["name"] == "End" else current
    return Trace(label, lines, {"changes": max(record.get("change", 0) for record in records)})
