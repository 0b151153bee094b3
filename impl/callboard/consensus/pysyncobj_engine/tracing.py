"""Trace events for a replica's log changes, applied entries and acknowledgements.

harness/traces/README.md lists the events.
"""

import zlib
from collections.abc import Callable

from callboard.consensus.interface import ApplyResult
from callboard.consensus.pysyncobj_engine import codec

type TraceSink = Callable[[str, dict[str, object]], None]
"""Receives an event's name and fields. It must not raise."""


def entry_name(content: bytes) -> str:
    """Return a short hash that identifies an entry in traces."""
    return f"{zlib.crc32(content):08x}"


def trace_sends(trace: TraceSink, send: Callable[[str, bytes], bool]) -> Callable[[str, bytes], bool]:
    """Wrap `send` to trace each successful acknowledgement."""

    def sends(peer_id: str, payload: bytes) -> bool:
        sent, message = send(peer_id, payload), codec.decode(payload)
        if sent and isinstance(message, codec.Acknowledge) and message.success:
            trace("Acknowledge", {"term": message.term, "entry_index": message.next_index - 1})
        return sent

    return sends


def trace_commits[Outcome](trace: TraceSink, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
    """Wrap `done` to trace a committed proposal."""

    def ends(outcome: Outcome) -> None:
        if isinstance(outcome, ApplyResult):
            trace("Committed", {"entry_index": outcome.index})
        done(outcome)

    return ends
