"""Records idempotent calls to one actor on real hosts, over several periods of their keys.

Calls differ in their timeouts and periods, so receipts expire out of order. Commits fail, replies are lost, and the
actor moves, crashes or is deleted.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from random import Random
from typing import ClassVar, override
from unittest.mock import patch

from attrs import frozen

from callboard.host import (
    Actor,
    ActorFailedError,
    CallError,
    Commit,
    KeyReusedError,
    OutcomeUnknownError,
    RetryLaterError,
    method,
    persistent,
)
from callboard.host.actor.state import Persistent
from callboard.host.common.idempotency import KEY_ARGUMENT, AnswerKind, decode_key, decode_parts
from callboard.host.common.invocation import Invocation
from callboard.host.runtime.transactions import receipts
from callboard.host.stores.rows.receipts import CALLERS_KEYS, GENERATED_KEYS, decode_receipt, name_receipt
from callboard.testing import ActorTestCluster
from harness.traces.actor_runs import FaultyStore, Recorder, disturb, tap_calls
from harness.traces.simulation import Recording

CALLS = 14
PERIODS_S = {"add": 30, "add_for_long": 300}
TIMEOUTS_S = (5, 5, 30, 300)
GAPS_S = (0, 0.01, 0.01, 1, 20, 50)
OUTCOMES = {"ValueError": "exception", "RetryLaterError": "rejected"}
RECENT_MAX = 2
"""Low enough that the host forgets keys in a short run."""
STATE = Persistent(list[tuple[int, int]], 1, None)
"""The key's number and the argument of each stored run."""

_call_number = ContextVar("call_number", default=0)


@frozen
class Key:
    """A key that callers may use until `ends_s`. The client generates it unless it `is_own`."""

    number: int
    is_own: bool
    method: str
    ends_s: float


class Counter(Actor):
    """Its methods succeed, raise, decline or save halfway, at random."""

    runs = persistent(list[tuple[int, int]])
    recorder: ClassVar[Recorder]

    @override
    async def on_activate(self) -> None:
        self.recorder.record("Activate")

    async def _add(self, key: int, argument: int) -> None:
        self.runs.append((key, argument))
        match self.recorder.random.choice(["return", "return", "pause", "save", "raise", "decline"]):
            case "pause":
                await self.recorder.pause()
            case "save":
                await self.context.save_state()
            case "raise":
                raise ValueError(key)
            case "decline":
                raise RetryLaterError(str(key))

    @method(idempotent=timedelta(seconds=PERIODS_S["add"]))
    async def add(self, key: int, argument: int) -> None:
        """Run with a short period."""
        await self._add(key, argument)

    @method(idempotent=timedelta(seconds=PERIODS_S["add_for_long"]))
    async def add_for_long(self, key: int, argument: int) -> None:
        """Run with a long period."""
        await self._add(key, argument)

    @method
    async def delete(self) -> None:
        """Delete the actor."""
        await self.context.delete()


class Pipelined(Counter):
    """Its calls begin before earlier receipts are stored."""

    type_name = "Counter"
    pipeline_turns = True


class RecordingStore(FaultyStore):
    """Records the runs and the receipts that each applied commit has added or removed."""

    def __init__(self, recorder: Recorder, fault_share: float) -> None:
        super().__init__(recorder, fault_share)
        self._runs: list[tuple[int, int]] = []

    @override
    def is_traced(self, commit: Commit) -> bool:
        return bool(commit.entries or commit.delete or STATE.decode(commit.value))

    @override
    def record(self, event: str, commit: Commit) -> None:
        if event != "Arrive":
            return
        before = self._runs
        if commit.value is not None or commit.delete:
            self._runs = STATE.decode(commit.value)
        self.recorder.record(
            "Commit",
            at_s=asyncio.get_running_loop().time(),
            runs=self._runs[len(before) :],
            receipts={name: value and _describe(value) for name, value in commit.entries if _is_receipt(name)},
            stored={name for name, _ in self._entries.get(commit.key, ()) if _is_receipt(name)},
            deletes=commit.delete,
        )


def _is_receipt(entry: bytes) -> bool:
    return entry.startswith((CALLERS_KEYS.first, GENERATED_KEYS.first))


def _describe(stored: bytes) -> tuple[str, int]:
    """Return a receipt's answer and its expiry, which tells one run from another."""
    receipt = decode_receipt(stored)
    failure = "exception" if b"ValueError" in receipt.payload else "unknown"
    return "result" if receipt.kind is AnswerKind.RESULT else failure, receipt.expires_ms


async def _tap(call: Invocation, send: Callable[[], Awaitable[bytes]]) -> bytes:
    """Record each attempt of a call with a key, and lose some of the replies."""
    recorder, number = Counter.recorder, _call_number.get()
    if not number:
        return await send()
    recorder.record("Send", c=number, receipt=name_receipt(decode_key(decode_parts(call.arguments)[KEY_ARGUMENT])))
    try:
        reply = await send()
    except CallError as error:
        if error.definite:
            recorder.record("Refused", c=number)
        raise
    if recorder.random.random() < 0.25:
        raise OutcomeUnknownError("the reply was lost")
    return reply


async def _call(cluster: ActorTestCluster, number: int, key: Key, timeout_s: int) -> None:
    recorder = Counter.recorder
    argument = recorder.random.choice([1, 1, 1, 2])
    deadline_s = asyncio.get_running_loop().time() + timeout_s
    recorder.record("Call", c=number, k=key.number, argument=argument, deadline_s=deadline_s, ends_s=key.ends_s)
    text = f"key {key.number * 5 % CALLS}" if key.is_own else None  # not in ascending order
    actor = cluster.client.actor(Counter, "counter", timeout_ms=1000 * timeout_s, idempotency_key=text)
    _call_number.set(number)
    try:
        await getattr(actor, key.method)(key.number, argument)
    except KeyReusedError:
        what = "reused"
    except CallError as error:
        raised = error.error_type if isinstance(error, ActorFailedError) else ""
        what = "rejected" if error.definite else OUTCOMES.get(raised, "unknown")
    else:
        what = "result"
    recorder.record("Return", c=number, what=what)


async def _run_calls(actor_class: type[Counter], recorder: Recorder) -> None:
    random, loop = recorder.random, asyncio.get_running_loop()
    store = RecordingStore(recorder, random.choice([0.05, 0.15, 0.3]))
    keys: list[Key] = []
    async with ActorTestCluster([actor_class], hosts=2, store=store) as cluster:
        async with asyncio.TaskGroup() as calls:
            disturbed, deleted = random.randint(1, 2 * CALLS), random.randint(1, 2 * CALLS)
            for number in range(1, CALLS + 1):
                timeout_s = random.choice(TIMEOUTS_S)
                usable = [key for key in keys if key.is_own and loop.time() + timeout_s <= key.ends_s]
                if not usable or random.random() < 0.4:
                    is_own, name = random.random() < 0.6, random.choice(["add", "add", "add_for_long"])
                    lasts_s = PERIODS_S[name] if is_own else timeout_s
                    timeout_s = min(timeout_s, lasts_s)  # no attempt may come after the period
                    usable = [Key(len(keys) + 1, is_own, name, loop.time() + lasts_s)]
                    keys += usable
                calls.create_task(_call(cluster, number, random.choice(usable), timeout_s))
                await asyncio.sleep(random.choice(GAPS_S))
                if number == disturbed:
                    await disturb(cluster, Counter, "counter", kills=number % 2 == 1)
                if number == deleted:
                    with suppress(CallError):
                        await cluster.client.actor(Counter, "counter").delete()
        await cluster.advance(400_000)
        await asyncio.gather(*store.late)


def record_receipts(seed: int) -> Recording:
    """Run one seed. Odd ones use `pipeline_turns`."""
    recorder = Counter.recorder = Recorder(Random(seed))
    with tap_calls(_tap), patch.object(receipts, "RECENT_MAX", RECENT_MAX):
        return recorder.run(_run_calls(Pipelined if seed % 2 else Counter, recorder))
