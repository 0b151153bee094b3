"""Records the messages from one actor to another on real hosts, while commits fail and either actor moves or crashes.

Each message carries its number, which the sender counts in its state. The receiver's state lists those that it got.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from random import Random
from typing import ClassVar, override

import msgspec

from callboard.host import Actor, CallError, Commit, method, persistent
from callboard.host.actor.envelopes import FOLLOWS, MESSAGE_ID
from callboard.host.actor.state import Persistent
from callboard.host.common.idempotency import decode_parts
from callboard.host.common.invocation import Invocation
from callboard.host.stores.base import ALARM, ActorKey, Reminder
from callboard.host.stores.entries import EntryRange
from callboard.host.stores.rows.delayed import NEVER, SCHEDULED, decode_entry
from callboard.host.stores.rows.messages import decode_row
from callboard.testing import ActorTestCluster
from harness.traces.actor_runs import FaultyStore, Recorder, disturb, tap_calls
from harness.traces.simulation import Recording

CALLS = 12
RECEIVED = Persistent(list[int], 1, None)


class Receiver(Actor):
    """Its method sometimes pauses or raises."""

    received = persistent(list[int])
    recorder: ClassVar[Recorder]

    @override
    async def on_activate(self) -> None:
        self._activation = next(self.recorder.numbers)
        self.recorder.record("ActivateReceiver", activation=self._activation, is_pipelined=self.pipeline_turns)

    @method
    async def receive(self, number: int) -> None:
        """Handle a message."""
        self.recorder.record("Begin", activation=self._activation, m=number)
        try:
            self.received.append(number)
            await self._work()
        except BaseException:
            self.recorder.record("Fail", activation=self._activation, m=number)
            raise

    async def _work(self) -> None:
        if self.recorder.random.random() < 0.3:
            await self.recorder.pause()
        if self.recorder.random.random() < 0.05:
            raise ValueError


class Pipelined(Receiver):
    """Its messages share commits."""

    type_name = "Receiver"
    pipeline_turns = True


class Sender(Actor):
    """Numbers its messages from 1."""

    sends_messages = True
    sent = persistent(list[int])

    @override
    async def on_activate(self) -> None:
        Receiver.recorder.record("ActivateSender", sent=len(self.sent))

    @method
    async def send(self, count: int, is_delayed: bool) -> None:
        """Send several messages in one turn. Delayed ones are due at a whole second."""
        for _ in range(count):
            delay = timedelta(seconds=Receiver.recorder.random.randint(2, 5))
            due = self.context.now().replace(microsecond=0) + delay if is_delayed else None
            self.sent.append(len(self.sent) + 1)
            await self.context.send(Receiver, "receiver", due=due).receive(len(self.sent))


class RecordingStore(FaultyStore):
    """Records the commits that send or deliver messages."""

    wall_ms: Callable[[], int]

    def __init__(self, recorder: Recorder, fault_share: float) -> None:
        super().__init__(recorder, fault_share)
        self.numbers: dict[str, int] = {}
        """Of the messages, by the names of their rows."""

    @override
    def is_traced(self, commit: Commit) -> bool:
        return bool(commit.messages or commit.delivered or commit.entries or commit.reminders or _read(commit))

    @override
    def record(self, event: str, commit: Commit) -> None:
        self.numbers |= {row.name: _read_number(row) for row in commit.messages}
        names = [row.name for row in commit.messages] + [message.name for message in commit.delivered]
        self.recorder.record(
            event,
            by=commit.key.actor_type.lower(),
            messages=[self.numbers[name] for name in names],
            received=_read(commit),
            rows=set(map(_read_number, self._list_rows())),
            delayed=self._list_delayed(commit.key),
            alarm_ms=alarm.due_at_ms if (alarm := self._reminders.get(commit.key, {}).get(ALARM)) else NEVER,
        )

    @override
    async def read_entries(self, key: ActorKey, version: int, wanted: EntryRange) -> dict[bytes, bytes]:
        if wanted.first == SCHEDULED.first:  # the range ends behind the time that the host has read
            read_ms = int(wanted.end.removeprefix(SCHEDULED.first), 16) - 1
            self.recorder.record("ReadDue", now_ms=min(read_ms, self.wall_ms()))
        return await super().read_entries(key, version, wanted)

    def _list_rows(self) -> list[Reminder]:
        return [row for rows in self._reminders.values() for row in rows.values() if row.name != ALARM]

    def _list_delayed(self, key: ActorKey) -> dict[int, int]:
        """Return the due time of each delayed message that is stored."""
        rows = (decode_entry(key, *each) for each in self._entries.get(key, ()) if each[0].startswith(SCHEDULED.first))
        return {_read_number(row): row.due_at_ms for row in rows}

    def drop_message(self) -> None:
        """Delete one of the oldest rows, as `callboard actor drop-message` does in a database."""
        if rows := self._list_rows()[:3]:
            row = self.recorder.random.choice(rows)
            self._delete_row(row.key, row.name, row.token)
            self.recorder.record("DropMessage", m=_read_number(row))


def _read(commit: Commit) -> list[int]:
    return list(RECEIVED.decode(commit.value))


def _read_number(row: Reminder) -> int:
    return int(msgspec.msgpack.decode(decode_row(row).arguments)["number"])


async def _tap(store: RecordingStore, call: Invocation, send: Callable[[], Awaitable[bytes]]) -> bytes:
    """Record each call that delivers a message, and delay some, so that they overtake each other."""
    if MESSAGE_ID in (parts := decode_parts(call.arguments)):
        follows = store.numbers[msgspec.msgpack.decode(parts[FOLLOWS])] if FOLLOWS in parts else 0
        store.recorder.record("Call", m=msgspec.msgpack.decode(parts["number"]), follows=follows)
        if store.recorder.random.random() < 0.15:
            await store.recorder.pause()
    return await send()


async def _send(cluster: ActorTestCluster, count: int, *, is_delayed: bool) -> None:
    with suppress(CallError):
        await cluster.client.actor(Sender, "sender").send(count, is_delayed)


async def _run_calls(receiver: type[Receiver], store: RecordingStore, *, is_delayed: bool) -> None:
    random = store.recorder.random
    async with ActorTestCluster([Sender, receiver], hosts=3, store=store) as cluster:
        store.wall_ms = cluster.clock.wall_ms
        store.recorder.record("Start", now_ms=store.wall_ms(), is_delayed=is_delayed)
        async with asyncio.TaskGroup() as calls:
            disturbed, dropped = random.randrange(CALLS), random.sample(range(CALLS), 2)
            for number in range(CALLS):
                calls.create_task(_send(cluster, random.randint(1, 4), is_delayed=is_delayed))
                await asyncio.sleep(random.choice([0.01, 0.04, 0.1, 2]))
                if number in dropped:
                    store.drop_message()
                if number == disturbed:
                    actor = random.choice([(Sender, "sender"), (Receiver, "receiver")])
                    await disturb(cluster, *actor, kills=number % 2 == 1)
        await cluster.advance(30_000)
        await asyncio.gather(*store.late)


def record_messages(seed: int) -> Recording:
    """Run one seed. In odd ones, the receiver has `pipeline_turns`. Every third one delays its messages."""
    recorder = Receiver.recorder = Recorder(Random(seed))
    store = RecordingStore(recorder, recorder.random.choice([0.05, 0.15, 0.3]))
    with tap_calls(partial(_tap, store)):
        return recorder.run(_run_calls(Pipelined if seed % 2 else Receiver, store, is_delayed=seed % 3 == 2))
