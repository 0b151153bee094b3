"""Tests the rule that turns the usage of memory into a budget for activations."""

from math import inf

import pytest
from attrs import define, field

from callboard.host.runtime.activations.budget import MemoryBudget
from callboard.util.memory import MemoryUsage

LIMIT = 1_000_000


@define
class Worker:
    """A host whose actors take memory that it reuses after their eviction, but never returns."""

    neighbors: list[Worker] = field(factory=list)
    application: int = 50_000
    others: int = 0
    actors: list[tuple[int, int]] = field(factory=list)
    """The estimated and the real size of each, oldest first."""
    heap: int = 0
    evicted: int = 0
    budget: MemoryBudget = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.budget = MemoryBudget(lambda: [MemoryUsage("pod", LIMIT, self.used, self.own)])

    @property
    def own(self) -> int:
        return self.application + self.heap

    @property
    def used(self) -> int:
        return self.others + sum(each.own for each in self.neighbors or [self])

    @property
    def held(self) -> int:
        return sum(estimate for estimate, _ in self.actors)

    def activate(self, count: int, estimate: int, real: int, *, is_measured: bool = True) -> None:
        for _ in range(count):
            self.actors.append((estimate, real))
            self.heap = max(self.heap, sum(size for _, size in self.actors))
            self.budget.record_activation(is_measured=is_measured)
            self.check()

    def check(self) -> None:
        self.budget.update(lambda: self.held)
        while self.held > self.budget.bytes_max:
            self.actors.pop(0)
            self.evicted += 1


def test_nothing_is_evicted_below_the_threshold() -> None:
    worker = Worker()
    worker.activate(74, estimate=1_000_000, real=10_000)
    assert (worker.used, worker.budget.bytes_max) == (790_000, inf)


@pytest.mark.parametrize("estimate", [1_500, 5_000, 20_000])
def test_scan_stops_growing_and_keeps_most_actors(estimate: int) -> None:
    worker = Worker()
    worker.activate(300, estimate, real=5_000)
    assert worker.used < 0.83 * LIMIT
    assert len(worker.actors) > 140


def test_budget_follows_actors_whose_estimates_are_lower_than_those_before() -> None:
    worker = Worker()
    worker.activate(100, estimate=40_000, real=10_000)
    worker.activate(200, estimate=4_000, real=10_000)
    assert worker.used < 0.95 * LIMIT


@pytest.mark.parametrize("small", [0, 100])
def test_memory_in_ordinary_attributes_stays_within_the_limit(small: int) -> None:
    worker = Worker()
    worker.activate(small, estimate=20, real=20)
    worker.activate(200, estimate=20, real=10_000, is_measured=False)
    assert worker.used < 0.97 * LIMIT


@pytest.mark.parametrize("holder", ["application", "others"])
@pytest.mark.parametrize("is_measured", [True, False])
def test_few_actors_stay_while_something_else_fills_the_memory(holder: str, is_measured: bool) -> None:
    worker = Worker()
    worker.activate(50, estimate=1_000, real=1_000, is_measured=is_measured)
    while worker.used < 0.99 * LIMIT:
        setattr(worker, holder, getattr(worker, holder) + 5_000)
        worker.check()
    assert worker.evicted == 0


def test_new_small_actors_stay_while_the_application_grows() -> None:
    worker = Worker(application=700_000)
    while worker.used < 0.95 * LIMIT:
        worker.application += 5_000
        worker.activate(2, estimate=100, real=100)
    assert worker.evicted == 0


def test_many_actors_give_up_only_as_much_as_a_neighbor_takes() -> None:
    worker = Worker()
    worker.activate(70, estimate=10_000, real=10_000)
    while worker.used < 0.98 * LIMIT:
        worker.others += 10_000
        worker.check()
        worker.check()
    assert worker.evicted == 18


@pytest.mark.parametrize(("others", "budget"), [(770_000, 45_000), (0, inf)])
def test_budget_recovers_when_a_neighbor_returns_memory(others: int, budget: float) -> None:
    worker = Worker(others=940_000)
    worker.check()
    assert worker.budget.bytes_max == 2_500
    worker.others = others
    worker.check()
    assert worker.budget.bytes_max == budget


@pytest.mark.parametrize("count", [2, 8])
def test_workers_under_one_limit_stay_within_it(count: int) -> None:
    workers: list[Worker] = []
    workers += [Worker(workers) for _ in range(count)]
    workers[0].activate(100, estimate=5_000, real=10_000)
    for worker in workers * 40:
        worker.activate(1, estimate=2_500, real=5_000)
    assert workers[0].used < 0.99 * LIMIT
    assert all(each.actors for each in workers)


def test_every_limit_counts_and_a_failed_read_changes_nothing() -> None:
    usages = [MemoryUsage("machine", 100 * LIMIT, 96 * LIMIT, 0), MemoryUsage("pod", LIMIT, 840_000, 0)]

    def read() -> list[MemoryUsage]:
        if not usages:
            raise OSError("too many open files")
        return usages

    budget = MemoryBudget(read)
    budget.update(lambda: 0)
    assert budget.bytes_max == 40_000
    usages.clear()
    budget.update(lambda: 0)
    assert budget.bytes_max == 40_000
