"""Tests eviction of silent members after a leader stall, and when all members are silent."""

import pytest

from callboard.core.hosts.liveness import BLACKOUT_TIMEOUTS, Liveness
from tests.support.leader_driver import SETTINGS, LeaderDriver, record

TIMEOUT_MS = SETTINGS.failure_timeout_ms


def make_liveness() -> Liveness:
    """Return a failure detector for members 1 to 3, whose last messages arrived at time 0."""
    driver = LeaderDriver()
    for stream_id, name in enumerate("abc", 1):
        driver.join(stream_id, record(name))
    liveness = Liveness(driver.protocol.namespace, 0)
    liveness.follow(liveness.namespace, 0)
    return liveness


def renew(liveness: Liveness, members: list[int], from_ms: int, until_ms: int, *, stalls: bool = False) -> None:
    for now_ms in range(from_ms, until_ms + 1, 100):
        if stalls:
            liveness.reset_silence(now_ms)
        for each in members:
            liveness.note_heard(liveness.hosts[each], now_ms)
        liveness.note_answered(now_ms)


@pytest.mark.parametrize(("alive", "removed"), [([1, 2], [3]), ([1], [])])
def test_a_stalling_leader_removes_only_a_silent_minority(alive: list[int], removed: list[int]) -> None:
    liveness = make_liveness()
    renew(liveness, alive, 0, TIMEOUT_MS, stalls=True)
    assert liveness.find_silent(TIMEOUT_MS) == removed


@pytest.mark.parametrize("stalls", [True, False])
def test_failure_timeout_restarts_after_all_hosts_were_silent(*, stalls: bool) -> None:
    liveness, end_ms = make_liveness(), 4 * TIMEOUT_MS
    liveness.note_answered(0)
    renew(liveness, [1, 2], end_ms - TIMEOUT_MS, end_ms - 100, stalls=stalls)
    assert liveness.find_silent(end_ms - 100) == []
    renew(liveness, [1, 2], end_ms, end_ms, stalls=stalls)
    assert liveness.find_silent(end_ms) == [3]


def test_silence_of_all_hosts_delays_removals_for_a_bounded_time() -> None:
    liveness, end_ms = make_liveness(), BLACKOUT_TIMEOUTS * TIMEOUT_MS
    assert liveness.timeouts_ms(TIMEOUT_MS) == [end_ms]
    assert (liveness.find_silent(end_ms - 1), liveness.find_silent(end_ms)) == ([], [1, 2, 3])


def test_silent_majority_is_removed_if_one_host_still_renews() -> None:
    liveness = make_liveness()
    renew(liveness, [1], 0, TIMEOUT_MS)
    assert liveness.find_silent(TIMEOUT_MS) == [2, 3]
