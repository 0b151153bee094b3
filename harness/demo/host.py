"""A host with actors, for the demo and the benchmarks.

The demo's actors are counters that keep their count and, with a fence of their own, a ledger, and exports, which take
long. Those of benchmarks only answer.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, ClassVar

from callboard.host import (
    Actor,
    ActorKey,
    Client,
    Commit,
    Host,
    HostRefusedError,
    HostSettings,
    SqliteStore,
    StaleFenceError,
    StoreError,
    method,
)

NAMESPACE = "shop"
LEDGER_DELAY_S = 0.02
LEAVE_TIMEOUT_MS = 900_000
"""Longer than any export takes."""


class Echo(Actor):
    """An actor that returns its argument."""

    @method
    async def echo(self, text: str) -> str:
        """Return the argument."""
        return text


def served_by(client: Client, host_name: str) -> list[str]:
    """Ids of Echo actors that belong to this host."""
    return [each for each in map(str, range(1000)) if (owner := client.owner("Echo", each)) and owner.name == host_name]


class Export(Actor):
    """An actor whose turns take long."""

    @method
    async def write(self, duration_s: float) -> str:
        """Return the name of the host after so many seconds."""
        await asyncio.sleep(duration_s)
        await self.context.save(b"written")
        return Counter.host.name


class Counter(Actor):
    """Counts what it is told to count. Its state goes through the host's gate; its ledger does not, as a system outside
    that the actor calls by itself: there only the fence protects."""

    host: Host
    ledger: SqliteStore
    trace: int
    bookings: ClassVar[set[asyncio.Future[None]]] = set()

    async def on_activate(self) -> None:
        """Read the count."""
        stored = await self.context.load()
        self.tokens: list[str] = json.loads(stored) if stored else []

    @method
    async def add(self, token: str) -> int:
        """Append a token; returns how many there are."""
        begun_ns = time.monotonic_ns()
        tokens = [*self.tokens, token]
        await self.context.save(json.dumps(tokens).encode())
        self.tokens = tokens
        # As if the ledger were called by a thread that nobody can cancel.
        booking = asyncio.ensure_future(self.book(token, self.context.fence))
        Counter.bookings.add(booking)
        booking.add_done_callback(Counter.bookings.discard)
        await asyncio.shield(booking)
        ended_ns = time.monotonic_ns()
        # Asked after the time was taken: a turn that was frozen before this line ends outside its right, and shows it.
        if (self.context.lease_remaining_ms() or 0) > 0:
            write(
                kind="turn",
                actor=self.context.actor_id,
                host=Counter.host.name,
                incarnation=Counter.host.runner.protocol.incarnation,
                fence=self.context.fence,
                begun_ns=begun_ns,
                ended_ns=ended_ns,
            )
        return len(self.tokens)

    async def book(self, token: str, fence: int) -> None:
        """Write to the ledger under this fence, however long it took to get here."""
        write(kind="writes", at_ns=time.monotonic_ns())
        await asyncio.sleep(LEDGER_DELAY_S)
        key = ActorKey("ledger", self.context.actor_type, self.context.actor_id)
        try:
            stored = await Counter.ledger.load(key, fence)
            await Counter.ledger.commit(Commit(key, token.encode(), expected_version=stored.version, fence=fence))
        except StaleFenceError:
            write(kind="refused", actor=self.context.actor_id, fence=fence)

    @method
    async def read(self) -> list[str]:
        """All tokens."""
        return self.tokens


def write(**fields: Any) -> None:
    """One line of the trace, in one write."""
    os.write(Counter.trace, json.dumps(fields).encode() + b"\n")


async def run(name: str, listen: str, trace: Path, cluster: str, directory: Path, *, metrics: str | None) -> int:
    """Serve until SIGTERM, then leave in order."""
    Counter.trace = os.open(trace, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    Counter.ledger = SqliteStore(directory / "ledger.db")
    await Counter.ledger.open()
    store = SqliteStore(directory / "state.db")
    Counter.host = Host(
        listen=listen,
        cluster=cluster,
        actors=[Counter, Echo, Export],
        name=name,
        namespace=NAMESPACE,
        store=store,
        settings=HostSettings(leave_timeout_ms=LEAVE_TIMEOUT_MS, metrics=metrics),
    )
    try:
        await Counter.host.start()
    except (HostRefusedError, StoreError, OSError) as error:
        print(f"host {name}: {error}", file=sys.stderr)
        return 1
    await Counter.host.serve_until_signal()
    in_order = await Counter.host.leave()
    await Counter.ledger.close()
    return 0 if in_order else 3


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for option, kind in (("name", str), ("listen", str), ("trace", Path), ("cluster", str), ("directory", Path)):
        parser.add_argument(f"--{option}", type=kind, required=True)
    parser.add_argument("--metrics")
    sys.exit(asyncio.run(run(**vars(parser.parse_args()))))
