"""Keeps messages pending and receipts live while the rehearsal changes releases, and checks that each counts once.

As a program, this is the demo's host with three more actors. It must also run on the earlier release.
"""

import asyncio
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from itertools import count

from attrs import Factory, define, frozen

from callboard.host import Actor, CallError, Client, method, persistent
from harness.demo import host

ACCOUNTS = tuple(f"account-{number}" for number in range(12))
FROZEN = ACCOUNTS[:3]
"""The payees that fail each message until the end, so that every release finds the other's messages and receipts."""
FROZEN_PAYMENTS = 5
DELAYS_S = (None, 5, 30)
PACE_S = 0.2
PERIOD = timedelta(hours=1)


class Journal(Actor):
    """Gets a call from each attempt of a message."""

    tokens = persistent(list[str])

    @method(idempotent=PERIOD)
    async def book(self, token: str) -> None:
        """Record a payment."""
        self.tokens.append(token)

    @method(read_only=True)
    async def read(self) -> list[str]:
        """Return the recorded payments."""
        return self.tokens


class Payee(Actor):
    """Receives payments as messages."""

    tokens = persistent(list[str])

    @method
    async def receive(self, token: str) -> None:
        """Book a payment, and then keep it. Raises PermissionError while the account is frozen."""
        account = self.context.actor_id
        await self.context.actor(Journal, account, idempotency_key=self.context.derive_key("book")).book(token)
        if account in FROZEN and "thawed" not in self.tokens:
            raise PermissionError(account)
        self.tokens.append(token)

    @method(idempotent=PERIOD)
    async def thaw(self) -> None:
        """Let the pending messages succeed."""
        self.tokens.append("thawed")

    @method(read_only=True)
    async def read(self) -> list[str]:
        """Return the received payments."""
        return [each for each in self.tokens if each != "thawed"]


class Payer(Actor):
    """Sends a message for each key."""

    sends_messages = True
    paid = persistent(int)

    @method(idempotent=PERIOD)
    async def pay(self, token: str, delay_s: int | None) -> int:
        """Send a payment to the payee with the same id, and return how many this actor has sent."""
        due = None if delay_s is None else timedelta(seconds=delay_s)
        await self.context.send(Payee, self.context.actor_id, due=due).receive(token)
        self.paid += 1
        return self.paid


@frozen
class _Payment:
    account: str
    token: str
    delay_s: int | None


@define(eq=False)
class Payments:
    """The caller's side. `get_client` returns the current client, because the rehearsal replaces its router."""

    get_client: Callable[[], Client]
    _answers: dict[_Payment, int | None] = Factory(dict)
    """None if the call has failed."""

    @asynccontextmanager
    async def run_in_background(self) -> AsyncIterator[None]:
        """Leave failing messages for the frozen accounts, and then pay the others steadily."""
        for account in FROZEN:
            for number in range(FROZEN_PAYMENTS):
                await self._try(_Payment(account, f"{account}-{number}", None))
        paying = asyncio.ensure_future(self._pay_steadily())
        try:
            yield
        finally:
            paying.cancel()
            await asyncio.wait([paying])
        if not paying.cancelled():
            paying.result()

    async def _pay_steadily(self) -> None:
        accounts = ACCOUNTS[len(FROZEN) :]
        for number in count():
            delay_s = DELAYS_S[number // len(accounts) % len(DELAYS_S)]
            await self._try(_Payment(accounts[number % len(accounts)], f"p{number}", delay_s))
            await asyncio.sleep(PACE_S)

    async def _try(self, payment: _Payment) -> None:
        self._answers[payment] = None
        with suppress(CallError):  # `repeat` settles it
            self._answers[payment] = await self._pay(payment)

    async def _pay(self, payment: _Payment) -> int:
        payer = self.get_client().actor(Payer, payment.account, idempotency_key=payment.token)
        return await payer.pay(payment.token, payment.delay_s)

    def __len__(self) -> int:
        return len(self._answers)

    async def count_pending(self) -> int:
        """Return how many acknowledged payments have not arrived."""
        arrived = await self._read(Payee)
        return sum(answer is not None and not arrived[each.token] for each, answer in self._answers.items())

    async def repeat(self) -> list[str]:
        """Thaw the frozen accounts, repeat every call with its key, and describe the answers that have changed."""
        for account in FROZEN:
            await self.get_client().actor(Payee, account).thaw()
        failures = []
        for payment, first in self._answers.items():
            self._answers[payment] = second = await self._pay(payment)
            if first not in {None, second}:
                failures.append(f"payment {payment.token} was answered with {first}, and its repeat with {second}")
        return failures

    async def check(self) -> list[str]:
        """Describe the payments that do not count exactly once. None may be pending."""
        return [
            f"payment {each.token} counts {tokens[each.token]} times at its {kind.__name__.lower()}"
            for kind in (Payee, Journal)
            for tokens in [await self._read(kind)]
            for each in self._answers
            if tokens[each.token] != 1
        ]

    async def _read(self, kind: type[Payee | Journal]) -> Tally[str]:
        return Tally([token for account in ACCOUNTS for token in await self.get_client().actor(kind, account).read()])


if __name__ == "__main__":
    host.main(Payer, Payee, Journal)
