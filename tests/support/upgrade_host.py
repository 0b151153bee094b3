"""A host that runs on each release. Arguments: name, replica addresses, DSN or SQLite file."""

import sys

import callboard.host
import callboard.testing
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

entries = vars(callboard.host).setdefault("entries", lambda *_: None)  # 1.0.0 has none
vars(callboard.testing).setdefault("Workload", object)  # a host needs only the actors

from harness.workloads import transfers  # noqa: E402


class Account(transfers.Account):
    """Uses no entries, as the guide demands until all hosts are upgraded."""

    async def _add(self, line: str, cents: int) -> None:
        self.book.cents += cents

    @method(interleave=True)
    async def read(self) -> tuple[transfers.Book, dict[str, int]]:
        return self.book, {}

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Make 1.0.0 scan this type. A message that arrived here would be lost."""


class Journal(Actor):
    values = persistent(list[int])
    notes = entries("notes", int, int)

    @method
    async def add_note(self) -> None:
        await self.notes.put(0, 0)

    @method
    async def delete(self) -> None:
        await self.context.delete()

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
