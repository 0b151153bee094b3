"""Tests each limit of the replicated state at and just beyond its boundary, including the error message."""

from collections.abc import Callable
from typing import Any

import pytest
from attrs import evolve

from callboard.core.state import handoff, membership, sidecar_membership, slot_membership
from callboard.core.state.commands import (
    AnnounceService,
    BeginRestore,
    Command,
    CommitBatch,
    CommitHostBatch,
    CompleteRestore,
    ConfirmClear,
    CreateHostNamespace,
    CreateNamespace,
    DeleteNamespace,
    EndGroup,
    FenceSpan,
    RaiseFences,
    Removal,
    RemoveTombstones,
    SlotSpan,
    StartEpoch,
    encoded_bytes,
)
from callboard.core.state.records import CommandResult, LeaderService, ReplicatedState, ResultCode
from callboard.core.state.sidecar_membership import find_sidecar_problem
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_membership import find_host_problem
from callboard.core.state.slot_records import EARLIER_HOSTS, HostMark, HostRecord
from callboard.core.state.versions import MAX_GENERATION, Policy
from tests.support.log_driver import Log, make_two_namespace_log, python_host, sidecar

NAME_MAX = 255
SLOTS = 16


def make_type_names(count: int) -> tuple[str, ...]:
    return tuple(f"{number:06}" for number in range(count))


@pytest.mark.parametrize(
    ("good", "bad", "words"),
    [
        (sidecar(name="h" * NAME_MAX), sidecar(name="h" * (NAME_MAX + 1)), "host name must have 1 to 255"),
        (sidecar(name="h"), sidecar(name=""), "not 0"),
        (sidecar(app_id="a" * NAME_MAX), sidecar(app_id="a" * (NAME_MAX + 1)), "application id of host h has 256"),
        (sidecar(actor_types=("T" * NAME_MAX,)), sidecar(actor_types=("T" * (NAME_MAX + 1),)), "has 256 characters"),
        (sidecar(actor_types=("T",)), sidecar(actor_types=("",)), "has 0 characters"),
        (
            sidecar(actor_types=make_type_names(1000)),
            sidecar(actor_types=make_type_names(1001)),
            "1001 actor types; the limit is 1000",
        ),
        (sidecar(), sidecar(actor_types=()), "has no actor types"),
        (sidecar(actor_types=("A", "B")), sidecar(actor_types=("B", "A")), "not sorted and distinct"),
    ],
)
def test_sidecar_fields_beyond_their_limits_are_rejected(good: SidecarRecord, bad: SidecarRecord, words: str) -> None:
    assert find_sidecar_problem(good) is None
    assert words in (find_sidecar_problem(bad) or "")


@pytest.mark.parametrize(
    ("good", "bad", "words"),
    [
        (python_host(name="h" * NAME_MAX), python_host(name="h" * (NAME_MAX + 1)), "host name must have 1 to 255"),
        (python_host(), python_host(name=""), "host name must"),
        (python_host(address="a" * NAME_MAX), python_host(address="a" * (NAME_MAX + 1)), "host address must"),
        (python_host(address="a"), python_host(address=""), "host address must"),
        (python_host(process="p" * NAME_MAX), python_host(process="p" * (NAME_MAX + 1)), "host process token must"),
        (python_host(process="p"), python_host(process=""), "host process token must"),
        (python_host(), python_host(name=EARLIER_HOSTS), "is reserved"),
        (python_host(), python_host(actor_types=()), "has no actor types"),
        (
            python_host(actor_types=make_type_names(1000)),
            python_host(actor_types=make_type_names(1001)),
            "1001 actor types; the limit is 1000",
        ),
        (
            python_host(actor_types=("T" * NAME_MAX,)),
            python_host(actor_types=("T" * (NAME_MAX + 1),)),
            "has 256 characters",
        ),
        (python_host(actor_types=("T",)), python_host(actor_types=("",)), "has 0 characters"),
        (python_host(actor_types=("A", "B")), python_host(actor_types=("A", "A")), "not sorted and distinct"),
        (
            python_host(labels=tuple((f"{n:02}", "") for n in range(32))),
            python_host(labels=tuple((f"{n:02}", "") for n in range(33))),
            "at most 32",
        ),
        (python_host(labels=(("a", "1"), ("b", "0"))), python_host(labels=(("b", "0"), ("a", "1"))), "must be sorted"),
        (
            python_host(store_id="s" * NAME_MAX),
            python_host(store_id="s" * (NAME_MAX + 1)),
            "store id of host h has 256 characters",
        ),
        (python_host(weight=1), python_host(weight=0), "weight 0 of host h is not between 1 and 10000"),
        (python_host(weight=10_000), python_host(weight=10_001), "weight 10001"),
    ],
)
def test_host_fields_beyond_their_limits_are_rejected(good: HostRecord, bad: HostRecord, words: str) -> None:
    assert find_host_problem(good) is None
    assert words in (find_host_problem(bad) or "")


@pytest.mark.parametrize(
    ("problem", "host"),
    [(find_sidecar_problem, sidecar()), (find_host_problem, python_host())],
    ids=["sidecar", "Python host"],
)
def test_oversized_host_record_is_rejected(problem: Callable[[Any], str | None], host: Any) -> None:
    limit = 32 * 1024
    many = tuple(f"{number:0252}" for number in range(128))
    left = limit - encoded_bytes(evolve(host, actor_types=(*many, "z" * 32)))
    fitting = (*many, "z" * (32 + left))
    assert problem(evolve(host, actor_types=fitting)) is None
    beyond = (*many, "z" * (33 + left))
    assert f"{limit + 1} bytes; the limit is {limit}" in (problem(evolve(host, actor_types=beyond)) or "")


# ---- namespaces


@pytest.mark.parametrize("name", ["", "n" * (NAME_MAX + 1)])
def test_empty_or_overlong_namespace_name_is_rejected(name: str) -> None:
    log = make_two_namespace_log()
    log.assert_rejected(CreateNamespace(name), ResultCode.INVALID, "must have 1 to 255 characters")
    command = CreateHostNamespace(name, Policy.EXCLUSIVE, 4)
    log.assert_rejected(command, ResultCode.INVALID, "must have 1 to 255 characters")
    assert log.add(CreateNamespace("n" * NAME_MAX)).code is ResultCode.OK
    assert log.add(evolve(command, namespace="m" * NAME_MAX)).code is ResultCode.OK


def test_host_and_sidecar_namespaces_cannot_share_name() -> None:
    log = make_two_namespace_log()
    hosts_in_dapr = CreateHostNamespace("dapr", Policy.EXCLUSIVE, 4)
    log.assert_rejected(hosts_in_dapr, ResultCode.CONFLICT, "namespace dapr exists with policy barrier")
    log.assert_rejected(CreateNamespace("shop"), ResultCode.CONFLICT, "exists with policy exclusive")
    assert log.add(CreateNamespace("dapr")).code is ResultCode.UNCHANGED
    log.assert_rejected(
        evolve(hosts_in_dapr, namespace="x", policy=Policy.BARRIER), ResultCode.INVALID, "eventual or exclusive"
    )


@pytest.mark.parametrize(("bits", "fits"), [(3, False), (4, True), (16, True), (17, False)])
def test_out_of_range_slot_count_is_rejected(bits: int, fits: bool) -> None:
    log = make_two_namespace_log()
    result = log.add(CreateHostNamespace("x", Policy.EXCLUSIVE, bits))
    assert result.succeeded is fits
    if not fits:
        assert f"slot bits {bits} are not between 4 and 16" in result.detail


def test_only_existing_namespaces_count_towards_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "NAMESPACES_MAX", 3)
    log = make_two_namespace_log()
    for command in (CreateNamespace("a"), CreateHostNamespace("b", Policy.EVENTUAL, 4), CreateNamespace("c")):
        assert log.add(command).code is ResultCode.OK
        log.assert_rejected(CreateNamespace("d"), ResultCode.LIMIT, "more than 3 namespaces")
        assert log.add(DeleteNamespace(command.namespace)).code is ResultCode.OK


def test_a_namespace_with_members_or_tombstones_is_not_deleted() -> None:
    log = make_two_namespace_log()
    log.add(CommitBatch(1, "dapr", (sidecar(),)))
    log.assert_rejected(DeleteNamespace("dapr"), ResultCode.CONFLICT, "still has 1 members")
    log.add(CommitHostBatch(1, "shop", (python_host(),)))
    log.assert_rejected(DeleteNamespace("shop"), ResultCode.CONFLICT, "still has 1 members")
    incarnation = log.state.host_namespaces["shop"].members["h"].incarnation
    log.add(CommitHostBatch(1, "shop", (), (Removal("h", incarnation),)))
    log.assert_rejected(DeleteNamespace("shop"), ResultCode.CONFLICT, "leases to expire")
    version = log.state.host_namespaces["shop"].version
    fence = log.state.host_namespaces["shop"].fence
    assert fence > 0
    log.add(RemoveTombstones("shop", (incarnation,)))
    assert log.add(DeleteNamespace("shop")).code is ResultCode.OK
    assert log.add(CreateHostNamespace("shop", Policy.EXCLUSIVE, 4)).number == version.wire
    assert log.state.host_namespaces["shop"].fence == fence
    assert log.add(DeleteNamespace("shop"), CreateNamespace("shop")).number == version.wire, (
        "a recreated sidecar namespace did not keep the version"
    )
    log.assert_rejected(DeleteNamespace("nothing"), ResultCode.NOT_FOUND, "no namespace nothing")


# ---- epochs, generations, restores, levels


def test_leader_announces_its_address() -> None:
    log = make_two_namespace_log()
    assert log.add(AnnounceService(1, "r1", "r1:50005")) == CommandResult(ResultCode.OK)
    assert log.state.leader_service == LeaderService("r1", "r1:50005")
    log.assert_rejected(AnnounceService(2, "r2", "r2:50005"), ResultCode.STALE_EPOCH, "epoch 2 is over")
    for length, accepted in ((0, False), (1, True), (300, True), (301, False)):
        result = log.add(AnnounceService(1, "r1", "x" * length))
        assert result.code is (ResultCode.OK if accepted else ResultCode.INVALID)
    assert "address of r1 must have 1 to 300 characters" in result.detail


@pytest.mark.parametrize(
    ("successor", "addresses", "found"),
    [
        ("two", (), "'two' with 0 of up to 0"),
        ("two", ("h:1",) * 21, "'two' with 21 of up to 3"),
        ("two", ("h:1", "h" * 299 + ":1"), "'two' with 2 of up to 301"),
        ("", ("h:1",), "'' with 1 of up to 3"),
    ],
)
def test_retirement_requires_valid_successor(successor: str, addresses: tuple[str, ...], found: str) -> None:
    log = make_two_namespace_log()
    limits = "a name and 1 to 20 addresses of up to 300 characters"
    log.assert_rejected(EndGroup(successor, addresses), ResultCode.INVALID, f"{limits}, not {found}")
    assert log.add(EndGroup("two", ("h" * 298 + ":1",) * 20)).code is ResultCode.OK


def test_repeated_start_epoch_is_idempotent() -> None:
    assert Log().add(StartEpoch("r1", "n1")) == CommandResult(ResultCode.UNCHANGED, 1)


def make_empty_state(generation: int = 3) -> ReplicatedState:
    return ReplicatedState(epoch=4, epoch_holder="r/1", generation=generation, next_incarnation=10)


def apply_command(state: ReplicatedState, command: Command) -> tuple[ReplicatedState, CommandResult]:
    log = Log()
    log.state = state
    result = log.add(command)
    return log.state, result


def test_a_cluster_is_new_until_first_use() -> None:
    state = make_empty_state()
    assert state.is_new
    used, _ = apply_command(state, CreateNamespace("one"))
    emptied, _ = apply_command(used, DeleteNamespace("one"))
    restored, _ = apply_command(state, BeginRestore("backup", 8, 6, 20))
    host_service, _ = apply_command(make_empty_state(0), CreateHostNamespace("two", Policy.EXCLUSIVE, 4))
    hosts_emptied, _ = apply_command(host_service, DeleteNamespace("two"))
    assert (len(host_service.host_namespaces), len(hosts_emptied.host_namespaces)) == (1, 0)
    assert not any(each.is_new for each in (used, emptied, restored, host_service, hosts_emptied))


@pytest.mark.parametrize(("generation", "fits"), [(3, False), (4, True), (MAX_GENERATION, True), (1 << 32, False)])
def test_restore_requires_higher_generation(generation: int, fits: bool) -> None:
    state, result = apply_command(make_empty_state(), BeginRestore("backup", generation, 6, 20))
    assert result.succeeded is fits
    assert state.restored_from == ("backup" if fits else "")


def test_only_an_empty_cluster_is_restored() -> None:
    log = make_two_namespace_log()
    log.assert_rejected(BeginRestore("backup", 8, 6, 20), ResultCode.CONFLICT, "this one has 2 namespaces")
    for name in ("dapr", "shop"):
        log = make_two_namespace_log()
        log.add(DeleteNamespace(name))
        log.assert_rejected(BeginRestore("backup", 8, 6, 20), ResultCode.CONFLICT, "this one has 1 namespaces")


@pytest.mark.parametrize(("backup_epoch", "epoch"), [(2, 5), (6, 7)])
def test_restore_steps_are_idempotent_and_tied_to_backup(backup_epoch: int, epoch: int) -> None:
    log = Log()
    log.state = evolve(make_empty_state(), awaiting="two", arrived=(b"a part of another group's state",))
    log.assert_rejected(CompleteRestore("backup"), ResultCode.CONFLICT, "this cluster has no backup")
    for step in (BeginRestore("backup", 8, backup_epoch, 20), CompleteRestore("backup")):
        assert [log.add(step), log.add(step)] == [
            CommandResult(ResultCode.OK, 8),
            CommandResult(ResultCode.UNCHANGED, 8),
        ]
        assert (log.state.epoch, log.state.epoch_holder, log.state.awaiting, log.state.arrived) == (epoch, "", "", ())
        log.assert_rejected(BeginRestore("other", 9, 0, 1), ResultCode.CONFLICT, "this one has backup backup")
        log.assert_rejected(CompleteRestore("other"), ResultCode.CONFLICT, "this cluster has backup backup")
        epoch = log.add(StartEpoch("r1", "n2")).number + 1


# ---- members


def test_sidecars_beyond_the_member_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sidecar_membership, "MEMBERS_MAX", 2)
    log = make_two_namespace_log()
    log.assert_rejected(
        CommitBatch(1, "dapr", tuple(sidecar(name=n) for n in "abc")), ResultCode.LIMIT, "more than 2 members"
    )
    assert log.add(CommitBatch(1, "dapr", (sidecar(name="a"), sidecar(name="b")), (Removal("stranger", 1),))).succeeded


def test_changes_that_exceed_a_namespace_limit_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOST_MEMBERS_MAX", "TOMBSTONES_MAX", "MARKS_MAX", "ACTOR_TYPES_PER_NAMESPACE_MAX"):
        monkeypatch.setattr(slot_membership, name, 2)
    log = make_two_namespace_log()
    three = tuple(python_host(name=name) for name in "abc")
    log.assert_rejected(CommitHostBatch(1, "shop", three), ResultCode.LIMIT, "more than 2 members")
    marks = tuple(HostMark(name, cordoned=True) for name in "abc")
    log.assert_rejected(CommitHostBatch(1, "shop", marks=marks), ResultCode.LIMIT, "more than 2 marks")
    many = python_host(actor_types=("A", "B", "C"))
    log.assert_rejected(CommitHostBatch(1, "shop", (many,)), ResultCode.LIMIT, "more than 2 actor types")
    assert log.add(CommitHostBatch(1, "shop", (python_host(actor_types=("A", "B")),), marks=marks[:2])).succeeded
    for process in ("q", "r"):
        assert log.add(CommitHostBatch(1, "shop", (python_host(actor_types=("A",), process=process),))).succeeded
    log.assert_rejected(
        CommitHostBatch(1, "shop", (python_host(process="s", actor_types=("A",)),)), ResultCode.LIMIT, "2 tomb"
    )
    other = python_host(name="o", actor_types=("C",))
    log.assert_rejected(CommitHostBatch(1, "shop", (other,)), ResultCode.LIMIT, "more than 2 actor types")


@pytest.mark.parametrize(
    ("good", "bad", "words"),
    [
        (HostMark("m" * NAME_MAX, cordoned=True), HostMark("m" * (NAME_MAX + 1), cordoned=True), "not 256"),
        (HostMark("m", cordoned=True), HostMark("", cordoned=True), "1 to 255 characters, not 0"),
        (HostMark("m", weight=1), HostMark("m", weight=0), "weight 0 of host m"),
        (HostMark("m", weight=10_000), HostMark("m", weight=10_001), "weight 10001 of host m"),
    ],
)
def test_cordon_or_weight_change_with_invalid_values_is_rejected(good: HostMark, bad: HostMark, words: str) -> None:
    log = make_two_namespace_log()
    log.assert_rejected(CommitHostBatch(1, "shop", marks=(bad,)), ResultCode.INVALID, words)
    assert log.add(CommitHostBatch(1, "shop", marks=(good,))).succeeded
    assert log.state.host_namespaces["shop"].marks == {good.name: good}
    log.add(CommitHostBatch(1, "shop", marks=(HostMark(good.name),)))
    assert not log.state.host_namespaces["shop"].marks, "an empty mark was kept"


def test_batch_with_overlong_reason_or_invalid_host_is_rejected() -> None:
    log = make_two_namespace_log()
    batch = CommitHostBatch(1, "shop", (python_host(),), reason="r" * 200)
    log.assert_rejected(
        evolve(batch, reason="r" * 201), ResultCode.INVALID, "reason has 201 characters; the limit is 200"
    )
    log.assert_rejected(evolve(batch, upserts=(python_host(weight=0),)), ResultCode.INVALID, "weight 0")
    log.assert_rejected(CommitBatch(1, "dapr", (sidecar(), sidecar(name=""))), ResultCode.INVALID, "host name")
    assert log.add(batch).succeeded


@pytest.mark.parametrize(
    ("first", "count", "fits"),
    [(-1, 1, False), (0, 0, False), (0, 1, True), (0, SLOTS, True), (SLOTS - 1, 1, True), (SLOTS - 1, 2, False)],
)
def test_empty_or_out_of_bounds_slot_range_is_rejected(first: int, count: int, fits: bool) -> None:
    log = make_two_namespace_log()
    log.add(CommitHostBatch(1, "shop", (python_host(),)))
    for command in (
        ConfirmClear("shop", (SlotSpan("T", first, count, 1),)),
        RaiseFences("shop", (FenceSpan("T", first, count, 7, 1),)),
    ):
        result = log.add(command)
        assert result.succeeded is fits
        if not fits:
            assert result.detail == f"slots {first} to {first + count - 1} are not within 0 to 15"


def test_invalid_slot_release_and_fencing_commands_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    log = make_two_namespace_log()
    log.add(CommitHostBatch(1, "shop", (python_host(),)))
    span = SlotSpan("T", 0, 1, 1)
    log.assert_rejected(ConfirmClear("shop", (evolve(span, actor_type="U"),)), ResultCode.INVALID, "no actor type U")
    log.assert_rejected(RaiseFences("shop", (FenceSpan("U", 0, 1, 1, 1),)), ResultCode.INVALID, "no actor type U")
    monkeypatch.setattr(handoff, "SPANS_MAX", 2)
    log.assert_rejected(ConfirmClear("shop", (span,) * 3), ResultCode.INVALID, "3 spans; the limit is 2")
    assert log.add(ConfirmClear("shop", (span,) * 2)).succeeded
    log.add(CreateHostNamespace("soft", Policy.EVENTUAL, 4))
    log.assert_rejected(
        ConfirmClear("soft", (span,)), ResultCode.INVALID, "a namespace of policy eventual has no handoff"
    )


def test_total_slots_are_limited() -> None:
    log = Log(CreateHostNamespace("shop", Policy.EXCLUSIVE, 16))
    host = python_host(actor_types=tuple(f"T{number:02}" for number in range(33)))
    assert (
        "more than 32 actor types of 65536 slots" in log.add(CommitHostBatch(log.state.epoch, "shop", (host,))).detail
    )
