"""Tests which redirects a replica plans."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts.spreading import EXCESS_HOSTS_MAX, plan_redirects


@pytest.mark.slow
@given(st.lists(st.integers(0, 700), min_size=1, max_size=5))
def test_redirects_converge_to_fair_shares(counts: list[int]) -> None:
    streams = {f"r{number}": count for number, count in enumerate(counts)}
    total, moved = sum(counts), 0
    while plans := {own: targets for own in streams if (targets := plan_redirects(own, "r0", streams, total, 20))}:
        own, targets = plans.popitem()
        assert not {own, "r0"} & set(targets)
        streams[own] -= len(targets)
        for target in targets:
            streams[target] += 1
        moved += len(targets)
        assert moved <= total, f"{moved} redirects for only {total} hosts"
    slack = EXCESS_HOSTS_MAX + len(counts)
    assert streams.pop("r0") <= total / (2 * len(counts) - 1) + slack
    assert all(count <= total / len(streams) + slack for count in streams.values())


def test_redirects_target_least_loaded_followers() -> None:
    streams = {"r0": 100, "r1": 500, "r2": 10, "r3": 0}
    assert Counter(plan_redirects("r1", "r0", streams, 610, 20)) == {"r2": 5, "r3": 15}


def test_no_redirects_during_recovery() -> None:
    assert not plan_redirects("r0", "r0", {"r0": 300, "r1": 500}, 1000, 20)


def test_small_fleet_is_not_redirected() -> None:
    assert not plan_redirects("r0", "r0", {"r0": 12, "r1": 0, "r2": 0}, 12, 20)
