"""Reports trace events of a replica: changes of its log, applied entries, and acknowledgements.
harness/conformance/README.md has the table of events."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import TypeAlias, TypeVar

from callboard.consensus.interface import ApplyResult
from callboard.consensus.pysyncobj_engine import codec

TraceSink: TypeAlias = Callable[[str, dict[str, object]], None]
"""Takes the name of an event and its fields. It must not raise."""
Outcome = TypeVar("Outcome")


def entry_name(content: bytes) -> str:
    """Tells entries of different contents apart."""
    return f"{zlib.crc32(content):08x}"


def trace_sends(trace: TraceSink, send: Callable[[str, bytes], bool]) -> Callable[[str, bytes], bool]:
    """`send`, with an event for each acknowledgement that leaves."""

    def sends(peer_id: str, payload: bytes) -> bool:
        sent, message = send(peer_id, payload), codec.decode(payload)
        if sent and isinstance(message, codec.Acknowledge) and message.success:
            trace("Acknowledge", {"term": message.term, "entry_index": message.next_index - 1})
        return sent

    return sends


def trace_commits(trace: TraceSink, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
    """`done`, with an event if the proposal was committed."""

    def ends(outcome: Outcome) -> None:
        if isinstance(outcome, ApplyResult):
            trace("Committed", {"entry_index": outcome.index})
        done(outcome)

    return ends
