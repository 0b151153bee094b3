"""Tests the observers and settings that all engines share."""

from unittest.mock import Mock

import pytest
from attrs import field, frozen

from callboard.consensus.common import LeadershipFeed
from callboard.consensus.interface import EngineSettings, Leadership, flag, list_engine_flags


def test_failing_observer_is_logged_and_isolated(caplog: pytest.LogCaptureFixture) -> None:
    feed, observer = LeadershipFeed(), Mock()
    feed.observe(Mock(side_effect=KeyError))
    feed.observe(observer)
    feed.publish(Leadership("r1", 1, is_local=True))
    assert (observer.call_count, len(caplog.records)) == (1, 1)


def test_settings_with_flag_metadata_become_command_line_flags() -> None:
    @frozen
    class Settings(EngineSettings):
        size: int = field(default=0, metadata=flag("--size", "A size."))

    assert [each.metadata["flag"] for each in list_engine_flags(Settings)] == ["--size"]
