"""What an agent may tell one service, and when it may release a shard (tla/agent/LentLease.tla).

The model keeps every poll and every reply, and derives each answer from that record. Times are on the agent's clock.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from math import floor

from spec.model.leases import Times


@dataclass
class Tenure:
    """A period in which no other host owns a shard. It keeps its first fence through any lapse of the lease."""

    since: int
    fence: int
    is_lapsed: bool = False
    withdrawn_ms: int | None = None


@dataclass(frozen=True)
class Poll:
    """A poll that was sent after reply number `seen`, and arrived at `arrived_ms`."""

    seen: int
    holding: Collection[int]
    arrived_ms: int


@dataclass(frozen=True)
class Reply:
    """The fences of the shards to serve and to wind down, until `until_ms`. The service measures that as `valid_ms`."""

    shards: Mapping[int, int]
    release: Mapping[int, int]
    until_ms: int
    valid_ms: int


@dataclass
class Lender:
    """An agent's dealings with one service process. Replies are numbered from 1."""

    times: Times
    tenures: dict[int, Tenure] = field(default_factory=dict)
    polls: list[Poll] = field(default_factory=list)
    replies: list[Reply] = field(default_factory=list)
    is_service_dead: bool = False

    def accept(self, shard: int, since: int, fence: int) -> None:
        """The cluster grants a shard, which table version `since` has assigned."""
        if shard not in self.tenures or self.tenures[shard].since != since:
            self.tenures[shard] = Tenure(since, fence)
        self.tenures[shard].is_lapsed = False

    def withdraw(self, shard: int, now_ms: int) -> None:
        """A granted shard has moved, or the agent leaves."""
        self.tenures[shard].withdrawn_ms = now_ms

    def end_grant(self, shard: int) -> None:
        """The shard is released, or the lease has ended."""
        if self.tenures[shard].withdrawn_ms is None:
            self.tenures[shard].is_lapsed = True
        else:
            del self.tenures[shard]

    def install(self, since: Sequence[int]) -> None:
        """A table arrives. A lapsed shard that it has moved needs no release."""
        self.tenures = {n: each for n, each in self.tenures.items() if not each.is_lapsed or each.since == since[n]}

    def _list_offers(self, shard: int) -> list[int]:
        """Return the numbers of the replies that offered the shard's current tenure for serving."""
        fence = self.tenures[shard].fence
        return [number for number, each in enumerate(self.replies, start=1) if each.shards.get(shard) == fence]

    def reply(self, poll: Poll, lease_ends_ms: int, now_ms: int) -> Reply:
        """Answer a poll."""
        shards, release = {}, {}
        for shard, tenure in ({} if self.is_service_dead else self.tenures).items():
            if tenure.withdrawn_ms is None:
                shards[shard] = tenure.fence
            elif (
                shard in poll.holding
                and any(number <= poll.seen for number in self._list_offers(shard))
                and now_ms < tenure.withdrawn_ms + self.times.drain_ms + self.times.margin_ms
            ):
                release[shard] = tenure.fence
        is_lapsed = any(each.is_lapsed for each in self.tenures.values())
        until_ms = 0 if self.is_service_dead or is_lapsed or lease_ends_ms <= now_ms else lease_ends_ms
        # The slowest service against the fastest agent, whose reading at the arrival was up to 1 ms behind.
        lent_ms = max(0, until_ms - self.times.margin_ms - poll.arrived_ms - 1)
        valid_ms = floor(lent_ms * (1 - self.times.rho) / (1 + self.times.rho))
        self.replies.append(Reply(shards, release, until_ms, valid_ms))
        return self.replies[-1]

    def may_release(self, shard: int, now_ms: int) -> bool:
        """Return whether a shard is withdrawn, and its service is dead, has confirmed, or is past its last deadline."""
        tenure, last = self.tenures[shard], max(self._list_offers(shard), default=0)
        has_confirmed = any(poll.seen > last and shard not in poll.holding for poll in self.polls)
        lent = (each for each in self.replies if tenure.fence in {each.shards.get(shard), each.release.get(shard)})
        is_past = all(now_ms >= each.until_ms for each in lent)
        return tenure.withdrawn_ms is not None and (self.is_service_dead or has_confirmed or is_past)
