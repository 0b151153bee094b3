"""Runs the race machines of streams.py."""

from functools import partial

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.races.streams import Streams
from tests.support.races.machine import fixed_scripts, make_race_test, play

test_streams_release_their_resources = make_race_test(Streams, scripts=30)


@pytest.mark.catches("rejected_watch_keeps_its_permit")
def test_permit_leak_after_a_rejected_watch_is_detected() -> None:
    with (
        inject_bug(BUGS["rejected_watch_keeps_its_permit"]),
        pytest.raises(AssertionError, match="permits for watches"),
    ):
        list(map(partial(play, Streams), fixed_scripts(30)))
