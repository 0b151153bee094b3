"""Bugs of a host's way to the leader: which replica it talks to, and who has its farewell."""

from __future__ import annotations

import pytest

from callboard.core.hosts import connection
from callboard.core.hosts.connection import Connection
from callboard.core.hosts.leases import NEVER_MS
from harness.seeded_bugs.registry import Bug, Registrar

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("Convergence")
def frozen_replicas_are_not_left(patched: pytest.MonkeyPatch) -> None:
    """A host waits for ever for the answer of a replica whose stream stays open."""
    patched.setattr(Connection, "_reply_deadline_ms", lambda _self, _stream: NEVER_MS)


@bug("Convergence", origin="callboard c050f9a: a host that stood still left a replica that had answered")
def stalls_count_as_silence(patched: pytest.MonkeyPatch) -> None:
    """A host that stood still takes its replica for silent, although the answer waits to be read."""
    patched.setattr(connection, "was_stalled", lambda _due_ms, _now_ms: False)


@bug("Convergence")
def deregistration_is_sent_once(patched: pytest.MonkeyPatch) -> None:
    """A host does not repeat a farewell that no leader has, so that its slots wait for the end of its lease."""
    patched.setattr(Connection, "_deregister", lambda _self, _stream, _now_ms: None)
