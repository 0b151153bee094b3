"""Draws the durations of faults from the waiting times of the code, so that some faults outlast each of them."""

from random import Random

from tests.properties.limits import Limits, draw_around, read_limits

UNITS_MS = {"ms": 1, "s": 1000}


def select_waits_ms(limits: Limits) -> dict[str, int]:
    """Return the limits that are waiting times, which their names show by a unit. The others are sizes."""
    units_ms = {name: UNITS_MS.get(name.rpartition("_")[2].lower()) for name in limits}
    return {name: round(limits[name] * unit_ms) for name, unit_ms in units_ms.items() if unit_ms}


def list_waits_ms(search: str) -> list[int]:
    """Return the current value of each waiting time that the examples of a search can shrink."""
    return list(select_waits_ms(read_limits(search)).values())


def draw_duration_ms(random: Random, waits_ms: list[int], longest_ms: int) -> int:
    """Return a duration around one of the waits. Those above `longest_ms` are left to the examples that shrink them."""
    return max(1, draw_around(random, random.choice([each for each in waits_ms if each <= longest_ms])))
