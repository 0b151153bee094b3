"""A host of idempotent payments that runs on 2.0.0 and later.

Arguments: name, replica addresses, DSN or SQLite file, and a file that makes messages fail for as long as it exists.
"""

import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from callboard.host import (
    Actor,
    Host,
    HostSettings,
    PostgresStore,
    ReminderSettings,
    RetryLaterError,
    RuntimeLimits,
    SqliteStore,
    method,
    persistent,
    run,
)

TILLS = 8


@dataclass
class Payment:
    number: int
    tags: frozenset[str]
    coupon: str | None = None


class Book(Actor):
    numbers = persistent(list[int])

    @method(idempotent=timedelta(hours=1))
    async def record(self, payment: Payment) -> None:
        self.numbers.append(payment.number)

    @method(read_only=True)
    async def read(self) -> list[int]:
        return self.numbers


class Till(Book):
    """Records a payment, and has it recorded by a nested call and by a message too."""

    sends_messages = True
    outage: Path

    @method(idempotent=timedelta(hours=1))
    async def pay(self, payment: Payment) -> int:
        book = self.context.actor(Book, f"call {payment.number % TILLS}", idempotency_key=self.context.derive_key("a"))
        await book.record(payment)
        await self.context.send(Till, f"{self.context.actor_id} office").forward(payment)
        self.numbers.append(payment.number)
        return len(self.numbers)

    @method
    async def forward(self, payment: Payment) -> None:
        key = f"payment {payment.number}"
        await self.context.actor(Book, f"message {payment.number % TILLS}", idempotency_key=key).record(payment)
        if self.outage.exists():
            raise RetryLaterError("the message stays pending, after its call has been stored")


async def serve(name: str, cluster: str, place: str, outage: str) -> None:
    Till.outage = Path(outage)
    store = PostgresStore(place) if "://" in place else SqliteStore(place)
    settings = HostSettings(limits=RuntimeLimits(reminders=ReminderSettings(retry_ms=50, retry_max_ms=500)))
    async with Host(name=name, cluster=cluster, actors=[Book, Till], store=store, settings=settings) as host:
        await host.serve_until_signal()


if __name__ == "__main__":
    run(serve(*sys.argv[1:]))
