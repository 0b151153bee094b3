"""Tests how the benchmark of shards turns logs into costs."""

from harness.benchmarks.shards.timeline import SHARDS, Cost, iter_spans, measure_cost, parse_beliefs

ALL, MS = (1 << SHARDS) - 1, 1_000_000


def measure(first: str, second: str, absences: tuple[tuple[int, int], ...] = ()) -> Cost:
    spans = [*iter_spans("a", parse_beliefs(first), absences), *iter_spans("b", parse_beliefs(second), ())]
    return measure_cost(spans, 10 * MS, 100 * MS)


def serve(at_ms: int, mask: int, until_ms: int = 200) -> str:
    return f"serve {at_ms * MS} {mask} {until_ms * MS}\n"


def test_a_handoff_costs_the_time_between_the_owners() -> None:
    assert measure(serve(0, ALL) + "a log line\n" + serve(20, ALL - 3), serve(25, 3)) == Cost(5, 10, 0, 2)


def test_a_belief_ends_at_its_deadline() -> None:
    assert measure(serve(0, ALL, 40), serve(41, ALL)) == Cost(1, SHARDS, 0, SHARDS)
    assert measure(serve(0, ALL, 40), serve(33, ALL)) == Cost(0, 0, 7, SHARDS)


def test_a_frozen_worker_serves_nothing_until_it_wakes() -> None:
    assert measure(serve(0, ALL, 70), serve(50, ALL), ((20 * MS, 60 * MS),)) == Cost(30, 30 * SHARDS, 10, 2 * SHARDS)
