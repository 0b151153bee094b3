"""Tests renewal intervals and silence timeouts. Lease deadlines are tested against the reference model."""

from attrs import evolve

from callboard.core.hosts.leases import renew_every_ms, watch_heartbeat_ms, watch_timeout_ms
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy


def test_renewal_interval_is_derived_from_policy_and_timeouts() -> None:
    settings = HandoffSettings(lease_ms=1000, drain_ms=60, margin_ms=40, tick_ms=100, failure_timeout_ms=2000)
    assert renew_every_ms(Policy.EXCLUSIVE, settings) == 300
    slow = HandoffSettings(lease_ms=1000, drain_ms=60, margin_ms=40, tick_ms=400, failure_timeout_ms=2000)
    assert renew_every_ms(Policy.EXCLUSIVE, slow) == 400
    close = HandoffSettings(lease_ms=1000, drain_ms=60, margin_ms=40, tick_ms=890, failure_timeout_ms=2000)
    assert renew_every_ms(Policy.EXCLUSIVE, close) == 10
    assert renew_every_ms(Policy.EVENTUAL, settings) == 666
    short = evolve(settings, max_isolation_ms=1000)
    assert renew_every_ms(Policy.EVENTUAL, short) == 300
    assert renew_every_ms(Policy.EVENTUAL, evolve(settings, max_isolation_ms=1)) == 1
    assert renew_every_ms(Policy.EVENTUAL, evolve(settings, max_isolation_ms=9000)) == 666


def test_router_heartbeat_interval_is_renewal_interval_with_a_minimum() -> None:
    quick = HandoffSettings(lease_ms=2000, drain_ms=200, margin_ms=100, tick_ms=100)
    slow = HandoffSettings(lease_ms=86_400_000, drain_ms=200, margin_ms=100, tick_ms=100, failure_timeout_ms=10**8)
    assert renew_every_ms(Policy.EXCLUSIVE, quick) < 2000 == watch_heartbeat_ms(Policy.EXCLUSIVE, quick)
    assert watch_heartbeat_ms(Policy.EXCLUSIVE, slow) == renew_every_ms(Policy.EXCLUSIVE, slow) > 2000
    assert watch_timeout_ms(Policy.EXCLUSIVE, quick) == 3 * 2000 + 1000
