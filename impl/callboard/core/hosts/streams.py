"""The streams of one namespace, as its leader knows them.

The leader listens only to an incarnation's newest connection. Hosts number their own connections, since numbers from
the log would cost a command for each reconnect.
"""

from collections.abc import Iterator, Mapping

from attrs import define, evolve, field

from callboard.core.hosts.messages import NO_INCARNATION, Hello

TAKEOVER_AFTER_MS = 500
"""A process takes over the name of a connected member only if it repeats its hello after this time. Hosts repeat theirs
every second (`host.HELLO_REPEAT_MS`)."""


@define(eq=False)
class Streams(Mapping[int, Hello]):
    """The latest hello on each open stream, by stream ID.

    A stream is added on its first hello, and attached to a member when that member is welcomed.
    """

    _hellos: dict[int, Hello] = field(init=False, factory=dict)
    _incarnations: dict[int, int] = field(init=False, factory=dict)
    _asked_for_name_ms: dict[int, int] = field(init=False, factory=dict)
    """When each stream first asked for the name of a connected member."""
    _deferred: dict[int, int] = field(init=False, factory=dict)
    """For each stream, the quorum check that must succeed before its hello is rejected."""
    _current_stores: set[int] = field(init=False, factory=set)
    """The streams whose host has shown that its store is not outdated."""

    def __getitem__(self, stream_id: int) -> Hello:
        return self._hellos[stream_id]

    def __iter__(self) -> Iterator[int]:
        return iter(self._hellos)

    def __len__(self) -> int:
        return len(self._hellos)

    def record_hello(self, stream_id: int, hello: Hello) -> None:
        """Record a stream's latest hello, cancelling any deferred rejection."""
        self._hellos[stream_id] = evolve(hello, store_progress=None) if stream_id in self._current_stores else hello
        self._deferred.pop(stream_id, None)

    def accept_store(self, stream_id: int) -> None:
        """Ignore the progress in the stream's later hellos. They repeat one read, while members advance the store."""
        self._current_stores.add(stream_id)

    def forget(self, stream_id: int) -> int:
        """Drop a closed stream and return its incarnation, or NO_INCARNATION."""
        for each in (self._hellos, self._asked_for_name_ms, self._deferred):
            each.pop(stream_id, None)
        self._current_stores.discard(stream_id)
        return self._incarnations.pop(stream_id, NO_INCARNATION)

    def attach(self, stream_id: int, incarnation: int) -> None:
        """Attach the stream to a member."""
        self._incarnations[stream_id] = incarnation
        self._asked_for_name_ms.pop(stream_id, None)

    def detach(self, stream_id: int) -> None:
        """Detach the stream from a removed member. It stays open so that the leader can notify the host."""
        del self._incarnations[stream_id]

    def incarnation(self, stream_id: int) -> int:
        """Return the incarnation that the stream belongs to, or NO_INCARNATION."""
        return self._incarnations.get(stream_id, NO_INCARNATION)

    @property
    def any_deferred(self) -> bool:
        """Whether any rejection is waiting for a quorum check."""
        return bool(self._deferred)

    def defer_rejection(self, stream_id: int, check_id: int) -> None:
        """Defer rejecting the stream's hello until this quorum check or a later one succeeds."""
        self._deferred[stream_id] = check_id

    def take_deferred(self, check_id: int) -> list[int]:
        """Remove and return the streams whose rejection was waiting for this quorum check."""
        confirmed = [stream_id for stream_id, first_check_id in self._deferred.items() if first_check_id <= check_id]
        for stream_id in confirmed:
            del self._deferred[stream_id]
        return confirmed

    def may_take_over_name(self, stream_id: int, now_ms: int) -> bool:
        """Return whether the stream has been asking for a connected member's name long enough to take it over.

        A hello may be delivered after its sender died, and must not disconnect the sender's successor. A live process
        repeats its hello over time, whereas a dead one's delayed hellos arrive together.
        """
        return now_ms - self._asked_for_name_ms.setdefault(stream_id, now_ms) >= TAKEOVER_AFTER_MS
