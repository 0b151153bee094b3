"""Tests namespaces of agents in the replicated state."""

from collections import Counter

import pytest
from attrs import evolve

from callboard.core.hosts.tables import diff, patch
from callboard.core.state.commands import (
    CommitHostBatch,
    ConfigureNamespace,
    CreateHostNamespace,
    DeleteNamespace,
    RaiseFeatureLevel,
    Removal,
    RemoveTombstones,
    SwapSlots,
)
from callboard.core.state.feature_levels import SHARDS_LEVEL
from callboard.core.state.records import ResultCode
from callboard.core.state.shards import SHARD_TYPE, SHARDS_MAX, find_slot
from callboard.core.state.slot_records import Balance, HostMark, HostRecord, MoveCause, SlotSwap
from callboard.core.state.snapshot import SnapshotError, decode_outline, decode_state, encode_state
from callboard.core.state.table_view import build_view, empty_view
from callboard.core.state.versions import Policy
from callboard.protos.convert import decode_delta, encode_delta
from tests.support.log_driver import Log, python_host


def make_agent(name: str, shards: int = 12, weight: int = 100) -> HostRecord:
    return HostRecord(name, f"{name}:1", (SHARD_TYPE,), name, weight=weight, shards=shards)


def create(shards: int = 12, **more: int) -> CreateHostNamespace:
    return CreateHostNamespace("kv", Policy.EXCLUSIVE, shards=shards, **more)  # type: ignore[arg-type]


def start(shards: int = 12, **more: int) -> Log:
    return Log(RaiseFeatureLevel(1, SHARDS_LEVEL), create(shards, **more))


def join(*hosts: HostRecord) -> CommitHostBatch:
    return CommitHostBatch(1, "kv", hosts)


@pytest.mark.parametrize("shards", [1, 7, 12, 1000, SHARDS_MAX])
def test_shards_are_spread_by_weight_after_each_join(shards: int) -> None:
    log, weights = start(shards), (100, 100, 200, 50, 100)
    for count in range(1, len(weights) + 1):
        log.add(join(make_agent(f"a{count}", shards, weights[count - 1])))
        namespace = log.state.host_namespaces["kv"]
        owned = Counter(namespace.tables[SHARD_TYPE].owners)
        assert owned.total() == shards
        for member in namespace.members.values():
            assert abs(owned[member.incarnation] - shards * member.host.weight / sum(weights[:count])) < 1
    assert decode_state(encode_state(log.state)) == log.state
    view = build_view(namespace)
    assert patch(empty_view(4), decode_delta(encode_delta(diff(None, view)))) == view
    assert (view.shards, namespace.balance) == (shards, Balance.OFF)


@pytest.mark.parametrize(
    ("command", "words"),
    [
        (create(SHARDS_MAX + 1), "16385 is not between 1 and 16384"),
        (create(-1), "-1 is not between"),
        (evolve(create(), policy=Policy.EVENTUAL), "need policy exclusive"),
        (create(generation=1 << 31), "generation 2147483648 is not"),
        (create(earlier_lease_ms=-1), "earlier lease -1 is not"),
    ],
)
def test_invalid_namespace_is_rejected(command: CreateHostNamespace, words: str) -> None:
    Log(RaiseFeatureLevel(1, SHARDS_LEVEL)).assert_rejected(command, ResultCode.INVALID, words)


@pytest.mark.parametrize(
    ("shards", "host", "words"),
    [
        (12, make_agent("a", 8), "Use --shards 12 or another --namespace"),
        (12, python_host(), "is for agents, with 12 shards"),
        (0, make_agent("a"), "is for Python hosts"),
        (12, evolve(make_agent("a"), actor_types=("Cart", SHARD_TYPE)), "single actor type"),
        (12, evolve(make_agent("a"), store_id="db"), "cannot have a state store"),
    ],
)
def test_member_must_fit_the_namespace(shards: int, host: HostRecord, words: str) -> None:
    start(shards).assert_rejected(join(host), ResultCode.CONFLICT, words)


def test_lower_levels_ignore_the_new_fields_as_earlier_releases_do() -> None:
    with_fields = Log(create(generation=9, earlier_lease_ms=5), join(make_agent("a")))
    assert with_fields.state == Log(create(0), join(make_agent("a", 0))).state


def test_backup_cannot_bring_shards_into_a_lower_level() -> None:
    state = start().state
    assert decode_outline(encode_state(state)).host_namespaces["kv"].shards == 12
    with pytest.raises(SnapshotError, match="fields that feature level 2 lacks"):
        decode_outline(encode_state(evolve(state, feature_level=2)))


def test_shard_moves_without_an_exchange_only_to_an_agent_that_has_none() -> None:
    log = start(2)
    log.add(join(*(make_agent(name, 2) for name in "abcd")), CommitHostBatch(1, "kv", marks=(HostMark("d", True),)))
    before = log.state.host_namespaces["kv"]

    def move(taker: str, other: int = 0) -> SwapSlots:
        return SwapSlots("kv", before.version.wire, (SlotSwap(SHARD_TYPE, 0, other, MoveCause.OPERATOR, "", taker),))

    log.assert_rejected(move("b"), ResultCode.INVALID, "must give a slot")
    log.assert_rejected(move("d"), ResultCode.INVALID, "may not receive")
    log.assert_rejected(move("nobody"), ResultCode.INVALID, "may not receive")
    log.assert_rejected(move("c", 99), ResultCode.INVALID, "must name one slot")
    log.add(move("c"))
    after = log.state.host_namespaces["kv"]
    assert (after.tables[SHARD_TYPE].owners, after.grants[SHARD_TYPE].pending) == ((3, 2), {0: (1,)})
    assert after.grants[SHARD_TYPE].fences[0] > before.fence


def test_lease_grows_without_a_store() -> None:
    assert start().add(ConfigureNamespace("kv", 30_000)).code is ResultCode.OK


def test_recreated_namespace_raises_its_version_and_fences_even_if_the_clock_went_back() -> None:
    log = start(generation=1000)
    log.add(join(make_agent("a")), CommitHostBatch(1, "kv", removals=(Removal("a", 1),)), RemoveTombstones("kv", (1,)))
    former = log.state.host_namespaces["kv"]
    assert former.fence >> 32 == 1000
    log.add(DeleteNamespace("kv"), create(5, generation=999))
    assert log.state.host_namespaces["kv"].version > former.version
    log.add(join(make_agent("a", 5)))
    assert min(log.state.host_namespaces["kv"].grants[SHARD_TYPE].fences) > former.fence


@pytest.mark.parametrize("text", ["12", "-1", "", "three", "\u0663", "9" * 5000])
def test_shard_is_found_only_by_its_number(text: str) -> None:
    namespace = start().state.host_namespaces["kv"]
    assert find_slot(namespace, SHARD_TYPE, "11") == 11
    with pytest.raises(LookupError, match="numbered from 0 to 11"):
        find_slot(namespace, SHARD_TYPE, text)
