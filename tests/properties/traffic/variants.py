"""Adds to some plans of traffic what independent draws would seldom combine.

These choices have a generator of their own, so a plan that gets none of them stays as it was drawn.
"""

from collections.abc import Callable
from random import Random

from attrs import evolve

from callboard.host.runtime.reminders import backlog, steady_clock
from callboard.host.runtime.transactions import receipt_clock
from tests.properties.limits import draw_around
from tests.properties.traffic.plans import (
    CALLS,
    HOSTS,
    HOUR_MS,
    MINUTE_MS,
    SECOND_MS,
    TYPES,
    Event,
    Job,
    Kind,
    Plan,
    Request,
)

EVERY_MINUTE = "* * * * * UTC"
FAN_OUT_SHARE = 0.8
"""Of the plans whose limits leave a receiver room for only a few delayed messages, and refuse none."""
FAN_OUT_MAX = 30


def vary_plan(plan: Plan, *, is_short: bool) -> Plan:
    """Return a plan, or a variant of it. Only a short one gets work that goes on for as long as it runs."""
    random = Random(f"variants {plan.seed}")
    plan = evolve(plan, begins_forgotten=random.random() < 0.5)
    if random.random() < 0.1:
        plan = hold_commit(random, plan)
    if random.random() < 0.05:  # a host whose lease has expired gives up its commits, and never sees that answer
        plan = evolve(plan, commit_faults=(*plan.commit_faults, "stale", *["none"] * 5))
    if is_short and not plan.clock_steps:
        chance = random.random()
        if chance < 0.1:
            return add_lasting_step(random, plan)
        if chance < 0.3 and not plan.is_cramped:  # a job would never give up its place among the reminders
            return add_jobs(random, plan)
    return plan


def _change_calls(plan: Plan, change: Callable[[Request], Request]) -> Plan:
    def change_all(requests: tuple[Request, ...]) -> tuple[Request, ...]:
        return tuple(change(each) if each.kind in CALLS else each for each in requests)

    return evolve(plan, waves=tuple(evolve(wave, requests=change_all(wave.requests)) for wave in plan.waves))


def hold_commit(random: Random, plan: Plan) -> Plan:
    """Let a host lose its lease while one of its commits is on the way to the store."""
    waves, place = list(plan.waves), random.randrange(len(plan.waves))
    event = random.choice([Event.PAUSE, Event.ISOLATION])
    waves[place] = evolve(waves[place], event=event, event_lasts_ms=3 * plan.lease_ms, holds_commit=True)
    return evolve(plan, waves=tuple(waves))


def add_jobs(random: Random, plan: Plan) -> Plan:
    """Let calls set a repeating reminder. With few timings, most calls set the one that is stored or about to be."""
    timings = [{"period_ms": SECOND_MS // 2}, {"period_ms": 5 * SECOND_MS}, {"schedule": EVERY_MINUTE}]
    jobs = [Job(**random.choice(timings), payload=random.choice([b"", b"."])) for _ in range(2)]
    choices = [jobs[0]] * random.choice([2, 8]) + random.sample([jobs[1], Job()], random.randint(0, 2))
    choices += [None] * random.choice([0, 8])
    return _change_calls(plan, lambda call: evolve(call, job=random.choice(choices)))


def maybe_add_fan_out(plan: Plan) -> Plan:
    """Let one call send delayed messages to receivers of different speeds, so that only some of them lack room."""
    random = Random(f"fan-out {plan.seed}")
    if plan.is_cramped or backlog.QUEUE_ROOM > FAN_OUT_MAX or random.random() >= FAN_OUT_SHARE:
        return plan
    number, trip_ms = max(each.number for each in plan.list_requests()) + 1, 2 * plan.latency_ms + plan.commit_ms
    works_ms = [random.choice([0, 1, 4]) * trip_ms for _ in TYPES]
    journals = random.choices(range(len(TYPES)), k=random.randint(FAN_OUT_MAX // 2, FAN_OUT_MAX))
    spread_ms = random.choice([4, 16]) * trip_ms
    sends = tuple(
        Request(each, Kind.MESSAGE, journal, works_ms=works_ms[journal], delay_ms=random.randint(0, spread_ms))
        for each, journal in enumerate(journals, number + 1)
    )
    first, *others = plan.waves
    first = evolve(first, requests=(Request(number, Kind.PLAIN, 0, sends=sends), *first.requests))
    return evolve(plan, waves=(first, *others))


def add_lasting_step(random: Random, plan: Plan) -> Plan:
    """Step the hosts' clocks ahead for so long that reminders follow. Work is sent before and after they do."""
    follows_ms = steady_clock.CLOCK_CHECK_MS  # the hosts have only just started, so they follow at their first check

    def stretch(sender: Request, sent: Request) -> Request:
        if not sent.sends and random.random() < 0.3:
            sent = evolve(sent, kind=Kind.REMINDER, journal=sender.journal, delay_ms=0)
        is_stretched = sent.kind is not Kind.TIMER and random.random() < 0.6
        return evolve(sent, delay_ms=draw_around(random, random.choice([3, 12]) * follows_ms)) if is_stretched else sent

    plan = _change_calls(plan, lambda call: evolve(call, sends=tuple(stretch(call, each) for each in call.sends)))
    first, *others = plan.waves
    half = (len(first.requests) + 1) // 2
    pause_ms = follows_ms + draw_around(random, follows_ms)
    waves = [evolve(first, requests=first.requests[:half], pause_ms=pause_ms)]
    if rest := first.requests[half:]:
        waves.append(evolve(first, requests=rest, event=Event.NOTHING))
    lasts_ms = min(pause_ms + draw_around(random, 2 * follows_ms), receipt_clock.TRUSTED_AFTER_MS - 10)
    steps = ((0, 0), (random.choice([10 * MINUTE_MS, 3 * HOUR_MS]), lasts_ms))
    return evolve(plan, clock_steps=steps, stepped=HOSTS, waves=(*waves, *others))
