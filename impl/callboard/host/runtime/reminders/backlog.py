"""Decides how many of a sender's due messages may be undelivered, in all and for each receiver.

Sending them all would slow down each of the sender's commits. A single bound would let a slow receiver take all the
room. So each receiver, and each type of receivers, gets only a share of the room that is left. The messages of a
receiver that fails may stay forever, so they take no room from the receivers that do not.
"""

from collections import Counter
from collections.abc import Sequence

from callboard.host.stores.base import Reminder, is_message
from callboard.host.stores.rows.delayed import TOKEN_PREFIX
from callboard.host.stores.rows.messages import get_queue, get_type_digest

ROOM = 800
"""A receiver without messages gets one while its type has fewer than remain of this. One type can have 400."""
QUEUE_ROOM = 300
"""A receiver gets more while it has fewer than half of what remains of this. One receiver can have 100."""


class Backlog:
    """A sender's delayed messages that were sent, and are not yet delivered. Its other messages take no room."""

    def __init__(self, rows: Sequence[Reminder]) -> None:
        self._failing = {get_queue(row.name) for row in rows if is_message(row.name) and _has_failed(row)}
        self._failed = 0
        """The messages that were already in those queues. `_total` and `_by_type` leave them out."""
        self._total = 0
        self._by_queue = Counter[str]()
        self._by_type = Counter[str]()
        self._oldest_ms: dict[str, int] = {}
        """By queue."""
        self._newest_ms: dict[str, int] = {}
        """By type."""
        for row in rows:
            if not (is_message(row.name) and row.token.startswith(TOKEN_PREFIX)):
                continue
            if (queue := get_queue(row.name)) in self._failing:
                self._failed += 1
                self._add_to_queue(queue, row.set_ms)
            else:
                self.add(queue, row.set_ms)

    def add(self, queue: str, sent_ms: int) -> None:
        """Count a message that takes room."""
        kind = get_type_digest(queue)
        self._total += 1
        self._by_type[kind] += 1
        self._newest_ms[kind] = max(sent_ms, self._newest_ms.get(kind, sent_ms))
        self._add_to_queue(queue, sent_ms)

    def _add_to_queue(self, queue: str, sent_ms: int) -> None:
        self._by_queue[queue] += 1
        self._oldest_ms[queue] = min(sent_ms, self._oldest_ms.get(queue, sent_ms))

    def has_room(self, queue: str) -> bool:
        """Return whether a receiver may get another message. `add` never turns a refusal into a permission."""
        count = self._by_queue[queue]
        used = self._total + (self._failed if queue in self._failing else 0)  # or each would pile up 100 messages
        return not self.is_type_full(queue) and (not count or 2 * count < QUEUE_ROOM - used)

    def is_type_full(self, queue: str) -> bool:
        """Return whether no receiver of this one's type has room."""
        return self._by_type[get_type_digest(queue)] >= max(1, ROOM - self._total)

    def get_waiting_since_ms(self, queue: str) -> int:
        """For a receiver without room, return the time since which it, or its type, has waited for a delivery."""
        return self._newest_ms[get_type_digest(queue)] if self.is_type_full(queue) else self._oldest_ms[queue]


def _has_failed(row: Reminder) -> bool:
    """Return whether an attempt has ended without removing a message's row."""
    return row.attempts > min(row.unfinished, 1)
