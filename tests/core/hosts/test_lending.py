"""The rule of the lent lease, on an agent's real state machine."""

from attrs import evolve

from callboard.core.hosts.host_events import Drained, HostEvent
from callboard.core.hosts.lending import NOTHING, Lending
from callboard.core.hosts.messages import HeldSpan
from callboard.core.state.shards import SHARD_TYPE
from tests.support.host_driver import EXPIRY_MS, ME, OTHER, SETTINGS, START_MS, Driver, view


class Lender(Driver):
    """An agent that has been granted shards 0 and 1 with fence 5, and has not replied to any poll."""

    def __init__(self):
        super().__init__()
        self.protocol.record = evolve(self.protocol.record, shards=4)
        self.lending = Lending()
        self.connect()
        self.welcome()
        self.assign(4, (ME, ME, OTHER, OTHER), (4, 4, 4, 4))
        self.renew(HeldSpan(SHARD_TYPE, 0, 2, 4, 5))

    def event(self, event: HostEvent):
        for effect in super().event(event):
            self.lending.follow(effect, self.protocol, self.now_ms)
        return self.effects

    def assign(self, version, owners, since):
        self.install(view(version, {SHARD_TYPE: owners}, {SHARD_TYPE: since}))

    def withdraw_shard_0(self, version=5):
        self.assign(version, (OTHER, ME, OTHER, OTHER), (version, 4, 4, 4))

    def renew(self, *grants):
        self.reply(self.renewals[-1].number, grants=grants)

    def poll(self, seen, holding, held_ms=0):
        self.lending.record_poll(seen, holding)
        offer = self.lending.build_offer(self.protocol, seen, holding, self.now_ms)
        return offer, self.lending.lend(offer, self.now_ms - held_ms, SETTINGS)

    def list_free(self):
        return self.lending.list_free(self.now_ms)


def test_validity_counts_from_the_arrival_and_allows_for_the_margin_and_for_drift():
    lender = Lender()
    assert lender.poll(0, ())[1] == (1000 - 100 - 1) * 99 // 101
    assert lender.poll(1, (0, 1), held_ms=500)[1] == (1500 - 100 - 1) * 99 // 101
    lender.at(EXPIRY_MS)
    assert lender.poll(2, (0, 1), held_ms=2000)[1] == 0


def test_a_shard_that_was_never_offered_is_free():
    lender = Lender()
    lender.withdraw_shard_0()
    assert lender.list_free() == (0,)


def test_only_a_poll_that_has_seen_the_withdrawal_returns_a_shard():
    lender = Lender()
    lender.poll(0, ())
    lender.withdraw_shard_0()
    for seen, holding in [(0, ()), (1, (1,)), (3, (0, 1))]:
        lender.poll(seen, holding)
        assert lender.list_free() == ()
    lender.poll(2, (1,))
    assert lender.list_free() == (0,)


def test_a_silent_service_keeps_a_shard_beyond_the_drain_time_until_its_deadline():
    lender = Lender()
    lender.poll(0, ())
    lender.withdraw_shard_0()
    for now_ms in range(START_MS, EXPIRY_MS, 10):
        lender.at(now_ms)
        lender.renew()
        assert (lender.list_free(), lender.lending.count_loans()) == ((), 1)
    lender.at(EXPIRY_MS)
    assert lender.list_free() == (0,)


def test_a_shard_is_extended_only_for_the_drain_time():
    lender = Lender()
    lender.poll(0, ())
    lender.withdraw_shard_0()
    lender.run_until(START_MS + SETTINGS.leave_ms - 1)
    lender.renew()
    offer, _ = lender.poll(1, (0, 1))
    assert (offer.release, lender.lending.find_next_free_ms()) == ({0: 5}, offer.until_ms)
    assert offer.until_ms > EXPIRY_MS
    lender.at(START_MS + SETTINGS.leave_ms)
    assert lender.poll(2, (0, 1))[0].release == {}


def test_a_service_that_missed_a_tenure_may_not_wind_it_down():
    """Its state is that of fence 5, and another owner has written since."""
    lender = Lender()
    lender.poll(0, ())
    lender.withdraw_shard_0()
    lender.event(Drained(SHARD_TYPE, (0,)))
    lender.assign(6, (ME, ME, OTHER, OTHER), (6, 4, 4, 4))
    lender.grant(HeldSpan(SHARD_TYPE, 0, 1, 6, 7))
    assert lender.poll(1, (0, 1))[0].shards == {0: 7, 1: 5}
    lender.withdraw_shard_0(7)
    assert lender.poll(1, (0, 1))[0].release == {}


def test_after_a_lapse_nothing_is_valid_until_each_shard_is_granted_or_gone():
    lender = Lender()
    lender.poll(0, ())
    lender.run_until(EXPIRY_MS + 500)
    lender.renew(HeldSpan(SHARD_TYPE, 1, 1, 4, 6))
    offer, valid_ms = lender.poll(1, (0, 1))
    assert (offer.shards, valid_ms) == ({0: 5, 1: 5}, 0)
    lender.withdraw_shard_0()
    offer, valid_ms = lender.poll(2, (0, 1))
    assert (offer.shards, offer.release, valid_ms > 0) == ({1: 5}, {}, True)


def test_a_dead_service_holds_nothing_and_gets_nothing():
    lender = Lender()
    lender.poll(0, ())
    lender.lending.void()
    assert lender.poll(0, ()) == (NOTHING, 0)
    lender.withdraw_shard_0()
    assert lender.list_free() == (0,)
