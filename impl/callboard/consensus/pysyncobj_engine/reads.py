"""Confirms reads: a leader commits an entry for them, a follower asks the leader and then applies up to that entry.

The entry must be proposed after the read began. Reads that begin while an entry is being committed wait for the next.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from attrs import define, field

from callboard.consensus.interface import ReadFailed
from callboard.consensus.pysyncobj_engine import codec

logger = logging.getLogger(__name__)


@define(eq=False)
class ReadTicket:
    """One waiting caller. `done` is called at most once."""

    done: Callable[[int | ReadFailed], None]
    over: bool = False

    def finish(self, outcome: int | ReadFailed) -> None:
        """Report the outcome to the caller, unless `finish` or `cancel` was called before."""
        if self.over:
            return
        self.over = True
        try:
            self.done(outcome)
        except Exception:
            logger.exception("the receiver of a confirmed read's outcome raised")

    def cancel(self) -> None:
        """Ignore the outcome: the caller does not wait any more."""
        self.over = True


@define(eq=False)
class _Remote:
    """A follower's request."""

    peer_id: str
    number: int
    reply: Callable[[str, codec.Message], None]


@define
class _PendingRead:
    number: int
    at: float
    tickets: list[ReadTicket]


@define
class LinearizableReads:
    """All confirmed reads of one replica."""

    retry_s: float
    """A question to the leader that stays unanswered for this long is asked again."""
    _waiting: list[ReadTicket] = field(factory=list)
    _remote: list[_Remote] = field(factory=list)
    _at_entry: dict[int, tuple[list[ReadTicket], list[_Remote]]] = field(factory=dict)
    _empty_entry: int | None = None
    _asked: _PendingRead | None = None
    _confirmed: list[tuple[int, ReadTicket]] = field(factory=list)
    _numbers: int = 0

    @property
    def waiting_count(self) -> int:
        """The number of waiting callers. Some of them may have timed out."""
        asked = len(self._asked.tickets) if self._asked is not None else 0
        return len(self._waiting) + asked + len(self._confirmed) + sum(len(t) for t, _ in self._at_entry.values())

    def add(self, ticket: ReadTicket) -> None:
        """A caller on this replica."""
        self._waiting.append(ticket)

    def add_remote(self, peer_id: str, number: int, reply: Callable[[str, codec.Message], None]) -> None:
        """Add a follower's request, or drop it if too many of this follower wait: it repeats them."""
        # A well-behaved follower has one waiting request, and repeats it rarely.
        if sum(1 for remote in self._remote if remote.peer_id == peer_id) < 16:
            self._remote.append(_Remote(peer_id, number, reply))

    # As leader.

    def attach(self, last_new_entry: int | None, next_entry: int) -> bool:
        """Let waiting confirmed reads be confirmed by an entry that is being appended; True if an empty one is
        needed."""
        self._waiting = [ticket for ticket in self._waiting if not ticket.over]
        if not self._waiting and not self._remote:
            return False
        if last_new_entry is None and self._empty_entry is not None:
            return False
        index = next_entry if last_new_entry is None else last_new_entry
        self._at_entry[index] = (self._waiting, self._remote)
        self._waiting, self._remote = [], []
        if last_new_entry is None:
            self._empty_entry = index
            return True
        return False

    def on_committed(self, index: int) -> None:
        """The entry at `index` was committed and applied by this leader, in the term in which it was appended."""
        if index == self._empty_entry:
            self._empty_entry = None
        tickets, remotes = self._at_entry.pop(index, ([], []))
        for ticket in tickets:
            ticket.finish(index)
        for remote in remotes:
            remote.reply(remote.peer_id, codec.ReadIndexReply(remote.number, index))

    # As follower.

    def ask_leader(self, now: float) -> codec.ReadIndex | None:
        """The question to send, if there is one and none is on its way."""
        if self._asked is not None and now - self._asked.at > self.retry_s:
            self._requeue_asked()
        if self._asked is not None:
            return None
        self._waiting = [ticket for ticket in self._waiting if not ticket.over]
        if not self._waiting:
            return None
        self._numbers += 1
        self._asked = _PendingRead(self._numbers, now, self._waiting)
        self._waiting = []
        return codec.ReadIndex(self._numbers)

    def on_confirmed(self, number: int, index: int) -> None:
        """The leader's answer: everything acknowledged before the question is at or below `index`."""
        if self._asked is not None and self._asked.number == number:
            self._confirmed.extend((index, ticket) for ticket in self._asked.tickets)
            self._asked = None

    # Both.

    def on_applied(self, applied_index: int) -> None:
        """This replica has applied everything up to here."""
        if not self._confirmed:
            return
        waiting = [(index, ticket) for index, ticket in self._confirmed if index > applied_index]
        for index, ticket in self._confirmed:
            if index <= applied_index:
                ticket.finish(applied_index)
        self._confirmed = waiting

    def on_leader_changed(self) -> None:
        """Ask again for all waiting reads, because the former leader may never answer. Followers do the same."""
        self._requeue_asked()
        for tickets, _ in self._at_entry.values():
            self._waiting.extend(tickets)
        self._at_entry.clear()
        self._empty_entry = None
        self._remote.clear()

    def fail(self, error: ReadFailed) -> None:
        self.on_leader_changed()
        for ticket in [*self._waiting, *(ticket for _, ticket in self._confirmed)]:
            ticket.finish(error)
        self._waiting = []
        self._confirmed = []

    def _requeue_asked(self) -> None:
        if self._asked is not None:
            self._waiting = [*self._asked.tickets, *self._waiting]
            self._asked = None
