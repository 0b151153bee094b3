"""Tests the hosts' CPU meters and the balancer on random calls. Without a cluster, a simulated hour takes seconds."""

from collections import Counter
from itertools import accumulate
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from callboard.core.hosts.balancer import History, plan_swaps
from callboard.core.state.commands import ConfigureNamespace
from callboard.core.state.slot_records import Balance, slot_of
from callboard.core.state.table_view import build_view
from callboard.host.runtime.load.cpu_meter import CpuMeter
from callboard.host.stores.base import ActorKey
from callboard.placement.usage import WINDOW_MS, UsageReporter
from callboard.protos.convert import decode_usage
from tests.support.fleet import Fleet

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("seed", range(3))]

HOSTS, SLOT_BITS, MEAN_CORES, TURN_MS = range(1, 9), 10, 0.4, 15


class Load:
    """Eight hosts, whose actors are called at random in proportion to `weights`."""

    def __init__(self, weights: list[float], seed: int) -> None:
        self.fleet = Fleet(*(100 for _ in HOSTS), slot_bits=SLOT_BITS, kinds=dict.fromkeys(HOSTS, ("A",)))
        self.fleet.add(ConfigureNamespace("n", balance=Balance.CPU))
        self._weights, self._random, self._now_ms = weights, Random(seed), 0
        self._keys = [ActorKey("n", "A", f"{seed}-{number}") for number in range(len(weights))]
        self._slots = [slot_of("A", each.actor_id, SLOT_BITS) for each in self._keys]
        clock: Any = SimpleNamespace(now_ms=lambda: self._now_ms)
        self._hosts: dict[int, Any] = {
            host: SimpleNamespace(protocol=SimpleNamespace(incarnation=host)) for host in HOSTS
        }
        self._meters = {host: CpuMeter() for host in HOSTS}
        self._reporters = {
            host: UsageReporter(clock, self._hosts[host], self._meters[host], ["A"], {}) for host in HOSTS
        }
        self._history = History()
        self._install_table()

    def _install_table(self) -> None:
        view = build_view(self.fleet.namespace)
        for host in HOSTS:
            self._hosts[host].protocol.view = view
            self._reporters[host].report()

    def run(self, seconds: int) -> int:
        """Return the number of rounds with swaps."""
        fleet, cumulative, made = self.fleet, list(accumulate(self._weights)), 0
        calls = round(len(HOSTS) * MEAN_CORES * WINDOW_MS / TURN_MS)
        for _ in range(1000 * seconds // WINDOW_MS):
            owners = fleet.namespace.tables["A"].owners
            for actor in self._random.choices(range(len(self._keys)), cum_weights=cumulative, k=calls):
                self._meters[owners[self._slots[actor]]].record(self._keys[actor], TURN_MS)
            self._now_ms += WINDOW_MS
            reports = {host: decode_usage(each.report(), len(owners)) for host, each in self._reporters.items()}
            if swaps := plan_swaps(fleet.namespace, reports, self._history, WINDOW_MS):
                made += 1
                assert fleet.add(fleet.swap(*swaps)).succeeded
                fleet.finish_handoffs()
                self._install_table()
        return made

    def measure_imbalance(self) -> float:
        """Return the busiest host's expected load, relative to the mean or to the hottest slot."""
        owners, hosts, slots = self.fleet.namespace.tables["A"].owners, Counter[int](), Counter[int]()
        for slot, weight in zip(self._slots, self._weights, strict=True):
            hosts[owners[slot]] += round(1e6 * weight)
            slots[slot] += round(1e6 * weight)
        return max(hosts.values()) / max(hosts.total() / len(HOSTS), *slots.values())


@pytest.mark.parametrize("weights", [[1.0] * 16, [1 / rank**0.9 for rank in range(1, 1001)]], ids=["16 actors", "Zipf"])
def test_balancer_evens_out_skewed_load_and_then_stops_moving_slots(weights: list[float], seed: int) -> None:
    load = Load(weights, seed)
    assert load.measure_imbalance() > 1.3
    load.run(300)
    assert load.measure_imbalance() <= 1.25
    assert load.run(300) <= 1  # noise can take a host that is just below the threshold above it
    assert not load.run(300)


def test_even_load_moves_no_slots(seed: int) -> None:
    assert not Load([1.0] * 1000, seed).run(600)
