"""Tells operators about messages that keep failing or fall behind, because no caller sees them.

A report becomes the label of a metric, and its alert fires only if the label stays the same for two minutes. So no
text contains an age or a count, and the text for a backlog does not name its first message, which keeps changing.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress

from callboard.host.runtime.activations.failures import REPORT_THRESHOLD
from callboard.host.runtime.messages.pairs import Pair
from callboard.host.stores.base import Reminder
from callboard.host.stores.rows.messages import Message, MessageStore, decode_row
from callboard.system import Clock

LATE_MS = 600_000
"""A pair is reported if its first message is older."""


class StuckMessages:
    """Keeps at most one report for each pair."""

    def __init__(self, clock: Clock, store: MessageStore) -> None:
        self._clock = clock
        self._store = store
        self._failing: dict[Pair, str] = {}
        self._late: dict[Pair, str] = {}

    def record_attempts(self, pair: Pair, row: Reminder) -> None:
        """Report the pair's first message if its row shows that it keeps failing."""
        if row.attempts < REPORT_THRESHOLD:
            self._failing.pop(pair, None)
            return
        message = decode_row(row)
        sent = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(row.set_ms // 1000))
        failure = f"keeps failing with {message.error.partition(':')[0]:.60}"
        if row.unfinished >= REPORT_THRESHOLD or not message.error:
            failure = "keeps losing its host"
        self._failing[pair] = (
            f"message {row.token} {_name_pair(row, message)}.{message.method:.60}, pending since {sent}, {failure}"
        )

    def record_error(self, pair: Pair, error: Exception) -> None:
        """Report a pair whose row repeatedly cannot be read or written."""
        if pair.failures >= REPORT_THRESHOLD:
            problem = f"messages from {pair.sender!s:.180} keep failing with {type(error).__name__}"
            self._failing.setdefault(pair, problem)

    def forget(self, pair: Pair) -> None:
        """Withdraw the report of a pair that is empty, or leaves memory."""
        self._failing.pop(pair, None)
        self._late.pop(pair, None)

    async def check_ages(self, pairs: Iterable[Pair]) -> None:
        """Find the late pairs. This reads their rows, because a pair that waits for its turn does not."""
        late = {}
        for pair in [each for each in pairs if self._is_late(each.sent_ms)]:
            with suppress(Exception):  # the pair's own read fails too, and `record_error` reports that
                row = await self._store.load_message(pair.sender, pair.queue)
                if row is not None and self._is_late(row.set_ms):
                    late[pair] = f"messages {_name_pair(row, decode_row(row))} are falling behind"
        self._late = late

    def _is_late(self, sent_ms: int) -> bool:
        return self._clock.wall_ms() - sent_ms > LATE_MS

    def __iter__(self) -> Iterator[tuple[Pair, str]]:
        yield from self._failing.items()
        yield from (each for each in self._late.items() if each[0] not in self._failing)


def _name_pair(row: Reminder, message: Message) -> str:
    sender = f"{row.key.actor_type:.60}/{_shorten(row.key.actor_id, 150)}"
    return f"from {sender} to {message.actor_type:.60}/{_shorten(message.actor_id, 60)}"


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}..."
