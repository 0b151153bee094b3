"""Tests that the watchdog can safely inspect a running thread. `test_stalls.py` covers its reports."""

import subprocess
import sys

import pytest

from harness.cluster.processes import DEADLINE_S

PROGRAM = """
import gc, threading
from callboard.host.runtime.load.watchdog import _find_blocking_code

def block(depth):
    if depth:
        return block(depth - 1)
    blocked.set()
    released.wait()

def finish_thread(*_):
    if threading.current_thread() is not thread:
        released.set()
        thread.join()

for allocations in range(10, 300, 20):
    blocked, released = threading.Event(), threading.Event()
    thread = threading.Thread(target=block, args=[500])
    thread.start()
    blocked.wait()
    gc.collect(0)
    gc.set_threshold(allocations)
    gc.callbacks.append(finish_thread)
    _find_blocking_code(thread.ident)
    gc.callbacks.remove(finish_thread)
    finish_thread()
"""


@pytest.mark.slow
@pytest.mark.process
def test_garbage_collection_during_stack_inspection_does_not_crash() -> None:
    """A finalizer can release the GIL, which lets the inspected thread return and free its frames."""
    assert subprocess.run([sys.executable, "-c", PROGRAM], check=False, timeout=DEADLINE_S).returncode == 0
