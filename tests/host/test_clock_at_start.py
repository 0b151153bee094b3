"""A host that starts ahead of the leader goes by the earlier time for five minutes, whichever clock is wrong."""

import asyncio
from datetime import timedelta
from typing import ClassVar

import pytest

from callboard.host import Actor, method, persistent
from callboard.testing import ActorTestCluster
from harness.seeded_bugs import BUGS, inject_bug
from tests.support.claims import catching

pytestmark = pytest.mark.slow

SECOND, MINUTE, DAY = 1_000, 60_000, 86_400_000


class Account(Actor):
    sends_messages = True
    cents = persistent(int)
    late_ms: ClassVar[dict[str, float]]
    """By the name of a reminder or message, on the event loop's clock, which never steps."""

    @method(idempotent=timedelta(hours=24))
    async def deposit(self, cents: int) -> int:
        self.cents += cents
        return self.cents

    @method
    async def plan(self, name: str, delay_ms: int) -> None:
        due_s = asyncio.get_running_loop().time() + delay_ms / 1000
        await self.context.remind(f"reminder {name}", due_ms=delay_ms, payload=str(due_s).encode())
        await self.context.send(Account, "other", due=timedelta(milliseconds=delay_ms)).note(f"message {name}", due_s)

    @method
    async def note(self, name: str, due_s: float) -> None:
        self.late_ms[name] = (asyncio.get_running_loop().time() - due_s) * 1000

    async def on_reminder(self, name: str, payload: bytes) -> None:
        await self.note(name, float(payload))


async def check_start(wrong: str, corrected_after_ms: int | None) -> None:
    """Replace the only host while it or the leader is wrong by two days."""
    Account.late_ms = {}
    async with ActorTestCluster([Account]) as cluster:
        account = cluster.client.actor(Account, "a")
        payment = cluster.client.actor(Account, "a", idempotency_key="payment")
        await payment.deposit(500)
        await account.plan("soon, from before", MINUTE)
        await account.plan("tomorrow, from before", DAY)
        starting = asyncio.ensure_future(cluster.add_host("new"))
        await asyncio.sleep(0)
        cluster.processes[wrong].wall_offset_ms = 2 * DAY if wrong == "new" else -2 * DAY
        await starting
        await cluster.stop("host-1")
        await account.plan("soon", MINUTE)
        await account.plan("tomorrow", DAY)
        await cluster.advance(corrected_after_ms or 10 * MINUTE)
        cluster.processes[wrong].wall_offset_ms = 0
        await cluster.advance(10 * MINUTE)
        assert await payment.deposit(500) == 500, "CallsApplyOnce"
        assert min(Account.late_ms.values()) > -1, "NeverEarly"
        assert len(Account.late_ms) == 4
        assert max(Account.late_ms.values()) < (SECOND if wrong == "new" else 5 * MINUTE)
        await cluster.advance(DAY)
        assert len(Account.late_ms) == 8
        assert min(Account.late_ms.values()) > -1, "NeverEarly"


@pytest.mark.parametrize("corrected_after_ms", [3 * MINUTE, 5 * MINUTE - 3 * SECOND])
async def test_host_that_starts_ahead_does_nothing_early(corrected_after_ms: int) -> None:
    await check_start("new", corrected_after_ms)


async def test_leader_that_is_behind_only_delays_a_starting_host() -> None:
    await check_start("replica-1", None)


@pytest.mark.parametrize(
    ("bug", "broken"),
    [
        catching("receipts_trust_the_first_reading", "CallsApplyOnce"),
        catching("reminders_trust_the_first_reading", "Early"),
    ],
)
async def test_seeded_bug_is_found(bug: str, broken: str) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError, match=broken):
        await check_start("new", 3 * MINUTE)
