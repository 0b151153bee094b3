"""A host of senders and pipelined receivers that runs on 2.0.0 and later.

Arguments: name, replica addresses, and DSN or SQLite file.
"""

import sys

from callboard.host import (
    Actor,
    Host,
    HostSettings,
    PostgresStore,
    ReminderSettings,
    RuntimeLimits,
    SqliteStore,
    method,
    persistent,
    run,
)


class Inbox(Actor):
    pipeline_turns = True
    counts = persistent(dict[str, int])
    """By sender, how many of its messages have taken effect in order. -1 after any other message."""

    @method
    async def take(self, sender: str, number: int) -> None:
        self.counts[sender] = number + 1 if number == self.counts.get(sender, 0) else -1

    @method(read_only=True)
    async def read(self) -> dict[str, int]:
        return self.counts


class Outbox(Actor):
    sends_messages = True
    sent = persistent(int)

    @method
    async def send(self, inboxes: list[str], until: int) -> None:
        """Send each inbox the numbers below `until` that it has not been sent yet."""
        for number in range(self.sent, until):
            for inbox in inboxes:
                await self.context.send(Inbox, inbox).take(self.context.actor_id, number)
        self.sent = max(self.sent, until)


async def serve(name: str, cluster: str, place: str) -> None:
    store = PostgresStore(place) if "://" in place else SqliteStore(place)
    settings = HostSettings(limits=RuntimeLimits(reminders=ReminderSettings(retry_ms=50, retry_max_ms=500)))
    async with Host(name=name, cluster=cluster, actors=[Inbox, Outbox], store=store, settings=settings) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
