"""Tests which sequences of reports count as two copies of a store."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from callboard.core.hosts.store_copies import CopyDetector, StoreReport
from callboard.core.state.slot_records import HandoffSettings
from harness.seeded_bugs import BUGS, inject_bug

Timeline = Callable[[int], str | None]
"""Returns the "id@location" that arrives from a host in a given second, or None."""


def list_alarms(*hosts: Timeline) -> list[int]:
    """Return the seconds in which copies are reported."""
    detector, alarms = CopyDetector(), []
    for second in range(150):
        if detector.check(HandoffSettings(), 1000 * second).copies:
            alarms.append(second)
        for number, timeline in enumerate(hosts):
            if sent := timeline(second):
                store_id, location = sent.split("@")
                detector.record(StoreReport(f"h{number}", store_id, store_id, location, 1000 * second))
    return alarms


@pytest.mark.parametrize("every_s", [1, 10])
def test_copies_are_reported_until_one_is_unused(every_s: int) -> None:
    alarms = list_alarms(lambda _: "s@a", lambda now: "s@b" if now <= 100 and now % every_s == 0 else None)
    assert alarms[0] <= 21
    assert alarms == list(range(alarms[0], 113))


@pytest.mark.parametrize("every_s", [1, 4, 10])
def test_address_that_alternates_between_copies_is_reported(every_s: int) -> None:
    alarms = list_alarms(lambda now: f"s@{now // every_s % 2}")
    assert alarms[0] <= 40
    assert alarms == list(range(alarms[0], 150))


@pytest.mark.parametrize("other", [None, "s@", "s@a", "other@b"])
def test_unknown_locations_and_other_stores_are_no_copies(other: str | None) -> None:
    assert not list_alarms(lambda _: "s@a", lambda _: other)


@pytest.mark.slow
def test_restart_is_no_copy_however_late_its_last_report_is() -> None:
    for delay_s in range(60):

        def cut_off(now: int, delay_s: int = delay_s) -> str | None:
            return "s@old" if now < 36 or now == 36 + delay_s else None  # it repeats its last read for a lease

        assert not list_alarms(lambda now: "s@old" if now < 30 else "s@new", cut_off), "a false alarm"


@pytest.mark.slow
def test_repeated_restarts_are_no_copies() -> None:
    for every_s in range(1, 40):
        assert not list_alarms(lambda now: f"s@{now // every_s}", lambda now: f"s@{(now - 6) // every_s}")  # noqa: B023


@pytest.mark.catches("any_two_locations_are_copies")
def test_false_alarm_is_detected() -> None:
    with inject_bug(BUGS["any_two_locations_are_copies"]), pytest.raises(AssertionError, match="a false alarm"):
        test_restart_is_no_copy_however_late_its_last_report_is()
