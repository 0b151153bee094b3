"""Actors as applications write them: classes with methods, one instance for each id, one turn at a time.

    class Cart(Actor):
        async def on_activate(self) -> None:
            stored = await self.context.load()
            self.items = json.loads(stored) if stored else {}

        @method
        async def add(self, sku: str, quantity: int = 1) -> int: ...

Arguments and results travel as msgpack by their annotations (everything that msgspec converts, and pydantic's models),
also within one process: what a caller passes is always a copy.
"""

from __future__ import annotations

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from datetime import datetime
from enum import StrEnum
from typing import Any, ClassVar, TypeVar, Unpack, cast

from callboard.host.actor import notebooks
from callboard.host.actor.state import TOO_EARLY
from callboard.host.common.invocation import CallOptions
from callboard.host.stores.base import Finish, Reminder

A = TypeVar("A", bound="Actor")
Result = TypeVar("Result")

HOOKS = {"on_activate": ("self",), "on_deactivate": ("self", "reason"), "on_reminder": ("self", "name", "payload")}
"""The methods that hosts call, with their parameters."""


class DeactivationReason(StrEnum):
    """Why an activation ends."""

    IDLE = "idle"
    """The actor had no turn for its idle timeout, or was evicted because its host reached `activations_max`."""
    MOVED = "moved"
    """The cluster has given the actor to another host."""
    LEASE = "lease"
    """No leader has renewed the host's lease. Only metrics have this reason: the host skips `on_deactivate`."""
    LEAVING = "leaving"
    """The host leaves the cluster."""
    STORE = "store"
    """An access to the store or the undoing of a turn failed, so that the actor's memory may differ from the store."""
    REQUESTED = "requested"
    """The actor asked for it, or deleted its state."""


class ActorContext(ABC):
    """An actor's access to its own identity, its state, and its host.

    Other threads may read its properties. Methods that load, store or change anything raise RuntimeError there.
    These methods, `actor` and `fence` also raise RuntimeError in a task or thread that a failed turn left behind.
    Code that no turn of this actor started, such as a library's callback, must call the actor through `actor`.

    A turn's state change, reminder changes and deletion commit together when it ends, or not at all. Outside a turn,
    as in a background task, each change commits immediately.
    """

    @property
    @abstractmethod
    def namespace(self) -> str:
        """The namespace of the host."""

    @property
    @abstractmethod
    def actor_type(self) -> str:
        """The actor's type."""

    @property
    @abstractmethod
    def actor_id(self) -> str:
        """The actor's id."""

    @property
    @abstractmethod
    def fence(self) -> int:
        """The fencing token of the running turn; 0 under policy `eventual`. Pass it to whatever checks such tokens."""

    @property
    @abstractmethod
    def due(self) -> datetime:
        """In `on_reminder`: the time for which the reminder comes, in UTC. It is the same in each attempt, on each
        host. Raises RuntimeError elsewhere."""

    @property
    @abstractmethod
    def attempt(self) -> int:
        """In `on_reminder`: the number of this attempt for the time `due`, from 1, counted over all hosts. Raises
        RuntimeError elsewhere."""

    @property
    @abstractmethod
    def leaving(self) -> bool:
        """Whether the activation is ending, usually because the actor should move. A long turn should return soon."""

    @abstractmethod
    async def wait_until_leaving(self) -> None:
        """Return once `leaving` is true."""

    @abstractmethod
    def start_task(self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run a coroutine in the background until it returns or the activation ends.

        On deactivation or a move, the host cancels the task after the last turn, and waits up to 10 s for it before
        `on_deactivate`. It also cancels the task on lease loss, and if the calling turn fails before its next commit.
        The task prevents eviction at `activations_max`, but not the idle timeout. Its exception is logged.

        Args:
            work: The coroutine. Its calls have their own deadlines, and may go to this actor.

        Returns:
            The task, which you may await or cancel.

        Raises:
            RuntimeError: Called in or after `on_deactivate`.
            ValueError: The actor already has 1,000 tasks.
        """

    @abstractmethod
    def now(self) -> datetime:
        """The present time, in UTC. In `callboard.testing` it is the cluster's virtual time."""

    @abstractmethod
    def actor(self, actor_class: type[A], actor_id: str, **options: Unpack[CallOptions]) -> A:
        """A reference to another actor, wherever it is: `await self.context.actor(Stock, "tea").take()`.

        Calls that a turn makes end at the deadline of the turn's own call at the latest. A call that comes back to an
        actor which waits for it raises ReentrancyError, unless the actor is reentrant. Two turns that call each other's
        actors wait until their deadline. `timeout_ms`: the deadline of each call, by default 10 s (`CallSettings`) even
        if the turn has more time. Raises BadCallError: an id that no store can keep.
        """

    @abstractmethod
    def lease_remaining_ms(self) -> int | None:
        """For how many milliseconds this host may still serve the actor without renewing its lease; None for ever."""

    @abstractmethod
    async def load(self) -> bytes | None:
        """The stored state. Raises StoreError, OutcomeUnknownError."""

    @abstractmethod
    async def save(self, value: bytes) -> None:
        """Replace the stored state now, and commit the turn's reminder changes with it.

        Raises StoreError, OutcomeUnknownError; TypeError if the
        class declares a persistent attribute, which is stored in the same place. Call `load` first in each activation:
        `save` raises VersionConflictError if the store has a state that this activation has neither read nor written.

        After a conflict, or if nobody knows whether the state was written, the activation ends with this turn, and the
        next call finds a new one, which loads what is stored. A method that computes, saves, and then assigns to the
        actor's attributes keeps them true also for the rest of its turn.
        """

    @abstractmethod
    async def save_state(self) -> None:
        """Commit the turn's changes so far: the persistent attribute, reminder changes and a deletion.

        A background task first waits up to 10 s for a running turn to end.

        Raises StoreError, StateError, OutcomeUnknownError; TypeError if the class declares no persistent attribute.
        """

    @abstractmethod
    async def delete(self) -> None:
        """Delete the stored state and all reminders when the turn commits. Raises StoreError, OutcomeUnknownError.

        The next call finds a new actor. The turn fails if it then changes the state, except to reset it.
        Raises RuntimeError in `on_activate`: the method of the first call would run, and its change would be lost.
        """

    @abstractmethod
    def deactivate(self) -> None:
        """End the activation after this turn. The next call finds a new one, which loads what is stored."""

    @abstractmethod
    def start_timer(self, name: str, callback: Callable[[], Any], *, due_ms: int, period_ms: int | None = None) -> None:
        """Call `callback` as a turn of this actor, once or again and again, until a move or a deactivation begins.

        The timer replaces one of the same name. Timers do not keep an activation alive, and a failed access to the
        store can end the activation: use a reminder for what must happen. Raises ValueError: too many timers.
        A failed turn's timer changes are undone.
        """

    @abstractmethod
    def cancel_timer(self, name: str) -> None:
        """Cancel the timer of this name, if there is one."""

    @abstractmethod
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

        The reminder is stored when the turn commits, and replaces one of the same name. Setting the same `schedule`
        and payload again changes nothing. `on_activate` never postpones a run that is due, or an unchanged repeating
        reminder. The commit fails if the actor would have more than 100 reminders. Delivery is at least once:
        module `callboard.host.runtime.reminders` says when. Raises ValueError for an impossible `due_ms` or `schedule`;
        StoreError, also for a `period_ms` or `payload` that no store takes; OutcomeUnknownError; TypeError if the actor
        has no `on_reminder`.
        """

    @abstractmethod
    async def reminders(self) -> tuple[Reminder, ...]:
        """The reminders of this actor, including pending changes. Raises StoreError, OutcomeUnknownError."""

    @abstractmethod
    async def cancel_reminder(self, name: str) -> bool:
        """Delete a reminder when the turn commits. Returns whether there was one.

        Raises StoreError, OutcomeUnknownError.
        """

    @abstractmethod
    def _begin_finish(self) -> Finish:
        """Return what a store's `finish` must write. Raises RuntimeError outside `on_reminder`."""


class _MissingContext:
    """Stands for `Actor.context` until the host sets it, and says why it is missing."""

    def __get__(self, instance: object | None, owner: type) -> Any:
        if instance is None:
            return self
        raise AttributeError(f"{owner.__name__}.context is not set yet: {TOO_EARLY}")


class Actor:
    """Base of all actor classes. The host creates the instances, without arguments."""

    type_name: ClassVar[str] = ""
    """The name of the actor type, under which its state is stored; by default that of the class. Subclasses do not
    inherit it."""
    reentrant: ClassVar[bool] = False
    """Whether a call that comes back to this actor may run within the turn that waits for it. Else it fails."""
    reentrancy_depth_max: ClassVar[int] = 32
    """A chain of more calls than this cannot come back to a reentrant actor: it raises ReentrancyError."""
    idle_timeout_ms: ClassVar[int] = 600_000
    """The host deactivates an actor that has had no call or reminder for this time."""
    mailbox_max: ClassVar[int] = 1000
    """How many calls may wait for their turn, and how many interleaving ones may run. Further ones raise BusyError."""
    batch_turns: ClassVar[bool] = False
    """Whether queued calls of methods without `await` run back to back and share one commit, before any of them gets
    its reply. Their side effects may reveal state that is never committed. The class needs a persistent attribute,
    and must be neither reentrant nor have interleaving methods."""
    context: ActorContext = cast("ActorContext", _MissingContext())

    async def on_activate(self) -> None:
        """Called before the first method. If it raises, the activation ends and the call fails.

        Each turn of the activation begins with the context variables that this hook has set.
        """

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        """Called as the last turn, unless the host has lost its lease: another host may serve the actor by then.

        `context.save` raises StoreError here if the last access to the stored state failed: the actor's memory may
        differ from the store, and must not replace it.
        """

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Called as a turn when a reminder is due. If it raises, it is called again after a pause.

        `self.context.due` is the time for which the reminder comes, `self.context.attempt` the number of this attempt.
        """
        raise NotImplementedError(f"{type(self).__name__} has no on_reminder")

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        for name in HOOKS:
            if not inspect.iscoroutinefunction(getattr(cls, name)):
                raise TypeError(f"{cls.__qualname__}.{name} is not async: methods of actors are")
        notebooks.warn_if_redefined(cls)
