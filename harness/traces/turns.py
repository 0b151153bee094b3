"""Projects the records of `turn_runs` to lines of TraceOverlappingTurns."""

from harness.modelcheck.traces import Line, Trace
from harness.traces.tracelines import Record

DROPS_MAX = 4
"""Later savepoints also depend on one that stores only a new actor's empty state, which is no change in a trace. Each
of them may need a step of its own."""


def project(records: list[Record], label: str) -> Trace:
    """Return the trace of a run."""
    lines: list[Line] = []
    current, deletes = None, False
    for record in records:
        line = {"name": record["event"], **{key: record[key] for key in record.keys() - {"event", "activation"}}}
        if line["name"] == "Activate":  # only the runtime knows when, and why, the previous activation has ended
            lines += [{"name": "End"}, line]
            current = record["activation"]
        elif record.get("activation", current) == current:
            lines += [line, *[{"name": "Drop"}] * DROPS_MAX] if line["name"] == "Reject" else [line]
            deletes = line["deletes"] if line["name"] == "Send" else deletes
            if line["name"] == "End" or (line["name"] == "Confirm" and deletes):
                current = None
    return Trace(label, lines, {"changes": max(record.get("change", 0) for record in records)})
