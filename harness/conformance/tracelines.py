"""Trace events in one order, and the lines of a projected trace.

A record is what one process (or the tracer of the environment) wrote: a mapping with `at` (real time, in a unit of the
source), `process`, `event` and the event's fields. A line is what a trace specification reads: the name of an action
and short fields. Names of events and fields: callboard.core.state.tracing and README.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from attrs import define, field

from harness.modelcheck.traces import Line

Record = dict[str, Any]
UNKNOWN = 999
"""Stands for a number that the replicated state never gave out: no line with it is ever allowed."""


class NotProjectableError(Exception):
    """The records show what the specification leaves out; the text says what."""


class TraceError(Exception):
    """A trace file that cannot be read; one clear line."""


@define
class Projection:
    """Turns records into the lines of a trace. A subclass has a method `_KIND_EVENT` for each event that it shows."""

    lines: list[Line] = field(init=False, factory=list)

    def _emit_line(self, name: str, **fields: Any) -> None:
        self.lines.append({"name": name, **fields})

    def dispatch(self, kind: str, record: Record, *more: Any) -> None:
        """Call the method for a record, if there is one."""
        method = getattr(self, f"_{kind}_{record['event']}", None)
        if method is not None:
            method(record, *more)


def read_files(paths: Iterable[Path]) -> list[Record]:
    """The records of all files in one order: by the time at which they were written.

    Entries of the log that several replicas applied count once, when the first of them did.

    Raises:
        TraceError: a file that cannot be read, a line that is no event, or a run on virtual time.
    """
    found: list[Record] = []
    for path in paths:
        try:
            text = path.read_text(encoding="utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise TraceError(f"cannot read trace file {path}: {error}") from None
        for number, line in enumerate(text.splitlines(), start=1):
            found.append(_record(line, f"{path}:{number}"))
    found.sort(key=lambda record: record["at"])
    _reject_earlier_runs(found)
    _reject_virtual_time(found)
    return _add_incarnations(deduplicate_entries(found))


def _reject_earlier_runs(records: list[Record]) -> None:
    """A replica writes its old log into the file, but nobody writes what hosts and leaders did at that time."""
    first = next((record for record in records if record["event"] == "StartReplica"), None)
    if first is not None and len(first.get("entries", ())) > 1:
        raise TraceError(
            f"{first['process']} begins with the log of an earlier run: record from empty data directories"
        )


def _reject_virtual_time(records: list[Record]) -> None:
    """Leases end by `at`, which is real time: on virtual time a correct leader would seem to wait too briefly."""
    first_ms: dict[str, int] = {}
    for record in records:
        if "serve_until_ms" in record:
            counted_ms = record["now_ms"] - first_ms.setdefault(record["process"], record["now_ms"])
            passed_ms = (record["at"] - records[0]["at"]) // 1_000_000
            if counted_ms > 2 * passed_ms + 100:
                raise TraceError(
                    f"the clock of {record['process']} counted {counted_ms} ms in {passed_ms} ms of real time: "
                    "a run on virtual time, as in ActorTestCluster, cannot be judged from its file"
                )


def _record(line: str, where: str) -> Record:
    try:
        record = json.loads(line)
    except ValueError as error:
        raise TraceError(f"{where}: not a line of JSON: {error}") from None
    if not isinstance(record, dict) or not {"at_ns", "process", "event"} <= record.keys():
        raise TraceError(f"{where}: not a trace event: at_ns, process or event is missing")
    if record["event"] == "Truncated":
        raise TraceError(f"{where}: the file reached its bound here; what came after is missing")
    record["at"] = record.pop("at_ns")
    if "serve_until_ms" in record:
        record["ends_at"] = record["at"] + (record["serve_until_ms"] - record["now_ms"]) * 1_000_000
    return record


def deduplicate_entries(records: list[Record]) -> list[Record]:
    """Each entry of the log as the first replica applied it."""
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
    """Who killed a process knows its name only; its incarnation is the last that it was welcomed as."""
    last: dict[str, int] = {}
    for record in records:
        if record["event"] == "Welcomed":
            last[record["process"]] = record["incarnation"]
        elif record["event"] == "Crash" and "incarnation" not in record:
            record["incarnation"] = last.pop(record["process"], 0)
    return records
