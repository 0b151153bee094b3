"""Sends keyed calls, plain calls, readers and messages to one pipelined actor, under faults, moves and crashes.

Each call, message and reminder must take effect once, and the messages of a sender in order. The entries must always
match the attribute, and no reply may show a state that is not stored.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from random import Random
from typing import Any, cast

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import ActorFailedError, ActorKey, CallError, MemoryStore, StateStore
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster
from callboard.testing.virtual_time import run as run_on_virtual_time
from harness.checkers.violation import PropertyViolation
from tests.properties.pipeline.actors import KEYS, STEPS, Book, Hot, Run, Sender, Sink, Step, describe
from tests.properties.pipeline.faults import FaultyStore, disturb
from tests.properties.reference.faulty_link import NUMBERS

SENDERS = "abcd"
BURSTS = 3


class Load:
    """The callers of one run, and what they have been told."""

    def __init__(self, run: Run, cluster: ActorTestCluster, store: FaultyStore) -> None:
        self._run, self._random, self._cluster, self._store = run, run.random, cluster, store
        self.shown: list[str] = []
        self.answers = defaultdict[str, set[tuple[str, str]]](set)
        """By the name of a writing call, the kind and the text of each certain outcome."""

    async def call(self, method: str, name: str, steps: list[Step], key: str | None, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        timeout_ms = self._random.choice([30_000] * 8 + [8, 25])
        hot = self._cluster.client.actor(Hot, self._run.actor_id, timeout_ms=timeout_ms, idempotency_key=key)
        try:
            calling = hot.peek(self._random.randrange(KEYS)) if method == "peek" else getattr(hot, method)(name, steps)
            kind, text = "result", await calling
        except CallError as error:
            if type(error) is not ActorFailedError or error.error_type != "ValueError":
                self._run.counts[type(error).__name__] += 1
                if error.definite and key is None and method != "peek":
                    self.answers[name].add(("rejection", ""))
                return
            kind, text = "exception", error.text
        self._run.counts[f"{kind}s"] += 1
        if int(text.partition(":")[0]) > self._store.stored_length:
            self._run.violations.append(("SeenIsStored", f"the {kind} of {name} has arrived before its commit"))
        self.shown.append(text)
        if method != "peek":
            self.answers[name].add((kind, text))

    async def send(self, name: str, count: int) -> int:
        with suppress(CallError):
            return await self._cluster.client.actor(Sender, f"{self._run.actor_id} {name}").send(name, count)
        return 0

    def _draw_calls(self, name: str) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield one call, and the repeats of its key if it has one."""
        random = self._random
        delay_s = random.random() * random.choice([0.01, 0.15])
        steps = self._run.draw_steps(STEPS) + random.choices([[], [("raise", 0)], [("flood", 0)]], [30, 4, 0.4])[0]
        method = random.choice(["keyed"] * 5 + ["plain", "peek", "peek"])
        key = f"{random.getrandbits(64):x}" if method == "keyed" and random.random() < 0.8 else None
        for later_s in [0, *random.choices([0, 0.001, 0.005, 0.02, 0.2], k=random.randint(0, 2) if key else 0)]:
            yield self.call(method, name, steps, key, delay_s + later_s)

    async def run_burst(self, burst: int) -> None:
        random = self._random
        calls = [
            call for number in range(random.randint(15, 40)) for call in self._draw_calls(f"call/{burst}/{number}")
        ]
        sends = [self.send(name, random.choice([1, 2, 10, 25])) for name in random.sample(SENDERS, 2)]
        work = asyncio.gather(*calls, *sends)
        if random.random() < 0.25:
            await asyncio.sleep(random.random() * 0.15)
            await self._move_or_crash()
        await work

    async def _move_or_crash(self) -> None:
        cluster, store = self._cluster, self._store
        self._run.counts["moves and crashes"] += 1
        with suppress(LookupError, TimeoutError, RuntimeError):  # the faults can keep the cluster from settling
            if self._random.random() < 0.5:
                await cluster.move(Hot, self._run.actor_id)
            else:
                await cluster.kill(self._random.choice(sorted(cluster.hosts)))
                rate, store.failure_rate = store.failure_rate, 0
                await cluster.add_host()
                store.failure_rate = rate


async def _wait_for_deliveries(run: Run, cluster: ActorTestCluster, store: StateStore) -> None:
    keys = [ActorKey("default", "Sender", f"{run.actor_id} {name}") for name in SENDERS]
    keys.append(ActorKey("default", "Hot", run.actor_id))
    for attempt in range(60):
        rows = [row for key in keys for row in await list_actor_reminders(store, key, with_messages=True)]
        if not (left := [row.name for row in rows if not row.name.startswith("far")]):
            return
        await cluster.advance(500 * (attempt + 1))
    run.violations.append(("MessagesArrive", f"these rows were never delivered: {left[:3]}"))


def _check_effects(load: Load, book: Book, sent: dict[str, int]) -> Iterator[tuple[str, str]]:
    effects = Counter(book.log)
    for name, count in sent.items():
        numbers = [int(each.split("/")[2]) for each in book.log if each.startswith(f"message/{name}/")]
        if numbers != list(range(count)):
            yield "MessagesApplyOnce", f"{name} has sent {count} messages, and these took effect: {numbers}"
    for name, count in effects.items():
        if count > 1 and name.startswith("call"):
            yield "CallsApplyOnce", f"{name} took effect {count} times"
    for name, outcomes in load.answers.items():
        if len(outcomes) > 1 or effects[name] != (min(outcomes)[0] == "result"):
            yield "CallsApplyOnce", f"{name} was answered {outcomes}, and took effect {effects[name]} times"
    for text in load.shown:
        if describe(book.log[: int(text.partition(":")[0])]) != text:
            yield "SeenIsStored", f"the state {text} was never stored"
    if "rolled back" in effects:
        yield "FailedTurnsLeaveNothing", "the change of a method that raised is stored"
    if book.armed:
        yield "RemindersFire", f"these reminders never fired: {book.armed}"


async def _play(run: Run, seed: int, real: StateStore) -> None:
    store = FaultyStore(real, run)
    cluster = ActorTestCluster(
        [Hot, Sink, Sender],
        hosts=2,
        handoff=HandoffSettings(tick_ms=1500),
        store=cast("StateStore", store),
        seed=seed,
        slot_bits=4,
        latency_ms=(0, 1),
    )
    async with cluster:
        load = Load(run, cluster, store)
        store.failure_rate, store.limit_rate = run.random.choice([0, 0.02, 0.1]), run.random.choice([0, 0.05, 0.2])
        for burst in range(BURSTS):
            await load.run_burst(burst)
        await cluster.advance(500)
        store.failure_rate = store.limit_rate = 0
        await _wait_for_deliveries(run, cluster, real)
        await cluster.until(lambda: cluster.settled)
        book, rows = await cluster.client.actor(Hot, run.actor_id, timeout_ms=60_000).read()
        received = await cluster.client.actor(Sink, run.actor_id, timeout_ms=60_000).read()
        run.violations += _check_effects(load, book, {name: await load.send(name, 0) for name in SENDERS})
        await asyncio.gather(*store.late)
    run.counts.update(f"{name.partition('/')[0]}s" for name in book.log)
    if rows != book.mirror:
        run.violations.append(("EntriesFollowState", f"the entries are {rows} instead of {book.mirror}"))
    if received != list(range(book.sent)):
        run.violations.append(("MessagesApplyOnce", f"it has sent {book.sent} messages, and {received} took effect"))


def walk_pipeline(seed: int, store: StateStore | None = None) -> Counter[str]:
    """Run a seed, and return what it has exercised. Seeds can share a store. Raises PropertyViolation."""
    run = Hot.run = Run(str(seed if store is None else next(NUMBERS)), Random(seed))
    with disturb(run):
        run_on_virtual_time(_play(run, seed, store or MemoryStore()))
    for name, text in run.violations:
        raise PropertyViolation(name, f"seed {seed}: {text}")
    return run.counts
