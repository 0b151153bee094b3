"""Tests the list of the branches that the searches did not take."""

from pathlib import Path

import pytest

from harness.cluster.processes import REPOSITORY
from tests.properties import unreached
from tests.properties.unreached import AREAS, PACKAGE, find_area, format_report, list_fixed_limits


@pytest.mark.parametrize("area", AREAS)
def test_each_prefix_matches_files_of_its_area(area: str) -> None:
    for prefix in AREAS[area]:
        paths = [str(each.relative_to(REPOSITORY)) for each in REPOSITORY.glob(f"{PACKAGE}{prefix}*")]
        assert area in set(map(find_area, paths)), prefix


def test_report_names_the_first_branch_that_was_not_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = f"{PACKAGE}core/rule.py"
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).write_text(
        "def used(a, b):\n    if a:\n        if b:\n            pass\ndef unused():\n    pass\n"
    )
    monkeypatch.setattr(unreached, "REPOSITORY", tmp_path)
    functions = {
        "used": {"executed_lines": [2], "missing_lines": [3, 4], "missing_branches": [[2, 3], [3, 4], [3, -1]]},
        "unused": {"executed_lines": [], "missing_lines": [6], "missing_branches": []},
    }
    report = format_report({path: {"functions": functions, "summary": {"covered_branches": 1, "num_branches": 4}}})
    assert f"core:\n{path}:2: never goes to line 3: if a:\n{path}:6: unused never ran\n\n" in report
    assert "core 1 of 4 25%" in " ".join(report.split())


def test_only_the_constants_that_no_search_shrinks_are_listed() -> None:
    listed = "\n".join(list_fixed_limits(f"{PACKAGE}host/runtime/transactions/entry_cache.py"))
    assert "never shrunk: OVERHEAD_BYTES = " in listed
    assert "HOST_BYTES_MAX" not in listed
