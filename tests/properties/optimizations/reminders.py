"""Compares `ReminderQueue`, a heap with lazy deletion and one timer, with a search of a dict."""

from hypothesis import strategies as st
from hypothesis.stateful import invariant, rule

from callboard.host.runtime.reminders.queue import Name, ReminderQueue, ScanWindow
from callboard.host.runtime.reminders.steady_clock import CLOCK_CHECK_MS, SteadyClock
from tests.properties.optimizations.loop_machine import LoopMachine

SLOT_OF = {(kind, actor, name): int(actor) for kind in "AB" for actor in "01" for name in "xy"}
SLOTS = sorted({(name[0], slot) for name, slot in SLOT_OF.items()})
NAMES = st.sampled_from(list(SLOT_OF))
DELAYS_S = st.sampled_from([-1, 0, 1, 2, 3, 6, 10, 11, 12])
RETRIES = st.sampled_from([{}, {"failures": 1}, {"lost": 1}, {"again": "token"}])
SCAN_MS = 5_000


class ReminderMachine(LoopMachine):
    """The queue announces and returns each reminder when it is due, and never earlier."""

    def __init__(self) -> None:
        super().__init__()
        self.offset_ms = 0
        clock = SteadyClock(self, jumped=lambda: None)
        self.window = ScanWindow(clock, set(SLOTS), SCAN_MS)
        self.queue = ReminderQueue(clock, self.window, self.deliver)
        self.plain: dict[Name, int] = {}
        self.is_busy = False
        self.delivered: list[tuple[Name, int]] = []

    def now_ms(self) -> int:
        return self.loop.now_ms()

    def wall_ms(self) -> int:
        return self.loop.now_ms() + self.offset_ms

    def deliver(self) -> None:
        while not self.is_busy and (entry := self.queue.pop_due()):
            self.delivered.append((entry.name, self.wall_ms()))

    @rule(name=NAMES, requests=st.lists(st.tuples(DELAYS_S, RETRIES), min_size=1, max_size=4))
    def schedule(self, name: Name, requests: list[tuple[int, dict[str, object]]]) -> None:
        for delay_s, retry in requests:
            due_ms, before = self.wall_ms() + delay_s * 1000, self.queue.entries.get(name)
            self.call(self.queue.schedule, name, SLOT_OF[name], due_ms, **retry)
            if name not in self.plain or due_ms < self.plain[name]:
                self.plain[name] = due_ms
                is_left_to_scan = delay_s * 1000 >= 2 * SCAN_MS and not retry
                if is_left_to_scan or (name[0], SLOT_OF[name]) not in self.window.slots:
                    del self.plain[name]
            else:
                assert self.queue.entries[name] is before, "an entry lost its count of failures"
            self.compare()

    @rule(name=NAMES)
    def cancel(self, name: Name) -> None:
        self.queue.discard(name)
        self.plain.pop(name, None)

    @rule(slot=st.sampled_from(SLOTS))
    def own_all_slots_except(self, slot: tuple[str, int]) -> None:
        self.window.slots = set(SLOTS) - {slot}
        self.queue.discard_in({slot})
        self.plain = {name: due_ms for name, due_ms in self.plain.items() if (name[0], SLOT_OF[name]) != slot}

    @rule()
    def toggle_busy(self) -> None:
        """Due reminders stay in the queue while the host is at its limit of deliveries."""
        self.is_busy = not self.is_busy
        self.call(self.deliver)

    @rule(step_ms=st.sampled_from([-2000, -1000, 2000]))
    def step_clock(self, step_ms: int) -> None:
        self.offset_ms += step_ms
        self.window.clock.wall_ms()  # unobserved steps would add up to a jump, which the clock ignores
        if step_ms > 0:
            self.advance(CLOCK_CHECK_MS)  # the queue may take this long to notice

    @rule(duration_s=st.integers(1, 6))
    def pass_time(self, duration_s: int) -> None:
        for _ in range(duration_s):
            self.advance(1000)
            self.compare()

    @invariant()
    def compare(self) -> None:
        due = [name for name, due_ms in self.plain.items() if due_ms <= self.wall_ms() and not self.is_busy]
        assert sorted(name for name, _ in self.delivered) == sorted(due), "the queue did not deliver what is due"
        for name, at_ms in self.delivered:
            assert self.plain.pop(name) <= at_ms, f"{name} was delivered early"
        self.delivered.clear()
        assert {name: entry.due_ms for name, entry in self.queue.entries.items()} == self.plain
