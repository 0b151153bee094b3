"""Tests the `catches` marker. `make test` checks the claims of the whole suite before it runs any test."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from harness.seeded_bugs import BUGS
from tests.seeded_bugs.claims import find_problems

COMPLETE = {name: ["test_a"] for name in BUGS}


def test_seeded_bug_without_a_test_is_reported() -> None:
    claims = {name: tests for name, tests in COMPLETE.items() if name != "any_swap_is_accepted"}
    assert find_problems(claims) == ['no test has the marker @pytest.mark.catches("any_swap_is_accepted")']


def test_marker_for_an_unknown_bug_is_reported() -> None:
    assert find_problems(COMPLETE | {"typo": ["test_b"]}) == ["test_b: 'typo' is not in harness/seeded_bugs"]


@pytest.mark.slow
def test_marked_test_fails_unless_it_injects_its_bug(tmp_path: Path) -> None:
    test = tmp_path / "test_claim.py"
    test.write_text("import pytest\n@pytest.mark.catches('any_swap_is_accepted')\ndef test_nothing(): pass\n")
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.claims", "-k", "any_swap_is_accepted", str(test)]
    result = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert "the test claims any_swap_is_accepted, but does not inject it" in result.stdout


@pytest.mark.slow
def test_each_slow_catch_is_in_one_share_and_other_tests_are_in_all(tmp_path: Path) -> None:
    (test := tmp_path / "test_shares.py").write_text(
        "from pytest import mark\n"
        "@mark.slow\n@mark.catches('a')\n@mark.parametrize('n', range(20))\ndef test_slow_catch(n): pass\n"
        "@mark.catches('a')\ndef test_fast_catch(): pass\n"
        "@mark.slow\n@mark.catches('a', tests_product=True)\ndef test_both(): pass\n"
        "@mark.slow\ndef test_product(): pass\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.claims", "-q", "--collect-only", str(test)]
    collected = Counter[str]()
    for share in ("1/2", "2/2"):
        output = subprocess.check_output([*command, "--catches-share", share], cwd=REPOSITORY, text=True)
        collected.update(re.findall(r"::(test_\S+)", output))
    assert collected == {f"test_slow_catch[{n}]": 1 for n in range(20)} | dict.fromkeys(
        ["test_fast_catch", "test_both", "test_product"], 2
    )
