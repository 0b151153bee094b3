"""Tests `tla/check --widen`, and how the checkers tell a guarantee from a lemma."""

import re
from pathlib import Path

import pytest
from attrs import evolve

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.guarantees import LIBRARY, Model, wrap
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.manifest import load_suite
from harness.modelcheck.widen import (
    Schedule,
    follow_advice,
    list_affected_models,
    list_unchecked,
    load_model,
    raise_bounds,
    raise_by_one,
)
from tests.support.tla_check import check, write_model

COUNTER = """INSTANCE TLC
INSTANCE FiniteSets
INSTANCE Naturals
CONSTANTS MaxCount, Steps
ASSUME Assert(Cardinality(Steps) < MaxCount, "Steps: each must fit. Raise MaxCount.")
Add(step) == x + step <= MaxCount /\\ x' = x + step
Init == x = 0
Next == \\E step \\in Steps : Add(step)
TypeOK == x \\in 0..2
Small == x < LIMIT"""
CONFIG = "CONSTANTS MaxCount = 2 Steps = {1} INIT Init NEXT Next INVARIANTS TypeOK Small CHECK_DEADLOCK FALSE"
MODEL = Model("Own", Path("Own.tla"), parse_cfg("CONSTANTS MaxEpoch = 2 MaxLog = 4 Lease = 3 Turns = FALSE"))
LOG, EPOCHS, LEASE = (evolve(MODEL, changes=(each,)) for each in raise_bounds(MODEL.cfg).items())


@pytest.mark.parametrize(
    ("value", "raised"),
    [
        ("2", "3"),
        ("{0, 3}", "{0, 3, 4}"),
        ("{a, b}", "{a, b, another}"),
        ('{"kill"}', None),
        ("{}", None),
        ("{TRUE}", None),
        ("Nobody", None),
    ],
)
def test_only_numbers_and_sets_of_like_elements_are_bounds(value: str, raised: str | None) -> None:
    assert raise_by_one(value) == raised


def test_maxima_are_raised_first() -> None:
    cfg = parse_cfg("CONSTANTS Lease = 3 Hosts = {1} MaxLog = 1 MaxEpoch = 2 Turns = FALSE Wait <- Short")
    assert list(raise_bounds(cfg).items()) == [("MaxEpoch", "3"), ("MaxLog", "2"), ("Hosts", "{1, 2}"), ("Lease", "4")]


@pytest.mark.parametrize(
    ("model", "assertion", "changes"),
    [
        (EPOCHS, "MaxEpoch: each needs an entry. Raise MaxLog.", {"MaxEpoch": "3", "MaxLog": "5"}),
        (LEASE, "Lease, MaxLog: they affect only turns. Set Turns = TRUE.", {"Lease": "4", "Turns": "TRUE"}),
        (EPOCHS, "MaxLog: it must exceed MaxEpoch.", None),
        (MODEL, "MaxEpoch: each needs an entry. Raise MaxLog.", None),
    ],
)
def test_the_advice_of_an_assumption_is_followed_for_a_raised_bound(model, assertion, changes) -> None:
    advised = follow_advice(model, assertion)
    assert (advised and dict(advised.changes)) == changes


def test_maxima_share_the_time_and_leave_some_for_the_other_bounds() -> None:
    schedule = Schedule([LEASE, EPOCHS, LOG], jobs=1)
    assert [schedule.take(left_s) for left_s in (300, 200, 100, 50)] == [(EPOCHS, 100), (LOG, 100), (LEASE, 100), None]


def test_a_run_gets_enough_time_to_finish_but_never_more_than_is_left() -> None:
    schedule = Schedule([EPOCHS, LOG, LEASE], jobs=1, spent_s={MODEL: 10})
    assert [schedule.take(left_s) for left_s in (60, 20, 0)] == [(EPOCHS, 40), (LOG, 20), None]


def test_a_run_that_timed_out_is_repeated_only_with_much_more_time() -> None:
    schedule = Schedule([], jobs=1, spent_s={EPOCHS: 100, LOG: 10}, unfinished=[EPOCHS, LOG])
    assert [schedule.take(150), schedule.take(150)] == [(LOG, 150), None]


@pytest.mark.slow
def test_a_change_affects_the_models_that_share_the_module_by_a_link() -> None:
    affected = list_affected_models(load_suite(LIBRARY), {LIBRARY / "handoff" / "ExclusiveHandoff.tla"})
    assert {"MCExclusiveHandoff", "LentHandoff"} <= set(affected)
    assert "MCLeases" not in affected


@pytest.mark.slow
def test_an_induction_checks_only_lemmas_and_is_not_widened() -> None:
    assert "Lemmas" in find_lemmas(LIBRARY / "PlacementInduction.tla", LIBRARY)
    first, *others = list_affected_models(load_suite(LIBRARY), {LIBRARY / "Placement.tla"})
    assert (first, "PlacementInduction" in others) == ("Placement", False)


@pytest.mark.slow
def test_guarantees_that_only_another_config_checks_are_named() -> None:
    suite = load_suite(LIBRARY)
    assert list_unchecked(load_model("Placement", suite), suite) == {"Served": "Placement_Small"}


def test_no_line_ends_inside_an_assignment() -> None:
    model = evolve(MODEL, changes=(("Replicas", "{1, 2, 3}"),))
    assert wrap("covered ", f"{'x' * 50} {model}").endswith(" Own with\n        Replicas = {1, 2, 3}")


@pytest.mark.slow
def test_widening_finds_a_violation_beyond_the_bounds_although_a_lemma_breaks_first(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "3"), CONFIG)
    done = check(tmp_path, "--widen", "Own.tla", "--minutes", "30", "--build", str(tmp_path / "build"))
    assert done.returncode == 1, done.stderr
    assert "VIOLATED Own with MaxCount = 3: Small Steps: Add(1), Add(1), Add(1)." in " ".join(done.stdout.split())


@pytest.mark.slow
def test_widening_names_what_it_has_covered_and_raises_what_an_assumption_needs(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "9"), CONFIG)
    done = check(tmp_path, "--widen", "Own.tla", "--minutes", "30", "--build", str(tmp_path / "build"))
    assert done.returncode == 0, done.stderr
    covered = re.findall(r"^covered +(.*):", done.stdout, re.MULTILINE)
    assert sorted(covered) == ["Own", "Own with MaxCount = 3", "Own with Steps = {1, 2}, MaxCount = 3"]
    assert done.stdout.endswith("TLC has covered 2 of the 2 higher bounds.\n")


@pytest.mark.slow
def test_widening_stops_at_an_error_in_the_model_itself(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "Misspelt"), CONFIG)
    done = check(tmp_path, "--widen", "Own.tla", "--minutes", "30", "--jobs", "1", "--build", str(tmp_path / "build"))
    assert (done.returncode, "covered" in done.stdout, "Misspelt" in done.stderr) == (2, False, True)


@pytest.mark.slow
def test_widening_without_time_claims_nothing(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "9"), CONFIG)
    done = check(tmp_path, "--widen", "Own.tla", "--minutes", "0.0001", "--build", str(tmp_path / "build"))
    assert (done.returncode, done.stdout.count("not covered"), "No violation" in done.stdout) == (2, 3, False)


@pytest.mark.slow
def test_check_says_that_a_type_invariant_is_no_guarantee(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "9"), CONFIG.replace("MaxCount = 2", "MaxCount = 3"))
    assert "TypeOK is a lemma of Own, not a guarantee" in check(tmp_path, "Own.tla").stdout


@pytest.mark.slow
def test_lemmas_of_a_proof_name_their_ghost_variables() -> None:
    lemmas = find_lemmas(LIBRARY / "leases" / "SIMLeasesProof.tla", LIBRARY)
    assert "GoneImpliesLeaseExpired" not in lemmas
    assert "ghost variables (now, stamps, begun)" in lemmas["StampsAreOld"].explain()
    assert "ghost" not in lemmas["RemovalsAreKnown"].explain()
