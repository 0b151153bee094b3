"""Runs the actors of one host: activations, turns, mailboxes, draining. It knows no network.

An activation runs one turn at a time (`TurnBased`). Beside it run only methods that are declared to interleave. If the
turn waits for a call that comes back to its actor, this call runs within the turn if the actor is reentrant, and else
raises ReentrancyError. The host's protocol admits each turn under a right to the actor's slot, and checks this right
again at the gate: before each access to the store, and before the reply.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping
from contextlib import aclosing
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar

from callboard.core.hosts.host_events import (
    CancelTurns,
    Drained,
    Ended,
    EndReason,
    Granted,
    NotAdmitted,
    ReportTurns,
    Retained,
    Right,
    StopAdmitting,
    TurnsLeft,
    TurnsOf,
)
from callboard.core.hosts.messages import Held, SlotRun
from callboard.core.state.slot_records import slot_of
from callboard.core.state.versions import COUNTER_BITS
from callboard.host.actor.definition import ActorType, DeactivationReason, Method, Turn, enter_turn
from callboard.host.actor.state import check_declared_in_class
from callboard.host.client import tracing as spans
from callboard.host.client.client import Client, Invocation
from callboard.host.common.errors import (
    ActivationFailedError,
    ActorFailedError,
    BadCallError,
    BusyError,
    CallError,
    NotOwnerError,
    NotServedError,
    OutcomeUnknownError,
    ReentrancyError,
    RightLostError,
)
from callboard.host.common.limits import Figures, RuntimeLimits
from callboard.host.common.logs import TurnWarnings, library_logger
from callboard.host.common.remote_errors import raised, text_of
from callboard.host.common.stats import TypeFigures
from callboard.host.runtime.activation import Activation, ActivationEndedError, ActorContext, Body
from callboard.host.runtime.early_calls import EarlyCalls
from callboard.host.runtime.membership import HostRunner
from callboard.host.runtime.reminders import Reminders
from callboard.host.runtime.stalls import recent_stalls, watched
from callboard.host.runtime.timers import Timers
from callboard.host.stores.base import (
    ID_BYTES_MAX,
    TYPE_BYTES_MAX,
    ActorKey,
    StaleFenceError,
    StateStore,
    StoreError,
    StoreTakenError,
    StoreUnavailableError,
)
from callboard.system import System
from callboard.util.futures import TimeLimit, fail

log = library_logger(__name__)

Result = TypeVar("Result")

OVERDUE_MS = 10_000
"""How long a turn may run after the deadline of its call, or that of a timer in all, before the host logs its name."""
HOOK_MS = 600_000
"""The longest time for `on_activate`, and for `on_deactivate`: the actor's calls wait meanwhile."""
CHAIN_MAX = 1_000
"""The most turns that may wait for one call. Each call of a chain carries the names of all of them."""
STAYING = frozenset({DeactivationReason.IDLE, DeactivationReason.STORE, DeactivationReason.REQUESTED})
"""If an activation ends for one of these reasons, its host keeps the actor: calls that wait get a new activation."""
NAMED_MAX = 10
"""The most turns that one line of the log names."""
MOVED_NAMED_MAX = 100
"""The most turns of moved actors that a host reports to operators."""
LOADS_MAX = 100
"""The most actors that load their persistent attribute at once. A store serves accesses in order: if all loads of a
burst of calls waited there, no save would be served before the deadlines of these calls."""
CLOSE_GRACE_MS = 1_000
CANCEL_AGAIN_MS = 60_000
"""How long after its cancellation the turn of a retained actor is cancelled again."""


class Runtime:
    """See the module's description."""

    client: Client
    """Through this client, actors of this host call others."""
    runner: HostRunner
    """Keeps this host a member. `runner.protocol` decides which slots the host may serve."""

    def __init__(
        self,
        *,
        namespace: str,
        kinds: Mapping[str, ActorType],
        system: System,
        store: StateStore,
        limits: RuntimeLimits | None = None,
    ) -> None:
        self.clock = system.clock
        self.figures = Figures({name: TypeFigures() for name in kinds})
        self.slot_bits = 0
        self._namespace = namespace
        self._kinds = dict(kinds)
        self._store = store
        self._loading = asyncio.Semaphore(LOADS_MAX)
        self.context = copy_context()
        """The context variables (`contextvars`) of the program that started the host. Turns begin with these, and not
        with those of the caller, which may be in another process."""
        self._limits = limits or RuntimeLimits()
        self._activations: dict[tuple[str, str], Activation] = {}
        self._late_writers: dict[ActorKey, None] = {}
        """Actors whose last activation ended with a save that may still arrive: the newest `activations_max`."""
        self._by_slot: dict[tuple[str, int], dict[Activation, None]] = {}
        self._draining: set[tuple[str, int]] = set()
        self._retained: dict[Right, asyncio.TimerHandle] = {}
        """Former rights to slots, each kept alive only by actors whose last turn still runs here, with the timer that
        cancels these turns."""
        self._traced = spans.are_wanted()
        self.warnings = TurnWarnings()
        self._early = EarlyCalls(self._limits.early_calls_max)
        self._timers = Timers(self.own_turn, self._limits.timers_per_actor_max)
        self.reminders = Reminders(
            namespace=namespace,
            types=frozenset(name for name, kind in kinds.items() if kind.has_reminders),
            system=system,
            store=store,
            turns=self,
            settings=self._limits.reminders,
        )
        self._refused_generation: int | None = None
        """The generation whose fences the store refuses, because another cluster has taken the store."""
        self._leaving = False
        self._closed = False
        self._idle_check: asyncio.TimerHandle | None = None

    # -- calls -------------------------------------------------------------------------------------------

    async def call(self, call: Invocation) -> bytes:
        """Run one method as a turn and return its encoded result. The turn is cancelled if the task that awaits `call`
        is, and at the call's deadline, which each streamed result moves. Raises CallError; its class says whether the
        method may have run."""
        try:
            called = self._called(call)
            arguments = called.decode_arguments(call.arguments)
            while True:
                activation = self._activation_for(call, called)
                if not isinstance(activation, Activation):
                    activation = await self._granted_soon(call, called)
                turn = Turn(activation.key, call.method, call.chain, call.deadline_ms, call.trace_context)
                body = partial(self._answer, turn, activation, called, arguments, call)
                try:
                    if called.interleaves:
                        await self._activated(activation, call, called)
                    result: bytes = await self._run(activation, turn, body, beside=called.interleaves)
                    return result
                except ActivationEndedError:
                    continue
        except CallError as error:
            self.figures.call_failed(f"{call.actor_type}.{call.method}", error)
            raise

    def _called(self, call: Invocation) -> Method:
        """The method of a call. Raises BadCallError, ReentrancyError for a call that no host runs."""
        if len(call.actor_id) > ID_BYTES_MAX:
            raise BadCallError(f"an actor id has {len(call.actor_id)} characters; the limit is {ID_BYTES_MAX}")
        if len(call.chain.path) > CHAIN_MAX:
            raise ReentrancyError(f"{len(call.chain.path)} turns wait for this call; the limit is {CHAIN_MAX}")
        kind = self._kinds.get(call.actor_type)
        if kind is None:
            raise BadCallError(f"this host has no actor type {call.actor_type[:TYPE_BYTES_MAX]!r}")
        called = kind.methods.get(call.method)
        if called is None:
            raise BadCallError(f"actor type {kind.name} has no method {call.method[:TYPE_BYTES_MAX]!r}")
        if called.streams is not (call.results is not None):
            how = "streams" if called.streams else "does not stream"
            raise BadCallError(f"method {called.name} of actor type {kind.name} {how} its results")
        return called

    async def _answer(
        self, turn: Turn, activation: Activation, called: Method, arguments: dict[str, Any], call: Invocation
    ) -> None:
        """Run a method, and leave its encoded result in the turn, or stream its results."""
        work = called.function(activation.actor, **arguments)
        if call.clock_error_ms:
            turn.extend(call.deadline_ms + call.clock_error_ms)
        if called.takes_objects:
            turn.receive(arguments, call.arguments, called.decode_arguments)
        if call.results is None:
            turn.result = called.encode_result(await work, call.result_bytes_max)
            return
        attribute, results = activation.attribute, call.results

        def renew_deadline() -> bool:
            return turn.extend(self.clock.now_ms() + results.wait_ms)

        async def end_unread() -> None:
            await asyncio.sleep(0)  # a reader that has left just now cancels the turn: the actor has not failed
            raise OutcomeUnknownError(f"nobody reads the results of {activation.key} any more")

        async with aclosing(work) as items:
            async for item in items:
                result = called.encode_result(item, call.result_bytes_max)
                if not renew_deadline():
                    await end_unread()
                changed = attribute is not None and attribute.changed()
                if attribute is not None and changed:
                    undone = attribute.undone
                    if not called.interleaves:  # else save at once: the change may be another turn's, which may undo it
                        await results.change_read(renew_deadline)
                    await attribute.save()
                    if attribute.undone != undone:
                        raise OutcomeUnknownError(f"a turn of {activation.key} failed, and its changes were undone")
                self._pass_gate(activation, self.clock.now_ms())
                await results.put(result, changed=changed)
                renew_deadline()
        turn.handled = True
        if attribute is not None and not called.interleaves and attribute.changed():
            if results.to_change > 0 and turn.reply.done():  # the method has caught its cancellation
                await end_unread()
            await results.change_read(renew_deadline)  # the turn's end saves a change too

    def _activation_for(self, call: Invocation, called: Method) -> Activation | NotAdmitted:
        """Return the activation that may run this call now: the actor's present one, which may be about to end, or a
        new one. If this host owns the slot but may not serve the actor yet, return why.

        While an actor that has moved finishes its last turn, that turn's host also runs the calls within or beside it.
        """
        if self._closed:
            raise NotServedError("this host has stopped")
        kind, actor_id, now_ms = call.actor_type, call.actor_id, self.clock.now_ms()
        present = self._activations.get((kind, actor_id))
        if present is not None and present.deactivates and present.name in call.chain.path:
            raise ReentrancyError(f"{present.name} is called by a chain of calls that its on_deactivate waits for")
        slot = slot_of(kind, actor_id, self.slot_bits) if present is None else present.slot
        protocol = self.runner.connection.host
        admitted = protocol.admit(kind, slot, now_ms, actor_id)
        if isinstance(admitted, Right):
            if present is not None and present.right is admitted:
                return present
            return self._activation(self._kinds[kind], actor_id, slot, admitted)
        within = present is not None and present.takes_in(called, call.chain)
        if present is not None and within and protocol.admits_within(present.right, now_ms):
            return present
        if admitted is NotAdmitted.RETAINED and (called.interleaves or f"{kind}/{actor_id}" in call.chain.path):
            former = protocol.retained_by(kind, slot, actor_id)
            if former is not None:
                raise NotOwnerError(f"{kind}/{actor_id} {admitted.value}", owner=former, at_turn=True)
        if admitted not in {NotAdmitted.NOT_GRANTED, NotAdmitted.NO_LEASE, NotAdmitted.RETAINED}:
            raise NotOwnerError(f"{kind}/{actor_id} {admitted.value}")
        return admitted

    async def _granted_soon(self, call: Invocation, called: Method) -> Activation:
        """Return the actor's activation once this host may serve it. Wait for `early_wait_ms` at most: the slot may
        have moved again, and the caller may learn the new owner sooner than this host, which may be cut off."""
        kind, slot = call.actor_type, slot_of(call.actor_type, call.actor_id, self.slot_bits)
        now_ms = self.clock.now_ms()
        until_ms = min(call.deadline_ms, now_ms + self._limits.early_wait_ms)
        while isinstance(found := self._activation_for(call, called), NotAdmitted):
            if now_ms >= until_ms:
                raise NotServedError(f"{kind}/{call.actor_id} {found.value}")
            await self._early.wait(kind, slot, until_ms - now_ms)
            now_ms = self.clock.now_ms()
        return found

    def wake_early_calls(self) -> None:
        self._early.wake()

    def _activation(self, kind: ActorType, actor_id: str, slot: int, right: Right) -> Activation:
        """The actor's activation under this right, made if there is none. It may be about to end."""
        activation = self._activations.get((kind.name, actor_id))
        if activation is None:
            return self._make(kind, actor_id, slot, right)
        if activation.right is not right:
            raise NotOwnerError(f"{activation.name} has moved away and back, and still ends its last turn")
        return activation

    def _make(self, kind: ActorType, actor_id: str, slot: int, right: Right) -> Activation:
        if len(self._activations) >= self._limits.activations_max:
            raise BusyError(f"this host has {len(self._activations)} activations, the most allowed")
        key = ActorKey(self._namespace, kind.name, actor_id)
        failed, variables = None, self.context.copy()
        try:
            actor = variables.run(kind.actor_class)
            check_declared_in_class(actor)
        except BaseException as error:  # noqa: BLE001  # `_failure` raises it again if the turn was ended from outside
            failed = self._failure(ActivationFailedError, Turn(key, "__init__"), error)
        if failed is not None:
            raise failed
        figures = self.figures.types[kind.name]
        activation = Activation(key, slot, right, kind, actor, figures, self.clock.now_ms(), variables)
        activation.actor.context = ActorContext(self, activation)
        self._activations[kind.name, actor_id] = activation
        self._by_slot.setdefault((kind.name, slot), {})[activation] = None
        figures.active += 1
        self._look_for_idle(kind.actor_class.idle_timeout_ms)
        return activation

    def activate(self, actor_type: str, actor_id: str) -> Activation:
        """Return the actor's activation, for a reminder. Raises CallError if this host may not serve the actor now."""
        now, slot = self.clock.now_ms(), slot_of(actor_type, actor_id, self.slot_bits)
        right = self.runner.protocol.admit(actor_type, slot, now, actor_id)
        if not isinstance(right, Right):
            raise NotOwnerError(f"{actor_type}/{actor_id} {right.value}")
        return self._activation(self._kinds[actor_type], actor_id, slot, right)

    # -- turns -------------------------------------------------------------------------------------------

    async def _activated(self, activation: Activation, call: Invocation, called: Method) -> None:
        """Wait until the actor is activated, so that an interleaving method may begin. Activate it if no other call
        does. Raises BusyError if `mailbox_max` such calls run by then, and ActivationEndedError if the activation ends
        first: the caller has to make another one."""
        while not activation.activated or activation.defers(called, call.chain):
            if not activation.activated and activation.is_waited_for_by(call.chain):
                raise ReentrancyError(f"{activation.name} is called by a chain of calls that its on_activate waits for")
            if activation.running is None and activation.closing is None:
                turn = Turn(activation.key, "on_activate", call.chain, call.deadline_ms)
                await self._run(activation, turn, _nothing)
                if activation.closing is DeactivationReason.REQUESTED:  # each further activation would end as well
                    raise NotServedError(f"{activation.name}: on_activate has called deactivate before {call.method}")
                continue
            try:
                async with TimeLimit((call.deadline_ms - self.clock.now_ms()) / 1000):
                    await (activation.closed if activation.activated else activation.ready).wait()
            except TimeoutError:
                why = "still ran its last turns at" if activation.activated else "was not activated until"
                raise NotServedError(f"{activation.name} {why} the deadline") from None
            if activation.closed.is_set():
                raise ActivationEndedError(f"{activation.key} was deactivated")
        if len(activation.beside) >= activation.kind.actor_class.mailbox_max:
            raise BusyError(f"{len(activation.beside)} calls run beside the turns of {activation.name}")

    def _may_begin(self, activation: Activation) -> bool:
        """Whether this activation may begin a turn now: its host still has the right under which it was made."""
        admitted = self.runner.protocol.admit(activation.key.actor_type, activation.slot, self.clock.now_ms())
        return admitted is activation.right and activation.closing is None

    def _release(self, activation: Activation) -> None:
        """The turn is over: begin the next one, or end the activation."""
        activation.running = None
        if activation.closing is not None:
            self._finish(activation)
        elif activation.waiting and self._may_begin(activation):
            turn = next(iter(activation.waiting))
            self._start(activation, turn, activation.dequeue(turn))
        elif activation.waiting:
            activation.refuse_waiting(NotOwnerError(f"{activation.name} moved away before its turn"))

    @types.coroutine
    def _run(
        self, activation: Activation, turn: Turn, body: Body, *, beside: bool = False
    ) -> Generator[Any, None, Any]:
        """Run a turn, at once or after those in the mailbox, and return its result. If the caller gives up, the turn is
        cancelled, but may take a while to end. `beside`: run it at once beside other turns, as its method interleaves.

        Raises:
            CallError: its class says whether `body` may have run.
            ActivationEndedError: the activation ended before the turn began; the caller has to make another one.
        """
        turn.reply = reply = activation.loop.create_future()
        try:
            if beside or activation.has_place_for(turn):
                self._start(activation, turn, body, beside=beside)
                yield  # as `asyncio.sleep(0)`: the turn's task runs first, and has the reply if it waits for nothing
            else:
                limit_s = None if turn.deadline_ms is None else (turn.deadline_ms - self.clock.now_ms()) / 1000
                activation.queue(turn, body, limit_s)
            return reply.result() if reply.done() else (yield from reply)
        except asyncio.CancelledError:
            if turn in activation.waiting:
                activation.dequeue(turn)
            turn.give_up()
            raise

    def _start(self, activation: Activation, turn: Turn, body: Body, *, beside: bool = False) -> None:
        """Begin a turn, in a task that has the context variables of the activation, and none of the caller."""
        if beside:
            activation.beside[turn] = activation.kind.methods[turn.method].streams
            turn.is_late = activation.closing is not None and activation.running is None
        else:
            activation.running = activation.running or turn
            activation.turns[turn] = None
        activation.loop.create_task(
            self._steps(activation, turn, body), name=turn.method, context=activation.variables.copy()
        )

    async def _steps(self, activation: Activation, turn: Turn, body: Body) -> None:
        """Run a turn, give its caller the result or the error, and begin the actor's next turn."""
        if activation.loop.get_task_factory() is not None:
            await asyncio.sleep(0)  # an eager task would run within `_start`, so each turn within the one before
        enter_turn(turn)
        turn.task = asyncio.current_task(activation.loop)
        turn.since_ms = began_ms = self.clock.now_ms()
        try:
            if activation.deactivates:
                await self._last_turn(activation, turn)
            elif self._traced:
                await spans.in_turn(turn, self._work(activation, turn, body, began_ms))
            else:
                await self._work(activation, turn, body, began_ms)
        except asyncio.CancelledError:
            fail(turn.reply, self._cancelled(activation, turn))
        except Exception as error:  # noqa: BLE001  # for the caller, without the turn's frames and objects
            fail(turn.reply, error.with_traceback(None))
        else:
            if not turn.reply.done():
                turn.reply.set_result(turn.result)
        turn.over = True
        turn.task = None  # else task and turn would keep each other in memory until Python collects cycles
        del turn.reply, turn.result  # cancelled timers keep the turn for a while, and would keep the result
        turn.stop_timer()
        if not turn.is_timer:  # timers do not keep an activation alive
            activation.last_used_ms = max(began_ms, turn.stepped_ms)
        elif activation.has_only_timers(self.clock.now_ms()):  # `_close_idle` skips actors whose turn runs
            self._begin_closing(activation, DeactivationReason.IDLE)
        self._turn_ended(activation, turn)

    async def _work(self, activation: Activation, turn: Turn, body: Body, began_ms: int) -> None:
        """Activate the actor if need be, and run `body`."""
        if not activation.activated:
            await self._activate(activation, turn)
            began_ms = self.clock.now_ms()
        if turn.over or (
            turn.deadline_ms is not None and began_ms >= turn.deadline_ms and not self._was_debugged(turn)
        ):
            raise self._too_late(turn)  # the event loop or `on_activate` took too long since the turn was admitted
        if not self._gate_open(activation, began_ms):
            raise self._moved(turn)
        turn.began = True
        failed = None
        try:
            await watched(activation.keeping(turn, body()), turn, began_ms, self.clock, self._limit)
        except BaseException as error:  # noqa: BLE001  # `_failure` raises it again if the turn was ended from outside
            failed = self._failure(ActorFailedError, turn, error)
        finally:
            activation.figures.methods[turn.method].runs.add((turn.stepped_ms - began_ms) / 1000)
        self._pass_gate(activation, turn.stepped_ms)
        if failed is not None:
            raise failed

    def _limit(self, turn: Turn) -> None:
        """Start the timer for the call's deadline, as the turn waits for something. Most turns never do. The turn of an
        actor's timer has no deadline, and is only logged if it lasts long."""
        if turn.timer is None and turn.deadline_ms is not None:
            left_s = (turn.deadline_ms - self.clock.now_ms()) / 1000
            turn.timer = asyncio.get_running_loop().call_later(left_s, self._expire, turn)
        elif turn.timer is None and turn.is_timer:
            text = "the turn of a timer runs for long: the actor's calls wait meanwhile"
            warn = partial(self.warnings.warn, text, turn=turn.name, ms=OVERDUE_MS)
            turn.timer = asyncio.get_running_loop().call_later(OVERDUE_MS / 1000, warn)

    def _was_debugged(self, turn: Turn) -> bool:
        """At a turn's deadline: under `callboard dev`, give the turn the time of a whole call after the last stall of
        its event loop, as at a breakpoint. Returns whether the turn has a new deadline."""
        now_ms = self.clock.now_ms()
        stalls = recent_stalls(now_ms) if self.client.is_debugged else []
        if not stalls or stalls[-1].ended_ms <= turn.since_ms:
            return False
        deadline_ms = stalls[-1].ended_ms + self.client.settings.timeout_ms
        return deadline_ms > now_ms and turn.extend(deadline_ms)

    def _expire(self, turn: Turn) -> None:
        if self._was_debugged(turn):
            self._limit(turn)
            return
        if turn.began:
            text = f"{turn.name} still ran at the call's deadline, and was cancelled"
            called = self._kinds[turn.key.actor_type].methods.get(turn.method)
            if called is not None and called.streams:
                text += ": it gave no result in time, or its reader took none"
            fail(turn.reply, OutcomeUnknownError(text))
            asyncio.get_running_loop().call_later(OVERDUE_MS / 1000, self._check_ended, turn)
        else:
            fail(turn.reply, self._too_late(turn))
        turn.give_up()

    async def _activate(self, activation: Activation, turn: Turn) -> None:
        if activation.closing is not None or not self._gate_open(activation, self.clock.now_ms()):
            raise self._moved(turn)
        self._limit(turn)
        failed, before = None, copy_context()
        try:
            if activation.attribute is not None:
                async with self._loading:
                    if turn.over and not activation.waiting:  # every caller has given up, so skip the load
                        self._begin_closing(activation, DeactivationReason.IDLE)
                        return
                    await activation.attribute.load(rewrite=activation.key in self._late_writers)
            await self._run_hook(turn, "on_activate", activation.keeping(turn, activation.actor.on_activate()), HOOK_MS)
        except BaseException as error:  # noqa: BLE001  # as above
            self._begin_closing(activation, DeactivationReason.IDLE)
            failed = self._failure(ActivationFailedError, turn, error)
        if failed is not None:
            raise failed if self._gate_open(activation, self.clock.now_ms()) else self._moved(turn)
        for variable, value in copy_context().items():  # without those of this turn, such as its span
            if variable not in before or before[variable] is not value:
                activation.variables.run(variable.set, value)
        self._late_writers.pop(activation.key, None)
        activation.activated = True
        activation.ready.set()

    def _failure(self, kind: type[ActorFailedError], turn: Turn, error: BaseException) -> ActorFailedError:
        """Return the error that the caller gets after the actor raised `error`. It has a copy of `error`, also within
        one process: raise it outside of `except`, or Python adds the original. Raises what `_raised` does."""
        text = self._raised(turn, error)
        return kind(type(error).__name__, text, raised(error, text))

    def _raised(self, turn: Turn, error: BaseException) -> str:
        """Log an exception that an actor raised, and return its text. Raises it again if it ends the turn from outside:
        if this host has cancelled the turn, or Python closes the task's coroutine because the event loop has ended.

        A SystemExit, which libraries for command lines raise, counts as any other: one actor does not end its host."""
        task = turn.task
        if isinstance(error, asyncio.CancelledError) and turn.cancelled:
            raise error
        if isinstance(error, GeneratorExit) and (task is None or asyncio.current_task(task.get_loop()) is not task):
            raise error
        self.figures.types[turn.key.actor_type].methods[turn.method].failed += 1
        self.warnings.failed(turn.name, error)
        if isinstance(error, asyncio.CancelledError):
            return text_of(error) or "code in the actor cancelled the turn's task, or a task that the turn awaited"
        return text_of(error)

    def _check_ended(self, turn: Turn) -> None:
        """Log the turn and cancel it once more if it still runs, OVERDUE_MS after the deadline of its call."""
        if not turn.over and not self._closed:
            text = "a turn still runs long after the deadline of its call: the host cancels it once more"
            self.warnings.warn(text, turn=turn.name, ms=OVERDUE_MS)
            turn.cancel()

    def _too_late(self, turn: Turn) -> NotServedError:
        return NotServedError(f"{turn.name} had not begun at the call's deadline")

    def _moved(self, turn: Turn) -> NotOwnerError:
        return NotOwnerError(f"{turn.name} did not begin: its host may not serve the actor any more")

    def _cancelled(self, activation: Activation, turn: Turn) -> NotOwnerError | OutcomeUnknownError:
        """Return the error that the caller gets after this host cancelled the turn."""
        if not turn.began:
            return self._moved(turn)
        cause = "its activation ended" if activation.closing in STAYING else "the actor has moved to another host"
        if self._leaving:
            cause = "its host stops"
        elif turn.lease_ends or activation.closing is DeactivationReason.LEASE:
            cause = "its host could not renew its lease"
        cause = cause if activation.cancelled_ms is None else "an operator cancelled the turn"
        return OutcomeUnknownError(f"{turn.name} was cancelled: {cause}")

    def _turn_ended(self, activation: Activation, turn: Turn) -> None:
        if turn in activation.beside:
            del activation.beside[turn]
            if activation.closing is not None and activation.running is None:
                self._finish(activation)
            return
        activation.turns.pop(turn, None)
        if activation.deactivates:
            self._forget(activation)
        elif not activation.turns:  # reentrant calls may still run within a turn that has ended
            self._release(activation)

    def _gate_open(self, activation: Activation, now_ms: int) -> bool:
        return self.runner.connection.host.gate_open(activation.right, now_ms)

    def _pass_gate(self, activation: Activation, now_ms: int) -> None:
        if not self._gate_open(activation, now_ms):
            self.figures.gate_shut += 1
            raise RightLostError(
                f"{activation.name} ran, but its host had lost the actor meanwhile: perhaps its changes are not saved"
            )

    # -- what actors use ---------------------------------------------------------------------------------

    def store_at_gate(self, activation: Activation) -> StateStore:
        """Return the store, for one access now. Raises OutcomeUnknownError if the gate is shut, StoreError if the
        activation has ended or the actor has deleted its state."""
        self._pass_gate(activation, self.clock.now_ms())
        if activation.closed.is_set():
            raise StoreError(f"{activation.key}: this activation has ended, so that its tasks cannot use the store")
        if activation.outdated:
            text = "a turn or the transaction of its reminder may have failed, and its changes cannot be undone"
            raise StoreError(f"{activation.key}: {text}: only its next activation can store anything")
        if activation.deleted:
            raise StoreError(f"{activation.key} has deleted its state: only its next activation can store anything")
        return self._store

    def access_failed(self, activation: Activation, error: BaseException) -> None:
        """An access to the store failed: end the activation after its turn, as its memory may differ from the store. If
        only the store's answer is missing, a persistent attribute goes on: its next save writes it again."""
        if isinstance(error, StaleFenceError):
            self.figures.stale_refused += 1
        if isinstance(error, StoreTakenError) and self._refused_generation is None:
            self._refused_generation = activation.right.fence >> COUNTER_BITS
            log.error(str(error))
        answered = isinstance(error, StoreError) and not isinstance(error, StoreUnavailableError)
        if isinstance(error, StoreTakenError) or (not answered and isinstance(error, Exception)):
            self.figures.store_trouble = (self.clock.now_ms(), f"{type(error).__name__}: {error!s:.300}")
        if answered or activation.attribute is None or not activation.right.fence:
            self.end(activation, DeactivationReason.STORE)

    def end(self, activation: Activation, reason: DeactivationReason) -> None:
        """End the activation after its turn."""
        self._begin_closing(activation, reason)

    def lease_remaining_ms(self) -> int | None:
        """How long the gate stays open without another renewal; None for ever."""
        return self.runner.protocol.lease_remaining_ms(self.clock.now_ms())

    def start_timer(
        self, activation: Activation, name: str, callback: Callable[[], Any], due_ms: int, period_ms: int | None
    ) -> None:
        self._timers.start(activation, name, callback, due_ms, period_ms)

    async def own_turn(self, activation: Activation, what: str, body: Callable[[], Awaitable[Result]]) -> Result:
        """Run `body` as a turn for a timer or reminder. `what`: the turn's name in messages. Raises CallError."""
        if activation.closing in STAYING:  # nothing has moved: the next activation takes the turn
            await activation.closed.wait()
            raise ActivationEndedError(f"{activation.key} was deactivated: {activation.closing}")
        if not self._may_begin(activation):
            raise NotOwnerError(f"{activation.name} moved away before its turn")
        method, space, name = what.partition(" ")
        turn = Turn(activation.key, method, which=space + name)

        async def keep_result() -> None:
            turn.result = await body()

        result: Result = await self._run(activation, turn, keep_result)
        return result

    # -- ends --------------------------------------------------------------------------------------------
    #
    # When a slot moves, `stop_admitting` lets running turns finish; callers of waiting ones retry at the new owner. If
    # turns take too long, `retained` moves all actors but the busy ones, or `cancel` cancels the turns. When a lease is
    # about to end, `cancel` comes first. Last comes `ended`: the gate is shut, and turns that still run are cut off.

    def granted(self, effect: Granted) -> None:
        refused = self._refused_generation
        if refused is not None and any(span.fence >> COUNTER_BITS > refused for span in effect.spans):
            self._refused_generation, self.figures.store_trouble = None, (0, "")  # the cluster has its store back
        self._draining.difference_update(_slots(effect.spans))
        self.reminders.granted(effect.spans)
        self.wake_early_calls()

    def stop_admitting(self, effect: StopAdmitting) -> None:
        """Let the turns in these slots end, deactivate the actors, and report each slot that is empty."""
        self.reminders.lost(effect.spans)
        reason = DeactivationReason.LEAVING if self._leaving else DeactivationReason.MOVED
        here = self._in(effect.spans, TurnsOf.DRAINING)
        occupied = {(activation.key.actor_type, activation.slot) for activation in here}
        self._draining |= occupied
        for activation in here:
            self._begin_closing(activation, reason)
        # All activations close before the first report: the protocol may answer it by `ReportTurns`.
        for span in effect.spans:
            empty = tuple(slot for kind, slot in _slots((span,)) if (kind, slot) not in occupied)
            if empty:
                self.runner.handle(Drained(span.actor_type, empty))
        self.wake_early_calls()

    def report_turns(self, effect: ReportTurns) -> None:
        """Report to the host's protocol which actors in these slots are still busy."""
        for right in dict.fromkeys(each.right for each in self._in(effect.spans, TurnsOf.DRAINING)):
            self._report(right)

    def _report(self, right: Right) -> None:
        self.runner.handle(TurnsLeft(right, tuple(each.key.actor_id for each in self._under(right))))

    def retained(self, effect: Retained) -> None:
        """This host has released a slot except for its busy actors: cancel their turns after `retain_ms`."""
        right = effect.right
        self._draining.discard((right.actor_type, right.slot))
        self._cancel_retained_in(right, self._limits.retain_ms)
        turns = ", ".join(each.turn_name for each in self._under(right)[:NAMED_MAX])
        log.info("actors move when their turns are over, and the others of their slot now", turns=turns)

    def _under(self, right: Right) -> list[Activation]:
        return [each for each in self._by_slot.get((right.actor_type, right.slot), ()) if each.right is right]

    def _cancel_retained_in(self, right: Right, delay_ms: int) -> None:
        self._retained[right] = asyncio.get_running_loop().call_later(delay_ms / 1000, self._cancel_retained, right)

    def _cancel_retained(self, right: Right) -> None:
        """These actors have moved to other hosts, but their last turns here have run too long: cancel them, and again
        later if they resist."""
        for activation in self._under(right):
            log.warning("an actor has moved, and its turn is cancelled: it took too long", turn=activation.turn_name)
            self.figures.cancelled += activation.cancel()
        self._cancel_retained_in(right, CANCEL_AGAIN_MS)

    def moved_turns(self) -> list[tuple[str, str, str, int]]:
        """Turns that still run here although their actors have moved, the longest first: actor type and id, method, and
        milliseconds since it began."""
        now_ms = self.clock.now_ms()
        moved = [
            (now_ms - turn.since_ms, each)
            for right in self._retained
            for each in self._under(right)
            if (turn := each.busy_with) is not None and turn.task is not None
        ]
        moved.sort(key=lambda each: each[0], reverse=True)
        longest = moved[:MOVED_NAMED_MAX]
        return [(each.key.actor_type, each.key.actor_id, each.method, runs_ms) for runs_ms, each in longest]

    def cancel_turn(self, actor_type: str, actor_id: str) -> None:
        """Cancel the turn of an actor that has moved, because an operator asks for it. A turn that resists is cancelled
        again."""
        activation, now = self._activations.get((actor_type, actor_id)), self.clock.now_ms()
        if activation is None or activation.right not in self._retained:
            return
        if activation.cancelled_ms is None or now >= activation.cancelled_ms + CANCEL_AGAIN_MS:
            activation.cancelled_ms = now
            log.warning("an operator cancels the turn of an actor that has moved", turn=activation.turn_name)
            self.figures.cancelled += activation.cancel()

    def cancel(self, effect: CancelTurns) -> None:
        """Cancel the turns that still run in these slots. In activations that are ending, `on_deactivate` then has half
        of the time until the gate shuts."""
        now, activations = self.clock.now_ms(), self._in(effect.spans, effect.turns_of)
        turns = _turns_of(activations)
        for activation in activations:
            if activation.closing is not None:  # the others live on if the lease is renewed after all
                activation.last_turn_ends_ms = now + (effect.gate_shuts_at_ms - now) // 2
            for turn in (*activation.turns, *activation.beside):
                turn.lease_ends = effect.turns_of is TurnsOf.ALL
            self.figures.cancelled += activation.cancel()
        if turns:
            log.warning("turns are cancelled: their time in this host is over", turns=turns)

    def running_turns(self) -> str:
        """The names of turns that run, for the log."""
        return _turns_of(self._activations.values())

    def ended(self, effect: Ended) -> None:
        """The gate of these slots is shut: cancel running turns, and drop the activations without `on_deactivate`."""
        self.reminders.lost(effect.spans)
        reason = DeactivationReason.LEASE if effect.reason is EndReason.LEASE else DeactivationReason.MOVED
        turns_of = TurnsOf.DRAINING if effect.reason is EndReason.RELEASED else TurnsOf.ALL
        for activation in self._in(effect.spans, turns_of):
            activation.closing = reason
            activation.cancel()
            self._forget(activation)
        self._draining.difference_update(_slots(effect.spans))
        self.wake_early_calls()

    def _in(self, spans: Iterable[SlotRun], turns_of: TurnsOf) -> list[Activation]:
        here = (activation for key in _slots(spans) for activation in self._by_slot.get(key, ()))
        return [each for each in here if turns_of is TurnsOf.ALL or each.right not in self._retained]

    def _begin_closing(self, activation: Activation, reason: DeactivationReason) -> None:
        """Begin no more turns of this activation, and end it after the one that runs."""
        if reason not in STAYING:
            self._refuse_waiting(activation)
        if activation.closing is not None:
            return
        activation.closing = reason
        activation.cancel_timers()
        if activation.running is None:
            self._finish(activation)

    def _refuse_waiting(self, activation: Activation) -> None:
        text = f"{activation.key} is being deactivated: {activation.closing}"
        activation.refuse_waiting(NotOwnerError(text))

    def _finish(self, activation: Activation) -> None:
        """Run `on_deactivate` as the last turn, once no interleaving method runs. Those that stream are cancelled."""
        if activation.closed.is_set() or activation.deactivates:
            return
        if activation.beside:
            for turn, streams in activation.beside.items():
                if streams and not turn.cancelled:  # a second cancellation would break off its `finally`
                    turn.cancel()
            return
        activation.deactivates = True
        turn = Turn(activation.key, "on_deactivate")
        turn.reply = activation.loop.create_future()
        self._start(activation, turn, _nothing)

    async def _last_turn(self, activation: Activation, turn: Turn) -> None:
        """Run `on_deactivate`, if the actor was activated and its host still has the right."""
        if (
            not activation.activated
            or activation.closing is None
            or not self._gate_open(activation, self.clock.now_ms())
        ):
            return
        ends_ms = activation.last_turn_ends_ms
        try:
            last = activation.keeping(turn, activation.actor.on_deactivate(activation.closing))
            await self._run_hook(turn, "on_deactivate", last, HOOK_MS if ends_ms is None else ends_ms - turn.since_ms)
        except BaseException as error:  # noqa: BLE001  # an actor does not end its host
            self._raised(turn, error)

    async def _run_hook(self, turn: Turn, name: str, hook: Awaitable[None], limit_ms: int) -> None:
        """Run a hook of an actor. Cancel it after `limit_ms`, and raise a TimeoutError that says so."""
        try:
            async with TimeLimit(limit_ms / 1000) as limit:
                await watched(hook, turn, self.clock.now_ms(), self.clock, self._limit)
        except TimeoutError as error:
            if not limit.expired():
                raise
            raise TimeoutError(f"{turn.key}.{name} still ran after {limit_ms} ms, and was cancelled") from error

    def _forget(self, activation: Activation) -> None:
        if activation.closed.is_set():
            return
        activation.closed.set()
        activation.ready.set()
        activation.cancel_timers()
        if activation.closing in STAYING:
            text = f"{activation.key} was deactivated: {activation.closing}"
            activation.refuse_waiting(ActivationEndedError(text))
        self._refuse_waiting(activation)
        key, place = activation.key, (activation.key.actor_type, activation.slot)
        self._activations.pop((key.actor_type, key.actor_id), None)
        if activation.attribute is not None and activation.attribute.context._in_doubt:  # noqa: SLF001
            self._late_writers[key] = None
            if len(self._late_writers) > self._limits.activations_max:
                del self._late_writers[next(iter(self._late_writers))]
        activation.figures.active -= 1
        reason = activation.closing.value if activation.closing is not None else ""
        self.figures.deactivations[reason] = self.figures.deactivations.get(reason, 0) + 1
        here = self._by_slot.get(place, {})
        here.pop(activation, None)
        if not here:
            self._by_slot.pop(place, None)
        if activation.right in self._retained:
            if not self._under(activation.right):
                self._retained.pop(activation.right).cancel()
            self._report(activation.right)
        elif place in self._draining and not self._under(activation.right):
            self._draining.discard(place)
            self.runner.handle(Drained(key.actor_type, (activation.slot,)))

    def _look_for_idle(self, in_ms: int) -> None:
        """Plan to look for idle activations in `in_ms`, unless an earlier look is planned."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + max(in_ms, self._limits.idle_check_ms) / 1000
        if self._closed or (self._idle_check is not None and self._idle_check.when() <= due_s):
            return
        if self._idle_check is not None:
            self._idle_check.cancel()
        self._idle_check = loop.call_at(due_s, self._close_idle)

    def _close_idle(self) -> None:
        self._idle_check = None
        now, left_ms = self.clock.now_ms(), []
        for activation in list(self._activations.values()):
            timeout_ms = activation.kind.actor_class.idle_timeout_ms
            if now < activation.last_used_ms + timeout_ms:
                left_ms.append(activation.last_used_ms + timeout_ms - now)
            elif activation.running is None and not activation.beside:
                self._begin_closing(activation, DeactivationReason.IDLE)
            else:  # a long turn or stream, which must not cause a look through all activations every few seconds
                left_ms.append(timeout_ms)
        if left_ms:
            self._look_for_idle(min(left_ms))

    def activation_count(self) -> int:
        return len(self._activations)

    def begin_leaving(self) -> None:
        """The host leaves: from here on `on_deactivate` gets the reason LEAVING."""
        self._leaving = True

    async def close(self) -> None:
        """Cancel all turns, and wait up to `CLOSE_GRACE_MS` for those that resist. Idempotent."""
        self._leaving = self._closed = True
        if self._idle_check is not None:
            self._idle_check.cancel()
        self.wake_early_calls()
        self.warnings.minute_over()
        await self._timers.close()
        await self.reminders.close()
        tasks = []
        for activation in list(self._activations.values()):
            activation.closing = activation.closing or DeactivationReason.LEAVING
            tasks += [turn.task for turn in (*activation.turns, *activation.beside) if turn.task is not None]
            self._forget(activation)
            activation.cancel()
        if tasks:
            _, running = await asyncio.wait(tasks, timeout=CLOSE_GRACE_MS / 1000)
            for task in running:
                log.warning("a turn did not end when it was cancelled", turn=repr(task))


async def _nothing() -> None:
    """The body of a turn that only activates or deactivates its actor."""


def _turns_of(activations: Iterable[Activation]) -> str:
    """Return the names of turns that run in these activations, NAMED_MAX at most."""
    names = [activation.turn_name for activation in activations if activation.busy_with is not None]
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return ", ".join(names[:NAMED_MAX]) + more


def _slots(spans: Iterable[SlotRun | Held]) -> Iterable[tuple[str, int]]:
    return ((span.actor_type, slot) for span in spans for slot in range(span.first, span.first + span.count))
