"""Compares rings and lease deadlines with their stateless reference models."""

from fractions import Fraction

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from callboard.core.dapr.ring import Ring
from callboard.core.hosts.leases import NO_LEASE, UNLIMITED, Deadlines, compute_deadlines, overdue_after_ms
from callboard.core.state.slot_records import HandoffSettings
from callboard.core.state.versions import Policy
from spec.model import leases, ring
from spec.model.leases import Clock, Times, gone_implies_lease_expired
from tests.support.models import as_times

HOSTS = st.lists(st.from_regex(r"10\.0\.0\.[1-9]:5000[0-9]{0,2}", fullmatch=True), min_size=1, max_size=4, unique=True)
ACTORS = [f"actor-{number}" for number in range(8)]

settings_ = st.builds(
    HandoffSettings,
    lease_ms=st.integers(1, 20_000),
    drain_ms=st.integers(0, 5000),
    margin_ms=st.integers(0, 2000),
    tick_ms=st.integers(1, 2000),
    rate_error_ppm=st.integers(0, 200_000),
    failure_timeout_ms=st.integers(1, 60_000),
    max_isolation_ms=st.sampled_from((0, 1000)),
)


@pytest.mark.slow
@given(HOSTS, HOSTS)
def test_hash_ring_matches_the_reference_model(before: list[str], after: list[str]) -> None:
    """The ring must choose the same owners as the model, which must move the fewest actors when hosts change."""
    for actor in ACTORS:
        assert ring.OwnerAgreement(
            actor, before, [Ring(before).lookup(actor), Ring(sorted(before)[::-1]).lookup(actor)]
        )
    assert ring.MinimalMovement(ACTORS, before, after)


def test_model_hash_ring_matches_known_dapr_values() -> None:
    assert ring.place("123") == 13625949068923063526
    assert ring.place("192.168.1.83:609920") == 11414427053803968138
    hosts = ("10.0.0.1:50002", "10.0.0.2:50002", "10.0.0.3:50002")
    assert [ring.owner(actor, hosts) for actor in ("actor-0", "actor-2", "actor-3")] == [hosts[0], hosts[2], hosts[1]]


@pytest.mark.slow
@given(settings_, st.none() | st.integers(0, 10**6), st.booleans())
def test_deadlines_match_the_model(settings: HandoffSettings, base_ms: int | None, exclusive: bool) -> None:
    policy, times = Policy.EXCLUSIVE if exclusive else Policy.EVENTUAL, as_times(settings)
    found = compute_deadlines(policy, settings, base_ms)
    expiry = leases.lease_expires_at(times, base_ms, exclusive=exclusive)
    if abs(expiry) == leases.NEVER:
        assert found == (UNLIMITED if expiry > 0 else NO_LEASE)
        return
    admits = leases.admission_ends_at(times, base_ms, exclusive=exclusive)
    cancels = leases.turns_are_cancelled_at(times, base_ms, exclusive=exclusive)
    assert found == Deadlines(int(admits), int(cancels), int(expiry))


@pytest.mark.slow
@given(settings_)
def test_lease_waits_match_exact_arithmetic(settings: HandoffSettings) -> None:
    times = as_times(settings)
    assert settings.wait_ms() == leases.wait_ms(times)
    assert overdue_after_ms(settings) == leases.overdue_after_ms(times)
    assert (settings.find_problem() is None) == leases.is_valid(times)


@st.composite
def histories(draw: st.DrawFn) -> tuple[Times, Clock, Clock, Fraction, Fraction, Fraction]:
    """Generate a lease renewal, and a time near the end of the leader's wait for that lease."""
    ppm = draw(st.integers(0, 200_000))
    rho = Fraction(ppm, 1_000_000)
    times = Times(draw(st.integers(1, 3000)), 0, 0, 1, rho, 1)
    rates = st.sampled_from((1 - rho, Fraction(1), 1 + rho))
    parts = st.fractions(0, 3, max_denominator=50)
    host, leader = Clock(draw(parts), draw(rates)), Clock(draw(parts), draw(rates))
    sent = draw(parts)
    answered = sent + draw(parts)
    over = answered + Fraction(leases.wait_ms(times)) / leader.rate
    return times, host, leader, sent, answered, over + draw(st.fractions(-2, 2, max_denominator=50))


@pytest.mark.slow
@given(histories())
def test_lease_has_expired_when_the_leader_considers_a_host_gone(
    history: tuple[Times, Clock, Clock, Fraction, Fraction, Fraction],
) -> None:
    times, host, leader, sent, answered, believed = history
    assume(believed >= answered)
    assert gone_implies_lease_expired(times, host, leader, sent=sent, answered=answered, believed=believed)


@pytest.mark.parametrize("wrong", ["rates ignored", "rounding ignored"])
def test_shorter_lease_wait_is_unsafe(wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the leader's wait ignored clock drift or rounding, it could end while a host's lease is still valid."""
    rho, exact = Fraction(1, 10), leases.wait_ms
    times = Times(900, 0, 0, 1, rho, 1)  # 900 x 1.1 / 0.9 is an integer
    host, leader = Clock(Fraction(0), 1 - rho), Clock(Fraction(0), 1 + rho)
    shorter = {"rates ignored": lambda t: t.lease_ms + 1, "rounding ignored": lambda t: exact(t) - 1}
    monkeypatch.setattr(leases, "wait_ms", shorter[wrong])
    moments = [Fraction(number, 100) for number in range(500)]
    violated = [
        sent
        for sent in moments
        if not gone_implies_lease_expired(
            times,
            host,
            leader,
            sent=sent,
            answered=sent,
            believed=Fraction(leader.reading(sent) + leases.wait_ms(times)) / leader.rate,
        )
    ]
    assert violated
