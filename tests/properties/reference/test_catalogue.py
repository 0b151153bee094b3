"""Tests that the property catalogue is current, and that drift is detected."""

from __future__ import annotations

import pytest

from spec import catalogue
from spec.catalogue import find_drift, main


@pytest.mark.slow
def test_readme_table_is_current() -> None:
    assert main(["--check"]) == 0, "python -m spec.catalogue --write"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("find", "put", "words"),
    [
        ("| `ApplyOnce` |", "| `AppliedTwice` |", "ApplyOnce has no row"),
        ("takes effect only once |", "has some effect |", "ApplyOnce: the statement differs"),
        (
            "(../tests/properties/reference/membership_machine.py)",
            "(model/ring.py)",
            "names model/ring.py, which does not mention it",
        ),
        (
            "(../tests/properties/reference/membership_machine.py)",
            "(model/gone.py)",
            "names model/gone.py, which does not mention it",
        ),
        (
            "(../tests/properties/reference/membership_machine.py)",
            "(../harness/checkers/tables.py)",
            "names ../harness/checkers/tables.py, which does not mention it",
        ),
        ("| - (", "| [x](README.md) (", "it should be - ("),
        (" configs |", "00 configs |", "00 configs, there are"),
    ],
)
def test_drift_is_detected(find: str, put: str, words: str) -> None:
    """A change to a single cell is enough."""
    text = catalogue.README.read_text(encoding="utf-8")
    at = text.index(find, text.index("| `ApplyOnce` |"))
    changed = text[:at] + put + text[at + len(find) :]
    assert any(words in problem for problem in find_drift(changed)), find_drift(changed)
