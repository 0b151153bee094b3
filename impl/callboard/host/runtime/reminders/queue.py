"""The in-memory schedule of the reminders that are due before the next scan."""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable

from attrs import define, field

from callboard.host.runtime.reminders.steady_clock import CLOCK_CHECK_MS, SteadyClock
from callboard.host.stores.base import Reminder

KEPT_PAYLOAD_BYTES_MAX = 256
"""The queue keeps no reminder with a larger payload, which bounds its memory."""

Name = tuple[str, str, str]
"""Actor type, actor id, reminder."""


@define(eq=False)
class QueueEntry:
    """A scheduled check of one reminder.

    Attributes:
        failures: Consecutive failed deliveries on this host.
        raised: The class name and text of the exception with which the actor failed the last delivery, if it did.
        lost: Consecutive attempts that were lost with their hosts.
        again: The reminder's token, if `due_ms` overrides an incorrect stored time.
        seen: The reminder as this host has written or scanned it. It may be outdated, which its token shows.
    """

    name: Name
    due_ms: int
    slot: int
    failures: int = 0
    lost: int = 0
    again: str = ""
    raised: str = ""
    seen: Reminder | None = None
    permit_since_s: float = 0.0

    def __str__(self) -> str:
        return "{}/{}: {}".format(*self.name)


@define(eq=False)
class ScanWindow:
    """The slots and the time range whose reminders belong in memory. The scanner sets it, and the queue reads it."""

    clock: SteadyClock
    slots: set[tuple[str, int]] = field(factory=set)
    interval_ms: int = 0
    """Time between the next scan of the store and the one after it."""

    @property
    def horizon_ms(self) -> int:
        """Reminders due at or after this wall-clock time are left to a later scan."""
        return self.clock.wall_ms() + 2 * self.interval_ms


class ReminderQueue:
    """Orders reminders by due time, and calls `on_due` when `pop_due` may have some."""

    def __init__(self, clock: SteadyClock, window: ScanWindow, on_due: Callable[[], None]) -> None:
        self._clock = clock
        self._window = window
        self._on_due = on_due
        self.entries: dict[Name, QueueEntry] = {}
        self._heap: list[tuple[int, Name]] = []
        self._ready: deque[Name] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    def schedule(
        self,
        name: Name,
        slot: int,
        due_ms: int,
        *,
        failures: int = 0,
        lost: int = 0,
        again: str = "",
        raised: str = "",
        seen: Reminder | None = None,
    ) -> None:
        """Schedule a check at `due_ms`, if this host owns the slot and no later scan would find the reminder in time.

        An earlier entry wins, because writes and deliveries finish in any order and an early check just reschedules.
        """
        if name in self.entries and self.entries[name].due_ms <= due_ms:
            return
        self.entries.pop(name, None)
        is_left_to_scan = due_ms >= self._window.horizon_ms and not (failures or lost or again)
        if (name[0], slot) not in self._window.slots or is_left_to_scan:
            return
        if seen is not None and len(seen.payload) > KEPT_PAYLOAD_BYTES_MAX:
            seen = None
        self.entries[name] = QueueEntry(name, due_ms, slot, failures, lost, again, raised, seen)
        heapq.heappush(self._heap, (due_ms, name))
        if len(self._heap) > 2 * len(self.entries):  # most items are outdated due times, up to hours ahead
            self._heap = sorted({each for each in self._heap if not self._is_outdated(*each)})
        if self._heap[0] == (due_ms, name):
            self._arm()

    def put_back(self, entry: QueueEntry) -> None:
        """Schedule an entry again that `pop_due` has returned."""
        counts = {"failures": entry.failures, "lost": entry.lost}
        self.schedule(
            entry.name, entry.slot, entry.due_ms, again=entry.again, raised=entry.raised, seen=entry.seen, **counts
        )

    def has_due(self) -> bool:
        """Return whether a reminder has become due and is still waiting for its delivery."""
        return any(name in self.entries for name in self._ready)

    def pop_due(self) -> QueueEntry | None:
        """Remove and return the next reminder that is due, if any."""
        while self._ready:
            name = self._ready.popleft()
            entry = self.entries.get(name)
            if entry is None:
                continue
            if entry.due_ms > self._clock.wall_ms():  # it was rescheduled, or the clock has stepped back
                heapq.heappush(self._heap, (entry.due_ms, name))
                self._arm()
                continue
            del self.entries[name]
            return entry
        return None

    def discard(self, name: Name) -> None:
        """Remove a reminder's entry, if it has one."""
        self.entries.pop(name, None)

    def discard_in(self, slots: set[tuple[str, int]]) -> None:
        """Remove the entries of these slots."""
        self.entries = {name: entry for name, entry in self.entries.items() if (name[0], entry.slot) not in slots}

    def clear(self) -> None:
        """Remove all entries."""
        self.entries.clear()

    def suspend_clock_checks(self) -> None:
        """Set the timer directly to the next reminder, so that a test cluster can skip the time until then."""
        if self._timer is not None and self._heap:
            self._timer.cancel()
            delay_ms = self._heap[0][0] - self._clock.wall_ms()
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._on_timer)

    def resume_clock_checks(self) -> None:
        """Wake up every `CLOCK_CHECK_MS` again, to notice jumps of the wall clock."""
        self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._heap and self._is_outdated(*self._heap[0]):
            heapq.heappop(self._heap)
        if self._heap and not self._closed:
            delay_ms = min(max(0, self._heap[0][0] - self._clock.wall_ms()), CLOCK_CHECK_MS)
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._on_timer)

    def _is_outdated(self, due_ms: int, name: Name) -> bool:
        entry = self.entries.get(name)
        return entry is None or entry.due_ms != due_ms

    def _on_timer(self) -> None:
        self._timer = None
        now_ms = self._clock.wall_ms()
        while self._heap and self._heap[0][0] <= now_ms:
            due_ms, name = heapq.heappop(self._heap)
            if not self._is_outdated(due_ms, name):
                self._ready.append(name)
        self._arm()
        self._on_due()

    def close(self) -> None:
        """Stop the timer. Idempotent."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
