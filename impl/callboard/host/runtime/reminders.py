"""Reminders: kept in the state store, delivered as turns by whichever host serves the actor, at least once.

A host scans the store for reminders of slots when it is granted them, and then again for all its slots: first after
`scan_ms`, and after twice as long each further time, up to `SCAN_MAX_MS`. In memory it keeps only when the reminders
are due that come before the next scan. A delivery is a turn: it reads the reminder from the store, calls `on_reminder`,
and then deletes the reminder, or sets its next time, unless somebody has replaced it meanwhile. If the host dies before
that, the next owner delivers the reminder again. `on_reminder` may end the reminder itself, in a transaction of the
application (`finish` of the stores): then the host only reads what that transaction has left. If `on_reminder` sets its
own reminder anew, the new one is written in this last step, too.

A delivery waits for its turn as calls do, but without a deadline. While it waits, and when it has run for long, it does
not count towards the deliveries that may run at once, so that it holds up no others. No delivery begins while
`accesses_max` others wait for the store, not counting those whose access has failed for long.

A host counts each attempt in the store before the handler begins. So the next owner knows if the last host died during
the delivery, and waits before it tries again: 1 s after the first lost attempt, then 16 s, 4 min and an hour. So a
handler that ends its process each time costs few hosts.

A reminder never comes before its time, by the `SteadyClock` of the host that delivers it. It comes as soon as the actor
has a turn for it, and after the handoff if its host has died. If a host wrote it after losing the slot, it may be late
by `scan_ms` and the time from loss to write. Of all times that passed while nobody served the actor, only one is
delivered. If a reminder was set by a clock that was far ahead, a host computes its time anew.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, TypeVar

from attrs import define, evolve, field

from callboard.core.hosts.messages import Held, SlotRun
from callboard.core.hosts.slot_index import slot_runs
from callboard.core.state.slot_records import slot_of
from callboard.host.actor.definition import DeactivationReason, turn_of_task
from callboard.host.common.errors import ActorFailedError, CallError, NotOwnerError, NotServedError, RightLostError
from callboard.host.common.limits import ReminderSettings
from callboard.host.common.logs import library_logger
from callboard.host.common.validation import number_problem
from callboard.host.runtime.activation import Activation, ActivationEndedError, Delivery, Times, accessed
from callboard.host.runtime.cron import next_time_ms
from callboard.host.runtime.steady_clock import CLOCK_CHECK_MS, SteadyClock
from callboard.host.stores.base import (
    Reminder,
    ReminderQuery,
    StateStore,
    StoreError,
    StoreUnavailableError,
    check_reminder,
    check_reminder_name,
    positions,
    reminders_of,
)
from callboard.system import System
from callboard.util.log_throttle import LastingTrouble

if TYPE_CHECKING:
    from callboard.host.runtime.dispatcher import Runtime

log = library_logger(__name__)

SCAN_MAX_MS = 3_600_000
LONG_MS = 10_000
"""A delivery that has run for so long no longer counts towards `deliveries_max`."""
LOST_NAMED = 3
"""The host reports a reminder to operators after so many lost attempts. Hosts that are killed for other reasons cause a
few."""
NAMED_MAX = 10
"""The most reminders that one line of the log, or one report to operators, names."""
AHEAD_MS = 60_000
"""If a reminder was set so far in the future, the clock of its host was wrong. Right clocks differ by less."""

Result = TypeVar("Result")
Name = tuple[str, str, str]
"""Actor type, actor id, reminder."""


@define(eq=False)
class _Entry:
    """When to look at a reminder. `failures`: deliveries in a row that failed here. `lost`: attempts in a row whose
    hosts went away before they ended. `anew`: the reminder's token if `due_ms` replaces a wrong stored time."""

    name: Name
    due_ms: int
    slot: int
    failures: int = 0
    lost: int = 0
    anew: str = ""
    place_since_s: float = 0.0

    def __str__(self) -> str:
        return "{}/{}: {}".format(*self.name)


@define(eq=False)
class Reminders:
    """See the module's description. `types`: the actor types that have reminders at all."""

    namespace: str
    types: frozenset[str]
    system: System
    store: StateStore
    turns: Runtime
    settings: ReminderSettings
    _held: set[tuple[str, int]] = field(init=False, factory=set)
    _to_scan: set[tuple[str, int]] = field(init=False, factory=set)
    _entries: dict[Name, _Entry] = field(init=False, factory=dict)
    _queue: list[tuple[int, Name]] = field(init=False, factory=list)
    _ready: deque[Name] = field(init=False, factory=deque)
    _timer: asyncio.TimerHandle | None = field(init=False, default=None)
    _scan_timer: asyncio.TimerHandle | None = field(init=False, default=None)
    _scanning: asyncio.Task[None] | None = field(init=False, default=None)
    _trouble: LastingTrouble = field(init=False, factory=lambda: LastingTrouble(after_s=0))
    """Notes whether scans of the store fail."""
    _scan_again_ms: int = field(init=False, default=0)
    """Time between the next scan of the store and the one after it."""
    _deliveries: dict[asyncio.Task[None], _Entry] = field(init=False, factory=dict)
    _places: dict[_Entry, None] = field(init=False, factory=dict)
    """Those of the `_deliveries` that neither wait for other turns of their actors nor have run for long, the oldest
    first."""
    _place_check: asyncio.TimerHandle | None = field(init=False, default=None)
    _at_store: set[_Entry] = field(init=False, factory=set)
    """Those of the `_deliveries` that wait for the store."""
    _delivery_trouble: LastingTrouble = field(init=False, factory=lambda: LastingTrouble(after_s=0))
    """Notes deliveries that fail for other reasons than their actors."""
    _ahead_trouble: LastingTrouble = field(init=False, factory=lambda: LastingTrouble(after_s=0))
    """Notes that scans find reminders of wrong clocks."""
    _clock: SteadyClock = field(init=False)
    _closed: bool = field(init=False, default=False)

    @_clock.default
    def _steady_clock(self) -> SteadyClock:
        return SteadyClock(self.system.clock, self._clock_jumped)

    # -- what actors ask for

    async def save(self, activation: Activation, name: str, times: Times, payload: bytes) -> None:
        key = activation.key
        if key.actor_type not in self.types:
            raise TypeError(f"actor type {key.actor_type} has no on_reminder: nobody would hear reminder {name!r}")
        now_ms = self._clock.wall_ms()
        try:
            due_ms = _first_ms(times, now_ms)
        except ValueError as error:
            raise ValueError(f"reminder {name!r} of {key}: {error}") from None
        if isinstance(name, str):  # a member of an enum becomes a plain str, as it does in a database
            name = str.__str__(name)
        reminder = Reminder(
            key, name, due_ms, times.period_ms, payload, self.system.token(), times.schedule, set_ms=now_ms
        )
        check_reminder(reminder)
        if await self._is_planned(activation, reminder) or await self._succeeds_delivered(activation, reminder):
            return
        store = self.turns.store_at_gate(activation)
        place = (key.actor_type, key.actor_id, name)
        before = self._entries.get(place)
        try:
            await accessed(self.turns, activation, store.save_reminder(reminder, fence=activation.right.fence))
        except BaseException:  # the store may have the new reminder or the one before it: look at both times
            self._keep(place, activation.slot, due_ms)
            raise
        self._drop(activation, name, before)
        self._keep(place, activation.slot, due_ms)

    async def _is_planned(self, activation: Activation, reminder: Reminder) -> bool:
        """Whether `on_activate` sets a repeating reminder that the store has already. To replace that reminder would
        put it off at each activation, also at the activation for its own delivery."""
        if activation.activated or (reminder.period_ms is None and reminder.schedule is None):
            return False
        stored, plan = await self._load(activation, reminder.name), attrgetter("period_ms", "schedule", "payload")
        return stored is not None and plan(stored) == plan(reminder)

    async def _succeeds_delivered(self, activation: Activation, reminder: Reminder) -> bool:
        """Keep a reminder for the end of the delivery, if the handler sets its own reminder anew before it has
        committed its work. Returns whether the reminder was kept.

        Other turns and background tasks write at once: if the handler fails, nobody repeats their `remind`."""
        delivery = activation.delivery
        if delivery is None or delivery.reminder.name != reminder.name or turn_of_task() is not activation.running:
            _note_replaced(activation, reminder.name)
            return False
        self.turns.store_at_gate(activation)  # raises as it would for a write
        if delivery.offered is not None:
            await self._shut_out(activation, delivery)
        is_open = delivery.stored is not None and (delivery.offered is None or delivery.rolled_back)
        delivery.successor = reminder if is_open else None
        return is_open

    async def list_own(self, activation: Activation) -> tuple[Reminder, ...]:
        stored = await reminders_of(self.turns.store_at_gate(activation), activation.key)
        successor = activation.delivery and activation.delivery.stored and activation.delivery.successor
        return tuple(successor if successor and each.name == successor.name else each for each in stored)

    async def cancel(self, activation: Activation, name: str) -> bool:
        check_reminder_name(name)
        key = activation.key
        store = self.turns.store_at_gate(activation)
        _note_replaced(activation, name)
        place = (key.actor_type, key.actor_id, name)
        before = self._entries.get(place)
        deleting = store.delete_reminder(key, name, fence=activation.right.fence)
        existed = await accessed(self.turns, activation, deleting)
        self._drop(activation, name, before)
        return existed

    def _drop(self, activation: Activation, name: str, before: _Entry | None) -> None:
        """Cancel the planned delivery of a reminder that the store has deleted or replaced, even if a turn prepares it.
        `before`: the plan when that write began. A newer plan stays, because it may belong to a later write."""
        if before is not None and self._entries.get(before.name) is before:
            del self._entries[before.name]
        if activation.preparing == name:
            activation.preparing = None

    # -- slots

    def granted(self, spans: Iterable[Held]) -> None:
        """Look for the reminders that earlier owners of these slots have left in the store."""
        slots = {slot for slot in _slots(spans) if slot[0] in self.types}
        if slots:
            self._held |= slots
            self._to_scan |= slots
            self._scan_again_ms = self.settings.scan_ms
            self._scan_soon()

    def lost(self, spans: Iterable[SlotRun]) -> None:
        """Forget the reminders of these slots: their new owners deliver them."""
        slots = set(_slots(spans)) & self._held
        if slots:
            self._held -= slots
            self._to_scan -= slots
            self._entries = {name: entry for name, entry in self._entries.items() if (name[0], entry.slot) not in slots}

    # -- looking through the store

    def _scan_soon(self) -> None:
        if self._scanning is None and not self._closed:
            self._scanning = asyncio.ensure_future(self._scan())
            self._scanning.add_done_callback(self._scan_ended)

    async def _scan(self) -> None:
        while self._to_scan:
            taken = slot_runs(sorted(self._to_scan))
            for run in taken:
                # Remove the slots before their scan: those that are lost and granted anew meanwhile need another one.
                self._to_scan.difference_update(_slots((run,)))
                await self._scan_run(run)

    async def _scan_run(self, run: SlotRun) -> None:
        bits, settings = self.turns.slot_bits, self.settings
        first, count = positions(run.first, run.count, bits)
        query = ReminderQuery(self.namespace, run.actor_type, first, count, self._horizon_ms(), limit=settings.page)
        query = evolve(query, set_after_ms=self._clock.wall_ms() + AHEAD_MS)
        while len(self._entries) < settings.loaded_max:
            page = await self.store.list_reminders(query)
            known = {*self._entries, *(entry.name for entry in self._deliveries.values())}
            for reminder in page:
                name = (run.actor_type, reminder.key.actor_id, reminder.name)
                if name not in known:  # the known one is as new, or newer
                    self._found(name, slot_of(run.actor_type, reminder.key.actor_id, bits), reminder)
            if len(page) < query.limit:
                return
            query = evolve(query, after=page[-1].place)
        self._scan_again_ms = settings.scan_ms
        log.warning("too many reminders are due: some come late", loaded=len(self._entries))

    def _scan_ended(self, done: asyncio.Task[None]) -> None:
        self._scanning = None
        if self._closed or done.cancelled():
            return
        error = done.exception()
        if error is not None:
            if self._trouble.failed(asyncio.get_running_loop().time()):
                log.warning("reminders cannot be looked through", error=repr(error))
        elif self._to_scan:
            self._scan_soon()
            return
        delay_ms = self.settings.retry_ms
        if error is None:
            if self._trouble.succeeded():
                log.warning("reminders are looked through again")
            delay_ms = self._scan_again_ms
            self._scan_again_ms = min(2 * delay_ms, SCAN_MAX_MS)
        loop = asyncio.get_running_loop()
        if self._scan_timer is not None:
            if self._scan_timer.when() <= loop.time() + delay_ms / 1000:
                return  # a scan of newly granted slots must not delay the next scan of all slots
            self._scan_timer.cancel()
        self._scan_timer = loop.call_later(delay_ms / 1000, self._scan_is_due)

    def _scan_is_due(self) -> None:
        self._scan_timer = None
        self._scan_all()

    def _scan_all(self) -> None:
        self._to_scan |= self._held
        self._scan_soon()

    def _clock_jumped(self) -> None:
        """Plan all reminders anew: the times in memory are by the former clock."""
        self._entries.clear()
        self._scan_again_ms = self.settings.scan_ms
        self._scan_all()

    def _horizon_ms(self) -> int:
        return self._clock.wall_ms() + 2 * self._scan_again_ms

    # -- when

    def _found(self, name: Name, slot: int, reminder: Reminder) -> None:
        """Take in a reminder that a scan has found, and that this host did not know."""
        lost, now_ms = reminder.unfinished, self._clock.wall_ms()
        if reminder.set_ms > now_ms + AHEAD_MS:
            # The store keeps the wrong time until the delivery: it may be this host's clock that is wrong.
            due_ms = max(_anew_ms(reminder, now_ms), now_ms + self.settings.lost_pause_ms(lost))
            self._keep(name, slot, due_ms, lost=lost, anew=reminder.token)
            if self._ahead_trouble.failed(asyncio.get_running_loop().time()):
                text = "reminders were set by a clock that was ahead of this host's: it computes their times anew"
                log.warning(text, first=f"{reminder.key}: {reminder.name}", ahead_s=(reminder.set_ms - now_ms) // 1000)
            return
        if lost == 0:
            self._keep(name, slot, reminder.due_at_ms)
            return
        pause_ms = self.settings.lost_pause_ms(lost)
        self._keep(name, slot, max(reminder.due_at_ms, self._clock.wall_ms() + pause_ms), lost=lost)
        if lost >= LOST_NAMED and name in self._entries:
            text = "a reminder's host has gone while its handler ran, each time: the handler may end its process"
            log.error(text, actor=str(reminder.key), reminder=reminder.name, times=lost, next_ms=pause_ms)

    def _keep(self, name: Name, slot: int, due_ms: int, *, failures: int = 0, lost: int = 0, anew: str = "") -> None:
        """Plan to look at a reminder at `due_ms`, if this host has its slot and no later scan will find it in time.

        An earlier plan stays: writes and deliveries end in any order, and a look that comes too early only plans anew.
        """
        if name in self._entries and self._entries[name].due_ms <= due_ms:
            self._entries[name] = evolve(self._entries[name])  # a newer plan, for `_drop`
            return
        self._entries.pop(name, None)
        if (name[0], slot) not in self._held or (due_ms >= self._horizon_ms() and not lost and not anew):
            return
        self._entries[name] = _Entry(name, due_ms, slot, failures, lost, anew)
        heapq.heappush(self._queue, (due_ms, name))
        if len(self._queue) > 2 * len(self._entries):  # most items are outdated due times, up to hours ahead
            self._queue = sorted({each for each in self._queue if not self._is_outdated(*each)})
        if self._queue[0] == (due_ms, name):
            self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._queue and self._is_outdated(*self._queue[0]):
            heapq.heappop(self._queue)
        if self._queue and not self._closed:
            delay_ms = min(max(0, self._queue[0][0] - self._clock.wall_ms()), CLOCK_CHECK_MS)
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._due)

    def _is_outdated(self, due_ms: int, name: Name) -> bool:
        entry = self._entries.get(name)
        return entry is None or entry.due_ms != due_ms

    def _due(self) -> None:
        self._timer = None
        now_ms = self._clock.wall_ms()
        while self._queue and self._queue[0][0] <= now_ms:
            due_ms, name = heapq.heappop(self._queue)
            if not self._is_outdated(due_ms, name):
                self._ready.append(name)
        self._arm()
        self._deliver_ready()

    # -- deliveries

    def _deliver_ready(self) -> None:
        while self._ready and self._may_deliver() and not self._closed:
            name = self._ready.popleft()
            entry = self._entries.get(name)
            if entry is None:
                continue
            if entry.due_ms > self._clock.wall_ms():  # it was set anew, or the clock has stepped back
                heapq.heappush(self._queue, (entry.due_ms, name))
                self._arm()
                continue
            del self._entries[name]
            self._take_place(entry)
            self._at_store.add(entry)
            task = asyncio.ensure_future(self._deliver(entry))
            self._deliveries[task] = entry
            task.add_done_callback(self._delivery_ended)

    def _may_deliver(self) -> bool:
        most = self.settings.deliveries_max
        if len(self._at_store) >= self.settings.accesses_max:
            return False
        return len(self._places) < most and len(self._deliveries) < most + self.settings.waiting_max

    @contextmanager
    def _using_store(self, entry: _Entry) -> Iterator[None]:
        self._at_store.add(entry)
        try:
            yield
        finally:
            self._at_store.discard(entry)
            asyncio.get_running_loop().call_soon(self._deliver_ready)  # unless this delivery goes on at the store

    def _take_place(self, entry: _Entry) -> None:
        loop = asyncio.get_running_loop()
        entry.place_since_s = loop.time()
        self._places[entry] = None
        if self._place_check is None:
            self._place_check = loop.call_later(LONG_MS / 1000, self._free_places)

    def _free_places(self) -> None:
        """Let other deliveries begin in place of those that have run for long."""
        loop, self._place_check = asyncio.get_running_loop(), None
        long = [entry for entry in self._places if loop.time() >= entry.place_since_s + LONG_MS / 1000]
        for entry in long:
            del self._places[entry]
        if long:
            text = "handlers of reminders run for long: others are delivered meanwhile"
            log.warning(text, reminders=_names(long), long=len(self._deliveries) - len(self._places), ms=LONG_MS)
        if self._places:
            oldest_s = next(iter(self._places)).place_since_s
            self._place_check = loop.call_at(oldest_s + LONG_MS / 1000, self._free_places)
        self._deliver_ready()

    def running(self) -> tuple[int, int]:
        """Deliveries that hold a place, of `deliveries_max`; and others, which wait for a turn or have run for long."""
        return len(self._places), len(self._deliveries) - len(self._places)

    def troubles(self) -> list[str]:
        """For operators: the reminders whose attempts were lost."""
        lost = (each for each in chain(self._entries.values(), self._deliveries.values()) if each.lost >= LOST_NAMED)
        text = "reminder {2!r:.60} of {0:.60}/{1:.60} has lost its host {3} times while its handler ran"
        return [text.format(*entry.name, entry.lost) for entry in islice(lost, NAMED_MAX)]

    def _delivery_ended(self, done: asyncio.Task[None]) -> None:
        entry = self._deliveries.pop(done)
        self._places.pop(entry, None)
        self._at_store.discard(entry)
        self._deliver_ready()
        if not done.cancelled() and (error := done.exception()) is not None:
            log.warning("a reminder waits for the next look through the store", error=repr(error))

    async def _deliver(self, entry: _Entry) -> None:
        name, failures, lost = entry.name, 0, 0
        try:
            next_ms = await self._in_turn(entry)
        except NotOwnerError:  # this host may not serve the actor now, or not any more
            failures, lost = entry.failures, entry.lost
            next_ms = self._clock.wall_ms() + self.settings.retry_ms
        except CallError as error:
            failures = entry.failures + 1
            next_ms = self._clock.wall_ms() + self._pause_ms(failures)
            if not isinstance(error, ActorFailedError):  # the runtime has logged what the actor raised
                self._note_failure(str(entry), error)
        if next_ms is not None:
            self._keep(name, entry.slot, next_ms, failures=failures, lost=lost, anew=entry.anew)

    def _note_failure(self, what: str, error: Exception) -> None:
        """Warn once a minute: a store that does not answer fails all deliveries."""
        if self._delivery_trouble.failed(asyncio.get_running_loop().time()):
            log.warning("reminders are late: this host tries again", first=what, error=str(error))

    async def _in_turn(self, entry: _Entry) -> int | None:
        """Wait for a turn of the actor, and deliver the reminder in it. Returns when to look at it again."""
        actor_type, actor_id, reminder = entry.name
        waited, begun = False, ""

        async def body() -> int | StoreError | None:
            activation.preparing = reminder
            if waited:
                self._take_place(entry)
            try:
                found = await self._begin(activation, entry, begun)
            except StoreUnavailableError as error:
                return error  # the runtime would log it as the actor's
            if begun and not waited and isinstance(found, int):
                text = "on_activate has replaced a reminder that was due: on_reminder is not called"
                self.turns.warnings.warn(text, reminder=str(entry))
            return await self._turn(activation, entry, found) if isinstance(found, Reminder) else found

        while True:
            activation = self.turns.activate(actor_type, actor_id)
            if not activation.activated and activation.running is None:  # `on_activate` may end the process, too
                try:
                    found = await self._begin(activation, entry)
                except StoreError as error:
                    raise NotServedError(str(error)) from None
                except RightLostError:
                    raise NotOwnerError(f"{activation.name} moved away before its turn") from None
                if not isinstance(found, Reminder):  # `on_activate` would bring a deleted actor back
                    return found
                begun = found.token
            if activation.running is not None:
                waited = True
                self._places.pop(entry, None)
                self._at_store.discard(entry)
                self._deliver_ready()
            try:
                outcome = await self.turns.own_turn(activation, f"reminder {reminder!r}", body)
            except ActivationEndedError:
                continue
            if isinstance(outcome, StoreError):
                raise NotServedError(str(outcome))
            return outcome

    def _pause_ms(self, failures: int) -> int:
        return min(self.settings.retry_ms << min(failures - 1, 16), self.settings.retry_max_ms)

    async def _begin(self, activation: Activation, entry: _Entry, begun: str = "") -> Reminder | int | None:
        """Read the reminder and, if it is due, count this attempt in the store. Else return when to look again.

        `begun`: the reminder's token if the attempt was counted before.
        """
        with self._using_store(entry):
            reminder = await self._load(activation, entry.name[-1])
            if reminder is None or reminder.token == begun:
                return reminder
            attempt, now_ms = reminder, self._clock.wall_ms()
            if reminder.token == entry.anew:
                attempt = evolve(reminder, due_at_ms=entry.due_ms, set_ms=now_ms)
            if attempt.due_at_ms > now_ms:
                return attempt.due_at_ms
            token = self.system.token()
            attempt = evolve(attempt, attempts=reminder.attempts + 1, unfinished=entry.lost + 1, token=token)
            written = await self._replace(activation, reminder, attempt)
            entry.anew = ""
            return attempt if written else attempt.due_at_ms

    async def _turn(self, activation: Activation, entry: _Entry, reminder: Reminder) -> int | None:
        """Deliver a reminder that is due. Returns when to look at it again; None if it is done."""
        _next_ms(reminder, reminder.due_at_ms)  # raises early for a schedule that this host cannot read
        if activation.attribute is not None and activation.actor.context._in_doubt:  # noqa: SLF001
            await activation.attribute.save()  # `finish` needs the version
        if not await self._still_stored(activation, reminder):
            return reminder.due_at_ms  # another delivery looks at what the store has now
        self.turns.store_at_gate(activation)  # this host may have lost the actor while it used the store
        delivery = await self._handle(activation, entry, reminder)
        if activation.deleted:
            return None
        if delivery.rolled_back:
            raise RuntimeError(f"on_reminder has returned, but did not commit the SQL of `finish` for {entry}")
        with self._using_store(entry):
            if activation.attribute is not None:
                await self._persistently(activation, activation.attribute.save)  # before the reminder is deleted
            if delivery.offered is None:
                return await self._persistently(activation, partial(self._end, activation, delivery))
        # The transaction has written the next time of a repeating reminder, which is this one or a later one.
        return delivery.successor.due_at_ms if delivery.successor else _next_ms(reminder, reminder.due_at_ms)

    async def _still_stored(self, activation: Activation, reminder: Reminder) -> bool:
        """Whether the store still has this reminder: an interleaving method or a task may cancel or replace it."""
        while activation.preparing is None and not activation.deleted:
            activation.preparing = reminder.name
            found = await self._load(activation, reminder.name)  # the write may have come before this turn's read
            if found is None or found.token != reminder.token:
                return False
        return not activation.deleted

    async def _handle(self, activation: Activation, entry: _Entry, reminder: Reminder) -> Delivery:
        """Run `on_reminder`. However it ends, the activation knows afterwards what is stored, or stores nothing."""
        activation.delivery = delivery = Delivery(reminder, stored=reminder)
        waits = True
        try:
            await activation.actor.on_reminder(reminder.name, reminder.payload)
        except GeneratorExit:
            waits = False  # the event loop has ended
            raise
        finally:
            if waits and (turn := turn_of_task()) is not None:
                turn.handled = True
            try:
                if waits and activation.actor.context._finishing:  # noqa: SLF001
                    with self._using_store(entry):
                        await self.learn_finish(activation, delivery)
            finally:
                activation.delivery = None
        return delivery

    async def learn_finish(self, activation: Activation, delivery: Delivery) -> None:
        """Find out what the application's transaction has stored, and make sure that it stores nothing later."""
        offered, attribute, known = delivery.offered, activation.attribute, False
        assert offered is not None, "the application has the SQL"
        try:
            if not activation.deleted:
                await self._persistently(activation, partial(self._shut_out, activation, delivery))
            if attribute is not None and not activation.deleted:
                stored = await self._persistently(activation, activation.actor.context._load)  # noqa: SLF001
                known = attribute.accept_offer(stored) or attribute.undo()
        finally:
            offered.set()
            if attribute is not None and not known and not activation.deleted:
                attribute.context._end_outdated()  # noqa: SLF001

    async def _shut_out(self, activation: Activation, delivery: Delivery) -> None:
        """Note whether the SQL of the last `finish` was rolled back, and refuse it from now on. Idempotent.

        Each access waits for a transaction that has run the SQL. A new token refuses one that has not.
        """
        name, required = delivery.reminder.name, delivery.required
        renewed = required and evolve(required, token=f"{required.token}+")
        while (found := await self._load(activation, name)) and renewed and required and found.token == required.token:
            await self._replace(activation, found, renewed)
        delivery.rolled_back = bool(found and renewed and found.token == renewed.token)
        if delivery.rolled_back:
            delivery.stored = renewed

    async def _persistently(self, activation: Activation, access: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat an access until the store answers, or the actor has to leave. The handler has done its work: to give
        up would mean to run it again."""
        began_s = asyncio.get_running_loop().time()
        while True:
            try:
                return await access()
            except StoreUnavailableError as error:
                if activation.closing not in {None, DeactivationReason.STORE, DeactivationReason.REQUESTED}:
                    raise
                self._note_failure(activation.name, error)
            if asyncio.get_running_loop().time() >= began_s + LONG_MS / 1000:
                # A transaction of the application may lock this actor's row for ever: other reminders go on.
                actor = (activation.key.actor_type, activation.key.actor_id)
                self._at_store = {each for each in self._at_store if each.name[:2] != actor}
                self._deliver_ready()
            await asyncio.sleep(self.settings.retry_ms / 1000)

    async def _end(self, activation: Activation, delivery: Delivery) -> int | None:
        """Delete a delivered reminder, or write its successor or its next time. Returns that time."""
        reminder = delivery.reminder
        following = delivery.successor or self.following(reminder)
        if following is not None:
            await self._replace(activation, reminder, following)
            return following.due_at_ms
        store, fence = self.turns.store_at_gate(activation), activation.right.fence
        deleting = store.delete_reminder(activation.key, reminder.name, fence=fence, token=reminder.token)
        await accessed(self.turns, activation, deleting)
        return None

    def following(self, reminder: Reminder) -> Reminder | None:
        """A delivered reminder at its first time that has not passed yet. None if the reminder is done."""
        now_ms = max(self._clock.wall_ms(), reminder.due_at_ms)  # the clock may have been set back
        next_ms = _next_ms(reminder, now_ms)
        if next_ms is None:
            return None
        return evolve(reminder, due_at_ms=next_ms, set_ms=now_ms, token=self.system.token(), attempts=0, unfinished=0)

    async def _load(self, activation: Activation, name: str) -> Reminder | None:
        store, fence = self.turns.store_at_gate(activation), activation.right.fence
        return await accessed(self.turns, activation, store.load_reminder(activation.key, name, fence=fence))

    async def _replace(self, activation: Activation, present: Reminder, following: Reminder) -> bool:
        """Write a reminder in place of `present`. Returns False if that is not there any more."""
        store, fence = self.turns.store_at_gate(activation), activation.right.fence
        writing = store.save_reminder(following, fence=fence, replaces=present.token)
        return await accessed(self.turns, activation, writing)

    async def close(self) -> None:
        """Deliver nothing any more. Idempotent."""
        self._closed = True
        self._clock.close()
        for timer in (self._timer, self._scan_timer, self._place_check):
            if timer is not None:
                timer.cancel()
        tasks = [*self._deliveries, *([self._scanning] if self._scanning is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _first_ms(times: Times, now_ms: int) -> int:
    """Raises ValueError for times that contradict each other, or are none."""
    if times.schedule is not None:
        if times.due_ms is not None or times.period_ms is not None:
            raise ValueError("a schedule says when it comes: due_ms and period_ms are for others")
        return next_time_ms(times.schedule, now_ms)
    if times.due_ms is None:
        raise ValueError("due_ms or schedule has to say when it comes")
    problem = number_problem("due_ms", times.due_ms, 0)
    if problem:
        raise ValueError(problem)
    return now_ms + times.due_ms


def _next_ms(reminder: Reminder, now_ms: int) -> int | None:
    """The first time of a repeating reminder after `now_ms`; None for other reminders."""
    if reminder.schedule is not None:
        return next_time_ms(reminder.schedule, now_ms)
    if reminder.period_ms is None:
        return None
    return reminder.due_at_ms + ((now_ms - reminder.due_at_ms) // reminder.period_ms + 1) * reminder.period_ms


def _anew_ms(reminder: Reminder, now_ms: int) -> int:
    """The time of a reminder that a wrong clock has set: its next time, or its whole delay from now on."""
    delay_ms = reminder.due_at_ms - reminder.set_ms
    if reminder.schedule is None and delay_ms > (reminder.period_ms or 0):
        return now_ms + delay_ms
    return _next_ms(reminder, now_ms) or now_ms


def _note_replaced(activation: Activation, name: str) -> None:
    """If the reminder of this name is being delivered, note that the store may not have it any more. Its
    successor stays, because the write may fail: else the new token keeps the successor out of the store."""
    delivery = activation.delivery
    if delivery is not None and delivery.reminder.name == name:
        delivery.stored = None


def _names(entries: list[_Entry]) -> str:
    more = f" and {len(entries) - NAMED_MAX} more" if len(entries) > NAMED_MAX else ""
    return ", ".join(map(str, entries[:NAMED_MAX])) + more


def _slots(spans: Iterable[Held | SlotRun]) -> Iterable[tuple[str, int]]:
    return ((span.actor_type, slot) for span in spans for slot in range(span.first, span.first + span.count))
