"""Lends an agent's shards to one process on the same machine (tla/agent/LentLease.tla).

The service has a lease of its own, which ends before the agent's:

    agent          poll arrives |--- held ---| replies |------ lease ------|-margin-| may release
    service   sends a poll |--------------------- valid_ms ------------| stops serving

The service counts `valid_ms` from when it *sent* the poll, and the agent from when the poll arrived, which is later.
The agent also shortens it by the most that two clocks can drift apart. The service's deadline therefore comes first,
however long the poll and its reply took, and holding a poll costs no validity.

A withdrawn shard stays lent until the service confirms that it has stopped, or is dead, or until the last deadline has
passed. A poll that omits the shard is no confirmation by itself: it may have been sent before the service got the
shard. So replies are numbered, and a poll says which one its sender has seen.
"""

from collections.abc import Container, Iterable, Iterator, Mapping

from attrs import define, field, frozen

from callboard.core.hosts.host import HostProtocol
from callboard.core.hosts.host_events import Ended, Granted, StopAdmitting, Stopped, TableInstalled
from callboard.core.hosts.messages import HeldSpan, SlotRun
from callboard.core.state.shards import SHARD_TYPE
from callboard.core.state.slot_records import PARTS_PER_MILLION, HandoffSettings


@frozen
class Offer:
    """What a reply allows the service to do.

    Attributes:
        shards: The fence of each shard to serve. Offers share this object until a shard comes or goes.
        release: The fence of each shard that the service may still wind down.
        until_ms: When the agent's lease ends, on its clock; 0 if the service may do nothing.
    """

    shards: Mapping[int, int]
    release: Mapping[int, int]
    until_ms: int


NOTHING = Offer({}, {}, 0)


@frozen
class Tenure:
    """A period in which no other host owns a shard.

    It outlasts a lapse of the lease, after which the cluster grants the shard again with a higher token. The service
    keeps the first one as its fence. Otherwise, an outage of the replicas would wipe every shard that lives in memory.

    Attributes:
        since: The version of the table that assigned the shard.
        first_reply: The number of the first reply that offers it.
    """

    since: int
    fence: int
    first_reply: int


@define
class Loan:
    """A withdrawn shard that the agent has yet to release.

    Attributes:
        last_reply: The number of the last reply that offered it for serving.
        until_ms: When the last lease under which it was offered ends; 0 once the service cannot be using it.
        extends_until_ms: From this time, replies no longer list it under `release`.
    """

    tenure: Tenure
    last_reply: int
    until_ms: int
    extends_until_ms: int


@define(eq=False)
class Lending:
    """The shards of one agent, and what it has promised to one process.

    Each granted shard is either in `_tenures` or in `_loans`. Every reply offers all tenures, so they share the last
    reply and the last deadline, and a poll costs nothing for a shard that stays.
    """

    replies: int = field(init=False, default=0)
    """The number of the last reply."""
    _until_ms: int = field(init=False, default=0)
    _tenures: dict[int, Tenure] = field(init=False, factory=dict)
    _lapsed: set[int] = field(init=False, factory=set)
    """The tenures whose grants have ended with the lease."""
    _loans: dict[int, Loan] = field(init=False, factory=dict)
    _fences: Mapping[int, int] | None = field(init=False, default=None)
    """`Offer.shards`, or None after a change."""
    _is_void: bool = field(init=False, default=False)

    @property
    def shards(self) -> Mapping[int, int]:
        """The fence of each shard that the service is to serve."""
        if self._fences is None:
            self._fences = {shard: self._tenures[shard].fence for shard in sorted(self._tenures)}
        return self._fences

    def count_tenures(self) -> int:
        """Return the number of shards that the service is to serve. Unlike with `shards`, any thread may ask."""
        return len(self._tenures)

    def count_loans(self) -> int:
        """Return the number of withdrawn shards that are not released yet."""
        return len(self._loans)

    # @spec: tla/agent/LentLease.tla::Accept, Withdraw, Abandon
    def follow(self, effect: object, host: HostProtocol, now_ms: int) -> None:
        """Follow an effect of the agent's protocol as a host."""
        match effect:
            case Granted(spans):
                for span in spans:
                    tenure = Tenure(span.since, span.fence, self.replies + 1)
                    for shard in _iter_shards((span,)):
                        self._lapsed.discard(shard)
                        if shard not in self._tenures or self._tenures[shard].since != span.since:
                            self._tenures[shard], self._fences = tenure, None
            case StopAdmitting(spans):
                for shard in _iter_shards(spans):
                    tenure = self._end_tenure(shard)
                    until_ms = self._until_ms if tenure.first_reply <= self.replies else 0
                    self._loans[shard] = Loan(tenure, self.replies, until_ms, now_ms + host.settings.leave_ms)
            case Ended(spans):
                for shard in _iter_shards(spans):
                    if self._loans.pop(shard, None) is None:
                        self._lapsed.add(shard)
            case TableInstalled() if self._lapsed and host.view is not None:
                since = host.view.tables[SHARD_TYPE].since
                for shard in [each for each in self._lapsed if self._tenures[each].since != since[each]]:
                    self._end_tenure(shard)
            case Stopped():
                for shard in list(self._lapsed):
                    self._end_tenure(shard)

    def _end_tenure(self, shard: int) -> Tenure:
        self._lapsed.discard(shard)
        self._fences = None
        return self._tenures.pop(shard)

    # @spec: tla/agent/LentLease.tla::RecvPoll
    def record_poll(self, seen: int, holding: Container[int]) -> None:
        """Handle a poll that was sent after reply `seen`. Late and repeated polls are harmless."""
        for shard, loan in self._loans.items():
            if seen > loan.last_reply and shard not in holding:
                loan.until_ms = 0

    # @spec: tla/agent/LentLease.tla::ObserveDeath
    def void(self) -> None:
        """End all deadlines, and lend nothing more. The caller must be certain that the service is dead."""
        self._is_void, self._until_ms = True, 0
        for loan in self._loans.values():
            loan.until_ms = 0

    def build_offer(self, host: HostProtocol, seen: int, holding: Container[int], now_ms: int) -> Offer:
        """Return what a reply to this poll would say now."""
        if self._is_void:
            return NOTHING
        # A service that has missed a whole tenure holds the state of an earlier one, which it must not write back.
        release = {
            shard: loan.tenure.fence
            for shard, loan in self._loans.items()
            if shard in holding and seen >= loan.tenure.first_reply and now_ms < loan.extends_until_ms
        }
        # One deadline covers all shards. After a lapse, it must wait until each is granted again or has moved.
        left_ms = 0 if self._lapsed else host.lease_remaining_ms(now_ms)
        return Offer(self.shards, release, now_ms + left_ms if left_ms else 0)

    # @spec: tla/agent/LentLease.tla::SendReply
    def lend(self, offer: Offer, arrived_ms: int, settings: HandoffSettings) -> int:
        """Record that the next reply carries the offer.

        Args:
            offer: The result of `build_offer`, with no other call in between.
            arrived_ms: When the poll arrived.
            settings: The namespace's. As for an actor's turns, the margin lets effects that have passed their check of
                the deadline arrive before the next owner starts.

        Returns:
            The reply's `valid_ms`.
        """
        self.replies += 1
        self._until_ms = max(self._until_ms, offer.until_ms)
        for shard in offer.release:
            self._loans[shard].until_ms = max(self._loans[shard].until_ms, offer.until_ms)
        slow, fast = PARTS_PER_MILLION - settings.rate_error_ppm, PARTS_PER_MILLION + settings.rate_error_ppm
        # Clock readings are rounded down, so the poll may have arrived up to a millisecond after `arrived_ms`.
        return max(0, offer.until_ms - settings.margin_ms - arrived_ms - 1) * slow // fast if offer.until_ms else 0

    def awaits_return(self, holding: Container[int]) -> bool:
        """Return whether a release waits for a shard that this poll holds. Only a later poll can confirm it."""
        return any(shard in holding for shard in self._loans)

    # @spec: tla/agent/LentLease.tla::Release
    def list_free(self, now_ms: int) -> tuple[int, ...]:
        """Return the withdrawn shards that the service can no longer be using."""
        return tuple(shard for shard, loan in self._loans.items() if now_ms >= loan.until_ms)

    def count_unconfirmed(self, shards: Iterable[int]) -> int:
        """Return how many of these free shards are free only because their deadline has passed."""
        return sum(self._loans[shard].until_ms > 0 for shard in shards)

    def find_next_free_ms(self) -> int | None:
        """Return when `list_free` grows without a poll."""
        return min((loan.until_ms for loan in self._loans.values()), default=None)


def _iter_shards(spans: Iterable[SlotRun | HeldSpan]) -> Iterator[int]:
    return (shard for span in spans for shard in range(span.first, span.first + span.count))
