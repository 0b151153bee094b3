"""A short run of `make properties ONLY=together`, and the seeded bugs that it must find."""

from collections.abc import Callable
from itertools import islice, product

import pytest

from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.together.plans import (
    Deposit,
    Event,
    Hook,
    Keying,
    Origin,
    Plan,
    Receiver,
    Route,
    Saving,
    Shape,
    Trouble,
    draw_plan,
)
from tests.properties.together.promises import RULES, has_own_key, list_violations
from tests.properties.together.walk import run_plan, walk_together
from tests.support.claims import catching

type Suspect = Callable[[Plan, Deposit], bool]

PLANS_MAX = 15
"""Of the plans in which a seeded bug can show, how many may pass before it does."""
DELIVERIES = {Route.CALL_FROM_MESSAGE, Route.CALL_FROM_REMINDER}


def lacks_its_key(_plan: Plan, deposit: Deposit) -> bool:
    return deposit.route in DELIVERIES and deposit.keying is Keying.OMITTED and not deposit.is_relayed


def is_stored_message(plan: Plan, deposit: Deposit) -> bool:
    return deposit.route.sends and plan.receiver is not Receiver.RAW


def is_stalled_by_exception(plan: Plan, deposit: Deposit) -> bool:
    is_message = deposit.route is Route.CALL_FROM_MESSAGE
    return is_message and has_own_key(plan, deposit) and deposit.trouble is Trouble.ACCOUNT_RAISES_ONCE


SUSPECTS: dict[str, tuple[str, Suspect]] = {
    "leftover_tasks_call_without_a_key": (
        "UnsafeCodeIsRefused",
        lambda _, each: each.route.origin is Origin.LEFTOVER and each.keying is Keying.OMITTED,
    ),
    "deliveries_save_blindly": (
        "MessagesApplyOnce",
        lambda plan, each: (
            is_stored_message(plan, each) and each.saving is Saving.BLIND and each.trouble is Trouble.TELLER_FAILS_ONCE
        ),
    ),
    "tasks_begin_before_their_turn_is_stored": (
        "TasksBeginOnce",
        lambda _, each: each.route.origin is Origin.TASK and each.trouble is Trouble.TELLER_FAILS_ONCE,
    ),
    "tickets_are_dropped": ("MessagesArrive", is_stalled_by_exception),
    "nested_tickets_are_dropped": (
        "MessagesArrive",
        lambda plan, each: is_stalled_by_exception(plan, each) and each.is_relayed,
    ),
    "reads_show_generated_defaults": ("SeenIsStored", lambda plan, _: plan.events == {Event.NOTHING}),
    "hooks_create_actors_for_reads": ("RefusedTurnsLeaveNothing", lambda plan, _: plan.steps[0].hook is Hook.TIMER),
    "tasks_of_hooks_create_actors_for_reads": (
        "RefusedTurnsLeaveNothing",
        lambda plan, _: plan.steps[0].hook is Hook.LEFTOVER_CALL,
    ),
    "delayed_messages_revive_their_sender": ("DeletionIsFinal", lambda plan, _: plan.events == {Event.NOTHING}),
    "deliveries_call_without_a_key": (
        "CallsApplyOnce",
        lambda plan, each: lacks_its_key(plan, each) and Event.TELLER_CRASH in plan.events,
    ),
    "refusals_are_not_reported": ("UnsafeCodeIsRefused", lacks_its_key),
    "defaults_count_as_arguments": (
        "AnswersAreTrue",
        lambda plan, each: has_own_key(plan, each) and each.route is Route.CALL and Event.DEPLOY in plan.events,
    ),
    "changed_calls_are_accepted": ("StoredDataKeepsItsMeaning", lambda plan, _: plan.events == {Event.SWAPPING_DEPLOY}),
    "added_fields_are_refused": ("HarmlessReleasesStart", lambda plan, _: plan.events == {Event.DEPLOY}),
    "first_byte_identifies_raw_state": (
        "SeenIsStored",
        lambda plan, each: plan.receiver is Receiver.RAW and each.first_byte == 0xC1,
    ),
    "expiries_follow_a_step_back": (
        "CallsApplyOnce",
        lambda plan, each: has_own_key(plan, each) and each.route is Route.CALL and Event.CLOCK_BEHIND in plan.events,
    ),
    "receipts_are_not_renewed": (
        "CallsApplyOnce",
        lambda plan, each: has_own_key(plan, each) and each.trouble is Trouble.TELLER_FAILS_FOR_TWO_PERIODS,
    ),
    "hosts_never_clean_up": ("ReceiptsExpire", lambda plan, _: plan.events == {Event.CLEANUP}),
    "timers_without_delay_are_dropped": (
        "TimersFire",
        lambda plan, each: each.route.origin is Origin.TIMER and plan.events == {Event.NOTHING},
    ),
    "rollbacks_keep_messages": (
        "MessagesApplyOnce",
        lambda plan, each: is_stored_message(plan, each) and each.trouble is Trouble.TELLER_FAILS_ONCE,
    ),
    "delays_are_ignored": ("DelayedAreNeverEarly", lambda _, each: (each.delay_ms or 0) >= 3_000),
    "messages_cannot_send_messages": ("MessagesArrive", lambda _, each: each.route is Route.MESSAGE_FROM_MESSAGE),
    "new_owner_ignores_reminders": (
        "RemindersFire",
        lambda plan, each: (
            each.route is Route.CALL_FROM_REMINDER
            and each.trouble is Trouble.ACCOUNT_FAILS_ONCE
            and plan.events == {Event.TELLER_CRASH}
        ),
    ),
}
"""For each bug, the rule that it must break, and the combination in which to look. Skipping other plans saves time."""


def list_seeds(is_suspect: Suspect) -> list[int]:
    plans = map(draw_plan, range(5_000))
    suspects = (plan.seed for plan in plans if any(is_suspect(plan, each) for each in plan.deposits.values()))
    return list(islice(suspects, PLANS_MAX))


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 40))])
def test_effects_count_once_whatever_features_meet(seed: int) -> None:
    walk_together(seed)


@pytest.mark.slow
def test_plans_combine_each_route_with_each_receiver_shape_and_event() -> None:
    drawn = {
        (deposit.route, other)
        for plan in map(draw_plan, range(300))
        for step in plan.steps
        for deposit in step.deposits
        for other in (plan.receiver, plan.shape, step.event)
    }
    assert drawn == set(product(Route, [*Receiver, *Shape, *Event]))


def test_each_rule_has_a_seeded_bug() -> None:
    assert {rule for rule, _ in SUSPECTS.values()} == set(RULES)


@pytest.mark.slow
@pytest.mark.parametrize("bug", [catching(name) for name in SUSPECTS])
def test_seeded_bug_is_found(bug: str) -> None:
    rule, is_suspect = SUSPECTS[bug]
    with inject_bug(BUGS[bug]):
        plans = map(draw_plan, list_seeds(is_suspect))
        assert any(each.name == rule for plan in plans for each in list_violations(plan, run_plan(plan)))


@pytest.mark.slow
@pytest.mark.catches("refusals_are_not_reported")
def test_violation_names_its_rule_and_a_shrunk_plan() -> None:
    with inject_bug(BUGS["refusals_are_not_reported"]), pytest.raises(PropertyViolation) as raised:
        walk_together(list_seeds(lacks_its_key)[0])
    first, rule, _, _, deposit, event = str(raised.value).splitlines()
    assert first.startswith("UnsafeCodeIsRefused: the host has refused")
    assert RULES["UnsafeCodeIsRefused"] in rule
    assert deposit.endswith("trouble none)")
    assert ("key omitted" in deposit) or ("blind save" in deposit)
    assert event.endswith("ms: nothing")
