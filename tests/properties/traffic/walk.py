"""Runs a plan of traffic on an `ActorTestCluster` and any store, and shrinks one that breaks a rule."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from itertools import batched, count
from random import Random
from typing import Any, cast

import msgspec
from attrs import evolve

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import (
    ActorKey,
    CallError,
    Commit,
    MemoryStore,
    ReminderSettings,
    StaleFenceError,
    StateStore,
    StoreError,
    StoreUnavailableError,
    cleaner,
)
from callboard.host.runtime.reminders import steady_clock
from callboard.host.stores.base import ALARM, Stored, is_message
from callboard.host.stores.rows import receipts
from callboard.host.stores.rows.messages import decode_row
from callboard.host.stores.scan import list_actor_reminders
from callboard.testing import ActorTestCluster
from callboard.testing.cluster import NAMESPACE
from callboard.testing.fault_mix import CLIENT
from callboard.testing.virtual_time import Process, current_process, run
from harness.checkers.violation import PropertyViolation
from tests.properties.limits import draw_limits, use_limits
from tests.properties.reference.faulty_link import FaultyLink
from tests.properties.reference.ledger import SLOT_BITS, choose_id
from tests.properties.traffic.audit import KEYED, Audit, read_time_ms
from tests.properties.traffic.jobs import JOB
from tests.properties.traffic.journal import build_journals
from tests.properties.traffic.plans import MINUTE_MS, TYPES, Event, Kind, Plan, Request, Wave, remove_requests

SEEDS_MAX = 300
REPEAT_TIMEOUT_MS = 30_000
DELIVERY_MS = 15 * MINUTE_MS
"""How long stored work may make no progress once it is due. A crash of a receiver's host can add four minutes."""
COMMIT_WAIT_MS = 2_000
"""How long an event waits for a commit to hold."""
HOST_WAIT_MS = 3 * MINUTE_MS
"""How long a wave waits for a host to use the store."""


class _Link(FaultyLink):
    """Also slows down commits, diverts or rejects some, and reports each request and each cleanup."""

    commit_s: float
    was_used: asyncio.Event
    on_cleanup: Callable[[], Awaitable[None]]

    def __init__(self, store: StateStore) -> None:
        super().__init__(store)
        self.fences: dict[ActorKey, int] = {}
        """The highest token with which each actor has been loaded."""
        self.was_loaded = asyncio.Event()
        self.catchers: dict[ActorKey, Callable[[Commit], Awaitable[int]]] = {}
        """Each gets the next commit of an actor, instead of the store."""

    async def load(self, key: ActorKey, fence: int) -> Stored:
        stored = await super().load(key, fence)
        self.fences[key] = max(fence, self.fences.get(key, 0))
        self.was_loaded.set()
        return stored

    async def commit(self, commit: Commit) -> int:
        return await self.catchers.pop(commit.key, super().commit)(commit)

    async def forget_unused(self, namespace: str, **options: int) -> None:
        await cast("Any", self.store).forget_unused(namespace, **options)
        await self.on_cleanup()

    async def _inject[Result](self, fault: str, access: Callable[[], Awaitable[Result]]) -> Result:
        if fault == "stale":
            raise StaleFenceError(fault)
        return await super()._inject(fault, access)

    async def _travel(self) -> None:
        self.was_used.set()
        await super()._travel()

    async def _send_batch(self, commits: list[Commit]) -> list[int | BaseException]:
        await asyncio.sleep(self.commit_s * self.random.random())
        outcomes = await super()._send_batch(commits)
        await asyncio.sleep(self.commit_s * self.random.random())
        return outcomes


class Run:
    """One plan on one cluster. Each `Event` is a method, which gets a journal and a duration."""

    def __init__(self, plan: Plan, store: StateStore) -> None:
        self.plan, self.random = plan, Random(plan.seed)
        places = zip(TYPES, self.random.sample(range(2**SLOT_BITS), len(TYPES)), strict=True)
        keys = [ActorKey(NAMESPACE, kind, choose_id(kind, slot)) for kind, slot in places]
        self.audit = Audit(plan, store, keys)
        self.classes = build_journals(self.audit, self.crash_own_host)
        self.keys = [keys[each] for each in sorted({0, *(each.journal for each in self.audit.requests.values())})]
        """Of the journals that the plan uses."""
        self.link = link = _Link(store)
        link.latency_s, link.commit_s, link.random = plan.latency_ms / 1000, plan.commit_ms / 1000, self.random
        link.choose_fault, link.on_commit = self.choose_fault, self.audit.check_commit
        link.on_cleanup, link.was_used = self.check_cleanup, asyncio.Event()
        self.commit_faults = plan.commit_faults
        self.tasks = asyncio.TaskGroup()
        self.disturbing = asyncio.Lock()
        """Faults take turns, because each needs both hosts."""
        self.is_over = self.has_restarted = False
        self.lost_hosts = self.offset_ms = 0
        self.cluster = ActorTestCluster(
            list(self.classes.values()),
            hosts=2,
            store=cast("StateStore", link),
            handoff=HandoffSettings(tick_ms=plan.lease_ms // 4).lengthen(plan.lease_ms),
            slot_bits=SLOT_BITS,
            seed=plan.seed,
            latency_ms=(0, 1),
        )

    def choose_fault(self, commit: Commit) -> str:
        if self.audit.is_shared(commit) and self.random.random() < self.plan.shared_rejections:
            self.audit.exercised["rejected shared commits"] += 1
            return "rejected"
        return self.random.choice(self.commit_faults)

    async def check_cleanup(self) -> None:
        self.audit.exercised["cleanups"] += 1
        for key in self.keys:
            await self.audit.check_receipts(key, "a cleanup")

    async def run(self) -> None:
        async with self.cluster, self.tasks:
            if self.plan.begins_forgotten and not isinstance(self.link.store, MemoryStore):
                await self.read_journals()
                await self.cleanup(self.keys[0], 0)
            self.link.other_faults = list(self.plan.read_faults)
            callers = [self.tasks.create_task(self.step_clocks())]
            for wave in self.plan.waves:
                callers += await self.run_wave(wave)
            await asyncio.gather(*callers)
            if not self.audit.violations:
                await self.finish()
            self.is_over = True
        if self.audit.jobs.stored:
            await self.remove_jobs()

    async def remove_jobs(self) -> None:
        """Keep the jobs from running in the later plans that share the store, which the cluster has closed."""
        store = self.link.store
        await store.open()
        for key in self.audit.jobs.stored:
            if job := await store.load_reminder(key, JOB, fence=0):
                await store.delete_reminder(key, JOB, fence=0, token=job.token)
        await store.close()

    async def run_wave(self, wave: Wave) -> list[asyncio.Task[None]]:
        if wave.awaits_host:
            self.link.was_used.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self.link.was_used.wait(), HOST_WAIT_MS / 1000)
        event, calls = self.tasks.create_task(self.disturb(wave)), []
        callers = asyncio.Semaphore(wave.callers or len(wave.requests))
        for request in wave.requests:
            await callers.acquire()
            await asyncio.sleep(request.after_ms / 1000)
            calls.append(self.tasks.create_task(self.call(request, callers.release)))
        await event
        await self.cluster.advance(wave.pause_ms)
        return calls

    async def finish(self) -> None:
        """End the faults, and check that stored work is done, that each journal serves, and that receipts expire."""
        audit = self.audit
        self.commit_faults, self.link.other_faults = ("none",), []
        audit.jobs.awaited = set(audit.jobs.stored)
        for _ in range(3):  # methods may still crash their hosts, and their messages may still fill a mailbox
            error = await self.read_journals()  # this also settles a commit whose outcome is unknown
            await self.wait_for_deliveries()
            if error is None or audit.list_waiting():
                break
            await self.cluster.advance(self.plan.lease_ms + self.plan.hang_ms)
        else:
            audit.report("EventuallyServed", f"after the last call and fault, a read fails with {error!r}")
        audit.check_end()
        if self.plan.awaits_expiry:
            kept_ms = max((each.timeout_ms for each in audit.requests.values()), default=0) + max(self.plan.periods_ms)
            cleanup_ms = cleaner.INTERVAL_MS + 3 * cleaner.CHECK_MS
            await self.cluster.advance(kept_ms + receipts.OVERDUE_MS + cleanup_ms)
            if left := [row for key in self.keys for row in await audit.list_receipt_rows(key)]:
                audit.report("ReceiptsExpire", f"after their periods and a cleanup, these rows are left: {left}")

    async def read_journals(self) -> CallError | None:
        failure = None
        for key in self.keys:
            try:
                await self.cluster.client.actor(self.classes[key.actor_type], key.actor_id, timeout_ms=MINUTE_MS).read()
            except CallError as error:
                failure = error
        return failure

    async def wait_for_deliveries(self) -> None:
        audit, began_ms, wait_ms = self.audit, read_time_ms(), 100
        # The work that a fast clock has set is found once that is corrected. Each move would restart its delay.
        skew_ms = 0 if self.plan.has_one_step_ahead and self.plan.is_calm else self.plan.skew_ms
        while audit.list_waiting() or audit.jobs.awaited:
            last_ms = max(began_ms, audit.progress_ms, *(each.due_ms for each in audit.delays.waiting.values()))
            backoff_ms = ReminderSettings().compute_crash_backoff_ms(self.lost_hosts)
            if read_time_ms() > last_ms + DELIVERY_MS + skew_ms + 2 * backoff_ms:
                return
            await self.cluster.advance(wait_ms := wait_ms * 3 // 2)

    # -- the client

    async def call(self, request: Request, on_answer: Callable[[], None]) -> None:
        """Make a call, and repeat it only while the guide promises that its key counts once."""
        audit, period_ms = self.audit, self.plan.periods_ms[request.period] if request.key else 0
        kept_until_ms = audit.kept_until_ms[request.number] = read_time_ms() + request.timeout_ms + period_ms
        await self.send(request, request.timeout_ms)
        on_answer()
        ended_ms = read_time_ms()
        if request.reuses_key and audit.is_answered(request) and ended_ms + REPEAT_TIMEOUT_MS < kept_until_ms:
            await self.reuse_key(request)
        for share in request.repeats:
            await asyncio.sleep(max(0, ended_ms + share * (kept_until_ms - ended_ms) - read_time_ms()) / 1000)
            timeout_ms = min(REPEAT_TIMEOUT_MS, audit.kept_until_ms[request.number] - read_time_ms())
            if timeout_ms > 0:
                if not audit.is_answered(request):  # the receipt may get the deadline of this call
                    own_ms = read_time_ms() + timeout_ms + period_ms
                    audit.kept_until_ms[request.number] = min(audit.kept_until_ms[request.number], own_ms)
                await self.send(request, timeout_ms)

    async def reuse_key(self, request: Request) -> None:
        journal = self.build_proxy(request, REPEAT_TIMEOUT_MS)
        with suppress(CallError):
            await (journal.write_for_second_period, journal.write_for_first_period)[request.period](request.number)
            self.audit.report("AnswersAreTrue", f"another method has accepted the key of call {request.number}")

    def build_proxy(self, request: Request, timeout_ms: int) -> Any:
        key, options = self.audit.journals[request.journal], {"timeout_ms": timeout_ms, "idempotency_key": request.key}
        return self.cluster.client.actor(self.classes[key.actor_type], key.actor_id, **options)

    async def send(self, request: Request, timeout_ms: int) -> None:
        journal = self.build_proxy(request, timeout_ms)
        if request.kind in {Kind.DELETION, Kind.READ}:
            with suppress(CallError):
                if request.kind is Kind.DELETION:
                    await journal.delete()
                else:
                    self.audit.check_read(request, self.audit.list_lines(request), await journal.read())
            return
        keyed = (journal.write_for_first_period, journal.write_for_second_period)[request.period]
        try:
            lines = await (keyed if request.kind in KEYED else journal.write)(request.number)
        except CallError as error:
            self.audit.check_error(request, error)
        else:
            self.audit.check_result(request, lines)

    # -- the events

    async def step_clocks(self) -> None:
        steps = self.plan.clock_steps
        for self.offset_ms, lasts_ms in (*steps, (0, 0)):
            if self.offset_ms:
                self.audit.exercised["clock steps"] += 1
                self.audit.delays.is_at_peak = self.plan.has_one_step_ahead
                # Reminders also follow a step that has lasted as long as their host had run before it.
                is_brief = lasts_ms < min(steady_clock.JUMP_DELAY_MS, steps[0][1]) and not self.has_restarted
                if not is_brief or abs(self.offset_ms) <= steady_clock.STEP_MS:
                    self.audit.delays.slack_ms = self.plan.skew_ms
            self.set_clocks()
            await asyncio.sleep(lasts_ms / 1000)

    def set_clocks(self) -> None:
        for name in self.cluster.processes.keys() & self.plan.stepped:
            self.cluster.processes[name].wall_offset_ms = self.offset_ms

    async def start_again(self, host: str) -> None:
        """Start a host with the clock of its predecessor. Reminders doubt a first reading only if it is ahead."""
        self.has_restarted = True
        if self.offset_ms < 0:
            self.audit.delays.slack_ms = self.plan.skew_ms
        starting = asyncio.create_task(self.cluster.add_host(host))
        await asyncio.sleep(0)  # its process exists now, but has not run
        self.set_clocks()
        await starting

    async def crash_own_host(self) -> None:
        async def kill(process: Process) -> None:
            async with self.disturbing:
                if process.alive:
                    self.audit.exercised["crashes by methods"] += 1
                    await self.kill(process.name)

        if not self.is_over:
            # The host would count a task that is created during this step as the turn's, and time it even when dead.
            loop = asyncio.get_running_loop()
            loop.call_soon(self.tasks.create_task, kill(current_process()), context=Context())
            await asyncio.Event().wait()

    async def kill(self, host: str) -> None:
        self.lost_hosts += 1
        await self.cluster.kill(host)
        await self.start_again(host)

    async def disturb(self, wave: Wave) -> None:
        if wave.event is Event.NOTHING:
            return
        await self.cluster.advance(wave.event_after_ms)
        async with self.disturbing:
            await self.cluster.until(self.cluster.settled)
            journal = self.audit.journals[self.random.choice([0, *(each.journal for each in wave.requests)])]
            if wave.holds_commit:
                await self.hold_commit(journal)
            await getattr(self, wave.event)(journal, wave.event_lasts_ms)
            self.audit.exercised[wave.event.replace("_", " ")] += 1

    async def hold_commit(self, journal: ActorKey) -> None:
        """Wait a while for a journal's next commit, and keep it on its way even if its host gives it up."""
        caught = asyncio.Event()

        async def catch(commit: Commit) -> int:
            caught.set()
            outcome = await asyncio.shield(self.tasks.create_task(self.deliver_stale(commit)))
            if isinstance(outcome, StoreError):
                raise outcome
            return outcome

        self.link.catchers[journal] = catch
        with suppress(TimeoutError):
            await asyncio.wait_for(caught.wait(), COMMIT_WAIT_MS / 1000)
        self.link.catchers.pop(journal, None)

    async def deliver_stale(self, commit: Commit) -> int | StoreError:
        """Send a commit once a newer owner has loaded its journal, or lose it if none does."""

        async def read_after_failover() -> None:
            await asyncio.sleep(2 * self.plan.lease_ms / 1000)
            await self.read_journals()

        link = self.link
        reading = self.tasks.create_task(read_after_failover())
        try:
            async with asyncio.timeout(2.5 * self.plan.lease_ms / 1000):
                while link.fences.get(commit.key, 0) <= commit.fence:
                    link.was_loaded.clear()
                    await link.was_loaded.wait()
            self.audit.exercised["stale commits"] += 1
            version = await link.commit(commit)
        except TimeoutError:
            return StoreUnavailableError("request lost")
        except StoreError as error:
            return error
        finally:
            reading.cancel()
        self.audit.report("FenceMonotonic", f"a commit of {commit.key} is accepted after a newer owner's load")
        return version

    def find_owner(self, journal: ActorKey) -> str:
        return self.cluster.owner(self.classes[journal.actor_type], journal.actor_id)

    async def crash(self, journal: ActorKey, _lasts_ms: int) -> None:
        await self.kill(self.find_owner(journal))

    async def restart(self, journal: ActorKey, _lasts_ms: int) -> None:
        await self.cluster.stop(host := self.find_owner(journal))
        await self.start_again(host)

    async def move(self, journal: ActorKey, _lasts_ms: int) -> None:
        await self.cluster.move(self.classes[journal.actor_type], journal.actor_id)

    async def pause(self, journal: ActorKey, lasts_ms: int) -> None:
        self.lost_hosts += 1
        await self.cluster.freeze(host := self.find_owner(journal))
        await self.cluster.advance(lasts_ms)
        await self.cluster.thaw(host)

    async def isolation(self, journal: ActorKey, lasts_ms: int) -> None:
        self.lost_hosts += 1
        await self.cluster.isolate(host := self.find_owner(journal))
        await self.cluster.advance(lasts_ms)
        await self.cluster.rejoin(host)

    async def lost_replies(self, journal: ActorKey, lasts_ms: int) -> None:
        """Hold back what a host sends to the client and to the other host, and then discard it."""
        host = self.find_owner(journal)
        network, callers = self.cluster.network, [CLIENT, *(each for each in self.cluster.hosts if each != host)]
        for caller in callers:
            network.cut(host, caller, one_way=True)
        await self.cluster.advance(lasts_ms)
        for caller in callers:
            network.lose_responses(caller, host)
            network.lose_responses(host, caller)  # a request that was held for so long would get a new deadline
            network.heal(host, caller)

    async def store_outage(self, journal: ActorKey, lasts_ms: int) -> None:
        await self.cluster.cut_store(self.find_owner(journal))
        await self.heal_store(lasts_ms)

    async def lost_store_responses(self, journal: ActorKey, lasts_ms: int) -> None:
        await self.cluster.lose_store_responses(self.find_owner(journal))
        await self.heal_store(lasts_ms)

    async def slow_store(self, journal: ActorKey, lasts_ms: int) -> None:
        await self.cluster.delay_store_responses(self.random.randint(1, 1200), self.find_owner(journal))
        await self.heal_store(lasts_ms)

    async def heal_store(self, after_ms: int) -> None:
        self.lost_hosts += 1  # an attempt whose end is not stored counts as a crash
        await self.cluster.advance(after_ms)
        await self.cluster.heal_store()

    async def drop(self, journal: ActorKey, _lasts_ms: int) -> None:
        store = self.link.store
        rows = await list_actor_reminders(store, journal, with_messages=True)
        if rows := [row for row in rows if is_message(row.name) and row.name != ALARM]:
            row = self.random.choice([rows[0], self.random.choice(rows)])
            await store.delete_reminder(journal, row.name, fence=0, token=row.token)
            self.audit.record_drop(msgspec.msgpack.decode(decode_row(row).arguments)["number"])

    async def cleanup(self, journal: ActorKey, _lasts_ms: int) -> None:
        """Clean up beside the running turns. The SQL stores also forget every actor that has nothing stored."""
        if journal in self.link.fences and not isinstance(self.link.store, MemoryStore):
            await self.add_unused_neighbor(journal)
        await self.link.forget_unused(NAMESPACE, after_ms=0, expired_by_ms=self.cluster.clock.wall_ms())

    async def add_unused_neighbor(self, journal: ActorKey) -> None:
        """Leave an empty row at an unused journal's position, so that the journal inherits another version from it."""
        store, fence = self.link.store, self.link.fences[journal]
        if (own := await store.load(journal, 0)).value is not None:
            return
        keys = (evolve(journal, actor_id=f"neighbor-{number}") for number in count())
        neighbor = next(key for key in keys if key.position == journal.position)
        with suppress(StoreError):  # the token may be stale
            version = (await store.load(neighbor, fence)).version
            while version <= own.version:
                version = await store.commit(Commit(neighbor, expected_version=version, fence=fence))
            self.audit.exercised["forgotten neighbors"] += 1


def run_plan(plan: Plan, store: StateStore | None = None) -> Audit:
    """Run a plan on virtual time. Without a store, it gets a new one in memory."""

    async def play() -> Audit:
        played = Run(plan, store or MemoryStore())
        await played.run()
        return played.audit

    return run(play())


def find_seed(search: str, draw: Callable[[Random], Plan], rule: str, first: int = 0) -> int | None:
    """Return the next seed whose plan breaks a rule, under the limits that the search gives it. Nothing is shrunk."""
    for seed in range(first, first + SEEDS_MAX):
        with use_limits(draw_limits(search, seed)):
            if any(each.name == rule for each in run_plan(draw(Random(seed))).violations):
                return seed
    return None


def _shrink(plan: Plan, violation: PropertyViolation) -> tuple[Plan, PropertyViolation]:
    """Try once to remove each kind of fault, wave, event and request, and keep what still breaks the same rule."""

    def attempt(simpler: Plan) -> None:
        nonlocal plan, violation
        if simpler != plan and (found := run_plan(simpler).violations) and found[0].name == violation.name:
            plan, violation = simpler, found[0]

    attempt(evolve(plan, commit_faults=("none",), read_faults=()))
    attempt(evolve(plan, clock_steps=()))
    for place in reversed(range(len(plan.waves))):
        before, wave, after = plan.waves[:place], plan.waves[place], plan.waves[place + 1 :]
        attempt(evolve(plan, waves=(*before, evolve(wave, event=Event.NOTHING), *after)))
        attempt(evolve(plan, waves=(*before, *after)))
    for size in (16, 4, 1):  # each attempt is a whole run, so large parts go first
        for part in batched([each.number for each in reversed(plan.list_requests())], size, strict=False):
            attempt(remove_requests(plan, part))
    return plan, violation


def check_plan(plan: Plan, store: StateStore | None = None) -> Counter[str]:
    """Run a plan, and return what it has exercised.

    Raises:
        PropertyViolation: With the plan, which is shrunk if it also fails on the store in memory.
    """
    audit = run_plan(plan, store)
    if audit.violations:
        shrunk, found = _shrink(plan, audit.violations[0])
        raise PropertyViolation(found.name, f"{found.text}\nThe plan:\n  {shrunk}")
    return audit.exercised
