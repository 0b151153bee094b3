"""The registry of seeded bugs: callboard, broken in one place, for everything that looks for bugs.

    membership  the log's state: sessions, members, versions, epochs
    slots       who owns which slot, under which right, in the log's state
    tables      tables on the wire
    barrier     rounds of sidecars
    handoff     leaders and hosts of native namespaces
    connection  hosts and the replicas to which they talk
    drains      automatic drains of faulty hosts
    actors      the host's runtime
    owned       functions that own keys
    client      callers
    stores      state stores, and who owns them
    values      encoding of state, arguments and results
    server      replicas around the core
    fitness     leaders that step down
    engine      the embedded Raft engine
    resources   permits, shared dials and reused ids
    local       disks, log pipes and lifetime limits

`python -m tests.seeded_bugs` lets finders look for bugs; `python -m harness.simulation --bug NAME` simulates a
cluster that has one, and `pytest -m control` starts real processes with some. The package knows nothing of them.
"""

from __future__ import annotations

from harness.seeded_bugs import (
    actors,
    barrier,
    client,
    connection,
    drains,
    engine,
    fitness,
    handoff,
    local,
    membership,
    owned,
    resources,
    server,
    slots,
    stores,
    tables,
    values,
)
from harness.seeded_bugs.registry import Bug, Scope, inject_bug

__all__ = ["BUGS", "Bug", "Scope", "inject_bug"]

PARTS = (
    membership,
    slots,
    tables,
    barrier,
    handoff,
    connection,
    drains,
    actors,
    owned,
    client,
    stores,
    values,
    server,
    fitness,
    engine,
    resources,
    local,
)
BUGS: dict[str, Bug] = {bug.name: bug for part in PARTS for bug in part.BUGS}
assert len(BUGS) == sum(len(part.BUGS) for part in PARTS), "two bugs have one name"
