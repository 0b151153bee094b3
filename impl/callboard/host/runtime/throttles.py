"""Queues in which turns wait for the CPU or the store before they begin.

Without them, excess work would queue in the event loop or the store, where it can no longer be rejected.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from abc import ABC, abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable
from heapq import heappop, heappush

from callboard.host.common.demand import GAIN, MethodCost, OverloadMeter, ThroughputMeter, Ticket
from callboard.host.common.errors import BusyError
from callboard.system import Clock
from callboard.util.futures import fail

SLICE_MS = 5
"""After turns have computed for this long, the event loop serves its sockets and timers before another begins."""
TURN_CPU_MS_MIN = 0.05
LONG_STEP_MS = 15
"""A turn is long if the previous turn of its method held the event loop for this long."""
FLUSH_ITERATIONS = 10
"""Enough event loop iterations for a call to get from its socket to a queue, or for a reply to get back."""
GIL_HANDOFF_S = 20e-6
"""A real sleep after each slice, for iterations that are even shorter than the switch interval."""
STORE_QUEUE_MS = 500
"""The maximum backlog that calls may build up in the store, capped at a quarter of their timeout."""
ACCESSES_MIN = 2
ACCESSES_INITIAL = 64
"""The concurrency limit until the store has been measured."""
SATURATED_LATENCY = 2.5
"""A saturated store exceeds this multiple of its unloaded latency. Waiting for the previous batch only doubles it."""
CAPACITY_TTL_MS = 60_000
"""How long the throughput of a saturated store counts as its capacity."""
PACE_MIN, PACE_MAX = 0.9, 1.15
"""The share of the capacity at which late writers are admitted. It starts low, so that the store's backlog drains, and
rises over `CAPACITY_TTL_MS`, so that a store that is still slow is measured again before its capacity expires."""
PACE_BURST_MS = 100
FLOODED_LATENCY = 4
"""A flooded store exceeds this multiple of the intended queue time."""
POLL_MS = 10


class Throttle(ABC):
    """A priority queue in front of one resource. `reject` counts a shed call and returns its error."""

    def __init__(self, resource: str, clock: Clock, reject: Callable[[str], BusyError]) -> None:
        self.resource = resource
        self.meter = OverloadMeter()
        self.waiting: OrderedDict[Ticket, int] = OrderedDict()
        """When each ticket began to wait, oldest first."""
        self._clock = clock
        self._reject = reject
        self._ranked: list[tuple[int, int, Ticket]] = []
        self._numbers = itertools.count()
        self._wakeup: asyncio.Handle | None = None

    def try_acquire(self, ticket: Ticket, now_ms: int) -> bool:
        """Try to admit the turn without blocking."""
        if self.waiting or not self._has_room(ticket, now_ms):
            return False
        self.meter.started += 1
        self._take(ticket, now_ms)
        return True

    async def acquire(self, ticket: Ticket) -> None:
        """Wait until the turn is admitted. Raises BusyError if it is shed."""
        loop, now_ms = asyncio.get_running_loop(), self._clock.now_ms()
        ticket.waiter = loop.create_future()
        ticket.has_queued |= bool(self.waiting)
        self.waiting[ticket] = now_ms
        heappush(self._ranked, (ticket.rank, next(self._numbers), ticket))
        self._schedule_wakeup(now_ms)
        timer = loop.call_later((ticket.deadline_ms - now_ms) / 1000, self.shed, ticket)
        try:
            await ticket.waiter
        finally:
            timer.cancel()
            self.waiting.pop(ticket, None)

    def shed(self, ticket: Ticket) -> None:
        """Reject a call if it is still waiting."""
        if self.waiting.pop(ticket, None) is not None and ticket.waiter is not None:
            fail(ticket.waiter, self._reject(self.resource))

    def close(self) -> None:
        """Stop the timer. Waiting turns are cancelled by their executor."""
        if self._wakeup is not None:
            self._wakeup.cancel()

    def _admit_next(self, now_ms: int) -> Ticket | None:
        """Wake the first waiting turn that can meet its deadline, if there is room."""
        while self._ranked:
            ticket = self._ranked[0][-1]
            if ticket in self.waiting and ticket.waiter is not None and not ticket.waiter.done():
                if ticket.is_late(now_ms):
                    self.shed(ticket)
                elif self._has_room(ticket, now_ms):
                    heappop(self._ranked)
                    del self.waiting[ticket]
                    self.meter.started += 1
                    self._take(ticket, now_ms)
                    ticket.waiter.set_result(None)
                    return ticket
                else:
                    return None
            heappop(self._ranked)
        return None

    @abstractmethod
    def _has_room(self, ticket: Ticket, now_ms: int) -> bool: ...

    @abstractmethod
    def _take(self, ticket: Ticket, now_ms: int) -> None: ...

    @abstractmethod
    def _schedule_wakeup(self, now_ms: int) -> None: ...


class CpuThrottle(Throttle):
    """Keeps iterations of the event loop short, so that lease renewals, probes and rejections stay timely.

    A turn that has begun cannot be held back. So the CPU time that its method usually needs after an `await` is
    reserved in advance, in a leaky bucket.

    A reply takes several iterations to leave the host, and would miss its deadline if each ran a long turn. So a flush
    precedes every long turn: the loop reads new calls, `shed_expiring` rejects those that would expire before the given
    end of the turn, and the loop sends all replies.
    """

    def __init__(
        self, resource: str, clock: Clock, reject: Callable[[str], BusyError], shed_expiring: Callable[[int], None]
    ) -> None:
        super().__init__(resource, clock, reject)
        self._shed_expiring = shed_expiring
        self._flush_iterations = 0
        self._flush_began_ms = 0
        self._is_flushed = False
        self._used_ms = 0.0
        self._gil_held_ms = 0
        self._reserved_until_ms = 0.0

    def charge(self, cpu_ms: int) -> None:
        """Count CPU time that a turn has used."""
        self._used_ms += cpu_ms
        self._gil_held_ms += cpu_ms
        if self._used_ms >= SLICE_MS and self._wakeup is None:
            self._wakeup = asyncio.get_running_loop().call_soon(self._begin_slice)

    def release(self, ticket: Ticket) -> None:
        """Refund the unused part of a finished turn's CPU reservation, if it exceeds 1 ms."""
        if ticket.reserved_cpu_ms > ticket.deferred_cpu_ms + 1:  # the clock counts whole milliseconds
            self._reserved_until_ms -= ticket.reserved_cpu_ms - ticket.deferred_cpu_ms

    def _has_room(self, ticket: Ticket, now_ms: int) -> bool:
        if ticket.cost.step_ms >= LONG_STEP_MS and not self._is_flushed:
            return False
        return self._used_ms < SLICE_MS and self._reserved_until_ms < now_ms + SLICE_MS

    def _take(self, ticket: Ticket, now_ms: int) -> None:
        if self._is_flushed and ticket.cost.step_ms >= LONG_STEP_MS:
            self._flush_iterations, self._is_flushed = 0, False
        if ticket.cost.deferred_cpu_ms:
            ticket.reserved_cpu_ms = ticket.cost.deferred_cpu_ms
            self._reserved_until_ms = max(self._reserved_until_ms, now_ms) + ticket.reserved_cpu_ms

    def _schedule_wakeup(self, now_ms: int) -> None:
        if self._wakeup is None:
            loop, wait_ms = asyncio.get_running_loop(), self._reserved_until_ms - now_ms - SLICE_MS
            if wait_ms < 0:
                self._wakeup = loop.call_soon(self._begin_slice)
            else:
                self._wakeup = loop.call_later(min(wait_ms + 1, POLL_MS) / 1000, self._begin_slice)

    def _begin_slice(self) -> None:
        self._wakeup, self._used_ms = None, 0
        if self._gil_held_ms >= SLICE_MS:
            self._gil_held_ms = 0
            time.sleep(GIL_HANDOFF_S)
        now_ms, planned_ms = self._clock.now_ms(), 0.0
        while planned_ms < SLICE_MS and (ticket := self._admit_next(now_ms)):
            planned_ms += SLICE_MS if ticket.cost.cpu_ms is None else max(ticket.cost.cpu_ms, TURN_CPU_MS_MIN)
        if planned_ms:
            self._used_ms = SLICE_MS  # no new turn may overtake those that were just woken
        if not self._ranked:
            self._flush_iterations, self._is_flushed = 0, False
        elif not planned_ms:
            self._advance_flush(self._ranked[0][-1], now_ms)
        if planned_ms or self._ranked:
            self._schedule_wakeup(now_ms)

    def _advance_flush(self, ticket: Ticket, now_ms: int) -> None:
        """Count an iteration in which no turn began. `ticket` is the next in line."""
        if ticket.cost.step_ms < LONG_STEP_MS:
            return
        if not self._flush_iterations:
            self._flush_began_ms = now_ms
        self._flush_iterations += 1
        if self._flush_iterations == FLUSH_ITERATIONS:
            time.sleep(GIL_HANDOFF_S)
            ends_ms = now_ms + ticket.cost.estimate_step_ms()
            if ends_ms < ticket.deadline_ms:  # otherwise the turn only runs in case the estimate is wrong
                self._shed_expiring(ends_ms)
        is_overdue = now_ms - self._flush_began_ms >= ticket.cost.step_ms  # other work makes the iterations slow
        self._is_flushed = is_overdue or self._flush_iterations >= 2 * FLUSH_ITERATIONS


class StoreThrottle(Throttle):
    """An adaptive concurrency limit for state loads or commits, based on the store's measured throughput.

    By Little's law, throughput is the number of accesses in flight divided by their latency. The limit therefore grows
    while more concurrency raises throughput, and stops growing once it only adds latency.

    A turn reserves its place before its method runs. The reservation expires, since a method may wait indefinitely.
    """

    def __init__(self, resource: str, clock: Clock, reject: Callable[[str], BusyError]) -> None:
        super().__init__(resource, clock, reject)
        self.latency_ms = 0.0
        self._unloaded_latency_ms = 0.0
        self._concurrency = 0.0
        self._samples: deque[tuple[int, int]] = deque(maxlen=3)
        """Recent latencies and concurrencies. Their median counts, so that one locked row does not lower the limit."""
        self._in_flight = 0
        """Includes the accesses of timers, reminders and background tasks, which are not throttled."""
        self._completed = 0
        """How many accesses have ended before their call's deadline."""
        self._holders: set[Ticket] = set()
        self._reservations: OrderedDict[Ticket, int] = OrderedDict()
        self._admitted_ms = 0

    def begin_access(self, ticket: Ticket | None) -> tuple[int, int, int]:
        """Begin to measure an access. Pass the result to `end_access`."""
        if ticket is not None:
            self._reservations.pop(ticket, None)
            self._holders.add(ticket)
        self._in_flight += 1
        return self._clock.now_ms(), self._in_flight, self._completed

    def end_access(self, ticket: Ticket | None, began_ms: int, concurrency: int, completed_before: int) -> None:
        """Record an access, whatever its outcome, and release its place."""
        self._in_flight -= 1
        now_ms = self._clock.now_ms()
        if ticket is None or now_ms < ticket.deadline_ms:
            self._completed += 1
        else:  # the accesses ahead of this one may have timed out too, which is not throughput
            concurrency = min(concurrency, max(self._completed - completed_before, ACCESSES_MIN + 1))
        self._samples.append((now_ms - began_ms, concurrency))
        latency_ms, concurrency = sorted(self._samples)[(len(self._samples) - 1) // 2]
        gain = GAIN if self._concurrency else 1
        if concurrency <= ACCESSES_MIN or latency_ms < self._unloaded_latency_ms:
            self._unloaded_latency_ms += gain * (latency_ms - self._unloaded_latency_ms)
        self.latency_ms += gain * (latency_ms - self.latency_ms)
        self._concurrency += gain * (concurrency - self._concurrency)
        if ticket is not None:
            self.release(ticket)

    def pin(self, ticket: Ticket) -> None:
        """Keep the turn's reservation, if it has one, from expiring until `unpin`."""
        if self._reservations.pop(ticket, None) is not None:
            self._holders.add(ticket)

    def unpin(self, ticket: Ticket) -> None:
        """Restart the expiry of a pinned reservation."""
        if ticket in self._holders:
            self._holders.remove(ticket)
            self._reservations[ticket] = self._clock.now_ms()

    def release(self, ticket: Ticket) -> None:
        """Release the turn's reservation. Idempotent."""
        self._reservations.pop(ticket, None)
        self._holders.discard(ticket)
        while self.waiting and self._admit_next(self._clock.now_ms()):
            pass

    def _has_room(self, ticket: Ticket, now_ms: int) -> bool:
        if len(self._holders) + len(self._reservations) < ACCESSES_MIN:
            return True
        queue_ms = self._compute_queue_ms(ticket)
        if now_ms - self._admitted_ms > queue_ms:  # probe: the holders may all be waiting for locked rows
            return True
        if not self._concurrency:
            return self._count_places(now_ms - POLL_MS) < ACCESSES_INITIAL
        taken = self._count_places(now_ms - min(queue_ms, STORE_QUEUE_MS) / 2)
        return taken * self.latency_ms < self._concurrency * queue_ms

    def _compute_queue_ms(self, ticket: Ticket) -> float:
        return max(min(ticket.timeout_ms / 4, STORE_QUEUE_MS), 2 * self._unloaded_latency_ms)

    def _count_places(self, expired_ms: float) -> int:
        """Drop the reservations made up to `expired_ms`, and return how many places remain taken."""
        while self._reservations and next(iter(self._reservations.values())) <= expired_ms:
            self._reservations.popitem(last=False)[0].cost.writes_late = True
        return len(self._holders) + len(self._reservations)

    def _take(self, ticket: Ticket, now_ms: int) -> None:
        self._reservations[ticket] = self._admitted_ms = now_ms

    def _schedule_wakeup(self, now_ms: int) -> None:  # noqa: ARG002
        if self._wakeup is None:
            self._wakeup = asyncio.get_running_loop().call_later(POLL_MS / 1000, self._poll)

    def _poll(self) -> None:
        self._wakeup, now_ms = None, self._clock.now_ms()
        while self._admit_next(now_ms):
            pass
        if self._ranked:
            self._schedule_wakeup(now_ms)


class CommitThrottle(StoreThrottle):
    """Also accounts for what methods do between their admission and their commit.

    Only the share of turns that are expected to write reserve a place. Otherwise a method that waits for something and
    rarely writes would be held back while the store is idle.

    The store's current backlog says nothing about a turn that will write seconds later. Such turns are paced at the
    store's capacity instead, and wait while more are pending than it can serve on time (Little's law again). Until the
    store is saturated its capacity is unknown, and they are admitted as if it had not been measured.
    """

    def __init__(self, resource: str, clock: Clock, reject: Callable[[str], BusyError]) -> None:
        super().__init__(resource, clock, reject)
        self._expected_commits = 0.0
        self._pending: dict[MethodCost, set[Ticket]] = {}
        """The late writers that have yet to complete their expected commit, by method."""
        self._throughput = ThroughputMeter()
        self._capacity_per_ms = 0.0
        self._capacity_expires_ms = -math.inf
        self._timed_out_ms = -math.inf
        self._paced_until_ms = 0.0

    def begin_access(self, ticket: Ticket | None) -> tuple[int, int, int]:
        """Also measure how long the turn took to reach its commit."""
        is_prompt = ticket in self._reservations
        now_ms, in_flight, _ = access = super().begin_access(ticket)
        if in_flight == 1:
            self._throughput.busy_since_ms = now_ms
        if ticket is not None and ticket.cost.writes_late and ticket.began_ms is not None:
            cost, delay_ms = ticket.cost, now_ms - ticket.began_ms
            cost.commit_delay_ms += (GAIN if cost.commit_delay_ms else 1) * (delay_ms - cost.commit_delay_ms)
            if is_prompt and delay_ms < STORE_QUEUE_MS / 2:
                cost.writes_late = False
        return access

    def end_access(self, ticket: Ticket | None, began_ms: int, concurrency: int, completed_before: int) -> None:
        """Also measure the store's capacity, unless the store is fast and no late writer is pending."""
        if self._pending or self.latency_ms > POLL_MS:
            self._measure_capacity(ticket, began_ms)
        else:
            self._throughput.busy_since_ms = began_ms
        super().end_access(ticket, began_ms, concurrency, completed_before)

    def _measure_capacity(self, ticket: Ticket | None, began_ms: int) -> None:
        now_ms = self._clock.now_ms()
        latency_ms = min(now_ms - began_ms, self.latency_ms)
        is_saturated = latency_ms > STORE_QUEUE_MS / 2 and latency_ms > SATURATED_LATENCY * self._unloaded_latency_ms
        if is_saturated:
            self._capacity_expires_ms = now_ms + CAPACITY_TTL_MS
        if ticket is not None and now_ms >= ticket.deadline_ms:
            self._timed_out_ms = now_ms
        else:
            rate = self._throughput.record(now_ms, ticket is not None)  # timers use capacity that calls cannot have
            # The rate is only a lower bound if the store had room, or has worked for callers that are gone.
            if rate > self._capacity_per_ms or (is_saturated and began_ms > self._timed_out_ms):
                self._capacity_per_ms = rate

    def release(self, ticket: Ticket) -> None:
        """Give up the turn's place. Idempotent."""
        if pending := self._pending.get(ticket.cost):
            pending.discard(ticket)
            if not pending:
                del self._pending[ticket.cost]
        super().release(ticket)

    def is_paced(self, ticket: Ticket) -> bool:
        """Return whether the turn is admitted at the store's measured capacity."""
        return ticket.cost.writes_late and self._clock.now_ms() < self._capacity_expires_ms

    def is_flooded(self, ticket: Ticket) -> bool:
        """Return whether the store's backlog is far longer than this throttle allows for the call."""
        return self.latency_ms > FLOODED_LATENCY * self._compute_queue_ms(ticket)

    def _has_room(self, ticket: Ticket, now_ms: int) -> bool:
        if not ticket.cost.writes_late:
            return super()._has_room(ticket, now_ms)
        if now_ms >= self._capacity_expires_ms:
            taken = self._count_places(now_ms - POLL_MS)
            return taken < ACCESSES_INITIAL * ticket.cost.commit_share or super()._has_room(ticket, now_ms)
        queue_ms = self._compute_queue_ms(ticket)
        if self.is_flooded(ticket) and self._in_flight > FLOODED_LATENCY * queue_ms * self._capacity_per_ms:
            return False
        if now_ms - self._admitted_ms > queue_ms:  # probe, as above
            return True
        demand = sum(len(turns) / (cost.commit_delay_ms + 2 * queue_ms) for cost, turns in self._pending.items())
        return demand <= self._capacity_per_ms and self._paced_until_ms < now_ms + PACE_BURST_MS

    def _take(self, ticket: Ticket, now_ms: int) -> None:
        self._admitted_ms = now_ms
        self._expected_commits += ticket.cost.commit_share
        if self._expected_commits >= 1:
            self._expected_commits -= 1
            self._reservations[ticket] = now_ms
            if ticket.cost.writes_late:
                self._pending.setdefault(ticket.cost, set()).add(ticket)
            if (left_ms := self._capacity_expires_ms - now_ms) > 0:
                pace = PACE_MAX - (PACE_MAX - PACE_MIN) * left_ms / CAPACITY_TTL_MS
                interval_ms = 1 / max(pace * self._capacity_per_ms, 1 / STORE_QUEUE_MS)
                # Prompt writers use up the pace without waiting for it, so their debt needs a bound.
                self._paced_until_ms = min(max(self._paced_until_ms, now_ms), now_ms + STORE_QUEUE_MS) + interval_ms
