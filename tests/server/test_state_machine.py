"""Tests the observers of a replica's state."""

from unittest.mock import Mock

from structlog.testing import capture_logs

from callboard.core.state.commands import UNPROTECTED, OpenSession, Request, encode_request
from callboard.server.state_machine import ReplicatedStateMachine


def test_failing_state_observer_is_isolated() -> None:
    state_machine, observer = ReplicatedStateMachine(), Mock()
    state_machine.observe(Mock(side_effect=KeyError))
    state_machine.observe(observer)
    with capture_logs() as lines:
        assert state_machine.apply(1, encode_request(Request(OpenSession(), UNPROTECTED))).succeeded
    assert (observer.call_count, [each["log_level"] for each in lines]) == (1, ["error"])
