"""Tests log entries that are malformed, from a newer release, or already applied."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from callboard.core.state import feature_levels, snapshot
from callboard.core.state.commands import (
    DeleteNamespace,
    MalformedCommandError,
    OpenSession,
    OperatorRequest,
    RaiseFeatureLevel,
    Request,
    UnknownCommandError,
    decode_request,
    encode_request,
)
from callboard.core.state.feature_levels import KNOWN_FEATURE_LEVEL, UnknownFeatureLevelError
from callboard.core.state.membership import apply
from callboard.core.state.records import CommandResult, ResultCode
from tests.support.log_driver import Log


def test_entries_at_or_below_the_applied_index_are_skipped() -> None:
    before = Log().state
    state, result = apply(before, before.applied_index, Request(OpenSession()))
    assert state is before
    assert result.code is ResultCode.STALE_REQUEST


def test_an_unknown_feature_level_stops_the_replica() -> None:
    log, level = Log(), KNOWN_FEATURE_LEVEL + 1
    with pytest.raises(UnknownFeatureLevelError, match=f"needs feature level {level}"):
        log.add(RaiseFeatureLevel(1, level))
    newer = snapshot.encode_state(evolve(log.state, feature_level=level))
    with pytest.raises(UnknownFeatureLevelError, match=f"needs feature level {level}"):
        snapshot.decode_state(newer)


def test_only_the_current_leader_raises_the_feature_level(monkeypatch: pytest.MonkeyPatch) -> None:
    log, level = Log(), KNOWN_FEATURE_LEVEL + 1
    monkeypatch.setattr(feature_levels, "KNOWN_FEATURE_LEVEL", level)
    log.assert_rejected(RaiseFeatureLevel(2, level), ResultCode.STALE_EPOCH, "the current one is 1")
    assert log.add(RaiseFeatureLevel(1, level)) == CommandResult(ResultCode.OK, level)
    assert log.add(RaiseFeatureLevel(1, level - 1)) == CommandResult(ResultCode.UNCHANGED, level)


@given(st.binary(max_size=200))
def test_garbage_is_not_decoded_as_a_command(entry: bytes) -> None:
    with pytest.raises((MalformedCommandError, UnknownCommandError)):
        decode_request(entry)


OPERATOR_ENTRY = encode_request(Request(DeleteNamespace("x"), operator=OperatorRequest("one", b"sixteen bytes ..")))


@pytest.mark.parametrize(
    ("entry", "error", "words"),
    [
        (b"\x97\x03\xaasplit_slot\x00\x00\x01\xc0\x80", UnknownCommandError, "'split_slot'"),
        (b"\x97\x09\xaasplit_slot\x00\x00\x01\xc0\x80", UnknownCommandError, "encoding version 9"),
        (b"\x97\x03\xabCommitBatch\x00\x00\x01\xc0\x91\x01", MalformedCommandError, "CommitBatch command: "),
        (b"\x97\x03\xabCommitBatch\x00\x00\x01\xc0\xc0", MalformedCommandError, "CommitBatch command: "),
        (b"\x97\x03\xabCommitBatch\x00\x00\x01\xc0\x81\xa5epoch\xc0", MalformedCommandError, "CommitBatch command: "),
        (OPERATOR_ENTRY.replace(b"\xa3one", b"\x07"), MalformedCommandError, "DeleteNamespace command: "),
        (b"\x96" + OPERATOR_ENTRY[1:-10], MalformedCommandError, "is not a command"),
        (b"\x87" + bytes(range(1, 15)), MalformedCommandError, "is not a command"),
    ],
    ids=[
        *("unknown kind", "unknown encoding", "a list as body", "no body", "nil as epoch", "a number as request id"),
        *("no operator", "a map"),
    ],
)
def test_unknown_and_malformed_commands_are_distinguished(entry: bytes, error: type[ValueError], words: str) -> None:
    """Unknown and malformed commands must raise different errors, because only an unknown command stops the replica."""
    with pytest.raises(error, match=words):
        decode_request(entry)
