"""Runs every case against the Python host, with and without a seeded bug. Cases mostly wait, so they run together."""

import asyncio
import re
import sys
from collections.abc import Callable, Collection
from itertools import batched

import pytest

from harness.cluster.processes import REPOSITORY
from harness.hostcheck.__main__ import describe
from harness.hostcheck.cases import CASES
from harness.hostcheck.trial import Report, Trial, Verdict

CAUGHT = {
    "join": ("spans_lose_a_slot", "a report of the granted slots"),
    "lost_hello": ("hello_is_not_retried", "a new incarnation's renewal"),
    "silent_replica": ("late_hosts_do_not_probe", "a hello at another replica"),
    "redirect": ("redirects_are_ignored", "a hello at 127"),
    "moved_cluster": ("moved_status_is_ignored", "after MOVED"),
    "leader_change": ("reconnects_report_nothing", "after its reported release"),
    "stale_epoch": ("stale_epochs_are_accepted", "not a valid grant"),
    "other_incarnation": ("replies_to_others_count", "not a valid grant"),
    "other_cluster": ("any_replica_replaces_the_cluster", "cluster ID 'foreign'"),
    "lone_foreign_replica": ("foreign_replica_counts_twice", "cluster ID 'foreign'"),
    "retired_stream": ("calls_run_after_last_call", "above `last_call` 0"),
    "stale_table": ("snapshots_reset_the_view", "an old table"),
    "table_request": ("tables_are_not_requested", "a table request"),
    "large_numbers": ("tokens_are_floats", "not a valid grant"),
    "renewal_rate": ("renewals_are_not_limited", "fewer renewals"),
    "first_lease": ("welcome_starts_a_lease", "never had a lease"),
    "admission": ("admits_up_to_the_cancel_deadline", "T + L - D - M"),
    "late_reply": ("lease_from_receipt", "T + L - D - M"),
    "longer_lease": ("any_settings_are_adopted", "T + L - D - M"),
    "lease_expiry": ("leases_never_expire", "after its lease expired"),
    "paused_host": ("grants_survive_lapse", "after its lease expired"),
    "blocked_turn": ("lease_check_ignores_expiry", "after its lease expired"),
    "ended_grant": ("grant_accepted_twice", "violation"),
    "stale_turn": ("lease_check_ignores_the_fence", "after its lease expired"),
    "grant_matches_table": ("grants_of_any_since", "not a valid grant"),
    "live_grant": ("live_grants_are_replaced", "not a valid grant"),
    "excluded_actors": ("grant_covers_retained", "excluded actor"),
    "full_report": ("unknown_base_is_ignored", "holding_known"),
    "large_report": ("reports_are_not_split", "one message reports"),
    "moved_slot": ("renewal_omits_retained", "after its reported release"),
    "returned_slot": ("only_owners_are_compared", "lost or given up the slot"),
    "drain_timeout": ("drains_have_no_limit", "the release of slot 0"),
    "retained_actor": ("cancel_requests_are_ignored", "to be cancelled"),
    "wrong_host": ("hosts_serve_any_cluster", "cluster_id 'other'"),
    "call_stream": ("only_replies_acknowledge", "messages_read"),
    "one_turn": ("calls_skip_the_turn_lock", "at the same time"),
    "abandoned_call": ("abandoned_turns_keep_running", "given_up"),
    "call_cycle": ("call_cycles_deadlock", "a reply from slot0"),
    "rejected_key": ("keys_are_ignored", "expected BAD_CALL"),
    "repeated_key": ("receipts_are_not_looked_up", "the answer 6 from `add`, but got 7"),
    "stored_exception": ("exceptions_leave_no_receipt", "the answer ACTOR_FAILED from `add`, but got 2"),
    "graceful_leave": ("leaves_is_ignored", "not a valid grant"),
    "deregistration": ("deregistration_is_sent_once", "a second deregistration"),
    "gone": ("deregisters_while_serving", "had deregistered"),
    "omitted_from_table": ("host_ignores_removal_notice", "but got a result"),
    "replaced": ("replaced_hosts_rejoin", "no new incarnation"),
}
"""For each case, a seeded bug and a part of the reason for which the case must fail."""
GROUPS = list(batched(CAUGHT, 4, strict=False))
"""The cases that catch their bugs in one test. With a single test, one share of the seeded bugs would have them all."""


async def run_cases(
    names: Collection[str], module: Callable[[str], list[str]], repeats: Callable[[str, Report], bool]
) -> dict[str, Report]:
    """Run each case with its Python module. Run those that `repeats` selects again, with fewer at a time."""
    reports: dict[str, Report] = {}

    async def run(name: str, slots: asyncio.Semaphore) -> None:
        if name not in reports or repeats(name, reports[name]):
            async with slots:
                reports[name] = await Trial(CASES[name], [sys.executable, "-m", *module(name)], timeout_s=200).run()

    for slots in map(asyncio.Semaphore, (6, 2, 1, 1, 1)):
        await asyncio.gather(*(run(name, slots) for name in names))
    return reports


@pytest.mark.slow
async def test_python_host_passes() -> None:
    program = ["harness.hostcheck.python_host"]
    reports = await run_cases(CASES, lambda _: program, lambda _, report: report.verdict is Verdict.INCONCLUSIVE)
    others = [describe(CASES[name], each) for name, each in reports.items() if each.verdict is not Verdict.PASSED]
    assert not others, "\n".join(others)


@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        pytest.param(names, marks=pytest.mark.catches(*(CAUGHT[name][0] for name in names), in_subprocess=True))
        for names in GROUPS
    ],
    ids=" ".join,
)
async def test_each_case_catches_a_bug(names: Collection[str]) -> None:
    def program(name: str) -> list[str]:
        return ["tests.harness.hostcheck.buggy_host", CAUGHT[name][0]]

    def is_missed(name: str, report: Report) -> bool:
        return report.verdict is not Verdict.FAILED or CAUGHT[name][1] not in report.reason

    reports = await run_cases(names, program, is_missed)  # even a short stall can hide a bug, or change its symptom
    missed = [describe(CASES[name], report) for name, report in reports.items() if is_missed(name, report)]
    assert not missed, "\n".join(missed)


def test_each_case_has_a_bug() -> None:
    assert CAUGHT.keys() == CASES.keys()


def test_actions_exist() -> None:
    for case in CASES.values():
        module, action = case.action.split(".")
        [path] = {each.resolve() for each in REPOSITORY.glob(f"tla/*/{module}.tla")}
        assert re.search(rf"^{action}(\(.*\))? ==", path.read_text(), re.MULTILINE), case.action
