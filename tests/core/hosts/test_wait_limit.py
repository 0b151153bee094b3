"""Tests the limit on the waiting lists of a namespace's slots."""

import pytest
from attrs import evolve

from callboard.core.hosts import leader
from tests.support.leader_driver import SETTINGS, SLOT_BITS, LeaderDriver, record

SLOTS = 1 << SLOT_BITS


def test_joins_wait_while_many_slots_do_but_hosts_still_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "WAITS_MAX", 3 * SLOTS)
    driver = LeaderDriver()
    for start in range(4):
        incarnation = driver.join(1, record("a", process=f"p{start}"))
        if start < 3:
            driver.end(1)
    assert sum(map(len, driver.namespace.grants["cart"].pending.values())) == 3 * SLOTS
    driver.hello(2, record("b"))
    assert driver.closed() == [(2, "RESOURCE_EXHAUSTED")]

    host = driver.namespace.members["a"].host
    heavier, leaving = evolve(host, weight=200), evolve(host, weight=200, leaving=True)
    for sent, stored in ((heavier, host), (leaving, leaving), (heavier, leaving)):
        driver.hello(1, sent, incarnation)
        driver.at(driver.now_ms + leader.INSTALL_TICKS * SETTINGS.tick_ms)
        driver.commit_all()
        assert driver.namespace.members["a"].host == stored
    driver.deregistration(1, incarnation)
    driver.at(driver.now_ms + SETTINGS.wait_ms())
    driver.commit_all()
    assert not driver.namespace.members
    assert driver.join(3, record("b"))
