"""The oracle of delayed messages: none is early, none overtakes one that was due before it, and none is forgotten."""

from collections.abc import Callable
from typing import NamedTuple, cast

from callboard.host import ActorKey, StateStore
from callboard.host.stores.base import ALARM, EntryStore
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.delayed import PARKED, SCHEDULED, decode_entry
from tests.properties.traffic.plans import MINUTE_MS, Request

ROUNDING_MS = 2
"""The audit and a host round the same virtual time to milliseconds, each in its own way."""
LATE_MS = MINUTE_MS
"""How long a due message may take without faults. The messages before it may each raise once, and wait for a retry."""


class _Waiting(NamedTuple):
    pair: tuple[int, int]
    delay_ms: int
    due_ms: int
    stored_ms: int


class DelayAudit:
    """Follows the delayed messages of one plan. Times are those of the event loop.

    Attributes:
        waiting: By their numbers, the stored messages that have yet to take effect, in the order of their sending.
    """

    def __init__(self, report: Callable[[str, str], None], *, is_calm: bool) -> None:
        self._report, self._is_calm = report, is_calm
        self.waiting: dict[int, _Waiting] = {}
        self._due_ms: dict[tuple[int, int], int] = {}
        """By the number of a message and the run of its sender's method, because only one run is stored."""

    def record_sending(self, message: Request, run: int, now_ms: int) -> None:
        if message.delay_ms is not None:
            self._due_ms[message.number, run] = now_ms + message.delay_ms

    def record_storing(self, sender: Request, message: Request, run: int, now_ms: int) -> None:
        pair = sender.journal, message.journal
        self.waiting[message.number] = _Waiting(pair, message.delay_ms or 0, self._due_ms[message.number, run], now_ms)

    async def check_alarm(self, store: StateStore, sender: ActorKey, version: int) -> None:
        """Require an alarm for the stored messages, although a later commit might repair it before one is late."""
        if not self._due_ms:
            return
        alarm = await store.load_reminder(sender, ALARM, fence=0)
        for keys in (SCHEDULED, PARKED):
            first = await cast("EntryStore", store).read_entries(sender, version, EntryRange(keys.first, keys.end, 1))
            for entry, stored in first.items():
                due_ms = decode_entry(sender, entry, stored).due_at_ms
                if alarm is None:
                    self._report("AlarmIsInTime", f"{sender} has delayed messages, but no alarm")
                elif keys is SCHEDULED and alarm.due_at_ms > due_ms:
                    self._report("AlarmIsInTime", f"the alarm of {sender} is {alarm.due_at_ms - due_ms} ms too late")

    def check_run(self, number: int, now_ms: int) -> None:
        if number in self.waiting and (early_ms := self.waiting[number].due_ms - now_ms) > ROUNDING_MS:
            self._report("DelayedAreNeverEarly", f"message {number} runs {early_ms} ms before it is due")

    def record_effect(self, number: int, now_ms: int) -> None:
        own, was_sent_before = self.waiting[number], True
        for other, each in self.waiting.items():
            was_sent_before &= other != number
            # A message that is stored only after this one is due may find that this one has left.
            is_known = was_sent_before or each.stored_ms < own.due_ms - ROUNDING_MS
            is_due_first = each.due_ms < own.due_ms - ROUNDING_MS or (was_sent_before and each.delay_ms <= own.delay_ms)
            if each.pair == own.pair and is_known and is_due_first:
                self._report("DelayedKeepOrder", f"message {number} overtakes message {other}, which was due first")
        if self._is_calm and (late_ms := now_ms - own.due_ms) > LATE_MS:
            self._report("DelayedArrive", f"without any fault, message {number} takes effect {late_ms} ms late")
        del self.waiting[number]
