"""Runs code in a new process under a cap on memory and CPU time, to test that a limit protects both."""

import inspect
import subprocess
import sys
from collections.abc import Awaitable, Callable

from harness.cluster.processes import REPOSITORY

CAPS = """
import resource
resource.setrlimit(resource.RLIMIT_DATA, (512 << 20, 512 << 20))
resource.setrlimit(resource.RLIMIT_CPU, (20, 20))
"""
"""The start of a script that gets 512 MiB and 20 s. Unlike elapsed time, CPU time hardly depends on the load."""


def run_under_caps(check: Callable[..., Awaitable[None]], *arguments: str) -> None:
    """Run a module-level coroutine function under `CAPS`, and assert that it returns."""
    function = f"runpy.run_path({inspect.getfile(check)!r})[{check.__name__!r}]"
    script = f"{CAPS}import asyncio, runpy\nasyncio.run({function}(*{arguments!r}))"
    result = subprocess.run([sys.executable, "-c", script], cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
