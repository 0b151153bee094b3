"""Tests that nothing runs, is saved or is sent once a grant has ended. The test acts as the leader."""

import pytest

from callboard.core.hosts.host_events import GoneReceived
from callboard.core.hosts.messages import Gone
from callboard.host import OutcomeUnknownError
from callboard.testing import settle
from callboard.testing.virtual_time import advance, compute
from tests.support.single_host import ME, SETTINGS, assert_failed_with
from tests.support.worker import KEY, LATE_MS, Worker, make_host, unblock

pytestmark = pytest.mark.virtual_time


class Sleepy(Worker):
    """An actor whose activation blocks until the event "awake" is set."""

    async def on_activate(self) -> None:
        await self._block_on("awake")


async def test_deactivations_finish_before_the_lease_expires() -> None:
    """A removed host must cut short a slow `on_deactivate`, so that the slot is released before the lease expires."""
    # After a turn is cancelled, `on_deactivate` gets only half the lease margin.
    host = make_host()
    running = await host.begin(host.actor(Worker).work("one"))
    Worker.slow_ends = True
    host.dispatch(GoneReceived(1, Gone(ME, "removed")))  # a member would retain the actor instead
    await advance(SETTINGS.drain_ms + SETTINGS.margin_ms + 1)
    assert running.done()
    assert Worker.log == ["moved begins"]
    assert not host.holds(), "the slot was not released in time"


async def test_late_renewal_does_not_shorten_later_on_deactivate() -> None:
    host = make_host()
    await host.actor(Worker).quick()
    host.replies = False
    await advance(host.leased_ms + SETTINGS.lease_ms - SETTINGS.margin_ms // 2 - host.clock.now_ms())
    host.replies = True
    host.renew()
    await advance(LATE_MS)
    Worker.slow_ends = True
    host.take_away()
    await advance(10)
    await unblock("end")
    assert Worker.log == ["moved begins", "moved"]


@pytest.mark.slow
async def test_queued_calls_are_redirected_before_turn_ends() -> None:
    host = make_host()
    running = await host.begin(host.actor(Worker).work("one"))
    await host.begin(host.actor(Worker).quick())
    host.take_away()
    await settle()
    assert (running.done(), host._invoker.stats.retried) == (False, 1)


async def test_no_reply_is_sent_after_a_failed_lease_check() -> None:
    for fails in (False, True):
        host = make_host()
        running = await host.begin(host.actor(Worker).stubborn(fails=fails))
        # As after SIGCONT: the lease has expired, and ready tasks run before any timer fires.
        compute(LATE_MS)
        await unblock("late")
        assert_failed_with(running, OutcomeUnknownError, "ran, but its host had lost the actor meanwhile")
        assert host._runtime.stats.failed_lease_checks == 1


async def test_nothing_is_saved_after_failed_lease_check(caplog: pytest.LogCaptureFixture) -> None:
    host = make_host()
    running = await host.begin(host.actor(Worker).stubborn(saves=True))
    compute(LATE_MS)
    await unblock("late")
    assert running.done()
    assert (await host.store.load(KEY, 0)).value is None, "the turn saved its state after the lease expired"
    assert "Traceback" not in caplog.text, "the lost lease was logged as a failure of the actor"


async def test_no_method_starts_after_its_grant_ends() -> None:
    """If the lease expires while the actor is activating, the method does not run, and the client retries."""
    host = make_host(Sleepy)
    call = await host.begin(host.actor(Sleepy).quick())
    compute(LATE_MS)
    await unblock("awake")
    assert not call.done(), "the call completed instead of being retried"
    assert (host._invoker.stats.retried, host._runtime.stats.turns) == (1, 0)
