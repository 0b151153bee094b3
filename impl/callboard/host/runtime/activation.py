"""One live instance of an actor, with its running turns and its mailbox."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeAlias, TypeVar

from attrs import define, field

from callboard.core.hosts.host_events import HeldGrant
from callboard.host.actor.base import Actor, DeactivationReason
from callboard.host.actor.definition import ActorType, Method
from callboard.host.actor.state import PersistentAttribute
from callboard.host.actor.turn import Turn, get_current_turn
from callboard.host.common.errors import BusyError, NotOwnerError, NotServedError, ReentrancyError
from callboard.host.common.invocation import Chain
from callboard.host.common.stats import TypeStats
from callboard.host.stores.base import ActorKey, Reminder
from callboard.util.futures import fail

Result = TypeVar("Result")
Body: TypeAlias = Callable[[], Awaitable[None]]
"""What a turn runs. It leaves its result in the turn."""

STAYING = frozenset({DeactivationReason.IDLE, DeactivationReason.STORE, DeactivationReason.REQUESTED})
"""If an activation ends for one of these reasons, its host keeps the actor: calls that wait get a new activation."""
NAMED_MAX = 10
"""The most turns that one line of the log names."""


class ActivationEndedError(NotOwnerError):
    """The activation ended before a turn could begin. The host still serves the actor, and makes another activation."""


@define(eq=False)
class Delivery:
    """One attempt to deliver a reminder, while `on_reminder` runs."""

    reminder: Reminder
    stored: Reminder | None
    """What the store has under the reminder's name: `reminder`, with a new token after a rollback. None if the actor
    has cancelled the reminder, or an interleaving method has replaced it."""
    successor: Reminder | None = None
    """The reminder that the handler has set under the same name. The host stores it only when the delivery ends: if
    it replaced `reminder` earlier, the death of the host would lose this run."""
    required: Reminder | None = None
    """What `stored` was at the last `finish`, whose SQL fails unless the store still has it."""
    offered: asyncio.Event | None = None
    """Exists once the application has the SQL that ends the reminder. Set when the host knows what is stored."""
    rolled_back: bool = False
    """The application did not commit this SQL, and cannot do so any more."""

    @property
    def is_finishing(self) -> bool:
        """Whether the application has the SQL of `finish`, and the host does not know the outcome yet."""
        return self.offered is not None and not self.offered.is_set()


@define(eq=False)
class Activation:
    """One instance of an actor, with at most one turn `running` (`TurnBased`). `stats`: those of its actor type."""

    key: ActorKey
    slot: int
    grant: HeldGrant
    kind: ActorType
    actor: Actor
    stats: TypeStats
    last_used_ms: int
    variables: contextvars.Context
    """The context variables with which each turn begins: the host's, and what `__init__` and `on_activate` have set."""
    loop: asyncio.AbstractEventLoop = field(factory=asyncio.get_running_loop)
    running: Turn | None = None
    turns: dict[Turn, None] = field(factory=dict)
    """The turn that runs, and the reentrant calls within it. No set: a simulation cancels them in the same order each
    time."""
    beside: dict[Turn, bool] = field(factory=dict)
    """Turns of methods that interleave, and whether they stream results."""
    waiting: dict[Turn, tuple[Body, float]] = field(factory=dict)
    """The mailbox, in order of arrival: turns with what they run, and since when they wait (event loop's clock)."""
    cancelled_ms: int | None = None
    """When an operator cancelled the turn."""
    activated: bool = False
    closing: DeactivationReason | None = None
    deactivates: bool = False
    """`on_deactivate` is the turn that runs."""
    last_turn_ends_ms: int | None = None
    """When `on_deactivate` must be over, because the gate shuts soon."""
    timers: dict[str, asyncio.TimerHandle | asyncio.Task[None]] = field(factory=dict)
    """What to cancel to end each timer: the task that waits for the timer's turn, or else the event loop's handle."""
    ready: asyncio.Event = field(factory=asyncio.Event)
    """Set once the actor is activated, or the activation has ended."""
    closed: asyncio.Event = field(factory=asyncio.Event)
    attribute: PersistentAttribute | None = None
    deleted: bool = False
    """The actor has deleted its state: this activation must store nothing more."""
    outdated: bool = False
    """The persistent attribute may have changes of a turn or transaction that failed, or lack those of one that
    succeeded: this activation must store nothing more."""
    preparing: str | None = None
    """The name of the reminder whose turn began last. None if the actor has cancelled or replaced it since then."""
    delivery: Delivery | None = None

    @property
    def name(self) -> str:
        """As in the paths of chains: "type/id"."""
        return f"{self.key.actor_type}/{self.key.actor_id}"

    @property
    def busy_with(self) -> Turn | None:
        """The turn for which the activation's end has to wait: `running`, or else the oldest turn of an interleaving
        method that does not stream. None if there is no such turn."""
        return self.running or next((turn for turn, streams in self.beside.items() if not streams), None)

    @property
    def method(self) -> str:
        """The method that runs, for messages."""
        turn = self.busy_with or next(iter(self.beside), None)
        return turn.what if self.activated and turn is not None else "on_activate"

    @property
    def turn_name(self) -> str:
        """The actor and the method that runs, for messages."""
        return f"{self.key}.{self.method}"

    def defers(self, called: Method, chain: Chain) -> bool:
        """Whether an interleaving call has to wait for the actor's next activation, because this one is ending.

        A deleted actor would store nothing that the call changes. An actor that has moved takes calls beside its last
        interleaving turns, so that a caller can stop these; but no further calls of their methods, and none beside
        late turns alone: calls that overlap would delay the move, or prevent it.
        """
        if self.closing is None:
            return False
        if self.deactivates or (self.deleted and self.name not in chain.path):
            return True
        if self.running is not None:
            return False
        has_moved = self.closing in (DeactivationReason.MOVED, DeactivationReason.LEAVING)
        last = {turn.method for turn, streams in self.beside.items() if not streams and not turn.is_late}
        return not has_moved or not last or called.name in last or called.streams

    def is_waited_for_by(self, chain: Chain) -> bool:
        """Whether the turn that runs waits for a call of this chain."""
        if not chain.chain_id or self.running is None or self.running.chain.chain_id != chain.chain_id:
            return False
        if self.kind.actor_class.reentrant:  # all branches of the chain enter, so that they cannot deadlock here
            return self.name in chain.path
        through = (*self.running.chain.path, self.name)  # a call of another branch waits, instead of failing
        return chain.path[: len(through)] == through

    def accepts_during_turn(self, called: Method, chain: Chain) -> bool:
        """Whether a call belongs within or beside a turn that runs, also if the actor has moved."""
        if self.busy_with is None or self.deactivates:
            return False
        return not self.defers(called, chain) if called.interleaves else self.is_waited_for_by(chain)

    def reenters(self, chain: Chain) -> bool:
        """Whether a call of this chain may run within the running turn, which waits for it. Raises ReentrancyError if
        the turn waits, but the actor is not reentrant or not activated yet, or the chain is too deep."""
        if not self.is_waited_for_by(chain):
            return False
        actor = self.kind.actor_class
        if not actor.reentrant:
            raise ReentrancyError(f"{self.name} is called by a chain of calls that it waits for, and is not reentrant")
        if not self.activated:
            raise ReentrancyError(f"{self.name} is called by a chain of calls that its on_activate waits for")
        if chain.depth > actor.reentrancy_depth_max:
            raise ReentrancyError(
                f"{self.name} is called at depth {chain.depth}; the limit is {actor.reentrancy_depth_max}"
            )
        return True

    def has_other_turns(self) -> bool:
        """Whether other turns than the present task's run. Interleaving methods that stream do not count: they may last
        as long as the activation."""
        beside = (turn for turn, streams in self.beside.items() if not streams)
        present = get_current_turn()
        return any(turn is not present for turn in (*self.turns, *beside))

    def has_only_timers(self, now_ms: int) -> bool:
        """Whether the actor has had no call or reminder for its idle timeout, and none runs or waits."""
        is_old = now_ms >= self.last_used_ms + self.kind.actor_class.idle_timeout_ms
        return is_old and all(turn.is_timer for turn in (*self.turns, *self.beside, *self.waiting))

    def cancel(self) -> int:
        """Cancel the turns that run. Returns how many these are."""
        running = [*self.turns, *self.beside]
        for turn in running:
            turn.cancel()
        return len(running)

    def can_start(self, turn: Turn) -> bool:
        """Whether a turn may begin at once, and need not wait in the mailbox. Raises ReentrancyError."""
        return (self.running is None and self.closing is None) or self.reenters(turn.chain)

    def queue(self, turn: Turn, body: Body, timeout_s: float | None) -> None:
        """Put a turn into the mailbox. Its caller gets NotServedError if it still waits there after `timeout_s`.

        Raises BusyError for calls beyond the bound. Timers and reminders, of which an actor has only so many, always
        get a place. They have no `timeout_s`.
        """
        if timeout_s is not None:
            if len(self.waiting) >= self.kind.actor_class.mailbox_max:
                raise BusyError(f"{len(self.waiting)} calls wait for {self.name}")
            turn.timer = self.loop.call_later(timeout_s, self._expire, turn)
        self.waiting[turn] = body, self.loop.time()
        self.stats.waiting += 1

    def _expire(self, turn: Turn) -> None:
        text = f"{self.name} had other calls to run until the deadline, last {self.turn_name}"
        if not self.activated:
            text = f"{self.name} was not activated until the deadline: it waited for its state, or for on_activate"
        self.dequeue(turn)
        fail(turn.reply, NotServedError(text))

    def dequeue(self, turn: Turn) -> Body:
        """Take a turn out of the mailbox. Returns what it runs."""
        body, since_s = self.waiting.pop(turn)
        turn.stop_timer()
        self.stats.waiting -= 1
        self.stats.waits.add(self.loop.time() - since_s)
        return body

    def wrap_with_save(self, turn: Turn, work: Awaitable[Result]) -> Awaitable[Result]:
        """Extend a turn's work: save the persistent attribute after it, or undo the changes if the work raises."""
        turn.attribute = self.attribute
        if self.attribute is None:
            return work
        return self.attribute.save_after(work, turn.received, follows=self.beside.get(turn, False))

    def reject_waiting(self, error: Exception) -> None:
        """Fail all calls that wait for a turn."""
        for turn in tuple(self.waiting):
            self.dequeue(turn)
            fail(turn.reply, error)

    def cancel_timers(self) -> None:
        """Cancel all timers that the actor has started."""
        for timer in self.timers.values():
            timer.cancel()
        self.timers.clear()


def describe_turns(activations: Iterable[Activation]) -> str:
    """Return the names of turns that run in these activations, NAMED_MAX at most."""
    names = [activation.turn_name for activation in activations if activation.busy_with is not None]
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more
