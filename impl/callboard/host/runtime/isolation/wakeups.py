"""Notices a reader that has missed a change because it waits for an event of its own.

The problem. A method changes the state, sets an `asyncio.Event`, and then awaits something. The reader wakes, finds the
latest savepoint unchanged, and waits for the event again. When the method saves, nothing wakes the reader, so its
caller never learns of the change. `wait_for_change` has no such gap.

The rule. A reader that has read while a writer was running gets a guard. If a savepoint then outdates that read, and
the reader still waits for an event `WAKEUP_MS` later, it fails. A background task is only logged.

What does not work. Failing every reader that stays silent would also fail those that are merely slow, such as one that
waits for a provider. So the guard looks at what the reader is waiting for.
"""

import asyncio
from typing import Any

from attrs import define, field

from callboard.host.actor.state import PersistentAttribute
from callboard.host.common.errors import OutcomeUnknownError
from callboard.host.execution.turn import Turn
from callboard.host.runtime.isolation.frames import is_application_frame, walk_frames
from callboard.util.logs import get_logger

log = get_logger(__name__)

WAKEUP_MS = 2_000
"""How long a reader may stay silent after a savepoint that it can have missed."""
_SIGNALS = frozenset({"Event.wait", "Condition.wait", "Condition.wait_for", "Queue.get"})
"""The waits that only the application's own code ends."""
_WRAPPERS = frozenset({"wait", "wait_for"})
"""These hide what they wait for."""


@define(eq=False)
class WakeupGuard:
    """Watches a reader that has read while a writer ran. Its next read cancels the guard."""

    _attribute: PersistentAttribute
    _task: asyncio.Task[Any]
    _turn: Turn | None
    _is_subscription: bool
    _timer: asyncio.TimerHandle | None = field(init=False, default=None)

    @property
    def is_started(self) -> bool:
        """Whether a savepoint has outdated the reader's last read."""
        return self._timer is not None

    def start(self) -> None:
        """Record that a savepoint has outdated the reader's last read."""
        if self._timer is None:
            self._timer = self._task.get_loop().call_later(WAKEUP_MS / 1000, self._expire)

    def postpone(self) -> None:
        """Record that the reader is awake. It may still have read its result too early."""
        if self._timer is not None:
            self.cancel()
            self.start()

    def cancel(self) -> None:
        """Stop watching."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _expire(self) -> None:
        self._timer = None
        if self._task.done():
            return
        # A subscription has no timeout, so for it, a wait that cannot be told apart counts as one for an event.
        wait = _name_wait(self._task, self._attribute.actor)
        if wait not in _SIGNALS and not (self._is_subscription and (wait is None or wait in _WRAPPERS)):
            self.start()  # it is merely slow, but may wait for an event later
            return
        text = (
            "may have missed a change, because it has read the state before a method saved it: "
            "wait with `await self.context.wait_for_change()` instead of an event"
        )
        if (turn := self._turn) is None:
            log.warning("a background task waits for an event", task=self._task.get_name(), problem=text)
        else:
            turn.fail(OutcomeUnknownError(f"{turn.name} {text}"))
            turn.abandon()


def _name_wait(task: asyncio.Task[Any], actor: object) -> str | None:
    """Return the library function that the application's code is waiting in, or None for a plain future."""
    wait = None
    for frame in reversed(list(walk_frames(task.get_coro()))):
        if is_application_frame(frame, actor):
            return wait
        wait = frame.f_code.co_qualname
    return ""  # only the host's code is waiting, as for a slow caller
