"""Tests the generators of the API and command references. `make lint` compares their output with the guide."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from harness.tools import references
from harness.tools.api_reference import format_api, format_docstring
from harness.tools.public_api import list_python_names


def test_sections_of_a_docstring_become_markdown() -> None:
    docstring = (
        "Add.\n\nExample:\n    ```python\n    add(1)\n\n    add(2)\n    ```\n\n"
        "Args:\n    count: How many. This is\n        positive: 1 or more.\n    **options: Others.\n\n"
        "Returns:\n    The sum."
    )
    assert format_docstring(docstring) == (
        "Add.\n\n**Example**\n\n```python\nadd(1)\n\nadd(2)\n```\n\n"
        "**Parameters**\n\n- `count`: How many. This is\n    positive: 1 or more.\n- `**options`: Others.\n\n"
        "**Returns**\n\nThe sum."
    )


def test_the_api_reference_describes_every_public_name() -> None:
    page = format_api()
    _, *parts = re.split(r"^### (?:class )?`(\w+).*", page, flags=re.MULTILINE)
    entries = dict(zip(parts[::2], parts[1::2], strict=True))
    for line in list_python_names():
        *_, owner, name = re.split(r"[^\w.]", line)[0].split(".")
        if owner not in entries:
            assert name in entries
        else:  # the base class describes what all errors of calls have
            entry = entries["CallError" if name in {"definite", "retryable"} else owner]
            assert re.search(rf"^(- `|#### `{owner}\.){name}\b", entry, re.MULTILINE), line
    assert "Host(\n    *,\n    listen:" in entries["Host"]
    assert "    weight: int = 100,\n" in entries["HostSettings"]
    assert not re.search(r"linger_ms|log_times|system:", page), "the reference shows internal parameters"
    assert not re.search(r"NOTHING| at 0x|^[A-Z]\w+:\n {4}", page, re.MULTILINE), "a default or a section is raw"


@pytest.mark.slow
def test_an_outdated_page_fails_the_check(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(references, "GUIDE", tmp_path)
    runner = CliRunner()
    assert runner.invoke(references.main).exit_code == 0
    assert runner.invoke(references.main, ["--check"]).exit_code == 0
    (tmp_path / "cli.md").write_text("# Commands\n")
    result = runner.invoke(references.main, ["--check"])
    assert result.exit_code == 1
    assert "cli.md does not match the code" in result.output
    assert (tmp_path / "cli.md").read_text() == "# Commands\n"
