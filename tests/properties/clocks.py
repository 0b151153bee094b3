"""Random walks over the clocks of receipts and reminders. The wall clock steps for durations around their limits."""

import asyncio
from collections import Counter
from random import Random

from attrs import define

from callboard.host.runtime.reminders import steady_clock
from callboard.host.runtime.transactions import receipt_clock
from callboard.testing.virtual_time import advance, run
from tests.properties.limits import draw_around
from tests.support.models import require

DAY_MS = 86_400_000


@define
class _Clock:
    passed_ms: int = 0
    offset_ms: int = 0

    def now_ms(self) -> int:
        return self.passed_ms

    def wall_ms(self) -> int:
        return self.passed_ms + self.offset_ms


class _LoopClock:
    """Follows the event loop, whose timers `SteadyClock` uses."""

    def __init__(self) -> None:
        self.offset_ms, self._began_s = 0, asyncio.get_running_loop().time()

    def now_ms(self) -> int:
        return round(1000 * (asyncio.get_running_loop().time() - self._began_s))

    def wall_ms(self) -> int:
        return self.now_ms() + self.offset_ms


def _draw_offset_ms(random: Random, clock: _Clock | _LoopClock, step_ms: int) -> int:
    """Return an offset that differs from the present one by more than an adjustment."""
    return random.choice([each for each in (0, step_ms + 1, -step_ms - 1, DAY_MS, -DAY_MS) if each != clock.offset_ms])


def _walk_receipt_clock(random: Random) -> Counter[str]:
    """Check that the bounds include a time that has lasted, and that they meet once it is observed for long enough."""
    clock, exercised = _Clock(), Counter[str]()
    if starts_wrong := random.random() < 0.3:
        clock.offset_ms = _draw_offset_ms(random, clock, receipt_clock.STEP_MS)
    bounds = receipt_clock.ReceiptClock(clock)
    if starts_wrong or random.random() < 0.5:
        bounds.compare(0)
    trusted_ms, gap_ms = receipt_clock.TRUSTED_AFTER_MS, receipt_clock.GAP_MS_MAX
    lasting, history = {0}, []
    """The offsets that the clock may trust: the one that it does, and any that has lasted since."""
    for step in range(random.randint(1, 8)):
        is_first_reading = starts_wrong and not step
        offset_ms = clock.offset_ms if is_first_reading else _draw_offset_ms(random, clock, receipt_clock.STEP_MS)
        lasts_ms, usual_ms = draw_around(random, trusted_ms), draw_around(random, gap_ms)
        history.append(f"{offset_ms:+} ms for {lasts_ms} ms")
        clock.offset_ms, stepped_ms, observed_ms = offset_ms, clock.passed_ms, 0
        while True:
            if observed_ms >= trusted_ms:
                lasting.add(offset_ms)
            shown = {each - clock.passed_ms for each in (bounds.read_earliest_ms(), bounds.read_latest_ms())}
            lasting &= shown
            found = f"{clock.passed_ms - stepped_ms} ms into the last of the steps {history}, the bounds are {shown}"
            require("CallsApplyOnce", bool(lasting) and offset_ms in shown, found)
            require("ReceiptsExpire", observed_ms < trusted_ms or shown == {offset_ms}, found)
            if (left_ms := stepped_ms + lasts_ms - clock.passed_ms) == 0:
                break
            wait_ms = min(left_ms, max(100, random.choice([usual_ms, usual_ms, draw_around(random, gap_ms)])))
            clock.passed_ms += wait_ms
            observed_ms += wait_ms if is_first_reading else min(wait_ms, gap_ms)
        exercised["trusted steps" if observed_ms >= trusted_ms else "brief steps"] += 1
    return exercised


async def _walk_steady_clock(random: Random) -> Counter[str]:
    """Check that reminders follow a step only once it has lasted, and then soon, and that they are told of it."""
    clock, history, changes, notices = _LoopClock(), [], 0, []
    delay_ms, check_ms, step_ms = steady_clock.JUMP_DELAY_MS, steady_clock.CLOCK_CHECK_MS, steady_clock.STEP_MS
    followed_ms = first_ms = clock.offset_ms = random.choice([0, 0, _draw_offset_ms(random, clock, step_ms)])
    steady = steady_clock.SteadyClock(clock, lambda: notices.append(clock.now_ms()))
    steady.compare(0)
    is_doubted, since_ms = first_ms > 0, 0
    for step in range(random.randint(1, 6)):
        clock.offset_ms = _draw_offset_ms(random, clock, step_ms) if step else first_ms
        stepped_ms, lasts_ms = clock.now_ms(), draw_around(random, random.choice([delay_ms, check_ms]))
        needed_ms = min(delay_ms, stepped_ms - since_ms)
        history.append(f"{clock.offset_ms:+} ms for {lasts_ms} ms")
        while True:
            lasted_ms, shown_ms = clock.now_ms() - stepped_ms, steady.wall_ms() - clock.now_ms()
            found = f"{lasted_ms} ms into the last of the steps {history}, the clock of reminders is at {shown_ms:+} ms"
            if shown_ms != followed_ms:
                may_follow = lasted_ms >= needed_ms or (is_doubted and not shown_ms)  # that corrects a first reading
                require("DelayedAreNeverEarly", shown_ms == clock.offset_ms and may_follow, found)
                followed_ms, since_ms, is_doubted, changes = shown_ms, stepped_ms, False, changes + 1
            is_in_time = shown_ms == clock.offset_ms or lasted_ms <= needed_ms + check_ms
            require("RemindersFire", is_in_time and len(notices) == changes, found)
            doubt_ms = steady.measure_doubt_ms()
            is_right = doubt_ms == first_ms * is_doubted or (clock.now_ms() >= delay_ms and not doubt_ms)
            require("DelayedAreNeverEarly", is_right, f"{found}, and doubts {doubt_ms} ms of that")
            if lasted_ms >= lasts_ms:
                break
            await advance(min(lasts_ms - lasted_ms, max(100, draw_around(random, check_ms))))
    steady.close()
    return Counter({"steps that reminders followed": changes})


def walk_clocks(seed: int) -> Counter[str]:
    return _walk_receipt_clock(Random(seed)) + run(_walk_steady_clock(Random(seed)))
