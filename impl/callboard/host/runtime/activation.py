"""One live instance of an actor: its turns, and its access to state and host."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from attrs import define, field, frozen

from callboard.core.hosts.host_events import Right
from callboard.host.actor.definition import Actor, ActorType, Chain, DeactivationReason, Method, Turn, turn_of_task
from callboard.host.actor.state import MARK, PersistentAttribute, StateError
from callboard.host.common.errors import BusyError, NotOwnerError, NotServedError, ReentrancyError
from callboard.host.common.stats import TypeFigures
from callboard.host.stores.base import (
    ActorKey,
    Finish,
    Reminder,
    StoreError,
    StoreUnavailableError,
    VersionConflictError,
    check_value,
)
from callboard.util.futures import fail

if TYPE_CHECKING:
    from callboard.host.runtime.dispatcher import Runtime

A = TypeVar("A", bound=Actor)
Result = TypeVar("Result")
Body: TypeAlias = Callable[[], Awaitable[None]]
"""What a turn runs. It leaves its result in the turn."""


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


@define(eq=False)
class Activation:
    """One instance of an actor, with at most one turn `running` (`TurnBased`). `figures`: those of its actor type."""

    key: ActorKey
    slot: int
    right: Right
    kind: ActorType
    actor: Actor
    figures: TypeFigures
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

    def takes_in(self, called: Method, chain: Chain) -> bool:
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

    def others_run(self) -> bool:
        """Whether other turns than the present task's run. Interleaving methods that stream do not count: they may last
        as long as the activation."""
        beside = (turn for turn, streams in self.beside.items() if not streams)
        present = turn_of_task()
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

    def has_place_for(self, turn: Turn) -> bool:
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
        self.figures.waiting += 1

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
        self.figures.waiting -= 1
        self.figures.waits.add(self.loop.time() - since_s)
        return body

    def keeping(self, turn: Turn, work: Awaitable[Result]) -> Awaitable[Result]:
        """Extend a turn's work: save the persistent attribute after it, or undo the changes if the work raises."""
        turn.attribute = self.attribute
        if self.attribute is None:
            return work
        return self.attribute.after(work, turn.received, follows=self.beside.get(turn, False))

    def refuse_waiting(self, error: Exception) -> None:
        """Fail all calls that wait for a turn."""
        for turn in tuple(self.waiting):
            self.dequeue(turn)
            fail(turn.reply, error)

    def cancel_timers(self) -> None:
        """Cancel all timers that the actor has started."""
        for timer in self.timers.values():
            timer.cancel()
        self.timers.clear()


async def accessed(runtime: Runtime, activation: Activation, access: Awaitable[Result]) -> Result:
    """Wait for an access to the store, and return its result. If it fails, memory and store may differ from then on.

    Only a plain StoreError (a key or value beyond a limit) says that nothing has changed. An access that was cancelled
    may still be carried out.
    """
    try:
        return await access
    except BaseException as error:
        if type(error) is not StoreError:
            runtime.access_failed(activation, error)
        raise


@frozen
class Times:
    """When a reminder is to come: see `ActorContext.remind`."""

    due_ms: int | None
    period_ms: int | None
    schedule: str | None


class ActorContext:
    """An actor's access to its own identity, its state, and its host.

    Other threads may read its properties. Methods that load, store or change anything raise RuntimeError there.
    """

    def __init__(self, runtime: Runtime, activation: Activation) -> None:
        self._runtime = runtime
        self._activation = activation
        self._version = 0
        self._access = asyncio.Lock()
        """Held by each access to the state: two at once would both expect the same version."""
        self._writes_in_doubt = 0
        """How many writes since the last successful one have an unknown outcome. They may still reach the store."""
        self._deletes = False
        """Whether one of these writes deletes the state."""
        if activation.kind.persistent is not None:
            activation.attribute = PersistentAttribute(
                activation.kind.persistent, activation.actor, activation.key, self, activation.others_run
            )

    @property
    def namespace(self) -> str:
        """The namespace of the host."""
        return self._activation.key.namespace

    @property
    def actor_type(self) -> str:
        """The actor's type."""
        return self._activation.key.actor_type

    @property
    def actor_id(self) -> str:
        """The actor's id."""
        return self._activation.key.actor_id

    @property
    def fence(self) -> int:
        """The fencing token of the running turn; 0 under policy `eventual`. Pass it to whatever checks such tokens."""
        return self._activation.right.fence

    @property
    def due(self) -> datetime:
        """In `on_reminder`: the time for which the reminder comes, in UTC. It is the same in each attempt, on each
        host. Raises RuntimeError elsewhere."""
        return datetime.fromtimestamp(self._delivery("context.due").reminder.due_at_ms / 1000, UTC)

    @property
    def attempt(self) -> int:
        """In `on_reminder`: the number of this attempt for the time `due`, from 1, counted over all hosts. Raises
        RuntimeError elsewhere."""
        return self._delivery("context.attempt").reminder.attempts

    def _delivery(self, what: str) -> Delivery:
        delivery = self._activation.delivery
        if delivery is None or turn_of_task() in self._activation.beside:
            raise RuntimeError(f"{what} is only for on_reminder, and {self._activation.key} is not in it")
        return delivery

    def _begin_finish(self) -> Finish:
        # For `finish` of the stores. From here on the application may commit at any moment, until `_learn_finish`.
        activation, delivery = self._activation, self._delivery("finish")
        self._runtime.store_at_gate(activation)
        value = None if activation.attribute is None else activation.attribute.offer()
        if value is not None:
            check_value(activation.key, value)
        if delivery.offered is None or delivery.offered.is_set():
            delivery.offered = asyncio.Event()
        delivery.required = delivery.stored
        present, reminders = delivery.stored or delivery.reminder, self._runtime.reminders
        following = delivery.successor or reminders.following(present)
        version = self._version + min(self._writes_in_doubt, 1)  # an interleaving method may be saving
        return Finish(present, following, delivery.required is not None, value, version)

    @property
    def _finishing(self) -> bool:
        # Whether a transaction of the application may be writing the persistent attribute.
        delivery = self._activation.delivery
        return delivery is not None and delivery.offered is not None and not delivery.offered.is_set()

    async def _learn_finish(self) -> None:
        # Find out what the transaction has stored. Interleaving methods leave that to the reminder's own turn.
        delivery = self._activation.delivery
        assert delivery is not None and delivery.offered is not None, "finishing"  # noqa: PT018
        if turn_of_task() in self._activation.beside:
            await delivery.offered.wait()
        else:
            await self._runtime.reminders.learn_finish(self._activation, delivery)

    def now(self) -> datetime:
        """The present time, in UTC. In `callboard.testing` it is the cluster's virtual time."""
        return datetime.fromtimestamp(self._runtime.clock.wall_ms() / 1000, UTC)

    def actor(self, actor_class: type[A], actor_id: str, *, timeout_ms: int | None = None) -> A:
        """A reference to another actor, wherever it is: `await self.context.actor(Stock, "tea").take()`.

        Calls that a turn makes end at the deadline of the turn's own call at the latest. A call that comes back to an
        actor which waits for it raises ReentrancyError, unless the actor is reentrant. Two turns that call each other's
        actors wait until their deadline. `timeout_ms`: the deadline of each call, by default 10 s (`CallSettings`) even
        if the turn has more time. Raises BadCallError: an id that no store can keep.
        """
        return self._runtime.client.actor(actor_class, actor_id, timeout_ms=timeout_ms)

    def lease_remaining_ms(self) -> int | None:
        """For how many milliseconds this host may still serve the actor without renewing its lease; None for ever."""
        return self._runtime.lease_remaining_ms()

    async def load(self) -> bytes | None:
        """The stored state. Raises StoreError, OutcomeUnknownError."""
        self._runtime.client.check_loop()
        return await self._load(replaces_memory=self._activation.attribute is None)

    async def _load(self, *, replaces_memory: bool = True) -> bytes | None:
        # `replaces_memory`: the actor adopts the loaded state, so its next save may expect the loaded version.
        async with self._access:
            store = self._runtime.store_at_gate(self._activation)
            stored = await accessed(self._runtime, self._activation, store.load(self._activation.key, self.fence))
            if self._activation.attribute is None and (stored.value or b"").startswith(MARK):
                text = "which this host's class does not declare: only a newer release can use it"
                raise StateError(f"the stored state of {self._activation.key} is a persistent attribute, {text}")
            if replaces_memory:
                self._version, self._writes_in_doubt = stored.version, 0
            return stored.value

    async def save(self, value: bytes) -> None:
        """Replace the stored state, under the turn's fence. Raises StoreError, OutcomeUnknownError; TypeError if the
        class declares a persistent attribute, which is stored in the same place. Call `load` first in each activation:
        `save` raises VersionConflictError if the store has a state that this activation has neither read nor written.

        After a conflict, or if nobody knows whether the state was written, the activation ends with this turn, and the
        next call finds a new one, which loads what is stored. A method that computes, saves, and then assigns to the
        actor's attributes keeps them true also for the rest of its turn.
        """
        self._runtime.client.check_loop()
        if self._activation.attribute is not None and not value.startswith(MARK):
            text = f"save would replace the persistent attribute of actor type {self.actor_type}: save_state saves it"
            raise TypeError(text)
        async with self._access:
            key, by_hand = self._activation.key, self._activation.attribute is None
            if by_hand and self._activation.deactivates and self._writes_in_doubt:
                raise StoreError(
                    f"{key}: the last access to its state failed: on_deactivate must not replace what is stored"
                )
            check_value(key, value)
            await accessed(self._runtime, self._activation, self._write(value))

    async def _write(self, value: bytes) -> None:
        """Replace the stored state. If the outcome of earlier writes is unknown, first read which version they left:
        under this fence only this activation can have written."""
        key, fence = self._activation.key, self.fence
        may_arrive = self._writes_in_doubt if self._in_doubt else 0
        while True:
            store = self._runtime.store_at_gate(self._activation)
            if self._in_doubt:
                stored = await store.load(key, fence)
                if self._deletes and stored.value is None and stored.version != self._version:
                    self._activation.deleted = True
                self._version = stored.version
                store = self._runtime.store_at_gate(self._activation)
            self._writes_in_doubt += 1
            try:
                self._version = await store.save(key, value, expected_version=self._version, fence=fence)
            except StoreUnavailableError:
                raise
            except StoreError as error:
                self._writes_in_doubt -= 1
                if not isinstance(error, VersionConflictError) or not may_arrive:
                    raise
                may_arrive -= 1  # one of the writes in doubt has reached the store just now
            else:
                self._writes_in_doubt = 0
                return

    async def save_state(self) -> None:
        """Save the persistent attribute now, if it has changed, and not only when the turn ends.

        Raises StoreError, StateError, OutcomeUnknownError; TypeError if the class declares no persistent attribute.
        """
        self._runtime.client.check_loop()
        if self._activation.attribute is None:
            raise TypeError(f"actor type {self.actor_type} has no persistent attribute: `save` stores bytes")
        await self._activation.attribute.save()

    @property
    def _deleted(self) -> bool:  # for the persistent attribute, as `_in_doubt`
        return self._activation.deleted

    @property
    def _in_doubt(self) -> bool:
        # Whether the outcome of a write is unknown, while the fence prevents that anybody else has written since.
        return self._writes_in_doubt > 0 and self.fence > 0

    def _end_outdated(self) -> None:
        # The persistent attribute has changes that cannot be undone, and must never be saved.
        self._activation.outdated = True
        self._runtime.end(self._activation, DeactivationReason.STORE)

    async def delete(self) -> None:
        """Delete the stored state and all reminders of this actor. Raises StoreError, OutcomeUnknownError.

        The activation ends with this turn, and stores nothing any more. The next call finds a new actor.
        Raises RuntimeError in `on_activate`: the method of the first call would run, and its change would be lost.
        """
        self._runtime.client.check_loop()
        if not self._activation.activated:
            raise RuntimeError(f"{self._activation.key} cannot be deleted in on_activate: reset its state instead")
        async with self._access:
            store = self._runtime.store_at_gate(self._activation)
            self._writes_in_doubt += 1
            self._deletes = True
            try:
                await accessed(self._runtime, self._activation, store.delete(self._activation.key, fence=self.fence))
                self._activation.deleted = True
            finally:  # if nobody knows whether the state is deleted, the next activation sees it
                self.deactivate()

    def deactivate(self) -> None:
        """End the activation after this turn. The next call finds a new one, which loads what is stored."""
        self._runtime.client.check_loop()
        self._runtime.end(self._activation, DeactivationReason.REQUESTED)

    def start_timer(self, name: str, callback: Callable[[], Any], *, due_ms: int, period_ms: int | None = None) -> None:
        """Call `callback` as a turn of this actor, once or again and again, until a move or a deactivation begins.

        The timer replaces one of the same name. Timers do not keep an activation alive, and a failed access to the
        store can end the activation: use a reminder for what must happen. Raises ValueError: too many timers.
        """
        self._runtime.client.check_loop()
        self._runtime.start_timer(self._activation, name, callback, due_ms, period_ms)

    def cancel_timer(self, name: str) -> None:
        """Cancel the timer of this name, if there is one."""
        self._runtime.client.check_loop()
        timer = self._activation.timers.pop(name, None)
        if timer is not None:
            timer.cancel()

    async def remind(
        self,
        name: str,
        *,
        due_ms: int | None = None,
        period_ms: int | None = None,
        schedule: str | None = None,
        payload: bytes = b"",
    ) -> None:
        """Have `on_reminder` called, wherever the actor is then.

        Either in `due_ms` from now, and then every `period_ms`. Or at each time of `schedule`, for example
        "0 9 * * MON-FRI Europe/Berlin": the five fields of cron, and a time zone.

        The reminder is in the state store when this returns, also if the turn fails afterwards, and replaces one of the
        same name, even one that is overdue. Only the reminder that `on_reminder` is handling stays until its delivery
        succeeds, and is replaced then: so each attempt has to set it anew. In `on_activate`, a repeating reminder keeps
        its next time if its period or schedule and its payload are unchanged. A reminder is delivered at least once:
        module `callboard.host.runtime.reminders` says when. Raises ValueError for an impossible `due_ms` or `schedule`;
        StoreError, also for a `period_ms` or `payload` that no store takes; OutcomeUnknownError; TypeError if the actor
        has no `on_reminder`.
        """
        self._runtime.client.check_loop()
        await self._runtime.reminders.save(self._activation, name, Times(due_ms, period_ms, schedule), payload)

    async def reminders(self) -> tuple[Reminder, ...]:
        """The reminders of this actor. Raises StoreError, OutcomeUnknownError."""
        self._runtime.client.check_loop()
        return await self._runtime.reminders.list_own(self._activation)

    async def cancel_reminder(self, name: str) -> bool:
        """Delete a reminder at once, also if the turn fails afterwards. Returns whether there was one.

        Raises StoreError, OutcomeUnknownError.
        """
        self._runtime.client.check_loop()
        return await self._runtime.reminders.cancel(self._activation, name)
