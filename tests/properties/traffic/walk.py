"""Runs a plan of traffic on an `ActorTestCluster` and any store, and shrinks one that breaks a rule."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any, cast

from attrs import evolve

from callboard.core.state.slot_records import HandoffSettings
from callboard.host import ActorKey, CallError, Commit, MemoryStore, StateStore
from callboard.host.stores.rows.receipts import OVERDUE_MS
from callboard.testing import ActorTestCluster, run
from callboard.testing.cluster import NAMESPACE
from callboard.testing.fault_mix import CLIENT
from harness.checkers.violation import PropertyViolation
from tests.properties.limits import draw_limits, use_limits
from tests.properties.reference.faulty_link import FaultyLink
from tests.properties.reference.ledger import SLOT_BITS, choose_id
from tests.properties.traffic.audit import KEYED, Audit, read_time_ms
from tests.properties.traffic.journal import build_journal
from tests.properties.traffic.plans import (
    HOUR_MS,
    LONGEST_DELAY_MS,
    MINUTE_MS,
    Event,
    Kind,
    Plan,
    Request,
    Wave,
    remove_request,
)

JOURNALS = 4
SEEDS_MAX = 300
REPEAT_TIMEOUT_MS = 30_000
DELIVERY_MS = 30 * MINUTE_MS
"""How long messages may take after the last fault. Each crash of a receiver's host can add four minutes."""
CLEANUP_MS = HOUR_MS + 3 * MINUTE_MS


class _Link(FaultyLink):
    """Also reports each cleanup."""

    on_cleanup: Callable[[], Awaitable[None]]

    async def forget_unused(self, namespace: str, **options: int) -> None:
        await cast("Any", self.store).forget_unused(namespace, **options)
        await self.on_cleanup()


class Run:
    """One plan on one cluster. Each `Event` is a method, which gets the owner of a journal and a duration."""

    def __init__(self, plan: Plan, store: StateStore) -> None:
        self.plan, self.random = plan, Random(plan.seed)
        slots = self.random.sample(range(2**SLOT_BITS), JOURNALS)
        self.keys = [ActorKey(NAMESPACE, "Journal", choose_id("Journal", slot)) for slot in slots]
        self.audit = Audit(plan, store, self.keys)
        self.journal = build_journal(self.audit)
        self.link = link = _Link(store)
        link.latency_s, link.random = plan.latency_ms / 1000, self.random
        link.choose_fault, link.on_commit, link.on_cleanup = (
            self.choose_fault,
            self.audit.check_commit,
            self.check_cleanup,
        )
        self.commit_faults = plan.commit_faults
        self.cluster = ActorTestCluster(
            [self.journal],
            hosts=2,
            store=cast("StateStore", link),
            handoff=HandoffSettings(tick_ms=plan.lease_ms // 12).lengthen(plan.lease_ms),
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
        async with self.cluster, asyncio.TaskGroup() as calls:
            self.link.other_faults = list(self.plan.read_faults)
            callers = [calls.create_task(self.step_clocks())]
            for wave in self.plan.waves:
                event = calls.create_task(self.disturb(wave))
                for request in wave.requests:
                    await asyncio.sleep(request.after_ms / 1000)
                    callers.append(calls.create_task(self.call(request)))
                await event
                await self.cluster.advance(wave.pause_ms)
            await asyncio.gather(*callers)
            if not self.audit.violations:
                await self.finish()

    async def finish(self) -> None:
        """End the faults, and check that the messages arrive, that each journal serves, and that receipts expire."""
        audit = self.audit
        end_ms = read_time_ms() + DELIVERY_MS + 2 * LONGEST_DELAY_MS  # a delayed message can send another
        self.commit_faults, self.link.other_faults = ("none",), []
        for key in self.keys:  # this also settles a commit whose outcome is unknown
            try:
                await self.cluster.client.actor(self.journal, key.actor_id, timeout_ms=MINUTE_MS).read()
            except CallError as error:
                if not audit.list_waiting():  # otherwise messages may still fill its mailbox
                    audit.report("EventuallyServed", f"after the last call and fault, a read fails with {error!r}")
        wait_ms = 100
        while audit.list_waiting() and read_time_ms() < end_ms:
            await self.cluster.advance(wait_ms := 2 * wait_ms)
        audit.check_end()
        if self.plan.awaits_expiry:
            longest_ms = max(each.timeout_ms for each in audit.requests.values()) if audit.requests else 0
            await self.cluster.advance(longest_ms + max(self.plan.periods_ms) + OVERDUE_MS + CLEANUP_MS)
            if left := [row for key in self.keys for row in await audit.list_receipt_rows(key)]:
                audit.report("ReceiptsExpire", f"after their periods and a cleanup, these rows are left: {left}")

    # -- the client

    async def call(self, request: Request) -> None:
        """Make a call, and repeat it only while the guide promises that its key counts once."""
        audit, period_ms = self.audit, self.plan.periods_ms[request.period] if request.key else 0
        kept_until_ms = audit.kept_until_ms[request.number] = read_time_ms() + request.timeout_ms + period_ms
        await self.send(request, request.timeout_ms)
        ended_ms = read_time_ms()
        for share in request.repeats:
            await asyncio.sleep(max(0, ended_ms + share * (kept_until_ms - ended_ms) - read_time_ms()) / 1000)
            timeout_ms = min(REPEAT_TIMEOUT_MS, audit.kept_until_ms[request.number] - read_time_ms())
            if timeout_ms > 0:
                if not audit.is_answered(request):  # the receipt may get the deadline of this call
                    own_ms = read_time_ms() + timeout_ms + period_ms
                    audit.kept_until_ms[request.number] = min(audit.kept_until_ms[request.number], own_ms)
                await self.send(request, timeout_ms)

    async def send(self, request: Request, timeout_ms: int) -> None:
        actor_id = self.keys[request.journal].actor_id
        journal = self.cluster.client.actor(self.journal, actor_id, timeout_ms=timeout_ms, idempotency_key=request.key)
        if request.kind is Kind.DELETION:
            with suppress(CallError):
                await journal.delete()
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
        """Step the clocks of the first hosts. One that started during a step could take it for the right time."""
        processes = [self.cluster.processes[host] for host in self.cluster.hosts]
        for offset_ms, lasts_ms in (*self.plan.clock_steps, (0, 0)):
            for process in processes:
                process.wall_offset_ms = offset_ms
            self.audit.exercised["clock steps"] += bool(offset_ms)
            await asyncio.sleep(lasts_ms / 1000)

    async def disturb(self, wave: Wave) -> None:
        if wave.event is not Event.NOTHING:
            await self.cluster.until(self.cluster.settled)
            await self.cluster.advance(wave.event_after_ms)
            journal = self.keys[self.random.choice([0, *(each.journal for each in wave.requests)])]
            await getattr(self, wave.event)(self.cluster.owner(self.journal, journal.actor_id), wave.event_lasts_ms)
            self.audit.exercised[wave.event.replace("_", " ")] += 1

    async def crash(self, host: str, _lasts_ms: int) -> None:
        await self.cluster.kill(host)
        await self.cluster.add_host(host)

    async def restart(self, host: str, _lasts_ms: int) -> None:
        await self.cluster.stop(host)
        await self.cluster.add_host(host)

    async def pause(self, host: str, lasts_ms: int) -> None:
        await self.cluster.freeze(host)
        await self.cluster.advance(lasts_ms)
        await self.cluster.thaw(host)

    async def lost_replies(self, host: str, lasts_ms: int) -> None:
        """Hold back what a host sends to the client and to the other host, and then discard it."""
        network, callers = self.cluster.network, [CLIENT, *(each for each in self.cluster.hosts if each != host)]
        for caller in callers:
            network.cut(host, caller, one_way=True)
        await self.cluster.advance(lasts_ms)
        for caller in callers:
            network.lose_responses(caller, host)
            network.lose_responses(host, caller)  # a request that was held for so long would get a new deadline
            network.heal(host, caller)

    async def store_outage(self, host: str, lasts_ms: int) -> None:
        await self.cluster.cut_store(host)
        await self.cluster.advance(lasts_ms)
        await self.cluster.heal_store()

    async def lost_store_responses(self, host: str, lasts_ms: int) -> None:
        await self.cluster.lose_store_responses(host)
        await self.cluster.advance(lasts_ms)
        await self.cluster.heal_store()

    async def cleanup(self, _host: str, _lasts_ms: int) -> None:
        """Clean up beside the running turns. The SQL stores also forget every actor that has nothing stored."""
        await self.link.forget_unused(NAMESPACE, after_ms=0, expired_by_ms=self.cluster.clock.wall_ms())


def run_plan(plan: Plan, store: StateStore | None = None) -> Audit:
    """Run a plan on virtual time. Without a store, it gets a new one in memory."""

    async def play() -> Audit:
        played = Run(plan, store or MemoryStore())
        await played.run()
        return played.audit

    return run(play())


def find_seed(search: str, draw: Callable[[Random], Plan], rule: str) -> int | None:
    """Return the first seed whose plan breaks a rule, under the limits that the search gives it. Nothing is shrunk."""
    for seed in range(SEEDS_MAX):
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
        attempt(evolve(plan, waves=(*before, Wave(wave.requests, pause_ms=wave.pause_ms), *after)))
        attempt(evolve(plan, waves=(*before, *after)))
    for request in plan.list_requests():
        attempt(remove_request(plan, request.number))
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
