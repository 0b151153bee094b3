"""Tests the embedded engine's trace records."""

from callboard.consensus.pysyncobj_engine import tracing


def test_different_entries_have_different_trace_names() -> None:
    assert tracing.entry_name(b"one") != tracing.entry_name(b"two")
