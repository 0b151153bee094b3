"""The hosts that wait for the leader to commit their membership."""

from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice

from attrs import define, field

from callboard.core.hosts.admission import is_from_member
from callboard.core.hosts.messages import NO_INCARNATION, Hello
from callboard.core.state.commands import EntryBudget
from callboard.core.state.slot_records import HostMember, HostRecord

FORMER_PROCESSES_MAX = 10_000
"""Maximum number of removed processes that a leader remembers. The oldest are evicted first."""


@define(eq=False)
class Joins:
    """The queue of hosts waiting to join or update their record. The latest hello for each name wins.

    One batch of up to `items_max` hosts is in flight at a time. If `apply` rejects it, its hosts are retried
    individually to isolate the offenders.
    """

    items_max: int
    _waiting: dict[str, tuple[HostRecord, int]] = field(init=False, factory=dict)
    _names: dict[int, str] = field(init=False, factory=dict)
    _in_flight: tuple[tuple[HostRecord, int], ...] = field(init=False, default=())
    _individual_retries: int = field(init=False, default=0)
    """How many hosts from a rejected batch remain to be retried individually."""
    _was_rejected: bool = field(init=False, default=False)
    """Whether the last batch contained hosts and was rejected."""
    _former: dict[tuple[str, str], None] = field(init=False, factory=dict)
    """Names and tokens of processes that were members, the oldest first."""

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[HostRecord]:
        return (host for host, _ in self._waiting.values())

    def add(self, host: HostRecord, stream_id: int) -> int | None:
        """Queue a join request, and return the stream that it displaces, if any."""
        earlier = self._waiting.get(host.name)
        self._waiting[host.name] = (host, stream_id)
        self._names[stream_id] = host.name
        if earlier is not None and earlier[1] != stream_id:
            self._names.pop(earlier[1], None)
            return earlier[1]
        return None

    def forget_stream(self, stream_id: int) -> None:
        """Drop a stream's join request."""
        name = self._names.pop(stream_id, None)
        if name is not None:
            del self._waiting[name]

    def settle(self, members: Mapping[str, HostMember]) -> list[int]:
        """Dequeue the hosts that have become members, and return their streams."""
        settled = []
        for name, (host, stream_id) in list(self._waiting.items()):
            member = members.get(name)
            if member is not None and member.host == host:
                settled.append(stream_id)
                self.forget_stream(stream_id)
        return settled

    def follow(self, before: Mapping[str, HostMember], after: Mapping[str, HostMember]) -> None:
        """Remember the processes that a membership change removed, and drop their join requests."""
        for name, member in before.items():
            present = after.get(name)
            if present is member or (present is not None and present.host.process == member.host.process):
                continue
            former = name, member.host.process
            self._former.pop(former, None)
            self._former[former] = None
            waiting = self._waiting.get(name)
            if waiting is not None and waiting[0].process == member.host.process:
                self.forget_stream(waiting[1])
        while len(self._former) > FORMER_PROCESSES_MAX:
            del self._former[next(iter(self._former))]

    def is_gone(self, hello: Hello, member: HostMember | None) -> bool:
        """Return whether the hello appears to come from a removed member. `member` is the name's current holder."""
        if member is not None and is_from_member(hello, member):
            return False
        return hello.incarnation != NO_INCARNATION or self.was_member(hello.host)

    def was_member(self, host: HostRecord) -> bool:
        """Return whether the host's process token was removed, so that it must rejoin with a new one.

        A dead process's delayed hello must not disconnect its successor. Tracking this epoch's removals is enough,
        because hellos to an earlier leader were lost with that leader's streams.
        """
        return (host.name, host.process) in self._former

    def next_batch(
        self,
        room: EntryBudget,
        removed: Collection[tuple[str, str]],
        admits: Callable[[HostRecord], bool] = lambda _: True,
    ) -> tuple[HostRecord, ...]:
        """Return the hosts for the next batch. Report its outcome with `on_committed` or `on_rejected`.

        After a rejection, a batch with removals gets no joins. Otherwise a rejected host that keeps retrying could
        block the removal of dead members forever.

        Args:
            room: The space left in the command.
            removed: The names and tokens of the processes that the command removes. They are skipped, because `apply`
                would add them back as new incarnations.
            admits: Returns False for a host that must keep waiting.
        """
        waiting = (host for host in self if (host.name, host.process) not in removed and admits(host))
        count = 1 if self._individual_retries else self.items_max
        if removed and self._was_rejected:
            count = 0
        hosts = room.take(islice(waiting, count))
        self._in_flight = tuple(self._waiting[host.name] for host in hosts)
        return hosts

    def on_committed(self) -> None:
        """Record that the in-flight batch committed."""
        self._was_rejected = False
        self._individual_retries = max(0, self._individual_retries - len(self._in_flight))

    def on_rejected(self) -> int | None:
        """Record that the batch was permanently rejected, and return the offender's stream if it is known."""
        tried, self._in_flight = self._in_flight, ()
        self._was_rejected = bool(tried)
        if len(tried) == 1:
            self._individual_retries = max(0, self._individual_retries - 1)
            return tried[0][1]
        self._individual_retries = len(tried)
        return None
