"""Tests that actor programs and server commands import no large libraries at startup."""

from __future__ import annotations

import subprocess
import sys

import pytest

from harness.cluster.processes import REPOSITORY

UNUSED = {"aiohttp", "asyncpg", "grpc", "prometheus_client", "pysyncobj", "rich", "structlog"}


@pytest.mark.parametrize(("module", "also"), [("callboard.host", "click"), ("callboard.cli.dev", "msgspec")])
def test_entry_points_import_no_large_library(module: str, also: str) -> None:
    """`callboard dev` immediately prints what it starts."""
    command = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    imported = subprocess.run(command, cwd=REPOSITORY / "impl", capture_output=True, text=True, check=True).stdout
    assert not (UNUSED | {also}) & set(imported.split())
