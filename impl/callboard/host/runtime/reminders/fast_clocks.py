"""Finds the delayed messages whose delay was counted from a clock that was ahead, and that would be late by as much.

Such a message was sent before this host noticed it. So it is due at the latest when its delay has passed since then,
and sending it at that time is not early, even if it is this host's clock that is wrong. For the same reason as in
`steady_clock`, the stored times stay as they are. The search therefore starts again on the sender's next host.
"""

from attrs import define, field

from callboard.host.runtime.transactions.committer import Committer
from callboard.host.runtime.transactions.delays import AHEAD_MS
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.delayed import NEVER, PAGE, SCHEDULED, decode_entry, encode_time

PAUSE_MS = 10_000
"""The least time between two passes, because each reads all of the sender's future messages."""


@define(eq=False)
class FastClockSearch:
    """Passes over one sender's entries, a page at a time. Its times are those of the `SteadyClock`."""

    slot: int
    _noticed_ms: int
    next_ms: int = field(init=False, default=0)
    """When to read the next page, or `NEVER` if no such message remains."""
    _resume_at: bytes | None = field(init=False, default=None)
    _first_ms: int = field(init=False, default=NEVER)
    """When the first of the messages that this pass has left is due."""

    async def read_due(self, committer: Committer, now_ms: int) -> dict[bytes, bytes]:
        """Return the entries of the next page that are due by this rule. Raises like `Committer.read_entries`."""
        if now_ms < self.next_ms:
            return {}
        first = max(self._resume_at or b"", encode_time(now_ms + AHEAD_MS))
        page = await committer.read_entries(EntryRange(first, SCHEDULED.end, PAGE), None)
        due = {}
        for entry, stored in page.items():
            row = decode_entry(committer.key, entry, stored)
            if row.set_ms > now_ms + AHEAD_MS:
                # One that is due counts as well, so that another pass follows if its commit fails.
                due_ms = self._noticed_ms + row.due_at_ms - row.set_ms
                self._first_ms = min(self._first_ms, due_ms)
                if due_ms <= now_ms:
                    due[entry] = stored
        if len(page) == PAGE:
            self._resume_at, self.next_ms = max(page) + b"\0", now_ms
        else:
            self.next_ms = max(self._first_ms, now_ms + PAUSE_MS)
            self._resume_at, self._first_ms = None, NEVER
        return due
