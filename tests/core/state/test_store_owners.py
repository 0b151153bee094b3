"""Tests state store ownership in the replicated state.

StoreHasOneCluster: a cluster's fencing tokens exceed those of earlier clusters, it grants nothing until their leases
expire, and two clusters never alternate in taking a store. OneStore: all hosts of an `exclusive` namespace use the same
store, because that is where tokens are compared.
"""

from __future__ import annotations

from itertools import product

import pytest
from attrs import evolve
from hypothesis import example, given
from hypothesis import strategies as st

from callboard.core.hosts.leader_events import CloseStream, LeaderLimits, SendGone, SendWelcome
from callboard.core.state.commands import (
    AwaitState,
    CommitHostBatch,
    CreateHostNamespace,
    DeleteNamespace,
    EndGroup,
    RemoveTombstones,
    StartEpoch,
    TakeState,
    TakeStore,
)
from callboard.core.state.records import ResultCode
from callboard.core.state.slot_records import EARLIER_HOSTS, LEASE_MS_MAX, HostRecord, OwnedStore, StoreOwnership
from callboard.core.state.snapshot import encode_state
from callboard.core.state.store_owners import (
    FAILOVER,
    FENCE_MAX,
    RANDOM_GENERATIONS,
    STORES_KEPT,
    find_changed_store_problem,
    find_ownership,
    find_store_owner_problem,
    generation_after,
)
from callboard.core.state.versions import MAX_NEW_GENERATION, Policy
from tests.support.leader_driver import SETTINGS, LeaderDriver
from tests.support.log_driver import Log, LogDriver
from tests.support.store_owners import fail_over, host

NONE = StoreOwnership()
OTHER = StoreOwnership("other/1", 7 << 32, 20_000)


def ours(log: LogDriver, store_id: str = "db") -> StoreOwnership:
    """The floor that hosts set in a store."""
    return next(owned.floor for owned in log.namespace.stores if owned.store_id == store_id)


def start_takeover() -> LogDriver:
    """Return a log whose operator has run `take-store`."""
    log = LogDriver()
    log.add(TakeStore("shop"))
    return log


# ---- StoreHasOneCluster


@pytest.mark.parametrize("owner", ["other/r1/n1/3", f"other/r1/n1/3{FAILOVER}1", "r1/n1/3"])
def test_each_takeover_needs_an_operator(owner: str) -> None:
    """The last owner was written before clusters had ids."""
    log, found = LogDriver(), evolve(OTHER, owner=owner)
    for store_id in ("one", "two"):
        join = CommitHostBatch(1, "shop", (host("a", found, store_id),))
        log.rejected(join, ResultCode.CONFLICT, "--take-store or run: callboard namespace take-store shop")
        assert log.add(TakeStore("shop"), join).code is ResultCode.OK


def test_a_recreated_namespace_takes_its_store_automatically() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    found = ours(log)
    log.batch(removed="a")
    assert log.add(RemoveTombstones("shop", tuple(log.namespace.tombstones)), DeleteNamespace("shop")).succeeded
    log.add(CreateHostNamespace("shop", Policy.EXCLUSIVE, 4))
    assert log.batch(host("a", found)).code is ResultCode.OK
    assert ours(log).fence > found.fence
    log.rejected(CommitHostBatch(1, "shop", (host("b", NONE),)), ResultCode.CONFLICT, "may be an old dump")


def test_a_new_store_is_taken_without_a_wait() -> None:
    log = LogDriver()
    assert log.batch(host("a", NONE)).code is ResultCode.OK
    assert (ours(log).fence, ours(log).lease_ms) == (0, log.namespace.settings.lease_ms)
    assert ours(log).owner.startswith(f"{log.state.cluster_id}/r1/n1/")
    assert not log.namespace.tombstones
    assert set(log.namespace.grants["cart"].fences) == {1}


@pytest.mark.parametrize(
    "found", [OTHER, evolve(OTHER, fence=0), StoreOwnership(fence=(7 << 32) + 5), StoreOwnership(fence=3)]
)
def test_a_store_of_another_cluster_is_taken_over_once(found: StoreOwnership) -> None:
    log = start_takeover()
    assert log.batch(host("a", found), host("b", found)).code is ResultCode.OK
    assert ours(log).fence == (found.fence >> 32) + 1 << 32 > found.fence
    grants = log.namespace.grants["cart"]
    assert min(grants.fences) > ours(log).fence
    ((number, tombstone),) = log.namespace.tombstones.items()
    assert (tombstone.name, tombstone.lease_ms) == (EARLIER_HOSTS, max(found.lease_ms, log.namespace.settings.lease_ms))
    assert grants.pending == dict.fromkeys(range(16), (number,)), "every slot waits for the hosts of the other cluster"
    ownership = ours(log)
    assert log.batch(host("c", found)).code is ResultCode.OK, "nobody has set the floor yet"
    assert log.batch(host("d", ownership)).code is ResultCode.OK
    assert ours(log) == ownership
    assert len(log.namespace.tombstones) == 1


def test_a_namespace_that_comes_back_to_its_store_waits_for_nobody_else() -> None:
    """Two applications of one cluster, each with a store of its own, run one after the other."""
    log = LogDriver()
    log.batch(host("a", NONE, "one"))
    one = ours(log, "one")
    log.batch(host("b", NONE, "two"), removed="a")
    assert log.batch(host("c", one, "one"), removed="b").code is ResultCode.OK
    assert ours(log, "one") == one
    assert log.namespace.stores[-1].store_id == "one"
    assert find_changed_store_problem("shop", log.namespace, host("c", one, "one")) is None
    assert [each.name for each in log.namespace.tombstones.values()] == ["a", "b"]

    log.batch(host("d", evolve(OTHER, owner=""), "three"), removed="c")
    assert log.batch(host("e", one, "one"), removed="d").code is ResultCode.OK
    assert [each.name for each in log.namespace.tombstones.values()].count(EARLIER_HOSTS) == 1, "of store three"
    assert ours(log, "one").fence == ours(log, "three").fence == 8 << 32, "the hosts have fences of this generation"
    assert ours(log, "one").owner != one.owner
    assert min(log.namespace.grants["cart"].fences) > 8 << 32


def test_a_store_stays_foreign_until_its_ownership_record_is_raised() -> None:
    """The namespace took it, but its host died before it set the floor, and other hosts used another store."""
    log = start_takeover()
    log.batch(host("a", OTHER, "one"))
    log.batch(host("b", NONE, "two"), removed="a")
    log.batch(host("c", OTHER, "one"), removed="b")
    assert [each.name for each in log.namespace.tombstones.values()].count(EARLIER_HOSTS) == 2
    assert ours(log, "one").fence == 9 << 32


def test_a_third_cluster_waits_for_the_hosts_of_the_first() -> None:
    """The second one may end while the first one's hosts still have leases."""
    second, third = start_takeover(), start_takeover()
    second.batch(host("a", OTHER))
    found = find_ownership(second.namespace, host("a", OTHER))
    assert found == evolve(ours(second), lease_ms=OTHER.lease_ms)
    third.batch(host("a", found))
    (former,) = third.namespace.tombstones.values()
    assert former.lease_ms == OTHER.lease_ms
    second.add(RemoveTombstones("shop", tuple(second.namespace.tombstones)))
    assert find_ownership(second.namespace, host("b", found)) == ours(second), "all leases of the first one are over"


def test_a_cluster_that_lost_its_store_gets_it_back_from_an_operator_only() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    before = log.state
    result = log.batch(host("b", OTHER))
    assert result.code is ResultCode.CONFLICT
    assert result.detail.startswith("store db of host b belongs to another placement cluster")
    assert log.namespace is before.host_namespaces["shop"]
    assert log.add(TakeStore("shop")).code is ResultCode.OK
    assert not log.namespace.members, "they come back, and find the floor of the other cluster"
    assert log.batch(host("b", OTHER)).code is ResultCode.OK
    assert ours(log).fence == 8 << 32
    assert log.batch(host("a", OTHER, process="p2")).code is ResultCode.OK
    assert log.batch(host("c", evolve(OTHER, owner="third/1"))).code is ResultCode.CONFLICT


@pytest.mark.parametrize("reason", ["", "an operator wants it"])
def test_members_without_that_store_restart_with_the_namespace(reason: str) -> None:
    """Their fences would lie below the floor: hosts that know no floors, and a store with higher fences."""
    log = LogDriver()
    log.batch(host("a", None), host("old", None))
    before = log.namespace
    log.add(CommitHostBatch(1, "shop", (host("b", StoreOwnership(fence=50)),), reason=reason))
    assert list(log.namespace.members) == ["b"]
    taken = "store db was another cluster's"
    reasons = {each.name: each.reason for each in log.namespace.tombstones.values()}
    assert reasons == {"a": reason or taken, "old": reason or taken, EARLIER_HOSTS: taken}
    assert log.namespace.version == before.version.next()
    assert min(log.namespace.grants["cart"].fences) > 1 << 32


def test_an_operator_may_take_an_unowned_store() -> None:
    assert LogDriver().add(TakeStore("shop")).code is ResultCode.OK
    assert LogDriver(Policy.EVENTUAL).add(TakeStore("shop")).code is ResultCode.OK


def test_the_newest_stores_are_remembered() -> None:
    log = LogDriver()
    for number in range(STORES_KEPT + 1):
        assert log.batch(host("a", NONE, f"db-{number}", f"p{number}")).code is ResultCode.OK
    assert [owned.store_id for owned in log.namespace.stores] == [f"db-{n}" for n in range(1, STORES_KEPT + 1)]


def test_only_hosts_that_support_ownership_records_are_told_to_write_one() -> None:
    log = start_takeover()
    log.batch(host("nameless", OTHER, store_id=""))
    assert (find_ownership(log.namespace, host("a", NONE)), log.namespace.stores) == (None, ())
    log.batch(host("a", OTHER))
    assert find_ownership(log.namespace, host("b", NONE)) == evolve(ours(log), lease_ms=OTHER.lease_ms)
    assert find_ownership(log.namespace, host("b", None)) is None
    assert find_store_owner_problem("shop", log.namespace, host("b", None)) is None
    lost = find_store_owner_problem("shop", log.namespace, host("b", StoreOwnership("third", 9 << 32)))
    assert "another placement cluster ('third'; this is" in str(lost)


@pytest.mark.parametrize(
    ("ownership", "text"),
    [
        (StoreOwnership("o", -1), "fence -1 in the store's ownership record is not between 0 and 9223372036854775807"),
        (StoreOwnership("o", 1 << 63), "fence 9223372036854775808 in the store's ownership record is not between"),
        (StoreOwnership("o" * 256), "the store's owner token has 256 characters; the limit is 255"),
        (StoreOwnership("o", 1, -5), "lease_ms -5 in the store's ownership record is not between 0 and 86400000"),
        (
            StoreOwnership("o", 1, 86_400_001),
            "lease_ms 86400001 in the store's ownership record is not between 0 and 86400000",
        ),
    ],
)
def test_ownership_records_are_bounded(ownership: StoreOwnership, text: str) -> None:
    log = start_takeover()
    log.rejected(CommitHostBatch(1, "shop", (host("a", ownership),)), ResultCode.INVALID, text)
    assert log.batch(host("a", StoreOwnership("o" * 255, FENCE_MAX, LEASE_MS_MAX))).code is ResultCode.OK


def test_every_generation_has_a_successor() -> None:
    """Each owner gets another generation than all before it, wherever the store's number stood."""
    seen, found, log = {0, (1 << 31) - 1}, StoreOwnership("o", FENCE_MAX), start_takeover()
    for number in range(20):
        assert log.batch(host("a", found, process=f"p{number}")).code is ResultCode.OK
        fences = {fence >> 32 for fence in log.namespace.grants["cart"].fences}
        assert fences == {ours(log).fence >> 32}
        assert fences.isdisjoint(seen)
        seen |= fences
        found = ours(log)
        assert log.add(TakeStore("shop")).code is ResultCode.OK


@pytest.mark.parametrize(("found", "own"), [(1 << 29, 0), (0, 1 << 29)])
def test_the_successor_of_a_random_generation_is_stable_across_releases(found: int, own: int) -> None:
    assert generation_after(found, own, "r1/n1/7") == 1_057_981_188


def test_generations_are_random_only_after_the_maximum() -> None:
    assert generation_after(MAX_NEW_GENERATION - 1, 0, "r1/n1/7") == MAX_NEW_GENERATION
    assert generation_after(MAX_NEW_GENERATION - 1, 0, "r1/n1/7", has_failed_over=True) in RANDOM_GENERATIONS


def test_a_leader_waits_for_the_longer_lease_from_when_the_store_was_taken() -> None:
    """The hosts of the other cluster may have renewed until then, long after this leader started its epoch."""
    driver = LeaderDriver()
    driver.now_ms += 1_000_000
    driver.join(1, host("a", evolve(OTHER, owner=f"{driver.namespace.cluster_id}/1")))
    (welcome,) = driver.of(SendWelcome)
    assert welcome.welcome.store_floor == evolve(driver.namespace.stores[0].floor, lease_ms=OTHER.lease_ms)
    taken_ms, wait_ms = driver.now_ms, SETTINGS.wait_ms(OTHER.lease_ms)
    assert wait_ms > OTHER.lease_ms > SETTINGS.wait_ms()
    former = min(driver.namespace.tombstones)
    assert [type(each) for each in driver.deregistration(1, former)] == [SendGone], "nobody speaks for all these hosts"
    driver.at(taken_ms + wait_ms - 1)
    assert not driver.proposed(RemoveTombstones)
    driver.at(taken_ms + wait_ms)
    assert driver.proposed(RemoveTombstones) == [RemoveTombstones("shop", (former,))]


def test_rejection_for_a_lost_store_names_the_recovery_command() -> None:
    driver = LeaderDriver()
    driver.join(1, host("a", NONE))
    driver.hello(2, host("b", OTHER))
    assert driver.proposals == {}
    driver.check_quorum()
    (closed,) = driver.of(CloseStream)
    assert (closed.stream_id, closed.status) == (2, "FAILED_PRECONDITION")
    assert closed.text.endswith("callboard namespace take-store shop")
    driver.hello(3, host("c", OTHER), incarnation=50)
    driver.check_quorum()
    assert [type(each) for each in driver.effects] == [SendGone], "a member of a former cluster read its floor long ago"


@pytest.mark.parametrize("is_set", [True, False])
def test_a_cluster_takes_its_store_again_after_each_failover(is_set: bool) -> None:
    """`is_set`: whether the floor of the first failover was in the store before the second one."""
    log = LogDriver()
    log.batch(host("a", NONE), host("b", NONE))
    stored = ours(log)
    for number in (1, 2):
        found, before = evolve(stored, owner=f"{stored.owner}{FAILOVER}{number}"), ours(log).fence
        assert log.batch(host("a", found, process=f"q{number}")).code is ResultCode.OK
        assert list(log.namespace.members) == ["a"], "the others load their actors again, too"
        assert (fence := ours(log).fence) > before
        assert log.batch(host("b", found, process=f"q{number}")).code is ResultCode.OK
        assert log.batch(host("late", stored, process=f"q{number}")).succeeded, "it read the floor before the failover"
        assert (ours(log).fence, list(log.namespace.members)) == (fence, ["a", "b", "late"])
        stored = ours(log) if is_set else stored
    assert "store db has failed over" in {each.reason for each in log.namespace.tombstones.values()}
    assert log.batch(host("c", evolve(OTHER, owner=f"other/1{FAILOVER}3"))).code is ResultCode.CONFLICT


@given(st.lists(st.sampled_from(["fail over", "lose writes", "read"]) | st.integers(0, 3), max_size=30), st.booleans())
@example(["fail over", "read", "fail over", "read", 1, 0], False)
@example(["lose writes", "read", "fail over", "read", 1, 0], True)
def test_late_hellos_need_no_operator(steps: list[str | int], was_foreign: bool) -> None:
    """FailoversNeedNoOperator and FailoverEndsGeneration. A number delivers one of the hellos that were read."""
    log, standby = start_takeover(), OTHER if was_foreign else NONE
    log.batch(host("a", standby))
    stored, hellos, ended = ours(log), list[StoreOwnership](), set[int]()
    for number, step in enumerate(steps):
        if step == "read":
            hellos.append(stored)
        elif isinstance(step, str):
            ended.add(stored.fence)
            stored = standby = fail_over(standby if step == "lose writes" else stored, number)
        elif hellos:
            found = hellos.pop(step % len(hellos))
            if log.batch(host("a", found, process=f"q{number}")).succeeded and found.owner == stored.owner:
                stored = ours(log)
                assert stored.fence not in ended
        assert find_store_owner_problem("shop", log.namespace, host("b", stored)) is None


def test_old_dumps_and_future_claims_are_rejected() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    dump, deposed = ours(log), log.namespace
    for number in (1, 2):
        log.batch(host("a", fail_over(ours(log), number), process=f"q{number}"))
    for namespace, found in ((log.namespace, dump), (log.namespace, fail_over(dump, 3)), (deposed, ours(log))):
        assert "may be an old dump" in str(find_store_owner_problem("shop", namespace, host("b", found)))


def test_claims_stay_ordered_across_a_resize() -> None:
    """The new group's log indexes are lower than the old group's."""
    log = LogDriver()
    log.state = log.state.advance_to(1000)
    log.batch(host("a", NONE))
    dump = ours(log)
    log.add(EndGroup("next", ("r2:1",)))
    log.state = Log(AwaitState("next"), TakeState("old", 0, 1, encode_state(log.state)), StartEpoch("r2", "n2")).state
    for number in (1, 2):
        assert log.batch(host("a", fail_over(ours(log), number), process=f"q{number}")).succeeded
        assert find_store_owner_problem("shop", log.namespace, host("b", ours(log))) is None
        log.state = log.state.advance_to(2000 * number)
    assert "may be an old dump" in str(find_store_owner_problem("shop", log.namespace, host("b", dump)))


def test_claim_without_an_epoch_stays_valid() -> None:
    """A resize can import such a claim from 1.0.0rc2."""
    log = LogDriver()
    claim = StoreOwnership(f"{log.state.cluster_id}/r1/n1/1000")
    namespace = evolve(log.namespace, stores=(OwnedStore("db", claim),))
    assert find_store_owner_problem("shop", namespace, host("a", claim)) is None


def test_eventual_claim_is_repeated_after_a_failover() -> None:
    """The failover may have lost another cluster's claim on the same generation."""
    log = LogDriver(Policy.EVENTUAL)
    log.add(TakeStore("shop"))
    log.batch(host("a", OTHER))
    first = ours(log)
    log.batch(host("b", fail_over(first, 1)))
    assert ours(log) == first, "a claim that reached the store stays valid"
    log.batch(host("c", fail_over(OTHER, 2)))
    assert ours(log).fence > first.fence


def test_repeated_hello_cannot_hide_a_failover() -> None:
    """The host's welcome was lost, and the database failed over before its next hello."""
    driver = LeaderDriver()
    driver.join(1, host("a", NONE))
    driver.hello(1, host("a", fail_over(driver.namespace.stores[0].floor, 1)))
    assert [type(each) for each in driver.effects] == [SendGone]


@pytest.mark.slow
def test_a_cluster_skips_the_generations_that_a_standby_has_missed() -> None:
    """Tries each order of five steps. A store would serve two clusters that have the same generation."""
    for steps in product(("first takes", "second takes", "replicate", "fail over"), repeat=5):
        logs = {"first takes": LogDriver(), "second takes": LogDriver()}
        logs["second takes"].add(StartEpoch("r2", "n2"))
        stored = standby = NONE
        takers: dict[int, str] = {}
        for number, step in enumerate(steps):
            if step == "replicate":
                standby = stored
            elif step == "fail over":
                stored = fail_over(standby, number)
            else:
                logs[step].add(TakeStore("shop"))
                assert logs[step].batch(host("a", stored, process=f"p{number}")).succeeded
                stored = ours(logs[step])
                assert takers.setdefault(stored.fence, step) == step, f"two clusters have one generation: {steps}"


def test_seeded_bug_a_cluster_skips_no_generation_after_a_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.core.state.store_owners.FAILOVER_STEPS", (1,))
    with pytest.raises(AssertionError, match="two clusters have one generation"):
        test_a_cluster_skips_the_generations_that_a_standby_has_missed()


# ---- OneStore


@pytest.mark.parametrize(
    ("former", "present", "rejected"),
    [("db", "db", False), ("db", "file", True), ("memory-1", "memory-2", False), ("memory-1", "db", False)],
)
def test_changing_the_store_requires_an_operator(former: str, present: str, rejected: bool) -> None:
    log = LogDriver()
    log.batch(host("a", NONE, former))
    log.batch(removed="a")
    assert bool(find_changed_store_problem("shop", log.namespace, host("b", NONE, present))) == rejected
    log.add(TakeStore("shop"))
    assert find_changed_store_problem("shop", log.namespace, host("b", NONE, present)) is None


WITHOUT_STORE = [host("b", None, ""), host("b", NONE, "memory-1"), host("b", None, "db")]


@pytest.mark.parametrize("other", WITHOUT_STORE)
def test_durable_store_stays_required(other: HostRecord) -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    log.batch(removed="a")
    for _ in range(3):
        log.rejected(CommitHostBatch(1, "shop", (other,), keeps_store=True), ResultCode.CONFLICT, "no durable state")
        log.add(TakeStore("shop"))


@pytest.mark.parametrize("other", WITHOUT_STORE)
@pytest.mark.parametrize("order", [1, -1])
def test_hosts_with_and_without_a_store_never_mix(other: HostRecord, order: int) -> None:
    log, hosts = LogDriver(), (host("a", NONE), other)[::order]
    log.rejected(CommitHostBatch(1, "shop", hosts, keeps_store=True), ResultCode.CONFLICT, "store")
    log.batch(hosts[0])
    log.rejected(CommitHostBatch(1, "shop", hosts[1:], keeps_store=True), ResultCode.CONFLICT, "store")


def test_dev_admits_a_host_without_the_store() -> None:
    driver = LeaderDriver(limits=LeaderLimits(stores_may_change=True))
    driver.join(1, host("a", NONE))
    driver.join(2, host("b", None, ""))
    assert not driver.of(CloseStream)


def test_the_store_in_a_backup_counts_until_the_namespace_takes_one() -> None:
    log = LogDriver()
    log.add(CreateHostNamespace("restored", Policy.EXCLUSIVE, restored_store_id="db"))
    restored = log.state.host_namespaces["restored"]
    assert find_changed_store_problem("restored", restored, host("a", NONE, "file"))
    assert evolve(restored, stores=(OwnedStore("file", NONE),)).store_id == "file"
    log.add(TakeStore("restored"))
    assert not find_changed_store_problem("restored", log.state.host_namespaces["restored"], host("a", NONE, "file"))


@pytest.mark.parametrize("may_change", [False, True])
def test_the_leader_names_both_stores_unless_it_is_for_development(may_change: bool) -> None:
    driver = LeaderDriver(limits=LeaderLimits(stores_may_change=may_change))
    driver.join(1, host("a", NONE))
    driver.hello(2, host("a", NONE, "file", "p2"))
    if driver.checks:
        driver.check_quorum()
    text = (
        "host a keeps state in store file, but namespace shop has its state in store db. Check the host's database "
        "address (by default a file in its directory). If the change is intended, stop all hosts that use the old "
        "store, and run: callboard namespace take-store shop"
    )
    assert driver.of(CloseStream) == ([] if may_change else [CloseStream(2, "FAILED_PRECONDITION", text)])


REJECTION = (
    "host b keeps state in store file-2, but host a in store file-1: "
    "hosts of one namespace need the same store (by default a file in their directory). Configure the same store, "
    "or use a separate namespace"
)


def keeps(name: str, store_id: str, process: str = "p1") -> HostRecord:
    """A host that knows no floors."""
    return host(name, None, store_id, process)


def test_a_batch_with_another_store_than_the_first_committed_one_is_rejected_whole() -> None:
    log = LogDriver()
    two_stores = CommitHostBatch(1, "shop", (keeps("a", "file-1"), keeps("b", "file-2")))
    log.rejected(two_stores, ResultCode.CONFLICT, REJECTION)
    assert log.batch(keeps("a", "file-1"), keeps("none", "")).code is ResultCode.OK
    log.rejected(two_stores, ResultCode.CONFLICT, REJECTION)
    log.rejected(CommitHostBatch(1, "shop", (host("b", OTHER, "file-2"),)), ResultCode.CONFLICT, REJECTION)
    assert log.batch(keeps("c", "file-1")).code is ResultCode.OK
    assert LogDriver(Policy.EVENTUAL).add(two_stores).code is ResultCode.OK, "this policy has no fences"


def test_hosts_of_two_stores_that_come_together_are_told_apart_by_the_log() -> None:
    driver = LeaderDriver()
    for stream_id, (name, store_id) in enumerate((("a", "file-1"), ("b", "file-2"), ("c", "file-1")), start=1):
        driver.hello(stream_id, keeps(name, store_id))
    closed, welcomed = [], []
    for _ in range(6):
        driver.at(driver.now_ms + SETTINGS.tick_ms)
        while driver.proposals:
            driver.commit()
            closed += driver.of(CloseStream)
            welcomed += driver.of(SendWelcome)
    assert closed == [CloseStream(2, "FAILED_PRECONDITION", REJECTION)]
    assert sorted(each.stream_id for each in welcomed) == [1, 3]
    assert sorted(driver.namespace.members) == ["a", "c"]


def test_a_random_generation_follows_the_maximum_store_generation() -> None:
    assert generation_after(MAX_NEW_GENERATION - 1, 1, "first") == MAX_NEW_GENERATION
    generated = generation_after(MAX_NEW_GENERATION, 1, "second")
    assert generated in RANDOM_GENERATIONS
    assert generation_after(generated, generated, "third") not in {generated, generated + 1}, (
        "the store may have seen the next one"
    )
