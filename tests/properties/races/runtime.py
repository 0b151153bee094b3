"""Race machines for one host's runtime, interleaving calls, turns, store operations and grant changes."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from callboard.host import Actor, ActorKey, CallError, DeactivationReason, method, persistent
from callboard.host.common.errors import (
    ActivationFailedError,
    BrokenActivationError,
    BusyError,
    OutcomeUnknownError,
    StoreUnavailableError,
)
from callboard.host.common.limits import RuntimeLimits
from callboard.host.execution.turn import get_current_turn
from callboard.host.runtime.turns.executor import CLOSE_GRACE_MS
from callboard.host.serialization.declaration import MARK
from callboard.testing.virtual_time import advance, settle
from tests.properties.races.one_host import OneHost
from tests.support.races.held import Event, do_nothing
from tests.support.single_host import NAMESPACE, SETTINGS

# -- what is stored --------------------------------------------------------------------------------------------------


class Journal(Actor):
    """Each call adds its number, and returns all numbers that it sees."""

    entries = persistent(list[int])

    def add(self, number: int) -> list[int]:
        OneHost.current.turns[number] = get_current_turn()
        self.entries.append(number)
        return self.entries

    @method
    async def work(self, number: int) -> list[int]:
        self.add(number)
        await OneHost.current.gate.run("work", do_nothing)
        return self.entries

    @method
    async def note(self, number: int) -> list[int]:
        return self.add(number)

    @method
    async def remind(self, number: int) -> list[int]:
        self.add(number)
        OneHost.current.reminding.add(number)
        await self.context.remind("later", due_ms=1_000_000, payload=b"%d" % number)
        return self.entries

    @method(interleave=True)
    async def remind_interleaved(self, number: int) -> list[int]:
        OneHost.current.turns[number] = get_current_turn()
        await self.context.remind("beside", due_ms=1_000_000)
        return self.entries

    @method
    async def deactivate(self, number: int) -> list[int]:
        self.context.deactivate()
        return self.add(number)

    @method
    async def count(self, number: int) -> AsyncIterator[list[int]]:
        for step in range(3):
            yield self.add(number + step)

    @method(interleave=True)
    async def follow(self, number: int) -> AsyncIterator[list[int]]:
        OneHost.current.turns[number] = get_current_turn()
        for _ in range(3):
            yield self.entries
            await asyncio.sleep(0)

    async def on_reminder(self, name: str, payload: bytes) -> None: ...


class Saves(OneHost):
    """Everything that a caller has seen stays stored, and a call fails only if a fault affects it."""

    rule = "SeenIsStored"
    actor = Journal
    held = ("store", "work")
    pauses_ms = (300,)

    async def begin(self) -> None:
        await super().begin()
        self.seen: set[int] = set()
        self.reminding: set[int] = set()
        """The calls that also set the reminder, with their number as its payload."""
        self.call("note")
        await settle()
        self.gate.held.update(self.held)

    def events(self) -> Iterator[Event]:
        yield from super().events()
        for name in ("work", "note", "count", "remind", "remind_interleaved", "follow", "deactivate"):
            yield "a call", name, partial(self.call, name)
            yield "a call with a deadline", name, partial(self.call, name, 300)

    async def make(self, called: Any, number: int) -> None:
        work = called(number)
        if isinstance(work, AsyncIterator):
            async for entries in work:
                self.seen.update(entries)
                await self.check()
        else:
            self.seen.update(await work)
            await self.check()

    def has_cause(self, number: int, error: CallError) -> bool:
        if isinstance(error, ActivationFailedError):
            return bool(self.gate.failed)
        # A commit without a response ends the activation, and with it the subscriptions and the commits that wait.
        if isinstance(error.__cause__ or error, OutcomeUnknownError | BrokenActivationError | StoreUnavailableError):
            others = (turn for each, turn in self.turns.items() if each != number and turn is not None)
            return bool(self.gate.failed) or any(turn.cancelled or turn.method == "deactivate" for turn in others)
        return any(each.context.run(get_current_turn) is self.turns.get(number) for each in self.gate.failed)

    async def entries(self) -> set[int]:
        """Return the stored entries, after checking that the stored reminder belongs to them."""
        key = ActorKey(NAMESPACE, "Journal", "a")
        stored = (await self.store.stored.load(key, 0)).value
        entries = [] if stored is None else msgspec.msgpack.decode(stored[len(MARK) :])[1]
        reminder = await self.store.stored.load_reminder(key, "later", fence=0)
        last = next((b"%d" % each for each in reversed(entries) if each in self.reminding), None)
        assert (reminder and reminder.payload) == last, "state and reminder were committed separately"
        return set(entries)

    async def check(self) -> None:
        await super().check()
        assert self.seen <= await self.entries(), "a caller saw entries that are not stored"

    async def reuse(self) -> None:
        await self.make(self.host.actor(Journal).work, 1)

    async def end(self) -> None:
        self.call("work")
        await super().end()


class Page(Actor):
    """Loads and saves raw state from concurrent turns."""

    @method(interleave=True)
    async def load(self, _number: int) -> None:
        saved = OneHost.current.saved
        loaded = int(await self.context.load_bytes() or 0)
        OneHost.current.require(loaded >= saved, f"a load returns {loaded} after {saved} was saved")

    @method(interleave=True)
    async def save(self, number: int) -> None:
        await self.context.save_bytes(str(number).encode())
        OneHost.current.saved = number

    async def on_activate(self) -> None:
        await self.context.load_bytes()


class Accesses(OneHost):
    """Concurrent loads and saves of one activation succeed and take effect in order, if the store responds."""

    rule = "SeenIsStored"
    actor = Page
    held = ("store",)

    async def begin(self) -> None:
        await super().begin()
        self.store.replies = True
        self.saved = 0
        self.call("save")
        await settle()
        self.gate.held.add("store")

    def events(self) -> Iterator[Event]:
        for name in ("load", "save"):
            yield name, "a", partial(self.call, name)

    async def reuse(self) -> None:
        stored = await self.store.stored.load(ActorKey(NAMESPACE, "Page", "a"), 0)
        assert stored.value == b"%d" % self.saved, "the last acknowledged save is not stored"
        await self.host.actor(Page).save(1)


# -- turns and grants ------------------------------------------------------------------------------------------------

IDLE_MS, IDLE_CHECK_MS, EARLY_CALLS = 200, 20, 3


class Worker(Actor):
    """Reports its turns and hooks to the machine."""

    idle_timeout_ms = IDLE_MS

    def __init__(self) -> None:
        self.created_ms: int = OneHost.current.loop.now_ms()

    @method
    async def work(self, number: int) -> None:
        OneHost.current.begins(self, number)
        await OneHost.current.turn(self, "work")

    @method
    async def plan(self, number: int) -> None:
        OneHost.current.begins(self, number)
        self.context.start_timer("timer", partial(OneHost.current.turn, self, "work"), due_ms=100)

    @method
    async def deactivate(self, number: int) -> None:
        OneHost.current.begins(self, number)
        self.context.deactivate()

    @method
    async def resist(self, _number: int) -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await OneHost.current.gate.run("work", do_nothing)

    async def on_activate(self) -> None:
        await OneHost.current.turn(self, "hook")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        idle_ms = OneHost.current.loop.now_ms() - self.created_ms
        OneHost.current.require(
            reason is not DeactivationReason.IDLE or idle_ms >= IDLE_MS,
            f"an actor was deactivated as idle after only {idle_ms} ms",
        )
        await OneHost.current.turn(self, "hook")
        del OneHost.current.used_ms[self]


class Turns(OneHost):
    """An actor runs one turn at a time, and each call gets its turn. Idle actors are deactivated in time."""

    rule = "TurnBased"
    actor = Worker
    limits = RuntimeLimits(idle_check_ms=IDLE_CHECK_MS, early_calls_max=EARLY_CALLS)
    held = ("work", "hook")
    pauses_ms = (120, 200)

    async def begin(self) -> None:
        await super().begin()
        self.running: set[str] = set()
        self.used_ms: dict[Worker, int] = {}
        """The time of each active actor's last activity."""

    def events(self) -> Iterator[Event]:
        yield from super().events()
        yield "a call of a new actor", "work", partial(self.call, "work", actor_id=str(len(self.calls)))
        for name in ("work", "work", "plan", "deactivate"):
            yield "a call", name, partial(self.call, name)
            yield "a call with a deadline", name, partial(self.call, name, 200)

    def begins(self, worker: Worker, number: int) -> None:
        self.turns[number] = get_current_turn()
        self.used_ms[worker] = self.loop.now_ms()

    async def turn(self, worker: Worker, kind: str) -> None:
        name = worker.context.actor_id
        self.require(name not in self.running, f"actor {name} runs two turns concurrently")
        self.running.add(name)
        try:
            await self.gate.run(kind, do_nothing)
        finally:
            self.running.discard(name)
            self.used_ms[worker] = self.loop.now_ms()

    def check_at_rest(self) -> None:
        assert not self.open_calls(), f"calls {self.open_calls()} never got a turn"
        assert len(self.host._runtime.table) == len(self.used_ms), "an actor ended without on_deactivate"
        idle_ms = self.loop.now_ms() - min(self.used_ms.values(), default=self.loop.now_ms())
        assert idle_ms <= IDLE_MS + IDLE_CHECK_MS + 1, f"an actor is still active after {idle_ms} ms idle"

    async def reuse(self) -> None:
        self.call("work")
        await self.calls[max(self.calls)]
        assert max(self.calls) in self.turns, "the actor no longer serves calls"


class HeldGrants(Turns):
    """A call starts only under a grant. A host releases the slots that it has lost, and stops in time."""

    rule = "SingleActivation"
    pauses_ms = (120, 500)

    async def begin(self) -> None:
        await super().begin()
        self.owns = self.granted = True
        self.may_begin: set[int] = set()
        """Calls that were open while the slots were granted."""
        self.may_fail: set[int] = set()
        """Calls that were open when the host lost slots, or while the leader was silent."""
        self.open_max = 0
        """The peak number of open calls since the host was last idle."""

    def events(self) -> Iterator[Event]:
        yield from super().events()
        if self.host.replies:
            yield "the leader falls silent", "", partial(setattr, self.host, "replies", False)
            if not self.owns:
                yield "the slots come back", "", self._give
            elif not self.granted:
                yield "the slots are granted", "", self._grant
        else:
            yield "the leader answers again", "", self._reply
        if self.owns:
            yield "the slots move away", "", self._take_away

    def call(self, name: str, timeout_ms: int = 100_000, actor_id: str = "a") -> None:
        self.open_max = max(self.open_max, len(self.open_calls())) + 1 if self.open_calls() else 1
        super().call(name, timeout_ms, actor_id)
        if self.granted:
            self.may_begin.update(self.open_calls())

    def _take_away(self) -> None:
        self.owns = self.granted = False
        self.may_fail.update(self.open_calls())
        self.host.take_away()

    def _give(self) -> None:
        self.owns = True
        self.host.give(granted=False)

    def _grant(self) -> None:
        self.granted = True
        self.may_begin.update(self.open_calls())
        self.host.grant()

    def _reply(self) -> None:
        self.may_fail.update(self.open_calls())
        self.host.replies = True
        self.host.renew()

    def begins(self, worker: Worker, number: int) -> None:
        super().begins(worker, number)
        self.require(number in self.may_begin, f"call {number} begins without a grant")
        now_ms, expiry_ms = self.loop.now_ms(), self.host.leased_ms + SETTINGS.lease_ms
        self.require(now_ms < expiry_ms, f"call {number} has no lease at {now_ms} ms (expiry: {expiry_ms} ms)")

    def has_cause(self, number: int, error: CallError) -> bool:
        if isinstance(error, BusyError):
            return self.open_max > EARLY_CALLS
        return isinstance(error, OutcomeUnknownError) and (number in self.may_fail or not self.host.replies)

    def check_at_rest(self) -> None:
        assert self.owns or not self.host.holds(), "the host did not release an idle slot that it lost"

    async def end(self) -> None:
        self._reply()
        await advance(SETTINGS.lease_ms // 2)
        self._take_away()
        await settle()
        self.check_at_rest()
        self._give()
        self._grant()
        await super().end()

    async def stop(self) -> None:
        self.call("resist", actor_id="last")
        await advance(500)
        assert self.open_calls() == [max(self.calls)], "a call does not get its turn"
        self.may_fail.update(self.open_calls())
        self.gate.held.add("work")
        async with asyncio.timeout(CLOSE_GRACE_MS / 1000 + 0.001):
            await self.host._runtime.close()
        self.gate.release()
        self.calls[max(self.calls)].cancel()
        await advance(600)
        await super().stop()
