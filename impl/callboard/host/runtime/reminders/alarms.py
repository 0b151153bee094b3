"""Turns delayed messages into ordinary ones when their sender's alarm is due (see `stores/rows/delayed.py`).

One fenced commit of the sender removes the entries, adds the rows and moves the alarm, so each message is sent once.
This is no turn. It does not wait for the sender's methods, and does not run `on_activate`, which would bring a deleted
actor back. The alarm waits in the queue of reminders, so a sender has one such commit under way at a time.
"""

import asyncio
from collections.abc import Container
from datetime import UTC, datetime, timedelta
from weakref import WeakValueDictionary

from attrs import define, evolve, field

from callboard.host.common.errors import (
    GrantLostError,
    MessageLimitError,
    NotOwnerError,
    NotServedError,
    StoreError,
    StoreUnavailableError,
)
from callboard.host.common.limits import ReminderSettings
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.reminders.backlog import Backlog
from callboard.host.runtime.reminders.fast_clocks import FastClockSearch
from callboard.host.runtime.reminders.steady_clock import STEP_MS, SteadyClock
from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.delays import AHEAD_MS, Delays, Waiting
from callboard.host.runtime.transactions.savepoints import Savepoint
from callboard.host.stores.base import ALARM, ActorKey, Reminder
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows import delayed
from callboard.host.stores.rows.delayed import NEVER, PAGE, PARKED, SCHEDULED
from callboard.host.stores.scan import list_actor_reminders
from callboard.util.log_throttle import LogThrottle
from callboard.util.logs import get_logger

log = get_logger(__name__)

PROBE = 8
"""How many parked entries are read where a receiver's may begin, because it may have no room for any."""
PAUSE_MS = 10
"""The shortest wait for a receiver to have room."""
_EPOCH = datetime.fromtimestamp(0, UTC)
_MILLISECOND = timedelta(milliseconds=1)
_LAST_MS = (datetime.max.replace(tzinfo=UTC) - _EPOCH) // _MILLISECOND


def check_due(due: object) -> None:
    """Raise TypeError or ValueError unless this is a valid `due` of `ActorContext.send`."""
    if not isinstance(due, datetime | timedelta):
        raise TypeError(f"due: {due!r:.80} is neither a datetime nor a timedelta, such as timedelta(minutes=10)")
    if isinstance(due, datetime) and due.utcoffset() is None:
        raise ValueError(f"due: {due} has no time zone: give it one, or pass a timedelta")


@define(eq=False)
class _Batch:
    """The changes of one commit. Each receiver's messages must be offered in their order."""

    _committer: Committer
    _backlog: Backlog
    _now_ms: int
    rows: list[Reminder] = field(init=False, factory=list)
    entries: dict[bytes, bytes | None] = field(init=False, factory=dict)
    waiting_since_ms: int | None = field(init=False, default=None)
    """If messages stay parked, the shortest wait of their receivers began at this time."""
    postponed_ms: int = field(init=False, default=NEVER)
    """The earliest of the times to which `take_due` has postponed messages."""

    async def take_parked(self, page: dict[bytes, bytes]) -> None:
        """Send the parked messages whose receivers have room, beginning with the first `PROBE` entries."""
        limit = PROBE
        while page:
            for entry, stored in page.items():
                row = delayed.decode_entry(self._committer.key, entry, stored)
                self._try_sending(entry, row)
            if len(page) < limit:
                return
            if self._backlog.has_room(row.name):
                first, limit = entry + b"\0", PAGE
            else:
                skip = delayed.skip_receiver_type if self._backlog.is_type_full(row.name) else delayed.skip_receiver
                first, limit = skip(entry), PROBE
                self._record_wait(row)
            page = await self._committer.read_entries(EntryRange(first, PARKED.end, limit), None)

    def take_due(self, page: dict[bytes, bytes]) -> None:
        """Send or park scheduled messages. None overtakes a parked one, whose receiver has no room by now."""
        for entry, stored in page.items():
            row = delayed.decode_entry(self._committer.key, entry, stored)
            jump_ms = delayed.decode_jump_ms(stored)
            # The jump was right, as far as the time now shows. It would have shortened the delay by its whole size.
            if jump_ms and row.set_ms - AHEAD_MS <= self._now_ms - jump_ms < row.due_at_ms:
                later, value = delayed.follow_jump(entry, stored)
                self.entries |= {entry: None, later: value}
                self.postponed_ms = min(self.postponed_ms, row.due_at_ms + jump_ms)
            elif not self._try_sending(entry, row):
                self.entries |= {entry: None, delayed.name_parked(entry, row.name): stored}

    def _try_sending(self, entry: bytes, row: Reminder) -> bool:
        if not self._backlog.has_room(row.name):
            self._record_wait(row)
            return False
        self._backlog.add(row.name, self._now_ms)
        self.rows.append(evolve(row, due_at_ms=0, set_ms=self._now_ms))
        self.entries[entry] = None
        return True

    def _record_wait(self, row: Reminder) -> None:
        self.waiting_since_ms = max(self.waiting_since_ms or 0, self._backlog.get_waiting_since_ms(row.name))


@define(eq=False)
class Alarms:
    """Schedules and sends the delayed messages of this host's actors."""

    _clock: SteadyClock
    _settings: ReminderSettings
    _loading: WeakValueDictionary[Activation, asyncio.Lock] = field(init=False, factory=WeakValueDictionary)
    _searches: dict[ActorKey, FastClockSearch] = field(init=False, factory=dict)
    _ahead_throttle: LogThrottle = field(init=False, factory=lambda: LogThrottle(after_s=0))

    async def delay(
        self, activation: Activation, row: Reminder, due: datetime | timedelta, *, exempt: bool
    ) -> Reminder:
        """Give a message's row a due time, and prepare its sender for committing it.

        Args:
            activation: The sender.
            row: A result of `build_row`.
            due: What `check_due` has accepted.
            exempt: The message may exceed the sender's limit.

        Returns:
            The row for `Savepoint.messages`.

        Raises:
            ValueError: The time is after the year 9999.
            MessageLimitError: The sender has too many delayed messages.
            StoreError: The store cannot be read.
        """
        # No clock has a part in a datetime, so its row names no time at which it was set.
        now_ms = self._clock.wall_ms() - self._clock.measure_doubt_ms()
        set_ms, delay = (now_ms, due) if isinstance(due, timedelta) else (0, due - _EPOCH)
        due_ms = max(1, set_ms - delay // -_MILLISECOND)  # rounded up
        if due_ms > _LAST_MS + 1:
            raise ValueError(f"due: {due} ends after the year 9999")
        jump_ms = self._clock.clock.wall_ms() - set_ms if set_ms else 0
        if jump_ms > STEP_MS:  # the steady clock still ignores this jump, or doubts its first reading
            row = evolve(row, period_ms=jump_ms)
        delays = activation.transaction.committer.delays or await self._load(activation)
        if delays.stored.number >= delayed.DELAYED_PER_ACTOR_MAX and not exempt:
            text = f"{activation.key} has {delayed.DELAYED_PER_ACTOR_MAX:,} delayed messages, the most allowed"
            raise MessageLimitError(f"{text}: send them from more actors, or wait until some are due")
        return evolve(row, due_at_ms=due_ms, set_ms=set_ms, token=delayed.TOKEN_PREFIX + row.token)

    async def _load(self, activation: Activation) -> Delays:
        """Read the count and the alarm. No commit of this activation can change them before that."""
        committer = activation.transaction.committer
        async with self._loading.setdefault(activation, asyncio.Lock()):
            if committer.delays is None:
                # This comes first, because it rules out a late commit of the previous activation.
                found = await committer.read_entries(EntryRange(delayed.COUNT, delayed.COUNT + b"\0", 1), None)
                reading = committer.get_store().load_reminder(activation.key, ALARM, fence=activation.grant.fence)
                alarm = await committer.read("load_reminder", reading)
                number = delayed.decode_count(found[delayed.COUNT]) if found else 0
                times = (NEVER, self._clock.wall_ms()) if alarm is None else (alarm.due_at_ms, alarm.set_ms)
                committer.delays = Delays(Waiting(number, *times))
            return committer.delays

    async def ring(self, activation: Activation) -> int | None:
        """Send a batch of a sender's due messages.

        Returns:
            When to call this again, or None if no delayed message remains.

        Raises:
            NotOwnerError: The activation has ended, or the actor has moved.
            NotServedError: The store has failed.
        """
        try:
            if activation.closing is None:
                next_ms = await self._send_due(activation)
                return None if next_ms == NEVER else next_ms
        except GrantLostError:
            pass
        except StoreError as error:
            if activation.closing is None or isinstance(error, StoreUnavailableError):
                raise NotServedError(str(error)) from None
        raise NotOwnerError(f"{activation.name} is ending")

    # @spec: tla/stores/DurableMessages.tla::ReadDue, SendDue
    async def _send_due(self, activation: Activation) -> int:
        committer = activation.transaction.committer
        delays = committer.delays or await self._load(activation)
        steady_ms = self._clock.wall_ms()
        # After a step back that the steady clock still ignores, a datetime from `context.now()` would be early by it.
        now_ms = min(steady_ms - self._clock.measure_doubt_ms(), self._clock.clock.wall_ms())
        delays.begin_reading()
        due, alarm_ms = await _read_due(committer, now_ms)
        if (search := self._find_search(activation, delays, steady_ms)) is not None:
            due |= await search.read_due(committer, steady_ms)
        batch = await _fill_batch(committer, due, now_ms)
        alarm_ms = min(alarm_ms, batch.postponed_ms)
        if batch.waiting_since_ms is not None:  # a receiver that has taken long is checked less often
            pause_ms = max(PAUSE_MS, abs(now_ms - batch.waiting_since_ms) // 4)
            alarm_ms = min(alarm_ms, steady_ms + min(pause_ms, self._settings.retry_max_ms))
        search_ms = NEVER if search is None else search.next_ms
        has_search_ended = search is not None and search_ms == NEVER
        if batch.entries or has_search_ended or alarm_ms != delays.stored.alarm_ms:
            set_ms = steady_ms if search_ms == NEVER else delays.stored.set_ms
            rows = [*batch.rows, Reminder(activation.key, ALARM, alarm_ms, None, b"", "", set_ms=set_ms)]
            # Like receipts, these changes do not create the actor, and may follow its deletion.
            await committer.commit(Savepoint(messages=rows, entries=batch.entries, exempt=True, is_for_receipts=True))
        next_ms = delays.stored.alarm_ms
        if NEVER in {search_ms, next_ms}:
            self._searches.pop(activation.key, None)
        else:
            next_ms = min(next_ms, search_ms)
        if now_ms < next_ms <= steady_ms:  # the queue follows the steady clock, and would not wait
            return max(steady_ms + min(next_ms - now_ms, self._settings.retry_ms), self._clock.postpone(next_ms))
        return next_ms

    def _find_search(self, activation: Activation, delays: Delays, now_ms: int) -> FastClockSearch | None:
        """Return the sender's search, if a clock that was ahead has set its alarm."""
        ahead_ms = delays.stored.set_ms - now_ms
        if ahead_ms <= AHEAD_MS:
            return None
        if activation.key not in self._searches:
            self._searches[activation.key] = FastClockSearch(activation.grant.slot, now_ms)
            if self._ahead_throttle.record_failure(asyncio.get_running_loop().time()):
                text = (
                    "delayed messages were sent by a clock that was ahead of this host's; counting their delays again"
                )
                log.warning(text, first=str(activation.key), ahead_s=ahead_ms // 1000)
        return self._searches[activation.key]

    def forget(self, slots: Container[tuple[str, int]]) -> None:
        """End the searches in these slots, because another host or another clock may send messages from now on."""
        self._searches = {key: each for key, each in self._searches.items() if (key.actor_type, each.slot) not in slots}


async def _fill_batch(committer: Committer, due: dict[bytes, bytes], now_ms: int) -> _Batch:
    """Decide which of the parked entries, and then of the due ones, to send."""
    parked = await committer.read_entries(EntryRange(PARKED.first, PARKED.end, PROBE), None)
    rows: tuple[Reminder, ...] = ()
    if due or parked:
        reading = list_actor_reminders(committer.get_store(), committer.key, with_messages=True)
        rows = await committer.read("list_reminders", reading)
    batch = _Batch(committer, Backlog(rows), now_ms)
    await batch.take_parked(parked)
    batch.take_due(due)
    return batch


async def _read_due(committer: Committer, now_ms: int) -> tuple[dict[bytes, bytes], int]:
    """Return the first page of the scheduled entries that are due, and a time no later than that of the next one."""
    end = delayed.encode_time(now_ms + 1)
    due = await committer.read_entries(EntryRange(SCHEDULED.first, end, PAGE), None)
    following = await committer.read_entries(EntryRange(max(due) + b"\0" if due else end, SCHEDULED.end, 1), None)
    return due, min((delayed.decode_entry(committer.key, *each).due_at_ms for each in following.items()), default=NEVER)
