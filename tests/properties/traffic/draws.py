"""Draws plans of traffic. Every search can draw every feature; they differ in what they favor.

Each plan omits many features and exaggerates others, which reaches deeper states than an even mix. Sizes and durations
are drawn around the current limits (see ../limits), so a limit that is added there needs no plan of its own.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from random import Random

from attrs import evolve, frozen

from callboard.host import cleaner
from callboard.host.runtime.transactions import receipt_clock
from callboard.host.stores.rows import receipts
from callboard.testing.fault_mix import CLIENT
from tests.properties.limits import draw_around, read_limits
from tests.properties.limits.runtime import CAPACITIES, TRAFFIC
from tests.properties.schedules.waits import select_waits_ms
from tests.properties.traffic.plans import (
    CALLS,
    HOSTS,
    HOUR_MS,
    MINUTE_MS,
    SECOND_MS,
    Event,
    Kind,
    Plan,
    Request,
    Trouble,
    Wave,
)
from tests.properties.traffic.variants import maybe_add_fan_out, vary_plan

ENTRY_KEYS = "abcd"
"""So few that neighboring turns often change or read the same entry."""
CROWD_MAX = 32
"""The most calls of a wave that does not wait for answers."""
CALLERS_MAX = 10
REQUESTS_MAX = 80
"""Once a plan has this many requests, its calls send nothing more. Several small plans find more than a large one."""


@frozen(kw_only=True)
class Aim:
    """What a search favors. Each share is of its plans, or of its disturbed ones, or of their waves.

    Attributes:
        calls: The usual range of a wave's calls.
        sends: For each plan, one of these lists has the numbers of messages, reminders or timers that a call can send.
        journals: For each plan, one of these lists has the journals that are called.
        longest_ms: For each plan, one of these bounds its delays, pauses and events.
        sustained: The share of the waves whose callers each make one call after another.
        faults: The share with a faulty store.
        events: The share with events.
        steps: The share with steps of the clocks.
        mailboxes: The sizes of a mailbox.
        expiries: The share whose timeouts and repeats are spread over hours.
    """

    calls: tuple[int, int]
    sends: Sequence[Sequence[int]]
    journals: Sequence[Sequence[int]] = ((0,), (0, 0, 0, 1))
    longest_ms: Sequence[int]
    sustained: float
    faults: float = 0.55
    events: float = 0.25
    steps: float = 0.05
    mailboxes: Sequence[int] = (*[1000] * 8, 4, 16)
    expiries: float = 0


class _Generator:
    """Draws one plan."""

    def __init__(self, random: Random, aim: Aim) -> None:
        self.random, self.aim, self.limits = random, aim, read_limits(TRAFFIC[0])
        self.waits_ms = select_waits_ms(self.limits)
        self.numbers = count(1)
        self.has_expiries = random.random() < aim.expiries
        self.is_disturbed = random.random() < 0.7
        """Faults end activations early, and excuse failed calls and late messages. So many plans have none."""
        self.longest_ms = random.choice(aim.longest_ms)
        self.plan = self._draw_settings()
        self.round_trip_ms = 2 * self.plan.latency_ms + self.plan.commit_ms
        self.journals, self.sends = random.choice(aim.journals), random.choice(aim.sends)
        self.kinds = random.choices(CALLS, k=random.choice([1, 3])) * random.choice([3, 9])
        self.kinds += [Kind.DELETION] * self._has(0.25)
        self.kinds += [Kind.READ] * random.choice([0, 0, 1, 3])
        self.saving_share = random.choice([0, 0, 0, 0.3])
        self.sent_kinds = random.choices(
            [Kind.MESSAGE] * 6 + [Kind.REMINDER] * 2 + [Kind.TIMER], k=random.randint(1, 3)
        )
        self.delays_ms = self._draw_delays()
        self.timeouts_ms = self._draw_timeouts()
        self.troubles = random.sample([Trouble.RAISES, Trouble.ASKS_FOR_A_RETRY], random.randint(0, 2))
        self.troubles += [each for each in (Trouble.HANGS, Trouble.CRASHES) if self._has(aim.events / 3)]
        self.has_waits = random.random() < 0.5
        """Whether methods read entries and sleep. Without that, turns outrun the store, and queue behind commits."""
        self.keys = [f"key-{number:03}" for number in range(200)]
        if random.random() < 0.6:  # the host looks up only the keys that do not ascend
            random.shuffle(self.keys)

    def _has(self, share: float) -> bool:
        """Return whether the plan has a disturbance that this share of the disturbed ones have."""
        return self.is_disturbed and self.random.random() < share

    # -- around the limits

    def _draw_duration_ms(self, most_ms: int) -> int:
        """Return a duration around a waiting time of the code, or around the lease. The longer ones are favored."""
        waits_ms = {each for each in self.waits_ms.values() if each <= most_ms}
        return draw_around(self.random, max(self.random.choices([most_ms, *sorted(waits_ms)], k=2)))

    def _draw_size(self, usual: tuple[int, int]) -> int:
        """Return a number in the usual range, or one around a few times a size of the code."""
        if self.random.random() < 0.7:
            return self.random.randint(*usual)
        sizes = [value for name, value in self.limits.items() if name not in self.waits_ms and value > 1]
        size = self.random.choice([each for each in sizes if each <= CROWD_MAX])
        return min(CROWD_MAX, usual[0] + draw_around(self.random, self.random.randint(1, 4) * size))

    def _draw_expiry_ms(self) -> int:
        return max(SECOND_MS, self._draw_duration_ms(min(HOUR_MS, 10 * cleaner.INTERVAL_MS)))

    # -- what holds for a whole plan

    def _draw_settings(self) -> Plan:
        random = self.random
        faults = random.sample(["rejected", "rejected", "response lost", "request lost", "late 1", "late 3"], 2)
        has_faults = self._has(self.aim.faults)
        read_faults = random.choices(
            ["response lost", "request lost", "late 2", *["none"] * random.choice([4, 20])], k=60
        )
        latency_ms, is_long = random.choice([1, 4, 4, 20]), self.has_expiries or self.longest_ms > 10 * SECOND_MS
        return Plan(
            seed=random.getrandbits(32),
            pipelined=tuple(kind for kind, share in (("Journal", 0.8), ("Annex", 0.5)) if random.random() < share),
            periods_ms=(self._draw_expiry_ms(), self._draw_expiry_ms()),
            idle_timeout_ms=random.choice([SECOND_MS, 30 * SECOND_MS, 10 * MINUTE_MS, 10 * MINUTE_MS, 10 * HOUR_MS]),
            latency_ms=latency_ms,
            commit_ms=random.choice([0, 10, 30]) * min(latency_ms, 4),
            shared_rejections=random.choice([0.2, 0.5, 1]) * self._has(0.5),
            commit_faults=(*faults, *["none"] * random.choice([6, 20])) if has_faults else ("none",),
            read_faults=tuple(read_faults) if has_faults and random.random() < 0.4 else (),
            hang_ms=self._draw_duration_ms(random.choice([SECOND_MS, 10 * SECOND_MS])),
            is_cramped=any(self.limits[name] in values for name, values in CAPACITIES.values.items()),
            mailbox_max=random.choice(self.aim.mailboxes),
            lease_ms=random.choice([24_000, 60_000] if is_long else [6_000, 24_000]),
        )

    def _draw_delays(self) -> list[int | None]:
        """Return delays that end during a wave or after it. With few, work falls due in crowds, else in any order."""
        random, delays_ms = self.random, list[int | None]()
        scales_ms = [None, None, *(each * self.round_trip_ms for each in (1, 1, 4, 16)), self.longest_ms]
        for scale_ms in random.sample(scales_ms, random.choice([1, 2, 2, 3])):
            drawn_ms = [scale_ms and self._draw_duration_ms(scale_ms) for _ in range(random.choice([1, 8]))]
            delays_ms += drawn_ms * (8 // len(drawn_ms))
        return delays_ms

    def _draw_timeouts(self) -> list[int]:
        if self.has_expiries:
            return [self._draw_expiry_ms() for _ in range(3)]
        is_impatient = self._has(0.3)
        return [30_000] * 4 + [self.random.randint(1, 15 * self.round_trip_ms)] * is_impatient

    def _draw_clock_steps(self) -> Iterator[tuple[int, int]]:
        """Let steps follow each other. One that the grace period does not cover must end before a host trusts it."""
        random, trusted_ms, apart_ms = self.random, receipt_clock.TRUSTED_AFTER_MS, 2 * receipt_clock.STEP_MS
        covered_ms = min(receipts.GRACE_MS, self.plan.idle_timeout_ms // 2) // 3
        waves_ms = 30 * self.round_trip_ms + self.longest_ms
        yield 0, random.choice([random.randint(0, waves_ms), self._draw_duration_ms(min(trusted_ms, waves_ms))])
        taken_ms = [-covered_ms, 0, covered_ms]
        for _ in range(random.randint(1, 4)):
            size_ms = random.choice([self._draw_duration_ms(MINUTE_MS), 10 * MINUTE_MS, 3 * HOUR_MS])
            offset_ms, lasts_ms = random.choice([-1, 1]) * size_ms, self._draw_duration_ms(trusted_ms)
            if size_ms <= covered_ms:
                yield offset_ms, lasts_ms
            elif all(abs(offset_ms - each) > apart_ms for each in taken_ms):  # one that recurs could look unbroken
                taken_ms.append(offset_ms)
                yield offset_ms, min(lasts_ms, trusted_ms - 10)

    # -- requests

    def _draw_call(self, after_ms: int, shares: Sequence[float]) -> Request:
        random = self.random
        kind, journal = random.choice(self.kinds), random.choice(self.journals)
        if kind not in CALLS:
            return Request(next(self.numbers), kind, journal, after_ms)
        call = self._draw_turn(kind, journal, random.choice(self.sends))
        call = evolve(call, after_ms=after_ms, timeout_ms=random.choice(self.timeouts_ms), period=random.randrange(2))
        call = evolve(call, saves=random.random() < self.saving_share)
        if kind is not Kind.OWN_KEY:
            return call
        repeats = tuple(sorted(random.sample(shares, random.randrange(3))))
        return evolve(call, key=self.keys.pop(0), repeats=repeats, reuses_key=random.random() < 0.05)

    def _draw_sent(self, sender: Kind, journal: int) -> Request:
        random, kind = self.random, self.random.choice(self.sent_kinds)
        if sender is Kind.MESSAGE and kind is Kind.REMINDER:  # at their limits, each would wait for the other
            kind = Kind.MESSAGE
        delay_ms = random.choice(self.delays_ms)
        if kind is Kind.MESSAGE:
            journal = random.choice([0, *self.journals])
        else:
            delay_ms = delay_ms or 0
        return evolve(self._draw_turn(kind, journal, int(random.random() < 0.15)), delay_ms=delay_ms)

    def _draw_turn(self, kind: Kind, journal: int, sends: int) -> Request:
        random, number = self.random, next(self.numbers)
        trouble = random.choice(self.troubles) if self.troubles and random.random() < 0.1 else Trouble.NONE
        if trouble is Trouble.CRASHES and random.random() < 0.7:  # each costs a failover
            self.troubles.remove(trouble)
        changes = random.randrange(4 if kind in CALLS else 3)  # only a call may exceed a limit each time
        return Request(
            number,
            kind,
            journal,
            reads=tuple(random.choices([*ENTRY_KEYS, ""], k=random.choice([0, 0, 0, 1, 2]) * self.has_waits)),
            changes=tuple((key, random.random() < 0.7) for key in random.choices(ENTRY_KEYS, k=changes)),
            works_ms=random.choice([0, 0, 0, 0, 0, 1, 4]) * self.plan.latency_ms * self.has_waits,
            trouble=trouble,
            troubled_runs=1 if trouble is Trouble.NONE else random.choice([1, 1, 1, 2, 3]),
            sends=tuple(self._draw_sent(kind, journal) for _ in range(sends if number < REQUESTS_MAX else 0)),
        )

    # -- waves

    def _draw_wave(self, events: Sequence[Event], *, is_first: bool) -> Wave:
        """Let calls keep arriving for as long as several commits take, so that each commit has turns behind it."""
        random, trip_ms = self.random, self.round_trip_ms
        steady_ms = [draw_around(random, trip_ms) for _ in range(3)]
        sparse_ms = [0, self._draw_duration_ms(self.longest_ms // 4)]
        gaps_ms = random.choice([[0], [0, 0, trip_ms // 2], [0, 0, 0, 3 * trip_ms], steady_ms, sparse_ms])
        shares = random.choice([(0, 0, 1e-6), (0, 0.99)] if self.has_expiries else [(0, 0, 1e-6)])
        size, callers = self._draw_size(self.aim.calls), 0
        if random.random() < self.aim.sustained:  # a turn without a caller takes several round trips, too
            callers, gaps_ms = min(CALLERS_MAX, self._draw_size((2, 3))), random.choice([[0], [0, 0, trip_ms // 2]])
            size = min(2 * CROWD_MAX, callers * random.randint(self.aim.calls[0], 2 * self.aim.calls[1]) * 2 // 3)
        calls = tuple(self._draw_call(random.choice(gaps_ms), shares) for _ in range(size))
        event = random.choice(events)
        most_ms = self.longest_ms if event is Event.LOST_REPLIES else min(self.longest_ms, 10 * SECOND_MS)
        outlasts_lease = event in {Event.PAUSE, Event.ISOLATION} and random.random() < 0.6
        return Wave(
            calls,
            event,
            event_after_ms=0 if event is Event.NOTHING else random.randint(0, random.choice([2, 20]) * trip_ms),
            event_lasts_ms=draw_around(random, self.plan.lease_ms)
            if outlasts_lease
            else self._draw_duration_ms(most_ms),
            pause_ms=random.choice([0, 10 * trip_ms, *(self._draw_duration_ms(self.longest_ms) for _ in range(2))]),
            callers=callers,
            awaits_host=not is_first and random.random() < (0.6 if self.longest_ms > 10 * SECOND_MS else 0.15),
        )

    def draw(self) -> Plan:
        random, plan, events = self.random, self.plan, [Event.NOTHING]
        if self._has(self.aim.events):
            # A repeat follows a sweep or a cleanup only if replies stay lost for longer than the grace period.
            events += random.choices([*Event, *[Event.LOST_REPLIES] * 5 * self.has_expiries], k=4)
        waves = [self._draw_wave(events, is_first=True)]
        while len(waves) < 3 and sum(len(each.requests) for each in waves) < CROWD_MAX and random.random() < 0.7:
            waves.append(self._draw_wave(events, is_first=False))
        if random.random() < self.aim.steps:
            stepped = random.choice([HOSTS, (*HOSTS, CLIENT), HOSTS[:1], HOSTS[1:]])
            plan = evolve(plan, clock_steps=tuple(self._draw_clock_steps()), stepped=stepped)
        if self.has_expiries:
            until_sweep_ms = 2 * min(receipts.GRACE_MS, plan.idle_timeout_ms)
            waves[-1] = evolve(waves[-1], pause_ms=max(waves[-1].pause_ms, until_sweep_ms))
            plan = evolve(plan, awaits_expiry=not plan.clock_steps and random.random() < 0.3)
        is_short = not self.has_expiries and self.longest_ms <= 10 * SECOND_MS
        return vary_plan(evolve(plan, waves=tuple(waves)), is_short=is_short)


def draw_bursts(random: Random) -> Plan:
    """Aim at full pipelines, whose shared commits fail, are rejected, or meet the turns that have no caller."""
    aim = Aim(
        calls=(6, 16),
        sends=([0], [0, 1], [0, 0, 1], [0, 0, 0, 1, 2]),
        journals=((0,), (0,), (0, 0, 0, 1)),
        longest_ms=(100, 100, 2 * SECOND_MS),
        sustained=0.65,
    )
    return evolve(_Generator(random, aim).draw(), pipelined=("Journal",))


def draw_messages(random: Random) -> Plan:
    """Aim at the work that turns leave behind: backlogs, alarms, reminders and timers, for actors that get calls."""
    aim = Aim(
        calls=(2, 10),
        sends=([1], [0, 1], [0, 0, 1], [0, 0, 1, 3], [0, 0, 0, 12]),
        journals=((0,), (0,), (0, 1), (0, 1, 2), (0, 1, 2, 3)),
        longest_ms=(100, 2 * SECOND_MS, 10 * SECOND_MS, 2 * MINUTE_MS),
        events=0.55,
        sustained=0.3,
        steps=0.25,
    )
    return maybe_add_fan_out(_Generator(random, aim).draw())


def draw_receipts(random: Random) -> Plan:
    """Aim at sweeps and cleanups: receipts expire in another order than they were made, while replies stay lost."""
    aim = Aim(
        calls=(2, 6),
        sends=([0], [0], [0, 0, 0, 1]),
        longest_ms=(30 * SECOND_MS, 2 * MINUTE_MS, 5 * MINUTE_MS),
        sustained=0.15,
        faults=0.35,
        events=0.85,
        steps=0.4,
        expiries=1,
    )
    return _Generator(random, aim).draw()


def draw_overload(random: Random) -> Plan:
    """Aim at rejections: more calls and messages than a mailbox holds, some of which wait beyond their timeouts."""
    aim = Aim(
        calls=(15, 30),
        sends=([0, 0, 0, 2],),
        longest_ms=(100,),
        sustained=0,
        faults=0.2,
        events=0.1,
        mailboxes=(1, 2, 8),
    )
    return _Generator(random, aim).draw()
