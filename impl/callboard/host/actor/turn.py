"""The state of one turn, and the context variable that links tasks to their turn."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Mapping
from typing import Any

from attrs import define, field

from callboard.host.common.demand import Ticket
from callboard.host.common.invocation import NO_CHAIN, Chain
from callboard.host.stores.base import ActorKey

SAVE_GRACE_MS = 1_000
"""How long the save at the end of a turn goes on when its caller waits no more. A cancelled save makes the next one
slower: under steady load each waiting call would then be cancelled in its save, for as long as the load lasts."""


@define(eq=False)
class Turn:
    """One turn of an actor, for a call, timer or reminder. Calls made in it continue its chain and end at its deadline.

    `method`: its name, or "timer", or "reminder". `chain`: to which the turn's call belongs.
    `deadline_ms`: of that call, on the host's clock; None for timers, reminders, and cancelled turns.
    """

    key: ActorKey
    method: str
    chain: Chain = NO_CHAIN
    deadline_ms: int | None = None
    trace_context: Mapping[str, str] | None = None
    """By which the turn continues the trace of its call."""
    ticket: Ticket | None = None
    """None for timers, reminders and hooks, which are never throttled or shed."""
    which: str = ""
    """A space and the name of the timer or reminder. Metrics leave this name out."""
    since_ms: int = 0
    """When the turn began."""
    stepped_ms: int = 0
    """When the turn last ended or began to wait."""
    reply: asyncio.Future[Any] = field(init=False)
    """What the caller awaits, from when the turn's task is made until it ends."""
    result: Any = b""
    """What the caller gets if the turn succeeds."""
    task: asyncio.Task[None] | None = None
    """Runs the turn."""
    began: bool = False
    """The method may have run."""
    is_batch: bool = False
    """The turn has no caller. It runs queued turns, and commits for them."""
    is_late: bool = False
    """The method interleaves, and began when its actor had moved and only other interleaving methods still ran."""
    cancelled: bool = False
    """The host has cancelled the turn. Code of the actor may cancel the turn's task too, which counts as a failure."""
    lease_ends: bool = False
    """The host has cancelled all turns, because its lease is about to end or it stops."""
    over: bool = False
    """The turn has ended, or its caller gave up before the method began: then the method must not begin."""
    is_saving: bool = False
    """The method has returned, and the turn only commits its changes."""
    handled: bool = False
    """`on_reminder` or a method that streams has returned, and the turn only stores the outcome."""
    timer: asyncio.TimerHandle | None = None
    """Ends the caller's wait at the deadline, or logs the long turn of an actor's timer."""

    @property
    def name(self) -> str:
        """Of actor and method, for messages."""
        return f"{self.key}.{self.what}"

    @property
    def what(self) -> str:
        """The method, or the timer or reminder with its name, for messages."""
        return self.method + self.which

    @property
    def is_timer(self) -> bool:
        """Whether the turn runs the callback of a timer."""
        return self.method == "timer" and bool(self.which)

    def extend_chain(self, token: Callable[[], str]) -> Chain:
        """The chain to which the calls of this turn belong. `token` names a new one."""
        if not self.chain.chain_id:
            self.chain = Chain(token())
        path = (*self.chain.path, f"{self.key.actor_type}/{self.key.actor_id}")
        return Chain(self.chain.chain_id, self.chain.depth + 1, path)

    def cancel(self) -> None:
        """Cancel the turn. Calls by which it cleans up have deadlines of their own."""
        self.deadline_ms, self.cancelled = None, True
        if self.task is not None:
            self.task.cancel()
        else:
            self.over = True  # asyncio would drop a task that has not run yet, and the turn would never end

    def abandon(self) -> None:
        """The caller waits no more: cancel the method, or do not begin it. `on_activate` goes on, since the actor's
        next call needs it as well. The save after the method has SAVE_GRACE_MS more."""
        if not self.began:
            self.over = True
            self.leave_throttle()
        elif self.is_saving:
            self.stop_timer()
            self.timer = asyncio.get_running_loop().call_later(SAVE_GRACE_MS / 1000, self.cancel)
        elif not self.cancelled:  # a second cancellation would break off the method's `finally`
            self.cancel()

    def leave_throttle(self) -> None:
        """End the turn if it is waiting for the CPU or the store."""
        if self.ticket is not None and self.ticket.waiter is not None:
            self.ticket.waiter.cancel()

    def extend(self, deadline_ms: int) -> bool:
        """Move the deadline, when the turn streams a result. Returns whether the caller still waits."""
        if self.reply.done():
            return False
        self.deadline_ms = deadline_ms
        self.stop_timer()
        return True

    def end(self) -> None:
        """Mark the turn as over, once its caller has the reply."""
        self.over = True
        self.task = None  # else task and turn would keep each other in memory until Python collects cycles
        del self.reply, self.result  # cancelled timers keep the turn for a while, and would keep the result
        self.stop_timer()

    def stop_timer(self) -> None:
        """Cancel the timer. The next wait of the turn starts another one, if the turn has a deadline."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


_current_turn: contextvars.ContextVar[Turn | None] = contextvars.ContextVar("callboard_turn", default=None)


enter_turn = _current_turn.set
"""Notes that this task, and the tasks that it starts, run for a turn."""
get_current_turn = _current_turn.get
"""Returns the turn that this task runs for, or that started it. None outside of actors."""
