"""Actors that issue tickets in streams, batches and pipelines. A ticket must be stored when a caller receives it."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, suppress
from functools import partial

from callboard.core.state.versions import Policy
from callboard.host import Actor, ActorKey, StoreError, method, persistent, scan_state
from callboard.host.common.results import AHEAD_MAX
from harness.checkers.history import History, Outcome
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import STREAM, PlannedError, RecordedWorkload, Suite

ROLLED_BACK = "rolled back"


def format_ticket(token: object, number: int = 0) -> str:
    """Return a ticket that is not a substring of any other."""
    return f"<{token}.{number}>"


class Dispenser(Actor):
    """Streams tickets while other calls read them."""

    idle_timeout_ms = 3000
    issued = persistent(list[str])

    @method
    async def issue(self, count: int, hold_ms: int, raises: bool, token: str) -> AsyncGenerator[str]:
        """Stream new tickets. With `raises`, fail before sending the last one, so that it is rolled back."""
        with Suite.current.record_turn(self, "issue", token):
            for number in range(count):
                self.issued.append(format_ticket(token, number))
                if hold_ms:
                    await asyncio.sleep(hold_ms / 1000)
                if raises and number == count - 1:
                    raise PlannedError(token)
                yield format_ticket(token, number)

    @method(interleave=True)
    async def newest(self, _token: str) -> str:
        """Return the newest ticket, which a turn may not have saved yet; empty if there is none."""
        return self.issued[-1] if self.issued else ""

    @method(interleave=True)
    async def watch(self, count: int, pause_ms: int, token: str) -> AsyncGenerator[str]:
        """Yield the newest ticket `count` times."""
        for _ in range(count):
            yield await self.newest(token)
            await asyncio.sleep(pause_ms / 1000)


class Turnstile(Actor):
    """Issues single tickets. Queued calls run as a batch, with one commit."""

    idle_timeout_ms = 3000
    batch_turns = True
    issued = persistent(list[str])

    @method
    async def enter(self, ending: str, token: str) -> str:
        """Issue a ticket unless `ending` is "reads", and return the newest. With "raises", it must be rolled back."""
        with Suite.current.record_turn(self, "enter", token):
            if ROLLED_BACK in self.issued:
                Tickets.report("TurnsAreAtomic", f"{self.context.actor_type} kept the changes of a turn that raised")
            if ending == "raises":
                self.issued.append(ROLLED_BACK)
                raise PlannedError(token)
            if ending != "reads":
                self.issued.append(format_ticket(token))
            return self.issued[-1] if self.issued else ""

    @method
    async def enter_alone(self, ending: str, token: str) -> str:
        """Like `enter`, but the `await` keeps the turn out of batches."""
        return await self.enter(ending, token)


class PipelinedTurnstile(Turnstile):
    """A turn begins while earlier ones wait for the store, and all that wait share the next commit."""

    batch_turns = False
    pipeline_turns = True


class Tickets(RecordedWorkload):
    """Checks `SeenIsStored`, and that a call issues its tickets at most once, and none if it fails."""

    name = "tickets"
    meaning = "streamed, batched and pipelined results are stored first"
    actors = (Dispenser, Turnstile, PipelinedTurnstile)
    callers = 6
    think_factor = 4
    required_counts = ("seen", "batched", "pipelined")

    async def step(self, _number: int) -> None:
        """Issue tickets, watch them, do both concurrently, or send a burst of calls to a turnstile."""
        actor_id, choice = self.pick_id(), self.random.randrange(6)
        if choice < 2:
            await self._enter_together(Turnstile if choice else PipelinedTurnstile, actor_id)
            return
        async with asyncio.TaskGroup() as calls:
            if choice < 4:
                calls.create_task(self._issue(actor_id))
            if choice > 2:
                calls.create_task(self._watch(actor_id))

    async def _issue(self, actor_id: str) -> None:
        random, dispenser = self.random, self.client.actor(Dispenser, actor_id)
        issue = partial(dispenser.issue, random.randint(1, 3), random.choice([0, 3]), random.random() < 0.2)
        await self._read("issue", actor_id, issue)

    async def _watch(self, actor_id: str) -> None:
        dispenser = self.client.actor(Dispenser, actor_id)
        if self.random.random() < 0.4:
            operation = await self.record("newest", f"Dispenser/{actor_id}", dispenser.newest)
            await self._check_is_stored(operation.key, operation.result)
        else:
            count, pause_ms = (AHEAD_MAX + 4, 0) if self.random.random() < 0.1 else (4, 2)
            await self._read("watch", actor_id, partial(dispenser.watch, count, pause_ms))

    async def _read(self, function: str, actor_id: str, stream: Callable[[str], AsyncGenerator[str]]) -> None:
        """Read streamed tickets as one operation. The reader is slow after one of them, and may leave after one."""
        slow_after, leaves_after = self.random.randrange(3), self.random.randrange(8)
        key, slow_ms = f"Dispenser/{actor_id}", self.suite.draw_pause_ms(self.random)

        async def read(token: str) -> int:
            count, previous = 0, ""
            async with aclosing(stream(token)) as tickets:
                async for ticket in tickets:
                    if ticket != previous:
                        await self._check_is_stored(key, previous := ticket)
                    if function == "issue" and ticket != format_ticket(token, count):
                        self.report("DefiniteOrUnknown", f"operation {token} repeats or skips a result at {ticket}")
                    if count == leaves_after < 2:
                        break
                    if count == slow_after:
                        await asyncio.sleep(slow_ms / 1000)
                    count += 1
            return count

        await self.record(function, key, read, STREAM)

    async def _enter_together(self, kind: type[Turnstile], actor_id: str) -> None:
        """Make several calls together, so that they queue up and share a commit, and then one that commits alone."""
        turnstile = self.client.actor(kind, actor_id)

        async def enter(ending: str) -> None:
            call = partial(turnstile.enter_alone if self.random.random() < 0.25 else turnstile.enter, ending)
            operation = await self.record("enter", f"{kind.__name__}/{actor_id}", call)
            await self._check_is_stored(operation.key, operation.result)

        async with asyncio.TaskGroup() as calls:
            for ending in self.random.choices(["writes", "reads", "raises"], [8, 2, 1], k=5):
                calls.create_task(enter(ending))
        await enter("writes")

    async def _check_is_stored(self, key: str, ticket: str | None) -> None:
        """Look for a ticket in the store as soon as a caller has received it."""
        if ticket:
            self.note("seen", key=key, ticket=ticket)
            with suppress(StoreError):  # the final state still has to contain it
                stored = await self.store.load(ActorKey(self.namespace, *key.split("/")), 0)
                if ticket.encode() not in (stored.value or b""):
                    self.report("SeenIsStored", f"a caller got ticket {ticket} of {key} before it was stored")

    async def finish(self) -> None:
        """Record each actor's stored tickets, and the number of its commits."""
        for kind in self.actors:
            async for actor_id, tickets in scan_state(self.store, self.namespace, kind, kind.issued):
                stored = await self.store.load(ActorKey(self.namespace, kind.__name__, actor_id), 0)
                self.note("issued", key=f"{kind.__name__}/{actor_id}", tickets=tickets, commits=stored.version)
        self.note("all_issued")

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the tickets that callers saw, and a lower bound of those that shared a commit with another."""
        shared = Counter[str]()
        for each in (note.fields for note in history.iter_notes("issued")):
            shared[each["key"].partition("/")[0]] += max(0, len(each["tickets"]) - each["commits"])
        seen = sum(1 for _ in history.iter_notes("seen"))
        return {"seen": seen, "batched": shared["Turnstile"], "pipelined": shared["PipelinedTurnstile"]}

    @staticmethod
    def find_violations(history: History, _policy: Policy) -> Iterator[PropertyViolation]:
        """Compare the stored tickets with what callers were told."""
        issued = {note.fields["key"]: Counter(note.fields["tickets"]) for note in history.iter_notes("issued")}
        for seen in (
            (note.fields for note in history.iter_notes("seen")) if any(history.iter_notes("all_issued")) else ()
        ):
            if seen["ticket"] not in issued.get(seen["key"], ()):
                yield PropertyViolation("SeenIsStored", "ticket {ticket} of {key} is lost at the end".format_map(seen))
        rejected = {format_ticket(each.number) for each in history.operations if each.outcome is Outcome.FAIL}
        for key, tickets in issued.items():
            for ticket, count in tickets.items():
                if ticket == ROLLED_BACK:
                    yield PropertyViolation("TurnsAreAtomic", f"{key} stored the changes of a turn that raised")
                elif count > (ticket not in rejected):
                    yield PropertyViolation("DefiniteOrUnknown", f"{key} has ticket {ticket} {count} times")
