"""A host that runs on both 1.0.0 and this checkout. Arguments: name, replica addresses, DSN or SQLite file."""

from __future__ import annotations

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
from harness.cluster import transfers


class Account(transfers.Account):
    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Make 1.0.0 scan this type. A message that arrived here would be lost."""


class Journal(Actor):
    values = persistent(list[int])

    @method
    async def extend(self, values: list[int]) -> list[int]:
        self.values += values
        return self.values


async def serve(name: str, cluster: str, place: str) -> None:
    store = PostgresStore(place) if "://" in place else SqliteStore(place)
    settings = HostSettings(limits=RuntimeLimits(reminders=ReminderSettings(retry_ms=50, retry_max_ms=500)))
    async with Host(name=name, cluster=cluster, actors=[Account, Journal], store=store, settings=settings) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
