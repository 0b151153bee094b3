"""Tests that trace validation catches seeded bugs."""

import pytest

from harness.modelcheck.traces import diagnose, validate_traces
from harness.seeded_bugs import BUGS, inject_bug
from harness.traces.gather import PROJECTIONS_PER_RUN, SUBJECTS, TraceSet
from tests.seeded_bugs.detectors import Limits, traces
from tests.support.claims import catching

SEEDS_PER_BATCH, SEEDS_MAX = 4, 100


@pytest.mark.parametrize(
    "name",
    [
        catching("grant_ignores_pending"),
        catching("table_of_the_version_before"),
        catching("any_epoch_may_write"),
        catching("leader_commits_alone"),
        catching("lease_from_receipt"),
        catching("ranges_are_lost"),
        catching("readers_see_unsaved_changes"),
        catching("late_commits_are_not_shut_out"),
    ],
)
@pytest.mark.slow
def test_traces_find_a_seeded_bug_in_few_runs(name: str) -> None:
    """Checking simulator traces against the TLA+ specifications must detect a seeded bug for each specification."""
    assert traces(BUGS[name], Limits()).found


@pytest.mark.parametrize(
    ("name", "specification", "action"),
    [
        catching("pending_clears_despite_retained_actors", "RetainedActors", "Serve"),
        catching("renewal_omits_retained", "RetainedActors", "Report"),
        catching("followers_name_the_first_message", "DurableMessages", "Offer"),
        catching("receipts_last_half_their_period", "Receipts", "Sweep"),
        catching("sweep_trusts_the_last_row", "Receipts", "Sweep"),
        catching("shared_commit_skips_ahead", "OverlappingTurns", "Send"),
        catching("any_death_frees_shards", "LentLease", "ObserveDeath"),
    ],
)
@pytest.mark.slow
def test_a_trace_is_rejected_at_the_first_wrong_step(name: str, specification: str, action: str) -> None:
    subject = SUBJECTS[specification]
    for first in range(0, SEEDS_MAX, SEEDS_PER_BATCH):
        found = TraceSet()
        for seed in range(first, first + SEEDS_PER_BATCH):
            with inject_bug(BUGS[name]):
                subject.project(subject.run(seed).records, f"seed {seed}", PROJECTIONS_PER_RUN, found)
        if rejected := set(range(len(found.traces))) - validate_traces(subject.spec, found.traces).accepted:
            assert diagnose(subject.spec, found.traces[min(rejected)]).line["name"] == action
            return
    pytest.fail(f"TLC accepts the traces of {SEEDS_MAX} seeds")
