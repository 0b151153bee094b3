"""Tests that messages round-trip, and that errors name the invalid field and value."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.hosts.host_events import GoneReceived
from callboard.core.hosts.leader_events import SendGone, SendWelcome
from callboard.core.hosts.messages import Gone, Grants, HeldSpan, Hello, Renewal, RenewalReply, SlotRun, Welcome
from callboard.core.hosts.tables import SlotRange, TableDelta, TypeChanges
from callboard.core.state.slot_records import HandoffSettings, HostRecord
from callboard.core.state.table_view import HostEntry
from callboard.core.state.versions import Policy
from callboard.protos import convert
from callboard.protos.generated import host_pb2

NUMBERS = st.integers(0, 2**64 - 1)
NAMES = st.text(st.characters(codec="utf-8", exclude_categories=["Cc"]), min_size=1, max_size=20)
LABELS = st.dictionaries(NAMES, NAMES, max_size=3).map(lambda labels: tuple(sorted(labels.items())))


@st.composite
def spans(draw: st.DrawFn) -> tuple[SlotRun, ...]:
    """Generate slot runs that are sorted by actor type and slot, and do not overlap."""
    found = []
    for kind in sorted(draw(st.sets(NAMES, max_size=3))):
        end = 0
        for gap, count in draw(st.lists(st.tuples(st.integers(0, 100), st.integers(1, 100)), max_size=3)):
            found.append(SlotRun(kind, end + gap, count))
            end += gap + count
    return tuple(found)


def held() -> st.SearchStrategy[tuple[HeldSpan, ...]]:
    """Generate held spans with arbitrary versions and fencing tokens."""
    return st.tuples(spans(), NUMBERS, NUMBERS).map(
        lambda generated: tuple(
            HeldSpan(run.actor_type, run.first, run.count, generated[1], generated[2]) for run in generated[0]
        )
    )


@pytest.mark.slow
@given(held(), spans(), NUMBERS, st.booleans())
def test_renewals_replies_and_grants_round_trip(
    held: tuple[HeldSpan, ...], runs: tuple[SlotRun, ...], number: int, flag: bool
) -> None:
    renewal = Renewal(number, 2, 3, 4, 5, 6, held, runs, held[:1], flag)
    assert convert.decode_renewal(_round_trip(convert.encode_renewal(renewal))) == renewal
    reply = RenewalReply(number, 2, 3, 4, flag, held, leaves=not flag)
    assert convert.decode_reply(_round_trip(convert.encode_reply(reply))) == reply
    grants = Grants(1, number, held)
    assert convert.decode_grants(_round_trip(convert.encode_grants(grants))) == grants


def _round_trip(message: Any) -> Any:
    return type(message).FromString(message.SerializeToString())


@pytest.mark.slow
@given(NAMES, st.sets(NAMES, max_size=5), LABELS, st.sampled_from([Policy.EVENTUAL, Policy.EXCLUSIVE]), NUMBERS)
def test_hello_and_welcome_round_trip(
    name: str, types: set[str], labels: tuple[tuple[str, str], ...], policy: Policy, number: int
) -> None:
    carried = host_pb2.HostDescription(callboard_version="1.0").SerializeToString()
    host = HostRecord(name, "host:1", tuple(sorted(types)), "token", labels, 7, "store", carried=carried)
    hello = Hello("carts", policy, host, number, 3, number, b"digest")
    assert convert.decode_hello(_round_trip(convert.encode_hello(hello))) == hello
    welcome = Welcome(number, 2, policy, 12, HandoffSettings(lease_ms=9000))
    assert (
        convert.decode_welcome(_round_trip(convert.encode_server_message(SendWelcome(1, welcome), "r1").welcome))
        == welcome
    )
    gone = Gone(number, name, replaced=True)
    assert convert.decode_host_event(
        1, _round_trip(convert.encode_server_message(SendGone(1, gone), "r1"))
    ) == GoneReceived(1, gone)


@st.composite
def deltas(draw: st.DrawFn) -> TableDelta:
    to_version = draw(st.integers(1, 2**63))
    changes = []
    kinds = draw(st.lists(NAMES, max_size=9, unique=True))
    for place in range(0, len(kinds), 3):
        ranges, end = [], 0
        for _ in range(draw(st.integers(0, 5))):
            first = end + draw(st.integers(0, 10))
            count = draw(st.integers(1, 20))
            ranges.append(SlotRange(first, count, draw(NUMBERS), draw(st.integers(0, to_version))))
            end = first + count
        changes.append(TypeChanges(tuple(kinds[place : place + 3]), tuple(ranges)))
    hosts = draw(st.lists(st.builds(HostEntry, NUMBERS, NAMES, NAMES, LABELS), max_size=3).map(tuple))
    gone = draw(st.lists(NUMBERS, max_size=3).map(tuple))
    return TableDelta(draw(NUMBERS), to_version, 10, hosts, gone, tuple(changes), ("Old",), b"digest")


@pytest.mark.slow
@given(deltas())
def test_table_deltas_round_trip(delta: TableDelta) -> None:
    assert convert.decode_delta(_round_trip(convert.encode_delta(delta))) == delta


def test_table_delta_for_a_join_is_small_even_if_slots_are_scattered() -> None:
    # Host 1,001 receives 32 scattered slots of each of ten actor types. Each slot should cost about two bytes.
    groups = tuple(
        TypeChanges(
            (f"ActorTypeNumber{kind}",), tuple(SlotRange(first * 1000 + kind, 1, 1001, 5000) for first in range(32))
        )
        for kind in range(10)
    )
    delta = TableDelta(4999, 5000, 15, (HostEntry(1001, "host-1001", "10.0.3.233:7301"),), (), groups)
    assert len(convert.encode_delta(delta).SerializeToString()) < 1200


def make_hello(**fields: Any) -> host_pb2.Hello:
    return host_pb2.Hello(**{"protocol_version": 2, "connection": 1, "host": {"address": "h:1"}, **fields})


def make_grants(**columns: Any) -> host_pb2.Grants:
    return host_pb2.Grants(grants=host_pb2.Spans(**columns))


def make_delta(*kinds: str, times: int = 1, **columns: Any) -> host_pb2.TableDelta:
    """Return a delta for a table of 16 slots that repeats one change `times` times."""
    return host_pb2.TableDelta(slot_bits=4, changes=[host_pb2.TypeChanges(actor_types=kinds, **columns)] * times)


DECODERS: dict[type, Callable[[Any], object]] = {
    host_pb2.Hello: convert.decode_hello,
    host_pb2.Welcome: convert.decode_welcome,
    host_pb2.Grants: convert.decode_grants,
    host_pb2.TableDelta: convert.decode_delta,
}


@pytest.mark.parametrize(
    ("message", "complaint"),
    [
        (make_hello(protocol_version=9), "protocol_version 9 is not supported"),
        (make_hello(connection=0), "connection 0"),
        (make_hello(policy="barrier"), "policy 'barrier' is neither eventual nor exclusive"),
        (make_hello(name="h" * 256), "name has 256 characters; the limit is 255"),
        (host_pb2.Welcome(policy="eventual", slot_bits=40), "slot_bits 40"),
        (make_grants(types=[0]), "grants: columns differ"),
        (make_grants(types=[1], first=[0], count=[1]), "grants: type 1 of 0 actor types"),
        (make_grants(actor_types=["a"], types=[0], first=[0], count=[0]), "grants: slots 0 to -1"),
        (make_grants(actor_types=["a"], types=[0], first=[0], count=[1]), "grants: 1 spans, but 0 since and 0 fence"),
        (
            make_grants(actor_types=["a", "a"], types=[0, 1], first=[0, 0], count=[1, 1], since=[1, 1]),
            "grants: one of 2 actor types is named twice",
        ),
        (make_hello(name="h", host={"labels": {"a": "b\nc"}}), r"labels: 'b\\nc' has control characters"),
        (make_delta("a", times=2), "changes: actor type a is named twice"),
        (make_delta(gap=[16], count=[1], owner=[1], age=[0]), "changes: slots 16 to 16 are not within 0 to 15"),
        (make_delta(gap=[0], count=[1], owner=[1], age=[1]), "changes: age 1 is above to_version 0"),
        (make_delta("a", gap=[0], count=[1], age=[0]), "changes of a: owner has 0 entries for 1 ranges"),
        (make_delta(gap=[0], count=[1], owner=[1], age=[0, 0]), "age has 2 entries for 1 ranges"),
    ],
)
def test_malformed_input_is_rejected(message: Any, complaint: str) -> None:
    with pytest.raises(ValueError, match=complaint):
        DECODERS[type(message)](message)


@pytest.mark.parametrize("field", ["taken", "dropped", "requests"])
@pytest.mark.parametrize(
    ("types", "first", "count"),
    [
        ([0, 0], [0, 0], [1024, 1024]),
        ([0, 0], [0, 1023], [1024, 1]),
        ([0, 0], [8, 0], [1, 1]),
        ([1, 0], [0, 0], [1, 1]),
    ],
)
def test_renewal_with_overlapping_spans_is_rejected(
    field: str, types: list[int], first: list[int], count: list[int]
) -> None:
    """Overlapping slot ranges must be rejected, because they would let a small renewal keep the leader busy."""
    spans = host_pb2.Spans(actor_types=["a", "b"], types=types, first=first, count=count, since=[1, 1], fence=[1, 1])
    renewal = host_pb2.Renewal()
    getattr(renewal, field).CopyFrom(spans)
    with pytest.raises(ValueError, match=f"{field}: slots .* overlap or are not in order"):
        convert.decode_renewal(renewal)
