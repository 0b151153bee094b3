"""Coverage goals: situations that seldom occur and that a campaign has to include. What no run meets is not tested."""

from __future__ import annotations

from enum import StrEnum

from callboard.testing.shared_log import CoverageGoal


class Goal(StrEnum):
    """Rare situations outside the log. Those of the shared log are its `CoverageGoal`."""

    TWO_LEADERS = "two replicas believe that they lead"
    DEPOSED_COMMAND = "a command of a deposed leader is refused"
    REPEATED_REQUEST = "a repeated request is recognised"
    LEASE_OVER = "a lease runs out while its host has slots"
    ISOLATED = "a host of policy eventual stops because it is cut off for too long"
    GRANTED_WHILE_RETAINED = "a slot is granted while the process that had it still runs without a lease"
    REMOVED_SERVING = "a host is removed while its lease still runs"
    FORGOTTEN = "a removed host is taken for gone while its process still runs"
    REJOINED = "a removed host joins again as a new incarnation"
    TWIN = "a second process takes a name while the first one runs"
    TABLE_GAP = "a host skips versions of the table"
    EARLY_CALL = "a call comes before the slot is granted"
    LATE_CALL = "a call comes to a host that has lost the slot"
    LEASE_CHECK_FAILED = "a turn ends after its host has lost the right to answer"
    JOINED_ROUND = "a sidecar comes during a round"
    LATE_ACKNOWLEDGEMENT = "an acknowledgement of an older round comes late"
    PUSHED = "a sidecar is brought up to date by a push"
    STALE_FENCE = "the store refuses a host that has lost the actor"


class DiskGoal(StrEnum):
    """Rare situations of the embedded engine."""

    SNAPSHOT = "a running replica gets a snapshot"
    DIED_WRITING = "a replica ends in the middle of a write"
    ENTRIES_DROPPED = "a follower drops entries of an earlier leader"


def list_goals(*, embedded: bool) -> tuple[str, ...]:
    """Return the situations that a campaign must reach."""
    return tuple(goal.value for goal in (*Goal, *(DiskGoal if embedded else CoverageGoal)))
