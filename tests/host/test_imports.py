"""Tests what callboard's modules import."""

import subprocess
import sys
from graphlib import TopologicalSorter

import grimp
import pytest

from harness.cluster.processes import REPOSITORY

UNUSED = {"aiohttp", "asyncpg", "grpc", "prometheus_client", "pysyncobj", "rich", "structlog"}


@pytest.mark.slow
@pytest.mark.parametrize(("module", "also"), [("callboard.host", "click"), ("callboard.cli.dev", "msgspec")])
def test_entry_points_import_no_large_library(module: str, also: str) -> None:
    """Entry points must not import large libraries, which would delay startup and the output of `callboard dev`."""
    command = [sys.executable, "-c", f"import sys, {module}; print(*sys.modules)"]
    imported = subprocess.run(command, cwd=REPOSITORY / "impl", capture_output=True, text=True, check=True).stdout
    assert not (UNUSED | {also}) & set(imported.split())


def test_modules_have_no_import_cycles() -> None:
    """No import cycle may exist, even through imports under `TYPE_CHECKING` or inside functions."""
    graph = grimp.build_graph("callboard", cache_dir=None)
    TopologicalSorter({name: graph.find_modules_directly_imported_by(name) for name in graph.modules}).prepare()
