"""Freezes a real web worker and checks the results described in spec/guide/first-steps.md."""

from pathlib import Path

import pytest

from harness.demo.frozen_worker import freeze
from harness.tools.docs import GUIDE


@pytest.mark.process
@pytest.mark.parametrize(("application", "kept"), [("lock", "book"), ("actors", "pen")])
@pytest.mark.slow
async def test_frozen_worker_loses_update_only_with_lock(application: str, kept: str, tmp_path: Path) -> None:
    seen = await freeze(application, tmp_path)
    assert seen.endswith(f"{{'{kept}': 1, 'cup': 1}}")
    assert f"harness.demo.frozen_worker {application}\n{seen}" in (GUIDE / "first-steps.md").read_text(encoding="utf-8")
