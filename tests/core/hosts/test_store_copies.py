"""Tests who may join with a copy of a store, and which sequences of reports count as two copies."""

from collections.abc import Callable

import pytest

from callboard.core.hosts.leader_events import CloseStream, HelloReceived, SendWelcome
from callboard.core.hosts.messages import Hello
from callboard.core.hosts.store_copies import RECONNECT_MS, CopyDetector, LocationGate, StoreReport
from callboard.core.state.commands import RaiseFeatureLevel, RecordStoreProgress
from callboard.core.state.slot_records import HandoffSettings, StoreOwnership
from callboard.core.state.versions import Policy
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.leader_driver import NAME, LeaderDriver
from tests.support.store_owners import fail_over, host

Timeline = Callable[[int], str | None]
"""Returns the "id@location" that arrives from a host in a given second, or None."""


def list_alarms(*hosts: Timeline) -> list[int]:
    """Return the seconds in which copies are reported."""
    detector, alarms = CopyDetector(), []
    for second in range(150):
        if detector.check(HandoffSettings(), 1000 * second).copies:
            alarms.append(second)
        for number, timeline in enumerate(hosts):
            if sent := timeline(second):
                store_id, location = sent.split("@")
                detector.record(StoreReport(f"h{number}", store_id, store_id, location, 1000 * second))
    return alarms


@pytest.mark.parametrize("every_s", [1, 10])
def test_copies_are_reported_until_one_is_unused(every_s: int) -> None:
    alarms = list_alarms(lambda _: "s@a", lambda now: "s@b" if now <= 100 and now % every_s == 0 else None)
    assert alarms[0] <= 21
    assert alarms == list(range(alarms[0], 113))


@pytest.mark.parametrize("every_s", [1, 4, 10])
def test_address_that_alternates_between_copies_is_reported(every_s: int) -> None:
    alarms = list_alarms(lambda now: f"s@{now // every_s % 2}")
    assert alarms[0] <= 40
    assert alarms == list(range(alarms[0], 150))


@pytest.mark.parametrize("other", [None, "s@", "s@a", "other@b"])
def test_unknown_locations_and_other_stores_are_no_copies(other: str | None) -> None:
    assert not list_alarms(lambda _: "s@a", lambda _: other)


@pytest.mark.slow
def test_restart_is_no_copy_however_late_its_last_report_is() -> None:
    for delay_s in range(60):

        def cut_off(now: int, delay_s: int = delay_s) -> str | None:
            return "s@old" if now < 36 or now == 36 + delay_s else None  # it repeats its last read for a lease

        assert not list_alarms(lambda now: "s@old" if now < 30 else "s@new", cut_off), "a false alarm"


@pytest.mark.slow
def test_repeated_restarts_are_no_copies() -> None:
    for every_s in range(1, 40):
        assert not list_alarms(lambda now: f"s@{now // every_s}", lambda now: f"s@{(now - 6) // every_s}")  # noqa: B023


@pytest.mark.catches("any_two_locations_are_copies")
def test_false_alarm_is_detected() -> None:
    with inject_bug(BUGS["any_two_locations_are_copies"]), pytest.raises(AssertionError, match="a false alarm"):
        test_restart_is_no_copy_however_late_its_last_report_is()


def start_leader() -> tuple[LeaderDriver, StoreOwnership]:
    """Return a leader whose one member has read progress 5, and the store's record."""
    driver = LeaderDriver()
    driver.join(1, host("a", StoreOwnership()))
    claim = driver.namespace.stores[-1].floor
    driver.log(RaiseFeatureLevel(driver.state.epoch, 2))
    driver.log(RecordStoreProgress(NAME, claim.owner, 5))
    return driver, claim


def test_host_waits_while_connected_hosts_report_only_other_locations() -> None:
    namespace, gate = start_leader()[0].namespace, LocationGate(started_ms=0)

    def waits(name: str, location: str, now_ms: int) -> bool:
        return gate.explain_wait(StoreReport(name, "db", "db", location, now_ms), namespace) is not None

    assert waits("b", "here", RECONNECT_MS - 1), "the member may not have reconnected yet"
    assert not waits("b", "here", RECONNECT_MS)
    gate.record(1, StoreReport("a", "db", "db", "here", 10_000))
    assert waits("b", "there", 10_000)
    assert not waits("b", "here", 10_000)
    assert not waits("b", "", 10_000), "an unknown location proves nothing"
    assert not waits("a", "there", 10_000), "its own predecessor does not count"
    assert not waits("b", "there", 10_000 + namespace.settings.lease_ms), "a silent host must not block a failover"
    gate.forget(1)
    assert not waits("b", "there", 10_000)


def test_progress_is_judged_once_for_each_stream() -> None:
    """A host repeats its hello while it waits for a name. The members advance the store meanwhile."""
    driver, claim = start_leader()
    hello = Hello(NAME, Policy.EXCLUSIVE, host("a", claim, process="p2"), store_progress=5)
    driver.event(HelloReceived(2, hello))
    driver.log(RecordStoreProgress(NAME, claim.owner, 6))
    driver.at(driver.now_ms + 1000)
    driver.event(HelloReceived(2, hello))
    driver.commit_all()
    assert [each.stream_id for each in driver.of(SendWelcome)] == [2]
    driver.now_ms += 1000
    for _ in range(2):
        driver.event(HelloReceived(3, Hello(NAME, Policy.EXCLUSIVE, host("b", claim), store_progress=5)))
    driver.check_quorum()  # this one began before the repetition
    driver.check_quorum()
    (closed,) = driver.of(CloseStream)
    assert (closed.stream_id, closed.status) == (3, "FAILED_PRECONDITION")


def test_report_from_before_a_failover_is_not_recorded() -> None:
    driver, claim = start_leader()
    driver.at(driver.now_ms + 1000)
    driver.join(2, host("b", fail_over(claim, 1)))
    driver.log(RecordStoreProgress(NAME, claim.owner, 6))
    assert driver.namespace.stores[-1].progress == 0
