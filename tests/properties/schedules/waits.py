"""Draws the durations of faults from the waiting times of the code, so that some faults outlast each of them."""

from random import Random

from tests.properties.limits import draw_around, read_limits

UNITS_MS = {"ms": 1, "s": 1000}


def list_waits_ms(search: str) -> list[int]:
    """Return the current value of each waiting time that the examples of a search can shrink."""
    units = ((value, UNITS_MS.get(name.rpartition("_")[2].lower())) for name, value in read_limits(search).items())
    return [round(value * unit_ms) for value, unit_ms in units if unit_ms]


def draw_duration_ms(random: Random, waits_ms: list[int], longest_ms: int) -> int:
    """Return a duration around one of the waits. Those above `longest_ms` are left to the examples that shrink them."""
    return max(1, draw_around(random, random.choice([each for each in waits_ms if each <= longest_ms])))
