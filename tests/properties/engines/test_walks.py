"""Runs the walks over both engines, and checks that they catch their seeded bugs."""

import pytest

from harness.checkers.violation import PropertyViolation
from harness.seeded_bugs import BUGS, inject_bug
from tests.properties.engines.etcd_walk import walk_etcd
from tests.properties.engines.raft_steps import walk_raft_steps
from tests.properties.engines.raft_walk import walk_raft
from tests.properties.limits import use_limits
from tests.support.claims import catching

SEEDS_MAX = 300


@pytest.mark.parametrize("walk", [walk_raft, walk_raft_steps, walk_etcd])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 12), marks=pytest.mark.slow)], ids=["short", "long"])
def test_walks_pass(walk, seeds):
    for seed in seeds:
        try:
            walk(seed)
        except Exception as failure:
            failure.add_note(f"Reproduce with {walk.__name__}({seed})")
            raise


@pytest.mark.slow
def test_etcd_walk_ends_slow_links_before_it_checks_recovery():
    """With this seed, the leader's round trip to etcd usually exceeds the timeout."""
    proposer = "consensus.etcd_engine.proposer"
    with use_limits({f"{proposer}.SEND_TIMEOUT_MS": 20, f"{proposer}.BATCH_COMMANDS_MAX": 1}):
        walk_etcd(33)


def find_violation(walk):
    for seed in range(SEEDS_MAX):
        try:
            walk(seed)
        except PropertyViolation as violation:
            return seed, violation
    pytest.fail(f"{SEEDS_MAX} walks have passed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "walk"),
    [
        catching("snapshot_is_verified_by_length", walk_raft),
        catching("snapshot_is_verified_by_length", walk_raft_steps),
        catching("votes_are_forgotten", walk_raft_steps),
        catching("old_acknowledgements_count", walk_raft_steps),
        catching("leader_commits_alone", walk_raft_steps),
        catching("reads_join_an_entry_in_flight", walk_raft_steps),
        catching("read_numbers_restart", walk_raft_steps),
        catching("replacement_votes_early", walk_raft_steps),
        catching("unknown_is_reported_as_rejected", walk_raft),
        catching("reads_without_quorum", walk_raft),
        catching("etcd_read_joins_earlier_read", walk_etcd),
        *(catching(name, walk_etcd) for name, bug in BUGS.items() if bug.part == "etcd"),
    ],
)
def test_seeded_bug_is_found_and_repeats(name, walk):
    with inject_bug(BUGS[name]):
        seed, violation = find_violation(walk)
        with pytest.raises(PropertyViolation) as again:
            walk(seed)
    assert violation.name in BUGS[name].properties
    assert str(again.value) == str(violation)
