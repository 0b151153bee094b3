"""Tests `ApplyOnce`: a repeated request has no further effect and returns the original response.

tests/properties/reference/membership_machine.py compares sessions and operators' requests with a model.
"""

from __future__ import annotations

import pytest

from callboard.core.state import membership
from callboard.core.state.commands import (
    Command,
    CommitBatch,
    CommitHostBatch,
    CreateNamespace,
    DeleteNamespace,
    OpenSession,
    OperatorRequest,
    Removal,
    RequestId,
    StartEpoch,
)
from callboard.core.state.records import CommandResult, ResultCode
from callboard.core.state.versions import Version
from tests.support.log_driver import Log, python_host, sidecar, two_namespaces

DIGEST = b"sixteen bytes .."


def ask(log: Log, request_id: str, command: Command) -> CommandResult:
    return log.add(command, operator=OperatorRequest(request_id, DIGEST))


# ---- sessions


def test_sessions_keep_recent_results_and_never_reapply_older_commands() -> None:
    """Forgetting one answer forgets no number above it: the command that comes late is applied."""
    log = two_namespaces()
    session = log.add(OpenSession()).number

    def repeated(sequence: int) -> CommandResult:
        change = CommitBatch(1, "dapr", (sidecar(app_id=str(sequence)),))
        return log.add(change, request_id=RequestId(session, sequence, 1))

    last = membership.RESULTS_PER_SESSION_MAX + 2
    replies = {sequence: repeated(sequence) for sequence in [1, *range(3, last + 1)]}
    assert repeated(1).code is ResultCode.STALE_REQUEST
    assert repeated(2) == CommandResult(ResultCode.OK, Version(0, last).wire)
    assert repeated(2).code is ResultCode.STALE_REQUEST
    for sequence in (3, last):
        assert repeated(sequence) == replies[sequence]
    assert log.state.namespaces["dapr"].version.counter == last


def test_the_newest_sessions_and_operator_results_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SESSIONS_MAX", "OPERATOR_RESULTS_MAX"):
        monkeypatch.setattr(membership, name, 2)
    log = Log()
    sessions = [log.add(OpenSession()).number for _ in range(3)]
    assert list(log.state.sessions) == sessions[1:]
    for name in "abc":
        ask(log, name, CreateNamespace(name))
    assert [ask(log, name, CreateNamespace(name)).code for name in "ba"] == [ResultCode.OK, ResultCode.UNCHANGED]


def test_a_session_ends_after_too_many_entries_without_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "SESSION_IDLE_ENTRIES", 2)
    log = Log(*[OpenSession()] * 4)
    codes = [log.add(CreateNamespace("x"), request_id=RequestId(session, 1, 1)).code for session in (1, 2)]
    assert codes == [ResultCode.EXPIRED_SESSION, ResultCode.OK]


# ---- operators' requests


def test_a_retry_at_the_next_leader_does_not_remove_the_host_that_came_back() -> None:
    log = two_namespaces()
    log.add(CommitHostBatch(1, "shop", (python_host(),)))
    first = ask(log, "one", CommitHostBatch(1, "shop", removals=(Removal("h", 1),)))
    assert first.code is ResultCode.OK
    log.add(CommitHostBatch(1, "shop", (python_host(process="p2"),)), StartEpoch("r2", "n"))
    before = log.state.host_namespaces
    # The next leader knows the host's new incarnation.
    assert ask(log, "one", CommitHostBatch(2, "shop", removals=(Removal("h", 2),))) == first
    assert log.state.host_namespaces is before


def test_request_ids_are_unique_and_bounded() -> None:
    log = Log()
    assert ask(log, "one", CreateNamespace("x")).code is ResultCode.OK
    result = log.add(DeleteNamespace("x"), operator=OperatorRequest("one", b"another digest.."))
    assert result == CommandResult(ResultCode.INVALID, detail="request_id one was used for another request")
    create = CreateNamespace("y")
    for request_id, digest in (("", DIGEST), ("x" * 65, DIGEST), ("two", DIGEST[1:])):
        assert log.add(create, operator=OperatorRequest(request_id, digest)).code is ResultCode.INVALID
    assert ask(log, "x" * 64, create).code is ResultCode.OK
