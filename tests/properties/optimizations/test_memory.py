"""Outdated entries do not accumulate. A comparison of results cannot show that."""

from tests.properties.optimizations.reminders import ReminderMachine
from tests.properties.optimizations.watches import WatchMachine


def test_rescheduled_reminders_leave_the_heap() -> None:
    state = ReminderMachine()
    state.schedule(("A", "0", "x"), [(delay_s, {"failures": 1}) for delay_s in range(100, 0, -1)])
    state.teardown()
    assert len(state.queue._heap) <= 2


def test_watch_drops_old_encodings() -> None:
    state = WatchMachine()
    for since in range(70):
        state.move_slots({"A"}, {0}, owner=1, since=since)
        state.poll(0)
    state.poll(1)
    assert len(state.streams._watched["shop"].encoded) <= 64
