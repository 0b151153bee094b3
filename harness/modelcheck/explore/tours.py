"""The behaviors that the page steps through. TLC finds their states; the explanations are written here."""

from attrs import frozen


@frozen
class Tour:
    """A guided behavior. `explanation` says what goes wrong, or why an allowed behavior is safe."""

    title: str
    explanation: str


RULES = {
    "GoneImpliesLeaseExpired": "Once a leader may declare a host gone, that host's lease has expired.",
    "LinearizableMembership": "A read sees every change that was committed before the read began.",
    "NeverRemovedDuplicate": "A removed host never runs an actor that another host runs too.",
    "SingleActivation": "No actor runs in two hosts at the same time.",
    "TableAgreement": "Hosts that have the same table version have the same table.",
}
"""Each property that a tour violates, in one sentence."""

TOURS = {
    "MCUpstreamBarrier_BadDoubleActivation": Tour(
        "Dapr today: one actor runs in two hosts",
        "A host misses a round's deadline, so the leader removes it and gives its actor to the other host. The "
        "removed host never learns of this and has no lease that would stop it. Both hosts now run actor 0.",
    ),
    "MCUpstreamBarrier_BadLeaderForgets": Tour(
        "Dapr today: a new leader forgets all members",
        "Membership lives only in the leader's memory. The new leader starts empty and gives every actor to the first "
        "host that connects, while the other host still uses the old leader's table. Both hosts now run actor 0.",
    ),
    "MCUpstreamBarrier_BadSameVersion": Tour(
        "Dapr today: two tables with the same version",
        "Each leader counts versions from zero. Two leaders have published different tables under the same version, "
        "so a host cannot tell from the version whether its table is current.",
    ),
    "MCRaftMembership_ReachRepeated": Tour(
        "Membership: a retried join takes effect once",
        "A request without a reply has an unknown outcome, so it is sent again, and the log holds the join twice. "
        "The replicated state remembers which commands it has applied, and rejects the second copy.",
    ),
    "MCReplicatedLog_ReachTwoLeaders": Tour(
        "Membership: two replicas believe that they lead",
        "A majority has elected a new leader, and the old one has not heard of it. This is safe: that majority "
        "rejects the old term, so the old leader cannot commit a new membership change.",
    ),
    "RaftMembership.read_without_barrier": Tour(
        "Membership, with a seeded bug: a stale read",
        "The seeded bug lets a replica answer a read from whatever it has applied. After a crash, this replica "
        "answers from log index 0, although index 1 was committed before the read began. Any join in the skipped "
        "entries would be missing. The real protocol appends a barrier entry, and replies only after applying it.",
    ),
    "MCEventualDissemination_BadDuplicate": Tour(
        "Eventual: two owners while a table is on its way",
        "A second host joins and installs table 2, which gives it an actor. The first host still holds table 1, in "
        "which it owns every actor. Nothing makes the new owner wait, so both serve that actor until table 2 reaches "
        "the first host. A paused leader prolongs this.",
    ),
    "MCEventualDissemination_BadRemovedHost": Tour(
        "Eventual: a partitioned host keeps serving",
        "The leader removes a host, and table 3 gives its actor to another host. No newer table reaches the removed "
        "host, which still serves from table 1. Both serve the actor until the partition heals, unless the namespace "
        "sets max_isolation_ms.",
    ),
    "MCEventualDissemination_ReachReturned": Tour(
        "Eventual: a removed host rejoins and converges",
        "A removed incarnation can never join again. The host returns as a new incarnation and receives a snapshot, "
        "so it holds the newest table although it missed earlier versions.",
    ),
    "MCBarrierDissemination_BadDuplicate": Tour(
        "Barrier: a partitioned sidecar keeps serving",
        "The leader gives up on a silent sidecar and runs the next round without it. That sidecar is never locked, "
        "and Dapr's protocol has no lease that would stop it. Both sidecars now run actor 0.",
    ),
    "MCBarrierDissemination_BadLeaderChange": Tour(
        "Barrier: a sidecar joins under a new leader",
        "One sidecar has not noticed that its leader is gone. The new leader keeps it in the table but cannot lock "
        "it, and gives part of its actors to a joining sidecar. Both sidecars now run actor 0.",
    ),
    "MCExclusiveHandoff_ReachHandoffAcrossLeaderChange": Tour(
        "Exclusive: a slot moves while the leader changes",
        "The handoff is recorded in the replicated log, so the next leader completes it. The slot never has two "
        "owners.",
    ),
    "MCExclusiveHandoff_ReachServedWithZombie": Tour(
        "Exclusive: a restarted host serves while its old process lives",
        "Grants belong to an incarnation, not to a host name. The old process still runs, but it cannot serve the "
        "slot that its successor was granted.",
    ),
    "MCExclusiveHandoff_ReachGrantAfterLeaseRanOut": Tour(
        "Exclusive: a silent host is removed, and its lease runs out",
        "The leader grants the slot to another host only after the removed host's lease has expired. The slot is "
        "unserved for a while, but never has two owners.",
    ),
    "MCRetainedActors_ReachServedDuringTurn": Tour(
        "Exclusive: an actor finishes its turn while its slot moves",
        "The old host retains the one busy actor, and the new host serves the rest of the slot. No actor runs in both.",
    ),
    "MCLeases_BadRoundedUp": Tour(
        "Leases: a wait that is one unit too short",
        "Clock readings are truncated to whole units, so the leader can overestimate how long it has waited. In the "
        "last state, it has removed the host and its wait is over, so its next step may be to declare the host gone. "
        "But the host's clock is slower, and by that clock the lease is still valid. The real wait adds one unit.",
    ),
}
"""Keyed by config name or MODULE.MUTANT."""
