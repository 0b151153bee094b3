"""Seeded bugs: deliberate defects that verify that the tests and checkers can fail.

    membership  replicated state: sessions, members, versions, epochs
    slots       replicated state: slot owners and grants
    tables      table deltas, snapshots and digests
    barrier     sidecar rounds
    handoff     the lease and handoff protocol
    connection  host-to-replica connections
    host_rules  host rules that the conformance suite must enforce
    drains      automatic drains of faulty hosts
    balancing   slot swaps and the balancer
    actors      the actor runtime
    turns       one writer, its readers, and commits that fail
    messages    durable messages
    entries     ordered maps beside the state
    receipts    idempotent calls
    owned       functions that own keys
    client      clients and routers
    stores      state stores and their ownership
    values      encoding of state, arguments and results
    server      the replica's I/O layer
    fitness     leader step-down
    engine      the embedded Raft engine
    etcd        the etcd engine
    resources   permits, shared dials and reused ids
    local       disks, log pipes and lifetime limits
    repetition  a second change, fault, turn or namespace
    together    two features that each work alone
    cluster     bugs that the cluster state machine must find

Bugs are monkeypatches, so callboard needs no hooks for them. `python -m tests.seeded_bugs` runs the detectors on each,
`python -m harness.simulation --bug NAME` simulates one, and `pytest -m control` injects some into real processes.
"""

from harness.seeded_bugs import (
    actors,
    balancing,
    barrier,
    client,
    cluster,
    connection,
    drains,
    engine,
    entries,
    etcd,
    fitness,
    handoff,
    host_rules,
    local,
    membership,
    messages,
    owned,
    receipts,
    repetition,
    resources,
    server,
    slots,
    stores,
    tables,
    together,
    turns,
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
    host_rules,
    drains,
    balancing,
    actors,
    turns,
    messages,
    entries,
    receipts,
    owned,
    client,
    stores,
    values,
    server,
    fitness,
    engine,
    etcd,
    resources,
    local,
    repetition,
    together,
    cluster,
)
BUGS: dict[str, Bug] = {bug.name: bug for part in PARTS for bug in part.BUGS}
assert len(BUGS) == sum(len(part.BUGS) for part in PARTS), "two bugs have one name"
