"""Reads and merges trace records, and defines the base class for projecting them to lines.

A record is an event that a process or the harness wrote: a mapping with `at` (real time, in the source's unit),
`process`, `event` and the event's fields. A line is the input of a trace specification: an action name and its fields.
callboard.core.state.tracing and README.md list the events.
"""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from attrs import define, field

from harness.modelcheck.traces import Line

Record = dict[str, Any]
UNKNOWN = 999
"""Replaces a number that the replicated state never issued, so that TLC rejects the line."""


class NotProjectableError(Exception):
    """The records contain behavior that the specification does not model."""


class TraceError(Exception):
    """A trace file is unreadable or unusable."""


@define
class Projection:
    """Converts records to trace lines. Subclasses define a `_KIND_EVENT` method for each event that they handle."""

    lines: list[Line] = field(init=False, factory=list)

    def _emit_line(self, name: str, **fields: Any) -> None:
        self.lines.append({"name": name, **fields})

    def dispatch(self, kind: str, record: Record, *more: Any) -> None:
        """Call the method for a record, if there is one."""
        method = getattr(self, f"_{kind}_{record['event']}", None)
        if method is not None:
            method(record, *more)


def read_files(paths: Iterable[Path]) -> list[Record]:
    """Return the records of all files, merged by timestamp.

    Each log entry appears once, at the time when the first replica applied it.

    Raises:
        TraceError: A file is unreadable or malformed, or was recorded on virtual time.
    """
    found: list[Record] = []
    for path in paths:
        try:
            text = path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise TraceError(f"cannot read trace file {path}: {error}") from None
        for number, line in enumerate(text.splitlines(), start=1):
            found.append(_parse_record(line, f"{path}:{number}"))
    found.sort(key=lambda record: record["at"])
    _reject_earlier_runs(found)
    _reject_virtual_time(found)
    return _add_incarnations(deduplicate_entries(found))


def _reject_earlier_runs(records: list[Record]) -> None:
    """Reject traces that start from an existing log, since the matching host and leader events are missing."""
    first = next((record for record in records if record["event"] == "StartReplica"), None)
    if first is not None and len(first.get("entries", ())) > 1:
        raise TraceError(
            f"{first['process']} begins with the log of an earlier run: record from empty data directories"
        )


def _reject_virtual_time(records: list[Record]) -> None:
    """Reject virtual-time traces. Expiry is computed in real time, so correct waits would look too short."""
    first_ms: dict[str, int] = {}
    for record in records:
        if "serve_until_ms" in record:
            counted_ms = record["now_ms"] - first_ms.setdefault(record["process"], record["now_ms"])
            passed_ms = (record["at"] - records[0]["at"]) // 1_000_000
            if counted_ms > 2 * passed_ms + 100:
                raise TraceError(
                    f"the clock of {record['process']} counted {counted_ms} ms in {passed_ms} ms of real time: "
                    "a run on virtual time, as in ActorTestCluster, cannot be validated from its file"
                )


def _parse_record(line: str, where: str) -> Record:
    try:
        record = json.loads(line)
    except ValueError as error:
        raise TraceError(f"{where}: not a line of JSON: {error}") from None
    if not isinstance(record, dict) or not {"at_ns", "process", "event"} <= record.keys():
        raise TraceError(f"{where}: not a trace event: at_ns, process or event is missing")
    if record["event"] == "Truncated":
        raise TraceError(f"{where}: the trace was truncated here at its size limit; record a shorter run")
    record["at"] = record.pop("at_ns")
    if "serve_until_ms" in record:
        record["ends_at"] = record["at"] + (record["serve_until_ms"] - record["now_ms"]) * 1_000_000
    return record


def deduplicate_entries(records: list[Record]) -> list[Record]:
    """Drop all but the first application of each log entry."""
    seen: set[tuple[Any, ...]] = set()
    kept = []
    for record in records:
        if "index" in record:
            key = (record["index"], record["event"], record.get("namespace"))
            if key in seen:
                continue
            seen.add(key)
        kept.append(record)
    return kept


def _add_incarnations(records: list[Record]) -> list[Record]:
    """Add each process's latest incarnation to its Crash records, which the harness writes by name only."""
    last: dict[str, int] = {}
    for record in records:
        if record["event"] == "Welcomed":
            last[record["process"]] = record["incarnation"]
        elif record["event"] == "Crash" and "incarnation" not in record:
            record["incarnation"] = last.pop(record["process"], 0)
    return records
