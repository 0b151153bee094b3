"""Coverage goals: rare situations that a campaign must reach."""

from enum import StrEnum

from callboard.testing.shared_log import CoverageGoal


class Goal(StrEnum):
    """Coverage goals outside the log. The shared log defines its own in `CoverageGoal`."""

    TWO_LEADERS = "two replicas believe that they lead"
    DEPOSED_COMMAND = "a deposed leader's command is rejected"
    REPEATED_REQUEST = "a repeated request is recognised"
    LEASE_OVER = "a lease runs out while its host has slots"
    ISOLATED = "a host of policy eventual stops because it is cut off for too long"
    GRANTED_WHILE_RETAINED = "a slot is granted while the process that had it still runs without a lease"
    REMOVED_SERVING = "a host is removed while its lease still runs"
    FORGOTTEN = "a removed host is declared gone while its process still runs"
    REJOINED = "a removed host joins again as a new incarnation"
    TWIN = "a second process takes a name while the first one runs"
    TABLE_GAP = "a host skips versions of the table"
    EARLY_CALL = "a call arrives before the slot is granted"
    LATE_CALL = "a call reaches a host that has lost the slot"
    LEASE_CHECK_FAILED = "a turn fails its lease check"
    JOINED_ROUND = "a sidecar comes during a round"
    LATE_ACKNOWLEDGEMENT = "an acknowledgement of an older round comes late"
    PUSHED = "a sidecar is brought up to date by a push"
    STALE_FENCE = "the store rejects a host that has lost the actor"


class DiskGoal(StrEnum):
    """Rare situations of the embedded engine."""

    SNAPSHOT = "a running replica gets a snapshot"
    DIED_WRITING = "a replica crashes during a write"
    ENTRIES_DROPPED = "a follower drops entries of an earlier leader"


class AgentGoal(StrEnum):
    """Rare situations of agents and their services."""

    CONFIRMED = "a shard moves before its deadline, because its service has stopped"
    FREED_BY_DEATH = "a shard moves before its deadline, because its service is dead"
    EXPIRED = "a shard moves after its deadline, while its service still holds it"
    RESUMED = "a service resumes a shard under the same fence"
    OUTLIVED = "a service serves while its agent is dead"
    REFUSED = "an agent refuses a second client"


def list_goals(*, embedded: bool, agents: bool = False) -> tuple[str, ...]:
    """Return the situations that a campaign must reach."""
    if agents:
        return tuple(goal.value for goal in AgentGoal)
    return tuple(goal.value for goal in (*Goal, *(DiskGoal if embedded else CoverageGoal)))
