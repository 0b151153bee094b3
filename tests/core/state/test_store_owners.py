"""Tests state store ownership in the replicated state.

StoreHasOneCluster: a cluster's fencing tokens exceed those of earlier clusters, it grants nothing until their leases
expire, and two clusters never alternate in taking a store. OneStore: all hosts of an `exclusive` namespace use the same
store, because that is where tokens are compared.
"""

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
from callboard.core.state.snapshot import decode_state, encode_state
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
from tests.support.leader_driver import NAME, SETTINGS, LeaderDriver
from tests.support.log_driver import Log, LogDriver
from tests.support.store_owners import fail_over, host

NONE = StoreOwnership()
OTHER = StoreOwnership("other/1", 7 << 32, 20_000)


def get_claim(log: LogDriver, store_id: str = "db") -> StoreOwnership:
    """Return the ownership record that this cluster's hosts write to the store."""
    return next(owned.floor for owned in log.namespace.stores if owned.store_id == store_id)


def start_takeover() -> LogDriver:
    """Return a log whose operator has run `take-store`."""
    log = LogDriver()
    log.add(TakeStore("shop"))
    return log


# ---- StoreHasOneCluster


@pytest.mark.parametrize("owner", ["other/r1/n1/3", f"other/r1/n1/3{FAILOVER}1", "r1/n1/3"])
def test_each_takeover_of_another_clusters_store_needs_an_operator(owner: str) -> None:
    # The last value of `owner` has the old format, without a cluster id.
    log, found = LogDriver(), evolve(OTHER, owner=owner)
    for store_id in ("one", "two"):
        join = CommitHostBatch(1, "shop", (host("a", found, store_id),))
        log.assert_rejected(join, ResultCode.CONFLICT, "--take-store or run: callboard namespace take-store shop")
        assert log.add(TakeStore("shop"), join).code is ResultCode.OK


def test_a_recreated_namespace_takes_its_store_automatically() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    found = get_claim(log)
    log.batch(removed="a")
    assert log.add(RemoveTombstones("shop", tuple(log.namespace.tombstones)), DeleteNamespace("shop")).succeeded
    log.add(CreateHostNamespace("shop", Policy.EXCLUSIVE, 4))
    assert log.batch(host("a", found)).code is ResultCode.OK
    assert get_claim(log).fence > found.fence
    log.assert_rejected(CommitHostBatch(1, "shop", (host("b", NONE),)), ResultCode.CONFLICT, "may be an old dump")


def test_a_new_store_is_taken_without_a_wait() -> None:
    log = LogDriver()
    assert log.batch(host("a", NONE)).code is ResultCode.OK
    assert (get_claim(log).fence, get_claim(log).lease_ms) == (0, log.namespace.settings.lease_ms)
    assert get_claim(log).owner.startswith(f"{log.state.cluster_id}/r1/n1/")
    assert not log.namespace.tombstones
    assert set(log.namespace.grants["cart"].fences) == {1}


@pytest.mark.parametrize(
    "found", [OTHER, evolve(OTHER, fence=0), StoreOwnership(fence=(7 << 32) + 5), StoreOwnership(fence=3)]
)
def test_a_store_of_another_cluster_is_taken_over_once(found: StoreOwnership) -> None:
    log = start_takeover()
    assert log.batch(host("a", found), host("b", found)).code is ResultCode.OK
    assert get_claim(log).fence == (found.fence >> 32) + 1 << 32 > found.fence
    grants = log.namespace.grants["cart"]
    assert min(grants.fences) > get_claim(log).fence
    ((number, tombstone),) = log.namespace.tombstones.items()
    assert (tombstone.name, tombstone.lease_ms) == (EARLIER_HOSTS, max(found.lease_ms, log.namespace.settings.lease_ms))
    assert grants.pending == dict.fromkeys(range(16), (number,)), "every slot should wait for the other cluster's hosts"
    ownership = get_claim(log)
    assert log.batch(host("c", found)).code is ResultCode.OK, (
        "a host was rejected before the new ownership record was written"
    )
    assert log.batch(host("d", ownership)).code is ResultCode.OK
    assert get_claim(log) == ownership
    assert len(log.namespace.tombstones) == 1


def test_returning_to_own_store_needs_no_lease_wait() -> None:
    # Two applications with separate stores take turns using one namespace.
    log = LogDriver()
    log.batch(host("a", NONE, "one"))
    one = get_claim(log, "one")
    log.batch(host("b", NONE, "two"), removed="a")
    assert log.batch(host("c", one, "one"), removed="b").code is ResultCode.OK
    assert get_claim(log, "one") == one
    assert log.namespace.stores[-1].store_id == "one"
    assert find_changed_store_problem("shop", log.namespace, host("c", one, "one")) is None
    assert [each.name for each in log.namespace.tombstones.values()] == ["a", "b"]

    log.batch(host("d", evolve(OTHER, owner=""), "three"), removed="c")
    assert log.batch(host("e", one, "one"), removed="d").code is ResultCode.OK
    assert [each.name for each in log.namespace.tombstones.values()].count(EARLIER_HOSTS) == 1, (
        "only the takeover of store three should add a lease wait"
    )
    assert get_claim(log, "one").fence == get_claim(log, "three").fence == 8 << 32, (
        "both stores should have the current generation"
    )
    assert get_claim(log, "one").owner != one.owner
    assert min(log.namespace.grants["cart"].fences) > 8 << 32


def test_takeover_is_repeated_if_ownership_was_not_written_to_store() -> None:
    # The host that took over the store crashes before writing the ownership record, so the takeover is repeated.
    log = start_takeover()
    log.batch(host("a", OTHER, "one"))
    log.batch(host("b", NONE, "two"), removed="a")
    log.batch(host("c", OTHER, "one"), removed="b")
    assert [each.name for each in log.namespace.tombstones.values()].count(EARLIER_HOSTS) == 2
    assert get_claim(log, "one").fence == 9 << 32


def test_a_third_cluster_waits_for_the_hosts_of_the_first() -> None:
    """If a store is taken over twice in quick succession, its third owner must wait for the first owner's leases."""
    second, third = start_takeover(), start_takeover()
    second.batch(host("a", OTHER))
    found = find_ownership(second.namespace, host("a", OTHER))
    assert found == evolve(get_claim(second), lease_ms=OTHER.lease_ms)
    third.batch(host("a", found))
    (former,) = third.namespace.tombstones.values()
    assert former.lease_ms == OTHER.lease_ms
    second.add(RemoveTombstones("shop", tuple(second.namespace.tombstones)))
    assert find_ownership(second.namespace, host("b", found)) == get_claim(second), (
        "the record still includes the first cluster's expired lease"
    )


def test_regaining_lost_store_requires_operator() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    before = log.state
    result = log.batch(host("b", OTHER))
    assert result.code is ResultCode.CONFLICT
    assert result.detail.startswith("store db of host b belongs to another placement cluster")
    assert log.namespace is before.host_namespaces["shop"]
    assert log.add(TakeStore("shop")).code is ResultCode.OK
    assert not log.namespace.members, "take-store did not make the members rejoin"
    assert log.batch(host("b", OTHER)).code is ResultCode.OK
    assert get_claim(log).fence == 8 << 32
    assert log.batch(host("a", OTHER, process="p2")).code is ResultCode.OK
    assert log.batch(host("c", evolve(OTHER, owner="third/1"))).code is ResultCode.CONFLICT


@pytest.mark.parametrize("reason", ["", "an operator wants it"])
def test_takeover_removes_existing_members(reason: str) -> None:
    """A store takeover must make existing hosts rejoin, because their fencing tokens are below those in the store."""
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


def test_ownership_record_is_sent_only_if_supported() -> None:
    log = start_takeover()
    log.batch(host("nameless", OTHER, store_id=""))
    assert (find_ownership(log.namespace, host("a", NONE)), log.namespace.stores) == (None, ())
    log.batch(host("a", OTHER))
    assert find_ownership(log.namespace, host("b", NONE)) == evolve(get_claim(log), lease_ms=OTHER.lease_ms)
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
    log.assert_rejected(CommitHostBatch(1, "shop", (host("a", ownership),)), ResultCode.INVALID, text)
    assert log.batch(host("a", StoreOwnership("o" * 255, FENCE_MAX, LEASE_MS_MAX))).code is ResultCode.OK


def test_every_generation_has_a_successor() -> None:
    """Each store takeover must get an unused generation, even if the store has the highest possible fencing token."""
    seen, found, log = {0, (1 << 31) - 1}, StoreOwnership("o", FENCE_MAX), start_takeover()
    for number in range(20):
        assert log.batch(host("a", found, process=f"p{number}")).code is ResultCode.OK
        fences = {fence >> 32 for fence in log.namespace.grants["cart"].fences}
        assert fences == {get_claim(log).fence >> 32}
        assert fences.isdisjoint(seen)
        seen |= fences
        found = get_claim(log)
        assert log.add(TakeStore("shop")).code is ResultCode.OK


@pytest.mark.parametrize(("found", "own"), [(1 << 29, 0), (0, 1 << 29)])
def test_random_generation_is_stable_across_releases(found: int, own: int) -> None:
    assert generation_after(found, own, "r1/n1/7") == 1_057_981_188


def test_failover_picks_random_generation_when_sequential_ones_run_out() -> None:
    assert generation_after(MAX_NEW_GENERATION - 1, 0, "r1/n1/7") == MAX_NEW_GENERATION
    assert generation_after(MAX_NEW_GENERATION - 1, 0, "r1/n1/7", has_failed_over=True) in RANDOM_GENERATIONS


def test_store_takeover_waits_for_the_other_clusters_longer_lease() -> None:
    # The wait starts at the takeover, not with the epoch, because the other cluster's hosts may renew until then.
    driver = LeaderDriver()
    driver.now_ms += 1_000_000
    driver.join(1, host("a", evolve(OTHER, owner=f"{driver.namespace.cluster_id}/1")))
    (welcome,) = driver.of(SendWelcome)
    assert welcome.welcome.store_floor == evolve(driver.namespace.stores[0].floor, lease_ms=OTHER.lease_ms)
    taken_ms, wait_ms = driver.now_ms, SETTINGS.wait_ms(OTHER.lease_ms)
    assert wait_ms > OTHER.lease_ms > SETTINGS.wait_ms()
    former = min(driver.namespace.tombstones)
    assert [type(each) for each in driver.deregistration(1, former)] == [SendGone], (
        "one host deregistered the hosts of the other cluster"
    )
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
    assert [type(each) for each in driver.effects] == [SendGone], (
        "a member of a former cluster should be told to rejoin, not rejected"
    )


@pytest.mark.parametrize("is_set", [True, False])
def test_cluster_reclaims_its_store_after_each_database_failover(is_set: bool) -> None:
    # `is_set` is whether the ownership record is written between the first and the second failover.
    log = LogDriver()
    log.batch(host("a", NONE), host("b", NONE))
    stored = get_claim(log)
    for number in (1, 2):
        found, before = evolve(stored, owner=f"{stored.owner}{FAILOVER}{number}"), get_claim(log).fence
        assert log.batch(host("a", found, process=f"q{number}")).code is ResultCode.OK
        assert list(log.namespace.members) == ["a"], "the failover did not make the other members rejoin"
        assert (fence := get_claim(log).fence) > before
        assert log.batch(host("b", found, process=f"q{number}")).code is ResultCode.OK
        assert log.batch(host("late", stored, process=f"q{number}")).succeeded, (
            "a host that read the ownership record before the failover was rejected"
        )
        assert (get_claim(log).fence, list(log.namespace.members)) == (fence, ["a", "b", "late"])
        stored = get_claim(log) if is_set else stored
    assert "store db has failed over" in {each.reason for each in log.namespace.tombstones.values()}
    assert log.batch(host("c", evolve(OTHER, owner=f"other/1{FAILOVER}3"))).code is ResultCode.CONFLICT


@pytest.mark.slow
@given(st.lists(st.sampled_from(["fail over", "lose writes", "read"]) | st.integers(0, 3), max_size=30), st.booleans())
@example(["fail over", "read", "fail over", "read", 1, 0], False)
@example(["lose writes", "read", "fail over", "read", 1, 0], True)
def test_delayed_joins_after_database_failovers_need_no_operator(steps: list[str | int], was_foreign: bool) -> None:
    """A cluster must reclaim its failed-over store with a new generation, in whatever order the hosts' joins arrive."""
    # Checks FailoversNeedNoOperator and FailoverEndsGeneration. A "read" step queues a hello with the store's current
    # ownership record. An integer step delivers a queued hello.
    log, standby = start_takeover(), OTHER if was_foreign else NONE
    log.batch(host("a", standby))
    stored, hellos, ended = get_claim(log), list[StoreOwnership](), set[int]()
    for number, step in enumerate(steps):
        if step == "read":
            hellos.append(stored)
        elif isinstance(step, str):
            ended.add(stored.fence)
            stored = standby = fail_over(standby if step == "lose writes" else stored, number)
        elif hellos:
            found = hellos.pop(step % len(hellos))
            if log.batch(host("a", found, process=f"q{number}")).succeeded and found.owner == stored.owner:
                stored = get_claim(log)
                assert stored.fence not in ended
        assert find_store_owner_problem("shop", log.namespace, host("b", stored)) is None


def test_old_dumps_and_future_claims_are_rejected() -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    dump, deposed = get_claim(log), log.namespace
    for number in (1, 2):
        log.batch(host("a", fail_over(get_claim(log), number), process=f"q{number}"))
    for namespace, found in ((log.namespace, dump), (log.namespace, fail_over(dump, 3)), (deposed, get_claim(log))):
        assert "may be an old dump" in str(find_store_owner_problem("shop", namespace, host("b", found)))


def test_store_ownership_records_stay_ordered_across_a_cluster_resize() -> None:
    # The new group's log indexes are lower than the old group's.
    log = LogDriver()
    log.state = log.state.advance_to(1000)
    log.batch(host("a", NONE))
    dump = get_claim(log)
    log.add(EndGroup("next", ("r2:1",)))
    log.state = Log(AwaitState("next"), TakeState("old", 0, 1, encode_state(log.state)), StartEpoch("r2", "n2")).state
    for number in (1, 2):
        assert log.batch(host("a", fail_over(get_claim(log), number), process=f"q{number}")).succeeded
        assert find_store_owner_problem("shop", log.namespace, host("b", get_claim(log))) is None
        log.state = log.state.advance_to(2000 * number)
    assert "may be an old dump" in str(find_store_owner_problem("shop", log.namespace, host("b", dump)))


def test_store_ownership_record_without_an_epoch_stays_valid() -> None:
    log = LogDriver()
    claim = StoreOwnership(f"{log.state.cluster_id}/r1/n1/1000")
    namespace = evolve(log.namespace, stores=(OwnedStore("db", claim),))
    assert find_store_owner_problem("shop", namespace, host("a", claim)) is None


def test_eventual_namespace_claims_store_again_if_failover_lost_claim() -> None:
    # The failover may have lost another cluster's claim on the same generation.
    log = LogDriver(Policy.EVENTUAL)
    log.add(TakeStore("shop"))
    log.batch(host("a", OTHER))
    first = get_claim(log)
    log.batch(host("b", fail_over(first, 1)))
    assert get_claim(log) == first, "a claim that reached the store stays valid"
    log.batch(host("c", fail_over(OTHER, 2)))
    assert get_claim(log).fence > first.fence


def test_host_must_rejoin_if_its_repeated_hello_reports_a_store_failover() -> None:
    # The host's welcome was lost, and the database failed over before its next hello.
    driver = LeaderDriver()
    driver.join(1, host("a", NONE))
    driver.hello(1, host("a", fail_over(driver.namespace.stores[0].floor, 1)))
    assert [type(each) for each in driver.effects] == [SendGone]


@pytest.mark.slow
def test_failover_never_reuses_generation() -> None:
    """A database failover must never give two clusters the same generation, or the store would let both write."""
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
                stored = get_claim(logs[step])
                assert takers.setdefault(stored.fence, step) == step, f"two clusters have one generation: {steps}"


def test_generation_reuse_after_database_failover_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("callboard.core.state.store_owners.FAILOVER_STEPS", (1,))
    with pytest.raises(AssertionError, match="two clusters have one generation"):
        test_failover_never_reuses_generation()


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
def test_namespace_that_had_a_durable_store_rejects_hosts_without_one(other: HostRecord) -> None:
    log = LogDriver()
    log.batch(host("a", NONE))
    log.batch(removed="a")
    for _ in range(3):
        log.assert_rejected(
            CommitHostBatch(1, "shop", (other,), keeps_store=True), ResultCode.CONFLICT, "no durable state"
        )
        log.add(TakeStore("shop"))


@pytest.mark.parametrize("other", WITHOUT_STORE)
@pytest.mark.parametrize("order", [1, -1])
def test_hosts_with_and_without_a_store_never_mix(other: HostRecord, order: int) -> None:
    log, hosts = LogDriver(), (host("a", NONE), other)[::order]
    log.assert_rejected(CommitHostBatch(1, "shop", hosts, keeps_store=True), ResultCode.CONFLICT, "store")
    log.batch(hosts[0])
    log.assert_rejected(CommitHostBatch(1, "shop", hosts[1:], keeps_store=True), ResultCode.CONFLICT, "store")


def test_development_mode_admits_a_host_without_a_store() -> None:
    driver = LeaderDriver(limits=LeaderLimits(stores_may_change=True))
    driver.join(1, host("a", NONE))
    driver.join(2, host("b", None, ""))
    assert not driver.of(CloseStream)


def test_restored_namespace_requires_store_from_backup() -> None:
    log = LogDriver()
    log.add(CreateHostNamespace("restored", Policy.EXCLUSIVE, restored_store_id="db"))
    restored = log.state.host_namespaces["restored"]
    assert find_changed_store_problem("restored", restored, host("a", NONE, "file"))
    assert evolve(restored, stores=(OwnedStore("file", NONE),)).store_id == "file"
    log.add(TakeStore("restored"))
    assert not find_changed_store_problem("restored", log.state.host_namespaces["restored"], host("a", NONE, "file"))


@pytest.mark.parametrize("may_change", [False, True])
def test_changed_store_is_rejected_except_in_development(may_change: bool) -> None:
    driver = LeaderDriver(limits=LeaderLimits(stores_may_change=may_change))
    driver.join(1, host("a", NONE))
    driver.hello(2, host("a", NONE, "file", "p2"))
    if driver.checks:
        driver.check_quorum()
    text = (
        "host a keeps state in store file, but namespace shop has its state in store db. Check the host's database "
        "address (by default a file in its directory). If the id of the right store was changed by mistake, undo "
        "that with `callboard store change-id --to`. Only to switch to a different store, and never for one that a "
        "move left behind, stop all hosts and run: callboard namespace take-store shop"
    )
    assert driver.of(CloseStream) == ([] if may_change else [CloseStream(2, "FAILED_PRECONDITION", text)])


REJECTION = (
    "host b keeps state in store file-2, but host a in store file-1: "
    "hosts of one namespace need the same store (by default a file in their directory). Configure the same store, "
    "or use a separate namespace"
)


def make_host_with_store(name: str, store_id: str, process: str = "p1") -> HostRecord:
    """Return a host whose store does not support ownership records."""
    return host(name, None, store_id, process)


def test_batch_with_conflicting_store_is_rejected() -> None:
    log = LogDriver()
    two_stores = CommitHostBatch(1, "shop", (make_host_with_store("a", "file-1"), make_host_with_store("b", "file-2")))
    log.assert_rejected(two_stores, ResultCode.CONFLICT, REJECTION)
    assert log.batch(make_host_with_store("a", "file-1"), make_host_with_store("none", "")).code is ResultCode.OK
    log.assert_rejected(two_stores, ResultCode.CONFLICT, REJECTION)
    log.assert_rejected(CommitHostBatch(1, "shop", (host("b", OTHER, "file-2"),)), ResultCode.CONFLICT, REJECTION)
    assert log.batch(make_host_with_store("c", "file-1")).code is ResultCode.OK
    assert LogDriver(Policy.EVENTUAL).add(two_stores).code is ResultCode.OK, (
        "policy eventual has no fencing tokens and should allow two stores"
    )


def test_concurrent_join_with_other_store_is_rejected() -> None:
    driver = LeaderDriver()
    for stream_id, (name, store_id) in enumerate((("a", "file-1"), ("b", "file-2"), ("c", "file-1")), start=1):
        driver.hello(stream_id, make_host_with_store(name, store_id))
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


def test_generations_are_random_once_sequential_ones_run_out() -> None:
    assert generation_after(MAX_NEW_GENERATION - 1, 1, "first") == MAX_NEW_GENERATION
    generated = generation_after(MAX_NEW_GENERATION, 1, "second")
    assert generated in RANDOM_GENERATIONS
    assert generation_after(generated, generated, "third") not in {generated, generated + 1}, (
        "the new generation is one that the store may already have seen"
    )


@pytest.mark.parametrize("index", [2**63, 2**64 - 1, 2**64, 10**200])
def test_index_of_a_reported_claim_is_compared_exactly_after_a_snapshot(index: int) -> None:
    """Released replicas compare it exactly too, so a cap would make this release diverge from them."""
    driver = LeaderDriver()
    driver.join(1, host("a", StoreOwnership()))
    first = driver.namespace.stores[0].floor
    driver.new_leader()
    driver.join(2, host("a", fail_over(first, 1), process="p2"))

    def report(reported: int, failover: int) -> ResultCode:
        found = fail_over(evolve(first, owner=f"{first.owner.rpartition('.')[0]}.{reported}"), failover)
        joining = host("a", found, process=f"p{failover}")
        code = driver.add(CommitHostBatch(driver.state.epoch, NAME, (joining,))).code
        driver.state = decode_state(encode_state(driver.state))
        return code

    codes = [report(index, 3), report(index - 1, 4), report(index, 5)]
    assert codes == [ResultCode.OK, ResultCode.CONFLICT, ResultCode.OK]
