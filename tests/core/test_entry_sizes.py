"""Tests that every command that a leader proposes fits into one log entry."""

from enum import Enum
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

import pytest
from attrs import evolve, has, validators
from hypothesis import given
from hypothesis import strategies as st

from callboard.consensus.interface import EngineLimits
from callboard.core.hosts.messages import HeldSpan
from callboard.core.state.commands import (
    LAST_ID,
    Command,
    CommitBatch,
    CommitHostBatch,
    ConfirmClear,
    EntryBudget,
    FenceSpan,
    RaiseFences,
    RaiseGeneration,
    Removal,
    RemoveTombstones,
    Request,
    SlotSpan,
    encode_request,
    encoded_bytes,
)
from callboard.core.state.moves import ADDRESS_LENGTH_MAX, SUCCESSOR_ADDRESSES_MAX
from callboard.core.state.sidecar_membership import find_sidecar_problem
from callboard.core.state.sidecar_records import SidecarRecord
from callboard.core.state.slot_membership import REASON_LENGTH_MAX, find_host_problem
from callboard.core.state.slot_records import LEASE_MS_MAX, HostMark, HostRecord, StoreOwnership
from callboard.core.state.store_owners import FENCE_MAX
from callboard.core.state.versions import MAX_GENERATION
from callboard.server.admin.restore import PART_BYTES
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.leader_driver import SETTINGS, LeaderDriver, record
from tests.support.log_driver import python_host, sidecar

ENTRY_BYTES = EngineLimits().command_bytes
LONGEST = "\U0001f600" * 255
"""The valid name with the longest encoding."""

numbers = st.sampled_from([0, 127, 128, 2**16, 2**32, 2**64 - 1])
names = st.sampled_from(["a", "Counter", "n" * 255, LONGEST])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "filled", "items"),
    [
        (ConfirmClear(LONGEST, ()), "spans", st.builds(SlotSpan, names, numbers, numbers, numbers)),
        (RaiseFences(LONGEST, ()), "spans", st.builds(FenceSpan, names, numbers, numbers, numbers, numbers)),
        (RemoveTombstones(LONGEST, ()), "incarnations", numbers),
        (CommitBatch(2**64 - 1, LONGEST), "removals", st.builds(Removal, names, numbers)),
        (CommitBatch(2**64 - 1, LONGEST), "upserts", st.builds(SidecarRecord, names, names, st.tuples(names), numbers)),
        (CommitHostBatch(2**64 - 1, LONGEST), "marks", st.builds(HostMark, names, weight=numbers)),
        (
            CommitHostBatch(2**64 - 1, LONGEST, reason=LONGEST[:REASON_LENGTH_MAX]),
            "upserts",
            st.builds(HostRecord, names, names, st.tuples(names), names, carried=st.binary()),
        ),
    ],
    ids=lambda each: each if isinstance(each, str) else type(each).__name__,
)
@given(data=st.data())
def test_command_takes_as_many_items_as_fit_one_log_entry(
    command: Any, filled: str, items: st.SearchStrategy[Any], data: st.DataObject
) -> None:
    some = data.draw(st.lists(items, min_size=1, max_size=5))
    many = some * (ENTRY_BYTES // sum(encoded_bytes(each) for each in some) + 1)
    fitting = EntryBudget.for_command(command, ENTRY_BYTES).take(many)
    assert len(fitting) < len(many)
    size = len(encode_request(Request(evolve(command, **{filled: fitting}), LAST_ID)))
    assert size <= ENTRY_BYTES < size + encoded_bytes(many[len(fitting)]) + 16


def build_largest(kind: Any) -> Any:
    """Return the value of type `kind` with the longest encoding, using one-item lists and empty `bytes`."""
    if has(kind):
        with validators.disabled():
            return kind(**{name: build_largest(each) for name, each in get_type_hints(kind).items()})
    if get_origin(kind) is tuple:
        return tuple(build_largest(each) for each in get_args(kind) if each is not ...)
    if isinstance(kind, UnionType):
        return build_largest(get_args(kind)[0])
    if issubclass(kind, Enum):
        return max(kind, key=encoded_bytes)
    return {int: 2**64 - 1, bool: True, str: LONGEST[0] * ADDRESS_LENGTH_MAX, bytes: b""}[kind]


def measure_largest_entries(kind: Any) -> list[int]:
    """Return the entry sizes of a command when each of its lists is filled to its limit or to the entry budget."""
    command, hints = build_largest(kind), get_type_hints(kind)
    bounded = {"addresses": (build_largest(str),) * SUCCESSOR_ADDRESSES_MAX, "content": bytes(PART_BYTES)}
    lists = [name for name, each in hints.items() if get_origin(each) is tuple and name not in bounded]
    empty = evolve(command, **dict.fromkeys(lists, ()), **{name: bounded[name] for name in hints.keys() & bounded})
    filled = [
        evolve(empty, **{name: EntryBudget.for_command(empty, ENTRY_BYTES).take(getattr(command, name) * ENTRY_BYTES)})
        for name in lists
    ]
    return [len(encode_request(Request(each, LAST_ID))) for each in (empty, *filled)]


@pytest.mark.parametrize("kind", get_args(Command), ids=lambda kind: kind.__name__)
def test_every_command_fits_one_log_entry(kind: type) -> None:
    assert max(measure_largest_entries(kind)) <= ENTRY_BYTES


@pytest.mark.slow
def test_largest_host_record_fits_one_log_entry() -> None:
    ownership = StoreOwnership(LONGEST, FENCE_MAX, LEASE_MS_MAX)
    full = python_host(
        name=LONGEST, address=LONGEST, process=LONGEST, store_id=LONGEST, store_floor=ownership, leaving=True
    )
    kinds: tuple[str, ...] = ()
    while find_host_problem(longer := evolve(full, actor_types=(*kinds, f"{len(kinds):03}"))) is None:
        full, kinds = longer, longer.actor_types
    batch = CommitHostBatch(2**64 - 1, LONGEST, reason=LONGEST[:REASON_LENGTH_MAX])
    assert encoded_bytes(full) < EntryBudget.for_command(batch, ENTRY_BYTES).bytes_max
    other = sidecar(name=LONGEST, app_id=LONGEST, actor_types=tuple(f"{number:031}" for number in range(900)))
    assert find_sidecar_problem(other) is None
    assert encoded_bytes(other) < EntryBudget.for_command(CommitBatch(2**64 - 1, LONGEST), ENTRY_BYTES).bytes_max


def request_alternate_slots(kinds: int) -> int:
    """Request new fencing tokens for every second slot of `kinds` actor types, at the highest generation.

    Returns the number of commands needed. `LeaderDriver` checks each command against the size limit.
    """
    driver = LeaderDriver(slot_bits=10)
    driver.add(RaiseGeneration(MAX_GENERATION))
    driver.new_leader()
    incarnation = driver.join(1, record("a", *(f"Kind{number}" for number in range(kinds))))
    driver.at(driver.now_ms + SETTINGS.wait_ms())
    driver.commit_all()

    def list_requests() -> tuple[HeldSpan, ...]:
        tables, grants = driver.namespace.tables, driver.namespace.grants
        return tuple(
            HeldSpan(kind, slot, 1, tables[kind].since[slot], grants[kind].fences[slot])
            for kind in sorted(tables)
            for slot in range(0, driver.namespace.slots, 2)
        )

    before, commands = list_requests(), 0
    driver.renew(1, incarnation, 1, requests=before)
    while driver.proposed(RaiseFences):
        driver.commit()
        commands += 1
    assert all(now.fence > then.fence for now, then in zip(list_requests(), before, strict=True))
    return commands


@pytest.mark.slow
def test_fencing_token_commands_fit_entry_after_restore() -> None:
    assert request_alternate_slots(kinds=4) > 2


@pytest.mark.catches("sizes_are_estimated")
def test_underestimated_command_size_is_detected() -> None:
    with inject_bug(BUGS["sizes_are_estimated"]), pytest.raises(AssertionError, match="the limit is 49152"):
        request_alternate_slots(kinds=4)
    with inject_bug(BUGS["sizes_are_estimated"]):
        assert max(measure_largest_entries(RaiseFences)) > ENTRY_BYTES
