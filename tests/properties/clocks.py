"""A random walk over `ReceiptClock`, whose wall clock steps again and again, for durations around the code's limits."""

from collections import Counter
from random import Random

from attrs import define

from callboard.host.runtime.transactions import receipt_clock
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


def walk_clocks(seed: int) -> Counter[str]:
    """Check that the bounds include a time that has lasted, and that they meet once it is observed for long enough."""
    random, clock, exercised = Random(seed), _Clock(), Counter[str]()
    bounds = receipt_clock.ReceiptClock(clock)
    trusted_ms, gap_ms, step_ms = receipt_clock.TRUSTED_AFTER_MS, receipt_clock.GAP_MS_MAX, receipt_clock.STEP_MS + 1
    lasting, history = {0}, []
    """The offsets that the clock may trust: the one that it does, and any that has lasted since."""
    for _ in range(random.randint(1, 8)):
        offset_ms = random.choice([each for each in (0, step_ms, -step_ms, DAY_MS, -DAY_MS) if each != clock.offset_ms])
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
            observed_ms += min(wait_ms, gap_ms)
        exercised["trusted steps" if observed_ms >= trusted_ms else "brief steps"] += 1
    return exercised
