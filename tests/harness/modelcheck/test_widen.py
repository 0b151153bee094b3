"""Tests `tla/check --widen`, and how the checkers tell a guarantee from a lemma."""

import re
from pathlib import Path

import pytest

from harness.modelcheck.cfgfile import parse_cfg
from harness.modelcheck.lemmas import find_lemmas
from harness.modelcheck.widen import LIBRARY, list_bounds, raise_by_one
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
    cfg = parse_cfg("CONSTANTS Lease = 3 Hosts = {1} MaxEpoch = 2 Turns = FALSE Wait <- Short")
    assert list_bounds(cfg) == ["MaxEpoch", "Hosts", "Lease"]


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
    assert covered == ["Own", "Own with MaxCount = 3", "Own with Steps = {1, 2}  MaxCount = 3"]


@pytest.mark.slow
def test_widening_without_time_claims_nothing(tmp_path: Path) -> None:
    write_model(tmp_path / "Own", COUNTER.replace("LIMIT", "9"), CONFIG)
    done = check(tmp_path, "--widen", "Own.tla", "--minutes", "0.0001", "--build", str(tmp_path / "build"))
    assert (done.returncode, done.stdout.count("not covered")) == (2, 3)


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
