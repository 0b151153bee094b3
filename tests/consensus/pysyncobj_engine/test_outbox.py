"""Tests the messages that wait for a journal sync."""

from callboard.consensus.pysyncobj_engine import codec
from callboard.consensus.pysyncobj_engine.outbox import Outbox


def test_acknowledgements_are_coalesced_per_peer() -> None:
    outbox = Outbox()
    for peer, index in (("a", 1), ("a", 2), ("b", 3)):
        outbox.add(peer, codec.Acknowledge(1, 1, index, reset=False, success=True))
    assert [(peer, getattr(each, "next_index", 0)) for peer, each in outbox.take()] == [("a", 2), ("b", 3)]
