"""Delivers the durable messages of this host's actors (tla/stores/DurableMessages.tla).

The messages from one actor to another form a queue in the store. While it is not empty, a task on the sender's host
reads its first row, and calls the receiver. The receiver's commit deletes the row, or fails if the row is gone.
Repeated and late calls are therefore harmless, and delivery needs neither a lease nor a turn of the sender.

As for a reminder, each attempt is recorded before it starts, so that a method which crashes its hosts backs off.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, suppress
from contextvars import Context
from typing import Any

from attrs import define, evolve

from callboard.host.actor.definition import mark_as_message
from callboard.host.client.client import Client
from callboard.host.common.errors import ActorFailedError, CallError, StoreError
from callboard.host.common.limits import ReminderSettings
from callboard.host.common.logs import get_logger
from callboard.host.runtime.activations.failures import REPORT_THRESHOLD
from callboard.host.runtime.calls.dispatcher import Dispatcher
from callboard.host.runtime.reminders.queue import ScanWindow
from callboard.host.stores.base import ActorKey, MessageId, Reminder
from callboard.host.stores.messages import MessageStore, decode_row, get_queue, get_type_digest, with_error
from callboard.system import System
from callboard.util.log_throttle import LogThrottle
from callboard.util.permits import Permits

log = get_logger(__name__)

SLOW_CALL_MS = 1_000
"""A call that has taken this long no longer counts towards `deliveries_max`. Its timeout still bounds it."""


@define(eq=False)
class _Queue:
    """What this host knows about the messages from one actor to another."""

    sender: ActorKey
    name: str
    slot: int
    may_have_rows: bool = True
    """Cleared before each read of the store, so that a commit during the read is not missed."""
    doubts: int = 0
    """The sender's unconfirmed commits that may still add rows."""
    acknowledged: str = ""
    """The token of the last message whose call has succeeded."""
    first: str = ""
    """The token of the message that the following fields describe."""
    failures: int = 0
    crashes: int = 0
    """Its unfinished attempts. The row may count more: a write can be applied although it failed."""
    due_ms: int = 0
    """The earliest time of the next attempt, on the monotonic clock."""


class MessageDelivery:
    """Runs a task for each queue that has messages. Beyond `loaded_max`, it calls `rescan` instead."""

    def __init__(
        self,
        *,
        system: System,
        store: MessageStore,
        settings: ReminderSettings,
        window: ScanWindow,
        client: Client,
        dispatcher: Dispatcher,
        rescan: Callable[[], None],
    ) -> None:
        self._clock = system.clock
        self._random = system.random
        self._store = store
        self._settings = settings
        self._window = window
        self._client = client
        self._dispatcher = dispatcher
        self._rescan = rescan
        self._queues = defaultdict[str, dict[tuple[ActorKey, str], _Queue]](dict)
        """By the receiver's type, so that a type that is down cannot use up `loaded_max` for the others."""
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._permits = defaultdict[tuple[str, bool], Permits](lambda: Permits("messages", settings.deliveries_max))
        """By the receiver's type, and apart for retries, so that failing messages do not hold up the others."""
        self._attempts: dict[_Queue, Reminder] = {}
        """The rows of the running calls, as they would be without counting that call as unfinished."""
        self._problems: dict[_Queue, str] = {}
        self._throttle = LogThrottle(after_s=0)
        self._closed = False

    def add(self, row: Reminder, slot: int, *, confirmed: bool = True) -> None:
        """Deliver the queue of a row that a scan has found, or that a commit has or may have stored."""
        name = get_queue(row.name)
        queues = self._queues[get_type_digest(name)]
        queue = queues.get((row.key, name))
        if queue is None:
            if len(queues) >= self._settings.loaded_max:
                self._rescan()
                self._log_delay(row.key, f"{len(queues)} pairs of actors have messages to one type, the most allowed")
                return
            queue = queues[row.key, name] = _Queue(row.key, name, slot)
            self._start(self._deliver_all(queue))
        queue.may_have_rows = True
        queue.doubts += not confirmed

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        if self._closed:
            work.close()
            return
        # In the context of the sender's turn, the call would inherit that turn's chain and deadline.
        task = asyncio.get_running_loop().create_task(work, context=Context())
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    def _owns(self, queue: _Queue) -> bool:
        return (queue.sender.actor_type, queue.slot) in self._window.slots

    async def _deliver_all(self, queue: _Queue) -> None:
        await asyncio.sleep(0)  # an eager task would run in the middle of the sender's commit
        while queue.may_have_rows and self._owns(queue):
            try:
                await self._deliver_first(queue)
            except Exception as error:  # noqa: BLE001  # whatever a store raises, the messages must not be forgotten
                queue.may_have_rows = True
                self._back_off(queue)
                self._log_delay(queue.sender, str(error))
                if queue.failures >= REPORT_THRESHOLD:
                    problem = f"messages from {queue.sender!s:.180} keep failing with {type(error).__name__}"
                    self._problems.setdefault(queue, problem)
            # Even a long backoff reads the store regularly, because an operator may have dropped the message.
            wait_ms = min(queue.due_ms - self._clock.now_ms(), self._settings.retry_max_ms)
            await asyncio.sleep(wait_ms / 1000)
        del self._queues[get_type_digest(queue.name)][queue.sender, queue.name]
        self._problems.pop(queue, None)

    async def _deliver_first(self, queue: _Queue) -> None:
        """Attempt the queue's first message if it is due."""
        permits = self._permits[get_type_digest(queue.name), queue.failures > 0]
        await permits.acquire()
        with ExitStack() as permit:
            permit.callback(permits.release)
            row = await self._load_first(queue) if self._owns(queue) else None
            if row is not None and self._clock.now_ms() >= queue.due_ms:
                await self._attempt(queue, row, permit.close)

    async def _load_first(self, queue: _Queue) -> Reminder | None:
        queue.may_have_rows = False
        row = await self._store.load_message(queue.sender, queue.name)
        if row is None:
            self._problems.pop(queue, None)
            await self._resolve_doubts(queue)
            queue.failures = queue.due_ms = 0
            return None
        queue.may_have_rows = True
        if row.token == queue.acknowledged:  # without a backoff, this would be a busy loop
            queue.acknowledged = ""
            raise StoreError(f"message {row.token} is still stored after its delivery: do all hosts use one store?")
        if row.token != queue.first:
            queue.first = row.token
            queue.failures = 0
            queue.crashes = row.unfinished
            self._delay_after_crashes(queue)
            self._report(queue, row)
        return row

    async def _resolve_doubts(self, queue: _Queue) -> None:
        """Make sure that no late commit can add to a queue that looks empty, and then have it read again."""
        if doubts := queue.doubts:
            activation = self._dispatcher.activate(queue.sender.actor_type, queue.sender.actor_id)
            await activation.transaction.synchronize()
            queue.doubts -= doubts
            queue.may_have_rows = True

    async def _attempt(self, queue: _Queue, row: Reminder, release_permit: Callable[[], None]) -> None:
        message = decode_row(row)
        arguments = mark_as_message(message.arguments, MessageId(row.key, row.name, row.token))
        queue.crashes = min(queue.crashes, row.unfinished)  # a former owner may have corrected the count
        row = evolve(row, attempts=row.attempts + 1, unfinished=queue.crashes)
        await self._store.update_message(evolve(row, unfinished=row.unfinished + 1))
        if not self._owns(queue):
            await self._store.update_message(row)
            return
        self._attempts[queue] = row
        timer = asyncio.get_running_loop().call_later(SLOW_CALL_MS / 1000, release_permit)
        try:
            await self._client.call(message.actor_type, message.actor_id, message.method, arguments)
        except CallError as error:
            await self._record_failure(queue, row, error)
        else:
            queue.acknowledged = row.token
        finally:
            timer.cancel()
            self._attempts.pop(queue, None)

    async def _record_failure(self, queue: _Queue, row: Reminder, error: CallError) -> None:
        # Only a run that its host survived resets the count of crashes. An attempt that found no host must keep it,
        # since that is just what follows a crash.
        if error._lost_host:  # noqa: SLF001
            queue.crashes += 1
            self._delay_after_crashes(queue)
        elif not error.definite:
            queue.crashes = 0
        self._back_off(queue)
        if isinstance(error, ActorFailedError):  # the receiver's host has logged it
            text = f"{error.error_type}: {error.text}"
        else:
            text = f"{type(error).__name__}: {error}"
            self._log_delay(queue.sender, text)
        row = with_error(evolve(row, unfinished=queue.crashes), f"{text:.300}")
        self._report(queue, row)
        await self._store.update_message(row)

    def _delay_after_crashes(self, queue: _Queue) -> None:
        queue.due_ms = self._clock.now_ms()
        if delay_ms := self._settings.compute_crash_backoff_ms(queue.crashes):
            # Without jitter, each message that was running at the crash would be retried beside the one that caused it.
            queue.due_ms += self._random.randint(delay_ms // 2, delay_ms)

    def _back_off(self, queue: _Queue) -> None:
        queue.failures += 1
        queue.due_ms = max(queue.due_ms, self._clock.now_ms() + self._settings.compute_backoff_ms(queue.failures))

    def _log_delay(self, sender: ActorKey, error: str) -> None:
        """Warn at most once a minute, since an outage fails every delivery."""
        if self._throttle.record_failure(asyncio.get_running_loop().time()):
            log.warning("messages are late; retrying", sender=str(sender), error=error)

    def _report(self, queue: _Queue, row: Reminder) -> None:
        if row.attempts < REPORT_THRESHOLD:
            self._problems.pop(queue, None)
            return
        # The text becomes a metric's label. An age or a count in it would keep restarting the alert's waiting period.
        message = decode_row(row)
        sent = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(row.set_ms // 1000))
        failure = f"keeps failing with {message.error.partition(':')[0]:.60}"
        if row.unfinished >= REPORT_THRESHOLD or not message.error:
            failure = "keeps losing its host"
        self._problems[queue] = (
            f"message {row.token} from {row.key.actor_type:.60}/{_shorten(row.key.actor_id, 150)} to "
            f"{message.actor_type:.60}/{_shorten(message.actor_id, 60)}.{message.method:.60}, "
            f"pending since {sent}, {failure}"
        )

    def describe_problems(self) -> Iterator[str]:
        """Yield a sentence for operators about each message that keeps failing."""
        return (problem for queue, problem in self._problems.items() if self._owns(queue))

    def handle_move(self) -> None:
        """Record that the running attempts of senders that have moved did not crash this host, which may stop soon."""
        for queue in [each for each in self._attempts if not self._owns(each)]:
            self._start(self._restore(self._attempts.pop(queue)))

    async def _restore(self, row: Reminder) -> None:
        with suppress(StoreError):  # the next owner just waits longer
            await self._store.update_message(row)

    def close(self) -> list[asyncio.Task[None]]:
        """Start no more deliveries. Returns the running ones, for the caller to cancel. Idempotent."""
        self._closed = True
        return list(self._tasks)


def _shorten(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}..."
