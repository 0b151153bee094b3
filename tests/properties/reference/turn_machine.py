"""Compares one actor's turns, hooks and reminders with `spec.model.turns`, one savepoint at a time."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import ClassVar

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from callboard.host import (
    Actor,
    ActorFailedError,
    ActorKey,
    CallError,
    DeactivationReason,
    StateStore,
    StoreError,
    VersionConflictError,
    entries,
    method,
    persistent,
)
from callboard.host.actor.state import Persistent
from callboard.host.stores.base import Reminder
from callboard.host.stores.entries import EntryKeys
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster
from spec.model import turns
from spec.model.turns import Record
from tests.properties.reference.faulty_link import NUMBERS, FaultyLink, list_stored_entries
from tests.properties.reference.ledger import SLOT_BITS, choose_id

YEAR_MS = 365 * 24 * 3_600_000
STATE = Persistent(int, 1, None)
STEPS = st.lists(
    st.sampled_from(["write", "write", "remind a", "remind b", "cancel a", "cancel b", "save", "try to save"])
    | st.sampled_from(["put a", "put b", "remove a"]),
    max_size=5,
)
ENDS = st.sampled_from(["return", "return", "raise", "delete", "delete and raise"])
BATCHES = st.lists(st.sampled_from(["write", "read", "write and raise"]), min_size=1, max_size=5)
"""A single step runs as a plain function call. `Scripted.play` covers turns that have a task."""
FAULTS = st.lists(st.sampled_from(["none", "request lost", "response lost", "delayed"]), max_size=3)


@st.composite
def schedules(draw: st.DrawFn) -> list[tuple[int, str]]:
    """Draw an interleaving of the steps of a writer and two readers."""
    writes = ["write", "put a", "remove a", "remind a", "remind b", "cancel a", "save", "look"]
    reads = ["look", "look", "remind a", "remind b", "cancel a", "save"]
    scripts = [draw(st.lists(st.sampled_from(steps), max_size=3)) for steps in (writes, reads, reads)]
    for turn, script in enumerate(scripts):
        script.append(draw(st.sampled_from(["raise", "return", *(["write and return"] if turn else [])])))
    order = draw(st.permutations([turn for turn, script in enumerate(scripts) for _ in script]))
    return [(turn, scripts[turn].pop(0)) for turn in order]


def build_record(state: int, reminders: tuple[Reminder, ...], notes: dict[str, int]) -> Record:
    record = {f"reminder {each.name}": int(each.payload) for each in reminders}
    return record | {f"entry {key}": value for key, value in notes.items()} | ({"state": state} if state else {})


def sets_anything(own: turns.Changes) -> bool:
    """Removals do not count, because removing what does not exist is no change."""
    return any(value is not None for _, value in own.values())


class Scripted(Actor):
    """Applies each step to itself and to the model. `own` has a method's unsaved changes."""

    number = persistent(int)
    notes = entries("notes", str, int)
    machine: ClassVar[TurnMachine]

    async def look(self) -> Record:
        return build_record(self.number, await self.context.reminders(), await self.notes.scan())

    @method
    async def play(self, steps: list[str], end: str) -> None:
        await self.play_with(steps, end, removed=[])

    async def play_with(self, steps: list[str], end: str, removed: Iterable[str]) -> None:
        """Run the steps. The last savepoint also removes these names."""
        machine, model, own = self.machine, self.machine.model, {}
        machine.check(seen := await self.look())
        model.begin(seen)
        for step in [*steps, "look"]:
            await self.apply(step, own)
        if "delete" in end:
            await self.context.delete()
            removed = model.read(own)
        if "raise" in end:
            raise ValueError(end)
        if end == "hang":
            await asyncio.Event().wait()
        model.save(own | dict.fromkeys(removed, (next(NUMBERS), None)))
        machine.returned = True

    async def apply(self, step: str, own: dict[str, tuple[int, int | None]]) -> None:
        number, model = next(NUMBERS), self.machine.model
        match step.split():
            case ["write"]:
                self.number, own["state"] = number, (number, number)
            case ["remind", name]:
                await self.context.remind(name, due_ms=500 if name == "job" else YEAR_MS, payload=b"%d" % number)
                own[f"reminder {name}"] = number, number
            case ["put", key]:
                await self.notes.put(key, number)
                own[f"entry {key}"] = number, number
            case ["remove", key]:
                await self.notes.delete(key)
                own[f"entry {key}"] = number, None
            case ["cancel", name]:
                await self.context.cancel_reminder(name)
                own[f"reminder {name}"] = number, None
            case ["look"]:
                if (seen := await self.look()) != model.read(own):
                    self.machine.violations.append(f"a method sees {seen} instead of {model.read(own)}")
            case _:
                has_changes = sets_anything(own)
                model.save(own)
                own.clear()
                try:
                    await self.context.save_state(resumes=True)
                except StoreError:
                    model.settle(acknowledged=False)
                    if "try" not in step:
                        raise
                else:
                    self.machine.acknowledge(has_changes=has_changes)

    async def on_reminder(self, name: str, payload: bytes) -> None:
        if self.context.actor_id == self.machine.key.actor_id:  # a failed example can leave a reminder in the store
            steps, end = self.machine.jobs.pop()  # later attempts raise IndexError
            await self.play_with(steps, end, removed=[f"reminder {name}"])


class Batched(Scripted):
    batch_turns = True

    @method
    async def hold(self) -> None:
        """Keep the actor busy, so that the next calls queue up and form one batch."""
        await self.play([], "return")
        self.machine.holding.set()
        await asyncio.sleep(0.1)

    @method
    async def play_batched(self, step: str) -> None:
        model = self.machine.model
        if self.number != model.read({}).get("state", 0):
            self.machine.violations.append(f"a batched turn sees {self.number} instead of {model.read({})}")
        if "write" in step:
            self.number = next(NUMBERS)
        if "raise" in step:
            raise ValueError(step)
        model.save({"state": (next(NUMBERS), self.number or None)})


class Overlapping(Scripted):
    async def on_activate(self) -> None:
        await self.run_hook("on_activate")

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        await self.run_hook("on_deactivate")

    async def run_hook(self, name: str) -> None:
        machine = self.machine
        if self.context.actor_id == machine.key.actor_id and (hook := machine.hooks.pop(name, None)):
            await self.play(*hook)
            machine.has_hook_returned = True

    @method
    async def touch(self) -> None:
        """Only activate the actor."""

    @method
    async def follow(self, turn: int) -> bool:
        """Apply the steps that the machine sends to this turn, until one ends it. Return whether it saves changes."""
        queue, own = self.machine.queues[turn], {}
        while (step := await queue.get()) != "return":
            if step == "raise":
                raise ValueError(step)
            if step == "write and return":  # a reader must fail, so the model takes no savepoint
                self.number = next(NUMBERS)
                return True
            await self.apply(step, own)
        self.machine.model.save(own)
        return sets_anything(own)

    @method(interleave=True)
    async def follow_interleaved(self, turn: int) -> bool:
        return await self.follow(turn)


class TurnMachine(RuleBasedStateMachine):
    """Each example uses a new actor and a new cluster, so that it replays exactly."""

    def __init__(self, store: StateStore) -> None:
        super().__init__()
        self.runner, self.link = asyncio.Runner(), FaultyLink(store)
        self.cluster = ActorTestCluster([Batched, Overlapping], hosts=2, store=self.link, slot_bits=SLOT_BITS)
        self.runner.run(self.cluster.__aenter__())
        Scripted.machine = self
        self.model = turns.Actor()
        self.violations: list[str] = []
        self.jobs: list[tuple[list[str], str]] = []
        self.hooks: dict[str, tuple[list[str], str]] = {}
        self.has_hook_returned = False
        self.queues: list[asyncio.Queue[str]] = []
        self.returned = False
        self.holding = asyncio.Event()

    @initialize(kind=st.sampled_from([Batched, Overlapping]))
    def choose_actor(self, kind: type[Scripted]) -> None:
        self.kind, self.key = kind, ActorKey("default", kind.__name__, choose_id(kind.__name__))

    def check(self, found: Record) -> None:
        if found not in self.model.possible:
            self.violations.append(f"the actor's record is {found}, but the model expects one of {self.model.possible}")

    def acknowledge(self, *, has_changes: bool) -> None:
        """A turn without changes can succeed after another's commit was lost, and says nothing about that commit."""
        if not self.model.has_ended:
            self.model.settle(acknowledged=True)
        elif has_changes:
            self.violations.append("a change was acknowledged after a commit of its activation had failed")

    @rule(steps=STEPS, end=ENDS | st.just("hang"), faults=FAULTS)
    def call(self, steps: list[str], end: str, faults: list[str]) -> None:
        self.runner.run(self._call(steps, end, faults))

    async def _call(self, steps: list[str], end: str, faults: list[str]) -> None:
        self.link.faults, self.returned = list(faults), False
        try:
            await self.cluster.client.actor(self.kind, self.key.actor_id, timeout_ms=2000).play(steps, end)
        except CallError as error:
            if not faults and end in {"return", "delete"}:
                self.violations.append(f"a call without a fault has failed with {error!r}")
        else:
            self.model.settle(acknowledged=True)

    @precondition(lambda self: self.kind is Batched)
    @rule(steps=BATCHES, faults=FAULTS)
    def call_in_batch(self, steps: list[str], faults: list[str]) -> None:
        self.runner.run(self._call_in_batch(steps, faults))

    async def _call_in_batch(self, steps: list[str], faults: list[str]) -> None:
        actor = self.cluster.client.actor(Batched, self.key.actor_id)
        self.link.faults, self.holding = [], asyncio.Event()
        held = asyncio.ensure_future(actor.hold())
        await self.holding.wait()
        self.link.faults = list(faults)
        replies = await asyncio.gather(*map(actor.play_batched, steps), return_exceptions=True)
        await held
        outcomes = [each.error_type if isinstance(each, ActorFailedError) else each for each in replies]
        acknowledged = outcomes == ["ValueError" if "raise" in step else None for step in steps]
        assert acknowledged or (faults and set(outcomes) == {"StoreUnavailableError"}), outcomes
        self.model.settle(acknowledged=acknowledged)

    @precondition(lambda self: self.kind is Overlapping)
    @rule(schedule=schedules(), faults=FAULTS, has_stale_reminder=st.booleans())
    def overlap_turns(self, schedule: list[tuple[int, str]], faults: list[str], has_stale_reminder: bool) -> None:
        """Each turn commits or drops only its own changes, and sees no other's unsaved ones."""
        self.call(["remind job"] if has_stale_reminder else [], "return", [])
        if has_stale_reminder:  # the host finds out only in a turn, which follows the first of the three
            self.runner.run(self.link.store.delete_reminder(self.key, "job", fence=0))
            self.model.save({"reminder job": (next(NUMBERS), None)})
            self.model.settle(acknowledged=True)
        self.runner.run(self._overlap_turns(schedule, faults))
        self.call([], "return", [])  # would see and commit whatever the failed turns left behind

    async def _overlap_turns(self, schedule: list[tuple[int, str]], faults: list[str]) -> None:
        actor = self.cluster.client.actor(Overlapping, self.key.actor_id)
        self.queues = [asyncio.Queue() for _ in range(3)]
        calls = {}
        for turn, follow in enumerate([actor.follow, actor.follow_interleaved, actor.follow_interleaved]):
            calls[turn] = asyncio.ensure_future(follow(turn))
            await self.cluster.advance(200)
        self.link.faults = list(faults)
        for turn, step in schedule:
            self.queues[turn].put_nowait(step)
            await self.cluster.advance(1)
            if step in {"return", "raise", "write and return"}:
                (outcome,) = await asyncio.gather(calls[turn], return_exceptions=True)
                if isinstance(outcome, bool):
                    assert step == "return", "TurnsAreAtomic: a reader's write was acknowledged"
                    self.acknowledge(has_changes=outcome)
                elif step == "return":
                    assert faults, outcome
                    self.model.settle(acknowledged=False)
            await self._read_store()

    @rule(steps=STEPS, end=ENDS, faults=FAULTS)
    def deliver_reminder(self, steps: list[str], end: str, faults: list[str]) -> None:
        self.call(["remind job"], "return", [])
        self.jobs, self.link.faults, self.returned = [(steps, end)], list(faults), False
        self.runner.run(self.cluster.advance(1000))
        self.check_store()
        assert not self.jobs, "the reminder was not delivered"
        if self.returned and not faults:
            self.model.settle(acknowledged=True)
        self.call(["cancel job"], "return", [])

    @rule(steps=STEPS, fault=st.sampled_from(["response lost", "delayed"]))
    def call_after_unknown_outcome(self, steps: list[str], fault: str) -> None:
        self.call(["write", "remind a"], "return", [fault])
        self.call(steps, "return", [])

    @rule()
    def deliver_delayed_commits(self) -> None:
        while self.link.delayed:
            with suppress(StoreError):
                self.runner.run(self.link.store.commit(self.link.delayed.pop()))

    @rule(faults=FAULTS)
    def move(self, faults: list[str]) -> None:
        self.link.faults = list(faults)
        self.runner.run(self.cluster.move(self.kind, self.key.actor_id))

    @precondition(lambda self: self.kind is Overlapping)
    @rule(steps=STEPS, end=st.sampled_from(["return", "raise"]), faults=FAULTS)
    def run_hooks(self, steps: list[str], end: str, faults: list[str]) -> None:
        """A hook commits only if it has changed something, so each step also runs alone."""
        for name in ("on_deactivate", "on_activate"):
            self._run_hook(name, steps, end, faults)
            for step in dict.fromkeys(steps):
                self._run_hook(name, [step], "return", [])

    def _run_hook(self, name: str, steps: list[str], end: str, faults: list[str]) -> None:
        self.call([], "return", [])
        self.hooks, self.has_hook_returned = {name: (steps, end)}, False
        self.move(faults)
        with suppress(CallError):
            self.runner.run(self.cluster.client.actor(Overlapping, self.key.actor_id).touch())
        assert faults or not self.hooks, f"{name} did not run"
        self.hooks = {}
        if self.has_hook_returned and not faults:
            self.model.settle(acknowledged=True)

    @invariant()
    def check_store(self) -> None:
        self.runner.run(self._read_store())
        assert not self.violations, f"TurnsAreAtomic: {self.violations}"

    async def _read_store(self) -> None:
        store = self.link.store
        stored, reminders = await store.load(self.key, 0), await list_actor_reminders(store, self.key)
        with suppress(VersionConflictError):  # a commit came between the reads
            notes = await list_stored_entries(store, self.key, stored.version, EntryKeys("notes", str))
            values = {key: STATE.decode(value) for key, value in notes.items()}
            self.check(build_record(STATE.decode(stored.value), reminders, values))

    def teardown(self) -> None:
        self.link.faults = []
        with self.runner:
            self.runner.run(self.cluster.__aexit__(None, None, None))


TurnMachine.TestCase.settings = settings(stateful_step_count=10)
