"""Checks `OneServiceServes` and `FencesRise` from what the services do, without looking into any agent.

A service begins to serve a shard only when it takes a reply, so checking at those moments misses no overlap.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

from attrs import define, field

from harness.simulation.goals import AgentGoal


class Holder(Protocol):
    """A service process."""

    name: str
    alive: bool
    fences: dict[int, int]
    deadline_ms: int

    def now_ms(self) -> int:
        """Read its clock."""

    def list_served(self) -> Mapping[int, int]:
        """Return the fence of each shard for which a request would pass its check now."""


@define
class _Service:
    """The last service of a shard, with the fence and the deadline that it had then."""

    holder: Holder
    fence: int
    deadline_ms: int


@define(eq=False)
class ShardMonitor:
    """Follows the shards of one namespace."""

    report_violation: Callable[[str, str], None]
    record_goal: Callable[[AgentGoal], None]
    handoffs: int = field(init=False, default=0)
    """How often a shard went from one process to another."""
    _last: dict[int, _Service] = field(init=False, factory=dict)

    def on_reply_taken(self, holder: Holder) -> None:
        """Check the shards that a service may serve after a reply."""
        for shard, fence in holder.list_served().items():
            last = self._last.get(shard)
            self._last[shard] = _Service(holder, fence, holder.deadline_ms)
            if last is None:
                continue
            if last.holder is not holder:
                self._check_handoff(shard, last, holder)
            elif fence == last.fence and holder.now_ms() > last.deadline_ms:
                self.record_goal(AgentGoal.RESUMED)
            if fence < last.fence + (last.holder is not holder):
                text = f"{holder.name} serves shard {shard} under {fence}, after {last.holder.name} under {last.fence}"
                self.report_violation("FencesRise", text)

    def _check_handoff(self, shard: int, last: _Service, holder: Holder) -> None:
        self.handoffs += 1
        left_ms = last.deadline_ms - last.holder.now_ms()
        if shard in last.holder.list_served():
            text = f"{holder.name} serves shard {shard}, which {last.holder.name} may serve for another {left_ms} ms"
            self.report_violation("OneServiceServes", text)
        elif left_ms > 0:
            self.record_goal(AgentGoal.FREED_BY_DEATH if shard in last.holder.fences else AgentGoal.CONFIRMED)
        elif last.holder.alive and shard in last.holder.fences:
            self.record_goal(AgentGoal.EXPIRED)
