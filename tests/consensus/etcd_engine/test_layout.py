"""Tests the etcd engine's keys."""

from callboard.consensus.etcd_engine.layout import end_of


def test_a_key_range_ends_just_after_its_prefix() -> None:
    assert end_of(b"/a/log/") == b"/a/log0"
