"""Tests the lint rule that forbids importing a test module."""

from pathlib import Path

import pytest

from harness.tools.import_rule import find_test_imports


@pytest.mark.parametrize(
    "statement", ["import tests.test_a", "from tests import b, test_a", "from .test_a import b", "from . import test_a"]
)
def test_import_of_a_test_module_is_reported(statement: str, tmp_path: Path) -> None:
    (tmp_path / "helper.py").write_text(f"import aiohttp.test_utils\ndef load():\n {statement}\n")
    (tmp_path / "test_a.py").touch()
    (problem,) = find_test_imports(tmp_path)
    assert "helper.py:3: imports a test module" in problem
