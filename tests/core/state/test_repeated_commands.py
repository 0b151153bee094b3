"""Tests `ApplyOnce`: a repeated request has no further effect and returns the original response.

tests/properties/reference/membership_machine.py compares sessions and operators' requests with a model.
"""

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
from tests.support.log_driver import Log, make_two_namespace_log, python_host, sidecar

DIGEST = b"sixteen bytes .."


def submit_as_operator(log: Log, request_id: str, command: Command) -> CommandResult:
    return log.add(command, operator=OperatorRequest(request_id, DIGEST))


# ---- sessions


def test_sessions_apply_each_command_at_most_once() -> None:
    """A command must be applied at most once, even if it arrives late or its cached result has been evicted."""
    # Evicting the result of command 1 must not mark command 2 as applied, because command 2 arrives late.
    log = make_two_namespace_log()
    session = log.add(OpenSession()).number

    def submit(sequence: int) -> CommandResult:
        change = CommitBatch(1, "dapr", (sidecar(app_id=str(sequence)),))
        return log.add(change, request_id=RequestId(session, sequence, 1))

    last = membership.RESULTS_PER_SESSION_MAX + 2
    replies = {sequence: submit(sequence) for sequence in [1, *range(3, last + 1)]}
    assert submit(1).code is ResultCode.STALE_REQUEST
    assert submit(2) == CommandResult(ResultCode.OK, Version(0, last).wire)
    assert submit(2).code is ResultCode.STALE_REQUEST
    for sequence in (3, last):
        assert submit(sequence) == replies[sequence]
    assert log.state.namespaces["dapr"].version.counter == last


def test_the_newest_sessions_and_operator_results_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SESSIONS_MAX", "OPERATOR_RESULTS_MAX"):
        monkeypatch.setattr(membership, name, 2)
    log = Log()
    sessions = [log.add(OpenSession()).number for _ in range(3)]
    assert list(log.state.sessions) == sessions[1:]
    for name in "abc":
        submit_as_operator(log, name, CreateNamespace(name))
    assert [submit_as_operator(log, name, CreateNamespace(name)).code for name in "ba"] == [
        ResultCode.OK,
        ResultCode.UNCHANGED,
    ]


def test_idle_session_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "SESSION_IDLE_ENTRIES", 2)
    log = Log(*[OpenSession()] * 4)
    codes = [log.add(CreateNamespace("x"), request_id=RequestId(session, 1, 1)).code for session in (1, 2)]
    assert codes == [ResultCode.EXPIRED_SESSION, ResultCode.OK]


# ---- operators' requests


def test_retried_removal_spares_rejoined_host() -> None:
    log = make_two_namespace_log()
    log.add(CommitHostBatch(1, "shop", (python_host(),)))
    first = submit_as_operator(log, "one", CommitHostBatch(1, "shop", removals=(Removal("h", 1),)))
    assert first.code is ResultCode.OK
    log.add(CommitHostBatch(1, "shop", (python_host(process="p2"),)), StartEpoch("r2", "n"))
    before = log.state.host_namespaces
    # The next leader knows the host's new incarnation.
    assert submit_as_operator(log, "one", CommitHostBatch(2, "shop", removals=(Removal("h", 2),))) == first
    assert log.state.host_namespaces is before


def test_request_ids_are_unique_and_bounded() -> None:
    log = Log()
    assert submit_as_operator(log, "one", CreateNamespace("x")).code is ResultCode.OK
    result = log.add(DeleteNamespace("x"), operator=OperatorRequest("one", b"another digest.."))
    assert result == CommandResult(ResultCode.INVALID, detail="request_id one was used for another request")
    create = CreateNamespace("y")
    for request_id, digest in (("", DIGEST), ("x" * 65, DIGEST), ("two", DIGEST[1:])):
        assert log.add(create, operator=OperatorRequest(request_id, digest)).code is ResultCode.INVALID
    assert submit_as_operator(log, "x" * 64, create).code is ResultCode.OK
