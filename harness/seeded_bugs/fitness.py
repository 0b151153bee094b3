"""Bugs in deciding that a leader is unfit, and in replacing it."""

from typing import Any

import pytest

from callboard.consensus.pysyncobj_engine.guards import GuardedRaft
from callboard.core.fitness import CommitTimer
from callboard.server.leader import fitness
from callboard.server.leader.port_probes import PortProber
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def blocked_leader_stays(patched: pytest.MonkeyPatch) -> None:
    """A leader ignores that nobody reaches its client port."""
    patched.setattr(fitness.FitnessMonitor, "_check_port", lambda _self: {})


@bug("EventuallyServed", needs=Scope.CLUSTER)
def slow_leader_stays(patched: pytest.MonkeyPatch) -> None:
    """A leader tolerates late commits indefinitely."""
    patched.setattr(CommitTimer, "advance", lambda _self, _elapsed_s: None)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def one_follower_deposes_the_leader(patched: pytest.MonkeyPatch) -> None:
    """A port counts as unreachable as soon as one peer cannot reach it."""
    original = PortProber.advance

    def advance(self: PortProber, *arguments: Any) -> None:
        original(self, *arguments)
        self.unreachable = any((peer.vouches_s or 0) < 0 for peer in self._peers.values())

    patched.setattr(PortProber, "advance", advance)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def step_downs_do_not_back_off(patched: pytest.MonkeyPatch) -> None:
    """A slow leader is eligible again right after it has stepped down."""
    patched.setattr("callboard.core.fitness.RETRY_S", 0)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def successor_waits_for_its_timeout(patched: pytest.MonkeyPatch) -> None:
    """Followers ignore the leader's request to take over."""
    patched.setattr(GuardedRaft, "_on_timeout_now", lambda _self, _node, _message: None)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def leader_that_cannot_write_stays(patched: pytest.MonkeyPatch) -> None:
    """A prompt rejection of a write counts as a timely commit."""
    patched.setattr(CommitTimer, "record_miss", lambda self, _rejection="": self.reset())


@bug("EventuallyServed", needs=Scope.CLUSTER)
def leader_with_expired_certificate_stays(patched: pytest.MonkeyPatch) -> None:
    """A leader ignores the dates of its certificate."""
    patched.setattr(fitness.FitnessMonitor, "_check_certificate", lambda _self: {})
