"""Tests what callboard's modules import."""

from __future__ import annotations

import subprocess
import sys
from graphlib import TopologicalSorter

import grimp
import pytest

from harness.cluster.processes import REPOSITORY

UNUSED = {"aiohttp", "asyncpg", "grpc", "prometheus_client", "pysyncobj", "rich", "structlog"}


@pytest.mark.parametrize(("module", "also"), [("callboard.host", "click"), ("callboard.cli.dev", "msgspec")])
def test_entry_points_import_no_large_library(module: str, also: str) -> None:
    """`callboard dev` immediately prints what it starts."""
    command = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    imported = subprocess.run(command, cwd=REPOSITORY / "impl", capture_output=True, text=True, check=True).stdout
    assert not (UNUSED | {also}) & set(imported.split())


def test_no_import_cycles() -> None:
    """Type-only and local imports count too."""
    graph = grimp.build_graph("callboard", cache_dir=None)
    TopologicalSorter({name: graph.find_modules_directly_imported_by(name) for name in graph.modules}).prepare()
