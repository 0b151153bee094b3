"""The actors that run the steps of a plan. Each tells its `Audit` what it does, in the same step."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import ClassVar

from attrs import define, field

from callboard.host import Actor, CallError, DeactivationReason, StoreError, entries, method, persistent
from spec.model.turns import list_entries
from tests.properties.reference.faulty_link import NUMBERS
from tests.properties.reference.ledger_audit import Audit, Method, ShowingError, is_data, name_run
from tests.properties.reference.ledger_plans import Cycle, Handler, Remind, Send, Step

EPOCH = datetime.fromtimestamp(0, UTC)
PERIOD_MS = 700
RUNS_MAX = 2
"""A reminder that repeats, or that its handler sets again, ends after this many runs."""


@define
class Scripts:
    """What the activations of one example share. A call's argument is the index of its steps."""

    audit: Audit
    hooks: list[list[Step]]
    steps: list[list[Step]] = field(factory=list)
    methods: dict[int, Method] = field(factory=dict)
    """Those that calls have begun, by index."""
    handlers: dict[bytes, tuple[Handler, int]] = field(factory=dict)
    """By payload, each with the number of times that it has been set again."""
    raised: set[bytes] = field(factory=set)
    outside: dict[int, list[str]] = field(factory=dict)
    """References to the state that no attribute of the actor leads to."""

    def add(self, steps: list[Step]) -> int:
        self.steps.append(steps)
        return len(self.steps) - 1


class RawBookkeeper(Actor):
    """Has no persistent attribute, so it saves each change itself."""

    reentrant = True
    sends_messages = True
    scripts: ClassVar[Scripts]

    def __init__(self) -> None:
        self.audit = self.scripts.audit
        self.cycles: dict[Method, list[asyncio.Future[None]]] = {}

    async def on_activate(self) -> None:
        await self.context.load_bytes()

    @contextmanager
    def running(self, script: int | None = None, *, is_writer: bool = True) -> Iterator[Method]:
        run = Method(is_writer)
        if script is not None:
            self.scripts.methods[script] = run
        try:
            yield run
        except BaseException as error:
            self.audit.fail(run)
            # The host cannot tell such a reference from that of a thread which the failed writer has left behind.
            self.audit.may_fail |= is_writer and self.audit.plan.reference == "outside"
            # Nor does it rely on a task's watch after a cancellation, which is when a writer leaves a thread behind.
            is_cancelled = is_writer and isinstance(error, asyncio.CancelledError)
            self.audit.may_fail |= is_cancelled and any(not task.done() for task in self.audit.tasks_with_state)
            # A stream that is closed at a `yield` may not have saved yet, so that is a rollback as in `Audit.fail`.
            is_closed = is_writer and isinstance(error, GeneratorExit) and bool(run.last_savepoint)
            self.audit.may_fail |= is_closed and bool(self.audit.plan.reference)
            self.audit.may_fail |= self.audit.is_raw  # the activation ends, because nothing rolls back its attributes
            raise
        finally:
            run.variable = None
        self.audit.save(run)

    # -- steps

    async def apply_all(self, run: Method, steps: Sequence[Step]) -> list[str]:
        for step in steps:
            await self.apply(run, step)
        if cycles := self.cycles.pop(run, None):
            await asyncio.wait(cycles)
        return run.made

    async def apply(self, run: Method, step: Step) -> None:
        match step:
            case int():
                await asyncio.sleep(step / 1000)
            case Remind():
                self.audit.uses[step.name] += 1
                await self.remind(run, step.name, step.due_ms, step.handler, 0)
            case Send():
                await self.send(run, step)
            case Cycle(is_awaited=True):
                self.audit.may_fail = True
                await self.call_self(step.steps)
            case Cycle():
                self.audit.may_fail = True
                self.cycles.setdefault(run, []).append(asyncio.ensure_future(self.call_self(step.steps)))
            case "cancel a":
                self.audit.uses["a"] += 1
                await self.context.cancel_reminder("a")
            case "try to save":
                with suppress(StoreError):
                    await self.save(run)
            case "save, then wait":
                try:
                    await self.save(run)
                except StoreError:
                    await asyncio.sleep(0.01)
                    raise
            case "deactivate":
                self.context.deactivate()
            case "delete":
                await self.delete(run)
            case "raise":
                raise ValueError(step)
            case _:
                await self.use_state(run, step)

    async def use_state(self, run: Method, step: str) -> None:
        if step.startswith("write"):
            change = self.audit.add(run, f"change {next(NUMBERS)}")
            self.audit.save(run)
            await self.context.save_bytes(change.encode(), resumes=True)

    async def save(self, run: Method) -> None:
        await self.context.load_bytes()

    async def delete(self, run: Method) -> None:
        await self.context.delete()
        if not run.is_writer:
            self.audit.violations.append("TurnsAreAtomic: a reader may delete the actor")

    def finish(self, run: Method, name: str) -> None:
        """List a message or a run in the state, without suspending, if the method and the state allow that."""

    def look(self, run: Method) -> list[str]:
        return []

    async def call_self(self, steps: list[Step]) -> None:
        with suppress(CallError, RuntimeError):  # the method that has started this call may have failed since
            own = self.context.actor(type(self), self.context.actor_id, idempotency_key=None)
            made = await own.run(self.scripts.add(steps))
            self.audit.acknowledge(made)

    async def remind(self, run: Method, name: str, due_ms: int, handler: Handler, times: int) -> None:
        payload = b"%d" % next(NUMBERS)
        self.scripts.handlers[payload] = handler, times
        self.audit.add(run, f"{name} {payload.decode()}")
        period_ms = PERIOD_MS if handler.own == "repeat" else None
        await self.context.remind(name, due_ms=due_ms, period_ms=period_ms, payload=payload)

    async def send(self, run: Method, step: Send) -> None:
        name = self.audit.add(run, f"message {next(NUMBERS)}")
        self.scripts.handlers[name.encode()] = step.handler, 0
        if not run.is_message:
            self.audit.limited.add(name)
        unlisted = step.unlisted if run.is_writer else ("sender", *step.unlisted)
        self.audit.history.unlisted.update(f"sent {name}" if end == "sender" else name for end in unlisted)
        await self.context.send(type(self), self.context.actor_id).receive(name)
        self.finish(run, f"sent {name}")

    # -- writers

    @method
    async def run(self, script: int) -> list[str]:
        with self.running(script) as run:
            return await self.apply_all(run, self.scripts.steps[script])

    @method
    async def stream_alone(self, script: int) -> AsyncGenerator[list[str]]:
        async with aclosing(self.yield_each_step(script, is_writer=True)) as results:
            async for made in results:
                yield made

    async def yield_each_step(self, script: int, *, is_writer: bool) -> AsyncGenerator[list[str]]:
        with self.running(script, is_writer=is_writer) as run:
            for step in self.scripts.steps[script]:
                await self.apply(run, step)
                self.audit.save(run)
                yield list(run.made)

    @method
    async def start_timer(self, script: int) -> list[str]:
        async def fire() -> None:
            with self.running() as run:
                await self.apply_all(run, self.scripts.steps[script])

        self.context.start_timer(str(script), fire, due_ms=10)
        return []

    @method
    async def receive(self, name: str) -> None:
        with self.running() as run:
            run.is_message = True
            handler, _ = self.scripts.handlers[name.encode()]
            is_raw = self.audit.is_raw  # a message cannot save raw state
            steps = [each for each in handler.steps if not (is_raw and str(each).startswith("write"))]
            await self.apply_all(run, [*steps, handler.wait_ms])
            if handler.own != "nothing":
                await self.send(run, Send(Handler([], "nothing", 0, "return")))
            await self.end_handler(run, handler, name, name.encode())

    async def on_reminder(self, name: str, payload: bytes) -> None:
        handler, times = self.scripts.handlers[payload]
        due = name_run(name, payload, (self.context.due - EPOCH) // timedelta(milliseconds=1))
        with self.running() as run:
            await self.apply_all(run, handler.steps)
            times += len({done for done in self.audit.returned if done.startswith(f"{name} {payload.decode()} at ")})
            if handler.own == "set again" and times + 1 < RUNS_MAX:
                await self.remind(run, name, 100, handler, times + 1)
            elif handler.own == "repeat" and times + 1 >= RUNS_MAX:
                await self.context.cancel_reminder(name)
            await self.apply(run, handler.wait_ms)
            await self.end_handler(run, handler, due, payload)

    async def end_handler(self, run: Method, handler: Handler, name: str, payload: bytes) -> None:
        if handler.end == "raise once" and payload not in self.scripts.raised:
            self.scripts.raised.add(payload)
            raise ValueError(handler.end)
        self.finish(run, name)
        if handler.end == "delete":
            await self.context.delete()
        self.audit.returned.append(name)

    # -- readers

    @method(interleave=True)
    async def interleave(self, script: int) -> list[str]:
        with self.running(script, is_writer=False) as run:
            return await self.apply_all(run, self.scripts.steps[script])

    @method(interleave=True)
    async def stream(self, script: int) -> AsyncGenerator[list[str]]:
        self.audit.may_fail = True  # if it writes, the subscriptions that share its copy fail too
        async with aclosing(self.yield_each_step(script, is_writer=False)) as results:
            async for made in results:
                yield made

    @method(interleave=True)
    async def peek(self, script: int) -> list[str]:
        """Only read, and take as long as the steps would."""
        run = Method(is_writer=False)
        shown = self.look(run)
        await self.apply_all(
            run, [each for each in self.scripts.steps[script] if isinstance(each, int) or each == "scan"]
        )
        return shown

    @method(interleave=True)
    async def follow(self, script: int) -> AsyncGenerator[list[str]]:
        yield await self.peek(script)

    @method
    async def start_task(self, script: int) -> list[str]:
        async def work(argument: list[str] | None) -> None:
            await asyncio.sleep(0.01)
            with self.running(is_writer=False) as run:
                run.variable = argument
                for step in self.scripts.steps[script]:
                    if isinstance(step, Remind):  # no turn would commit it, so it is stored before `remind` returns
                        self.audit.may_fail |= run.has_trespassed  # the host then cancels the task during that commit
                        await self.remind_from_task(step)
                    elif not isinstance(step, Send):
                        await self.apply(run, step)

        task = self.context.start_task(work(state := self.lend()))
        if state is not None:
            self.audit.tasks_with_state.add(task)
        return []

    def lend(self) -> list[str] | None:
        """Return the writer's own state, if the plan keeps references."""
        return None

    async def remind_from_task(self, step: Remind) -> None:
        run = Method(is_writer=False, saves_each_change=True)
        await self.apply(run, step)
        self.audit.acknowledge(run.made)

    @method
    async def call_from_task(self, script: int) -> list[str]:
        async def work() -> None:
            await asyncio.sleep(0.01)
            self.look(Method(is_writer=False))
            await self.call_self(self.scripts.steps[script])
            self.look(Method(is_writer=False))

        self.context.start_task(work())
        return []


class Bookkeeper(RawBookkeeper):
    type_name = "Bookkeeper"  # the examples share a store, where these classes would look like renamed ones
    changes = persistent(list[str])
    notes = entries("notes", str, int)

    async def on_activate(self) -> None:
        self.keep_reference()

    def keep_reference(self) -> None:
        self.find_kept: Callable[[], list[str]] = lambda: self.changes
        match self.audit.plan.reference:
            case "attribute":
                self.kept, self.find_kept = self.changes, lambda: self.kept
            case "container":
                self.index, self.find_kept = {"all": [self.changes]}, lambda: self.index["all"][0]
            case "closure":
                changes = self.changes
                self.find_kept = lambda: changes
            case "outside":
                number = next(NUMBERS)
                self.scripts.outside[number], self.find_kept = self.changes, lambda: self.scripts.outside[number]

    async def use_state(self, run: Method, step: str) -> None:
        if step == "scan":
            for limit in (2, 100):
                found = await self.notes.scan(limit=limit)
                if not run.has_trespassed:
                    self.audit.check_entries(self.look(run), list(found), limit)
        elif step == "remove" and (keys := list_entries(self.changes)):
            change = self.audit.add(run, f"removed {keys[0]} {next(NUMBERS)}")
            await self.notes.delete(keys[0])
            self.changes.append(change)
        elif step in ("put", "remove"):
            change = self.audit.add(run, f"put {next(NUMBERS)}")
            await self.notes.put(change.removeprefix("put "), 0)
            self.changes.append(change)
        else:
            self.use_attribute(run, step)

    def use_attribute(self, run: Method, step: Step) -> None:
        if step == "look":
            self.look(run)
        elif step == "keep reference":
            self.audit.may_fail |= bool(self.audit.plan.reference)
            self.keep_reference()
        else:
            self.write(run, step)

    def write(self, run: Method, step: Step) -> None:
        change = self.audit.add(run, f"change {next(NUMBERS)}")
        if step == "write through reference":
            self.find_kept().append(change)
        elif step == "write through variable":
            run.variable = self.changes if run.variable is None else run.variable
            run.variable.append(change)
        else:
            self.changes.append(change)

    def lend(self) -> list[str] | None:
        return self.changes if self.audit.plan.reference else None

    async def save(self, run: Method) -> None:
        self.audit.save(run)
        await self.context.save_state(resumes=True)

    def finish(self, run: Method, name: str) -> None:
        if name not in self.audit.history.unlisted:
            self.changes.append(name)

    def look(self, run: Method) -> list[str]:
        shown = list(filter(is_data, self.changes))
        self.audit.check_read(run, shown)
        return shown

    @method(interleave=True)
    async def follow(self, script: int) -> AsyncGenerator[list[str]]:
        while True:
            yield await self.peek(script)
            await self.context.wait_for_change()


class BatchedBookkeeper(Bookkeeper):
    type_name = "BatchedBookkeeper"
    reentrant = False
    batch_turns = True

    @method
    async def run_in_batch(self, script: int) -> list[str]:
        """Apply the steps that need no `await`."""
        with self.running(script) as run:
            for step in self.scripts.steps[script]:
                if step == "raise":
                    raise ValueError(step)
                self.use_attribute(run, step)
            return run.made


class PipelinedBookkeeper(Bookkeeper):
    type_name = "PipelinedBookkeeper"
    reentrant = False
    pipeline_turns = True

    @method(idempotent=timedelta(minutes=1))
    async def run_once(self, script: int) -> list[str]:
        return await self.run(script)

    @method
    async def run(self, script: int) -> list[str]:
        """Show the state that the method has found, in its result or its exception."""
        found = list(filter(is_data, self.changes))
        try:
            return found + await super().run(script)
        except ValueError as error:
            raise ShowingError(*found) from error


class HookedBookkeeper(Bookkeeper):
    type_name = "HookedBookkeeper"
    made_on_activate: Sequence[str] = ()

    async def on_activate(self) -> None:
        await super().on_activate()
        self.made_on_activate = await self.run_hook()

    async def apply_all(self, run: Method, steps: Sequence[Step]) -> list[str]:
        self.audit.acknowledge(self.made_on_activate)  # a method begins only after that hook's commit
        return await super().apply_all(run, steps)

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        if not self.audit.is_deleted:
            await self.run_hook()

    async def run_hook(self) -> list[str]:
        with self.running() as run:
            return await self.apply_all(run, self.scripts.hooks.pop() if self.scripts.hooks else [])
