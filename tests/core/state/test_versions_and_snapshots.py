"""Tests the stable formats of durations, versions and snapshots."""

import hashlib

import pytest
from attrs import evolve
from hypothesis import example, given
from hypothesis import strategies as st

from callboard.core.durations import format_duration_ms, parse_duration_ms
from callboard.core.state import snapshot
from callboard.core.state.commands import CommitBatch, CommitHostBatch, CreateNamespace
from callboard.core.state.records import CommandResult, ReplicatedState, ResultCode, Session
from callboard.core.state.slot_assignment import empty_table
from callboard.core.state.slot_records import LEASE_MS_MAX, HandoffSettings, HostNamespace
from callboard.core.state.snapshot import MAGIC, SnapshotError, decode_state, encode_state
from callboard.core.state.versions import MAX_COUNTER, MAX_GENERATION, Policy, Version, latest_generation
from tests.support.log_driver import make_two_namespace_log, python_host, sidecar

EXAMPLES = {
    "0s": 0,
    "1ms": 1,
    "999ms": 999,
    "1s": 1000,
    "1.001s": 1001,
    "1.5s": 1500,
    "1.01s": 1010,
    "59.999s": 59_999,
    "1m0s": 60_000,
    "1m30s": 90_000,
    "59m59s": 3_599_000,
    "1h0m0s": 3_600_000,
    "1h1m1.1s": 3_661_100,
    "25h0m0s": 90_000_000,
}


@pytest.mark.parametrize(("text", "duration_ms"), EXAMPLES.items())
def test_durations_are_formatted_as_in_go(text: str, duration_ms: int) -> None:
    assert format_duration_ms(duration_ms) == text
    assert parse_duration_ms(text) == duration_ms


@example(-1)
@given(st.integers(-(10**12), 10**12))
def test_durations_round_trip(duration_ms: int) -> None:
    text = format_duration_ms(duration_ms)
    assert parse_duration_ms(text.removeprefix("-")) == abs(duration_ms)
    assert text.startswith("-") is (duration_ms < 0)


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    [
        ("0", 0),
        ("1.s", 1000),
        (".5s", 500),
        ("1500us", None),
        ("2000us", 2),
        ("2000µs", 2),
        ("3000000ns", 3),
        ("2h1ms", 7200001),
    ],
)
def test_alternative_duration_formats(text: str, duration_ms: int | None) -> None:
    if duration_ms is None:
        with pytest.raises(ValueError, match=f"'{text}' is not a whole number of milliseconds"):
            parse_duration_ms(text)
    else:
        assert parse_duration_ms(text) == duration_ms


@pytest.mark.parametrize("text", ["", "1", "s", "-1s", "1s ", " 1s", "1s2", "1d", "1s-1s", "1.2.3s", "00", "1m x 1s"])
def test_invalid_durations_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="is not a duration such as"):
        parse_duration_ms(text)


def test_version_is_encoded_as_generation_and_counter_in_64_bits() -> None:
    assert Version(0, 1).wire == 1
    assert Version(1, 0).wire == 1 << 32
    assert Version(MAX_GENERATION, MAX_COUNTER).wire == (1 << 64) - 1
    assert Version.from_wire((3 << 32) + 7) == Version(3, 7)
    assert Version(3, 7).next() == Version(3, 8)
    assert (str(Version(0, 7)), str(Version(3, 7))) == ("7", "7 of generation 3")
    for number in (-1, 1 << 64):
        with pytest.raises(ValueError, match="must be"):
            Version.from_wire(number)
    with pytest.raises(ValueError, match="must be"):
        Version(0, MAX_COUNTER).next()


def test_generation_is_limited_by_clock_and_sql_range() -> None:
    assert latest_generation(1_000_000_000_999) == 1_000_000_000 + 10 * 365 * 24 * 3600
    assert latest_generation(1000 << 33) == (1 << 31) - 1


# ---- snapshots


def test_a_snapshot_begins_with_magic_format_and_checksum() -> None:
    written = encode_state(ReplicatedState(epoch=3))
    assert written.startswith(b"callboard-state\n\x03")
    body = written[len(MAGIC) + 17 :]
    assert written[len(MAGIC) + 1 : len(MAGIC) + 17] == hashlib.blake2b(body, digest_size=16).digest()
    assert snapshot.digest(ReplicatedState(epoch=3)) == hashlib.blake2b(body, digest_size=16).hexdigest()
    assert decode_state(written) == ReplicatedState(epoch=3)


def test_state_digest_ignores_dict_order() -> None:
    replies = {number: CommandResult(ResultCode.OK, number) for number in (1, 2)}
    log = make_two_namespace_log()
    log.add(CreateNamespace("another"), CommitBatch(1, "dapr", (sidecar(name="a"), sidecar(name="b"))))
    log.add(CommitHostBatch(1, "shop", (python_host(name="a"), python_host(name="b"))))
    state = evolve(log.state, sessions={7: Session(1, 1, replies)})
    dapr = state.namespaces["dapr"]
    reordered = evolve(dapr, members=dict(reversed(dapr.members.items())))
    namespaces = dict(reversed({**state.namespaces, "dapr": reordered}.items()))
    sessions = {7: Session(1, 1, dict(reversed(replies.items())))}
    shop = state.host_namespaces["shop"]
    reordered_state = evolve(state, namespaces=namespaces, sessions=sessions)
    reordered_state = evolve(
        reordered_state, host_namespaces={"shop": evolve(shop, members=dict(reversed(shop.members.items())))}
    )
    assert snapshot.digest(reordered_state) == snapshot.digest(state)


def test_snapshot_with_wrong_table_size_is_rejected() -> None:
    namespace = HostNamespace(Policy.EVENTUAL, Version(), 3, tables={"T": empty_table(8)})
    stored = snapshot.to_stored(namespace)
    assert snapshot.from_stored(stored) == namespace
    for bits in (2, 4):
        with pytest.raises(ValueError, match=f"a table of 8 slots in a namespace of {1 << bits}"):
            snapshot.from_stored(evolve(stored, slot_bits=bits))
    (table,) = stored.tables
    for length in (-16, 0):
        forged = evolve(table, owners=[(8 - length, 0), (length, 0)])
        with pytest.raises(ValueError, match=f"a run of {length} slots"):
            snapshot.from_stored(evolve(stored, tables=[forged]))
    with pytest.raises(ValueError, match="slot_bits 64 is above 16"):
        snapshot.from_stored(evolve(stored, slot_bits=64))


def test_invalid_snapshots_are_rejected() -> None:
    good = encode_state(ReplicatedState())
    for bad in (b"", MAGIC, good[: len(MAGIC) + 16], b"x" + good):
        with pytest.raises(SnapshotError, match="not a callboard snapshot"):
            decode_state(bad)
    for bad in (good[:-1], good + b"\0", good[: len(MAGIC) + 17]):
        with pytest.raises(SnapshotError, match=f"snapshot of {len(bad)} bytes is damaged"):
            decode_state(bad)
    other_format = good[: len(MAGIC)] + b"\x01" + good[len(MAGIC) + 1 :]
    with pytest.raises(SnapshotError, match="format version 1; this callboard supports 3"):
        decode_state(other_format)


@pytest.mark.parametrize("body", [b"", b"\x93\x01\x02\x03", b"\x81\xa5epoch\xa1x", b"\xc1"])
def test_malformed_snapshot_with_valid_checksum_is_rejected(body: bytes) -> None:
    checksum = hashlib.blake2b(body, digest_size=16).digest()
    with pytest.raises(SnapshotError, match="cannot decode the snapshot"):
        decode_state(MAGIC + b"\x03" + checksum + body)


# ---- settings and marks


def test_invalid_settings_report_the_reason() -> None:
    good = HandoffSettings(lease_ms=1001, drain_ms=500, margin_ms=300, tick_ms=100, failure_timeout_ms=1023)
    assert (good.wait_ms(), good.leave_ms) == (1023, 800)
    assert good.find_problem() is None
    longest = evolve(good, lease_ms=LEASE_MS_MAX, failure_timeout_ms=2 * LEASE_MS_MAX)
    assert longest.find_problem() is None
    assert (
        evolve(longest, lease_ms=LEASE_MS_MAX + 1).find_problem()
        == "lease 86400001 ms exceeds the maximum of 86400000 ms"
    )
    assert "lease 1000 ms is not above drain 500 + margin 300 + 2 x tick 100 = 1000" in (
        evolve(good, lease_ms=1000).find_problem() or ""
    )
    assert "failure timeout 1022 ms is below the lease wait of 1023" in (
        evolve(good, failure_timeout_ms=1022).find_problem() or ""
    )
    eventual = HandoffSettings(tick_ms=100, failure_timeout_ms=201)
    assert eventual.find_problem(Policy.EVENTUAL) is None
    assert "200 ms is not above two ticks of 100" in (
        evolve(eventual, failure_timeout_ms=200).find_problem(Policy.EVENTUAL) or ""
    )
    isolated = evolve(eventual, drain_ms=30, margin_ms=20, max_isolation_ms=251)
    assert isolated.find_problem(Policy.EVENTUAL) is None
    assert "max isolation 250 ms is not above drain 30 + margin 20 + 2 x tick 100 = 250" in (
        evolve(isolated, max_isolation_ms=250).find_problem(Policy.EVENTUAL) or ""
    )
    assert "max isolation 1 ms" in (evolve(isolated, max_isolation_ms=1).find_problem(Policy.EVENTUAL) or "")
    assert evolve(isolated, max_isolation_ms=0).find_problem(Policy.EVENTUAL) is None
    assert evolve(good, max_isolation_ms=1).find_problem(Policy.EXCLUSIVE) is None
    assert "lease 1000 ms" in (evolve(good, lease_ms=1000).find_problem(Policy.EXCLUSIVE) or "")


def test_a_snapshot_may_have_tables_of_the_largest_size() -> None:
    largest = HostNamespace(Policy.EVENTUAL, Version(), 16, tables={"T": empty_table(1 << 16)})
    assert snapshot.from_stored(snapshot.to_stored(largest)) == largest
