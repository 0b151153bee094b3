"""Compares each reply and each release of simulated agents with spec/model/lending.py."""

from collections import Counter, defaultdict
from fractions import Fraction

import pytest

from harness.seeded_bugs import BUGS, inject_bug
from harness.traces.agent_runs import record_agents
from harness.traces.runs import HANDOFF
from harness.traces.tracelines import Record
from spec.model.leases import Times
from spec.model.lending import Lender, Poll, Reply
from tests.support.claims import catching
from tests.support.plans import SEEDS_MAX

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

TIMES = Times(
    HANDOFF.lease_ms,
    HANDOFF.drain_ms,
    HANDOFF.margin_ms,
    HANDOFF.tick_ms,
    Fraction(HANDOFF.rate_error_ppm, 10**6),
    HANDOFF.failure_timeout_ms,
)


def follow(model: Lender, record: Record, now_ms: int) -> None:
    """Tell the model of an effect of the agent's protocol."""
    for shard, fence in record["shards"].items():
        match record["effect"]:
            case "Granted":
                model.accept(shard, record["since"][shard], fence)
            case "StopAdmitting":
                model.withdraw(shard, now_ms)
            case "Ended":
                model.end_grant(shard)
    if record["effect"] == "TableInstalled":
        model.install(record["since"])
    elif record["effect"] == "Stopped":
        model.tenures = {}


def compare(seed: int) -> Counter[str]:
    """Replay a run on a model of each session, and return what was compared."""
    models, counts = defaultdict[str, Lender](lambda: Lender(TIMES)), Counter[str]()
    polls, lease_ends_ms = dict[int, Poll](), defaultdict[str, int](int)
    for record in record_agents(seed).records:
        machine = record["process"]
        model, now_ms = models[machine], record["clocks"].get(record["agent"], 0)
        match record["event"]:
            case "EndSession" | "Restart":
                models[machine], lease_ends_ms[machine] = Lender(TIMES), 0
            case "Follow":
                follow(model, record, now_ms)
                lease_ends_ms[machine] = now_ms + record["lease_left_ms"]
            case "ObserveDeath":
                model.is_service_dead = True
            case "RecvPoll":
                polls[record["request"]] = Poll(record["seen"], record["holding"], now_ms)
                model.polls.append(polls[record["request"]])
            case "SendReply":
                offer, expected = record["offer"], model.reply(polls[record["request"]], lease_ends_ms[machine], now_ms)
                assert Reply(offer.shards, offer.release, offer.until_ms, record["valid_ms"]) == expected, "a reply"
                counts.update(served=len(offer.shards), extended=len(offer.release))
            case "ListFree":
                free = {shard for shard in model.tenures if model.may_release(shard, now_ms)}
                assert record["shards"] == free, "a release"
                counts.update(released=len(free), awaited=not free)
    return counts


def test_agents_lend_and_release_as_the_model_does() -> None:
    counts = sum(map(compare, range(4)), Counter[str]())
    assert counts.keys() == {"served", "extended", "released", "awaited"}


@pytest.mark.parametrize(
    ("bug", "difference"), [catching("loans_ignore_drift", "a reply"), catching("seeing_is_stopping", "a release")]
)
def test_difference_from_the_model_is_detected(bug: str, difference: str) -> None:
    with inject_bug(BUGS[bug]), pytest.raises(AssertionError, match=difference):
        list(map(compare, range(SEEDS_MAX)))
