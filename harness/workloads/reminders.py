"""Reminders and timers, which callers set, replace and cancel at about the time of their delivery."""

import asyncio
import math
from collections.abc import Iterator
from functools import partial

from callboard.core.state.versions import Policy
from callboard.host import Actor, ReminderQuery, method
from harness.checkers.history import History, Outcome
from harness.checkers.violation import PropertyViolation
from harness.workloads.base import CLOCK_SET, RecordedWorkload, Suite

BEAT_MS = 300


class Alarm(Actor):
    """Has reminders and a timer, and records each delivery of a reminder."""

    @method
    async def remind(self, name: str, due_ms: int, token: str) -> None:
        """Set a reminder."""
        with Suite.current.record_turn(self, "remind", token):
            await self.context.remind(name, due_ms=due_ms, payload=token.encode())

    @method(interleave=True)
    async def replace(self, name: str, due_ms: int, token: str) -> None:
        """Replace a reminder, possibly during its delivery."""
        await self.context.remind(name, due_ms=due_ms, payload=token.encode())

    @method
    async def beat(self, token: str) -> None:
        """Set a periodic reminder."""
        with Suite.current.record_turn(self, "beat", token):
            await self.context.remind("beat", due_ms=BEAT_MS, period_ms=BEAT_MS, payload=token.encode())

    @method(interleave=True)
    async def forget(self, name: str, _token: str) -> bool:
        """Cancel a reminder, possibly during its delivery. Return whether it existed."""
        return await self.context.cancel_reminder(name)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Take a moment, and record the delivery. The periodic reminder cancels itself after some deliveries."""
        with Suite.current.record_turn(self, "on_reminder"):
            recorder, due_ms = Suite.current.recorder, round(1000 * self.context.due.timestamp())
            which = {"alarm": self.context.actor_id, "name": name, "set_by": payload.decode()}
            begun_ns = recorder.now_ns()
            await asyncio.sleep(0.008)
            recorder.note("reminded", begun_ns=begun_ns, due_ms=due_ms, **which)
            if name == "beat" and due_ms // BEAT_MS % 4 == 0:
                await self.context.cancel_reminder(name)

    @method
    async def tick(self, token: str) -> None:
        """Start a timer."""
        with Suite.current.record_turn(self, "tick", token):
            self.context.start_timer("tick", self._tick, due_ms=30, period_ms=400)

    async def _tick(self) -> None:
        with Suite.current.record_turn(self, "timer"):
            await asyncio.sleep(0.003)


class Reminders(RecordedWorkload):
    """Checks `RemindersFire`."""

    name = "reminders"
    meaning = "reminders fire on schedule, and not once cancelled"
    actors = (Alarm,)
    think_factor = 7
    required_counts = ("delivered",)

    async def step(self, number: int) -> None:
        """Start a timer, or set a reminder. If that is due soon, replace or cancel it."""
        random, actor_id, name = self.random, self.pick_id(), f"n{number}"
        alarm, key = self.client.actor(Alarm, actor_id), f"Alarm/{actor_id}"
        if random.random() < 1 / 3:
            function = random.choice(["tick", "beat"])
            await self.record(function, key, getattr(alarm, function))
            return
        due_ms = random.choice([20, 20, 500, 3000])
        operation = await self.record("remind", key, partial(alarm.remind, name, due_ms), name)
        if operation.outcome is Outcome.OK and due_ms == 20:
            await asyncio.sleep(random.randrange(10, 35) / 1000)
            if random.random() < 0.7:
                await self.record("remind", key, partial(alarm.replace, name, random.choice([0, 50])), name)
            else:
                await self.record("forget", key, partial(alarm.forget, name), name)

    async def finish(self) -> None:
        """Wait until only periodic reminders are stored, and record the names of any others."""
        async for _ in self.poll():
            stored = await self.store.list_reminders(ReminderQuery(self.namespace, Alarm.__name__, limit=1000))
            if not (names := [each.name for each in stored if each.name != "beat"]):
                break
        self.note("reminders_left", names=names)

    @staticmethod
    def count(history: History) -> dict[str, int]:
        """Count the deliveries."""
        return {"delivered": sum(1 for _ in history.iter_notes("reminded"))}

    @staticmethod
    def find_violations(history: History, policy: Policy) -> Iterator[PropertyViolation]:
        """Yield each reminder that was lost, is late, has drifted, or was delivered after its cancellation."""
        violation, has_steady_clocks = (
            partial(PropertyViolation, "RemindersFire"),
            not any(history.iter_notes(CLOCK_SET)),
        )
        deliveries = [note.fields for note in history.iter_notes("reminded")]
        forgets = {each.argument: each for each in history.operations if each.function == "forget"}
        first_ms: dict[str, int] = {}
        for each in deliveries:
            since_ms = each["due_ms"] - first_ms.setdefault(each["set_by"], each["due_ms"])
            if each["name"] == "beat" and since_ms % BEAT_MS and has_steady_clocks:
                yield violation("the periodic reminder of alarm {alarm} drifted from its schedule".format_map(each))
            forget = forgets.get(each["name"]) if policy is Policy.EXCLUSIVE else None
            if forget and forget.outcome is Outcome.OK and each["begun_ns"] > (forget.returned_ns or math.inf):
                yield violation("{name} of alarm {alarm} is delivered after it was cancelled".format_map(each))
        sets = (each for each in history.operations if each.function == "remind" and each.outcome is not Outcome.FAIL)
        newest = {each.argument: each for each in sets}
        for left in (note.fields["names"] for note in history.iter_notes("reminders_left")):
            for name, call in newest.items():
                if name in left:
                    if has_steady_clocks:
                        yield violation(f"{name} of {call.key} was due long ago, and is still in the store")
                elif call.outcome is Outcome.OK and str(call.number) not in first_ms and name not in forgets:
                    yield violation(f"{name} of {call.key} was acknowledged, and is neither delivered nor in the store")
