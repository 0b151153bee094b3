"""Tests that the property catalogue is current, and names only checks that exist."""

import subprocess
import sys

import pytest
from attrs import evolve

from spec.catalogue import BEGIN, END, NONE, README, ROOT, load_properties, render_table


def test_property_table_in_readme_is_up_to_date() -> None:
    section = f"{BEGIN}\n\n{render_table(load_properties())}\n\n{END}"
    assert section in README.read_text(encoding="utf-8"), "run python -m spec.catalogue --write"


@pytest.mark.slow
def test_tests_named_in_the_property_catalogue_exist() -> None:
    tests = sorted({each.test for each in load_properties() if not each.test.startswith(NONE)})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", *tests]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("config", "MCMissing"),
        ("config", "MCLeases"),
        ("test", "tests/missing.py::test_a"),
        ("checker", "missing"),
        ("checker", NONE),
        ("bug", "missing"),
        ("bug", "weights_are_ignored"),
    ],
)
def test_property_that_cites_an_invalid_check_is_rejected(field: str, value: str) -> None:
    with pytest.raises(ValueError, match=f"LinearizableMembership: {field} '{value}' is not a"):
        render_table([evolve(load_properties()[0], **{field: value})])
