"""Limits processes to a share of a core, like a container's CPU quota, but with signals and without root.

The limiter is a process of its own, so that a busy benchmark cannot delay it.
"""

import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from harness.cluster.processes import Process

PERIOD_S = 0.1
"""The default of Linux's CFS bandwidth control."""
POLL_S = 0.005


@contextmanager
def limit_cpu(processes: Sequence[Process], cores: float, directory: Path) -> Iterator[None]:
    """Give each process at most `cores` during the block. The limiter's log goes into `directory`."""
    pids = [str(each.pid) for each in processes]
    limiter = Process("quota", [sys.executable, "-m", __name__, str(cores), *pids], directory / "quota.log")
    limiter.start()
    try:
        yield
        _ = limiter.pid  # raises if it has exited, which would make the measurement invalid
    finally:
        limiter.kill()
        for each in processes:
            each.resume()


def _read_cpu_s(pid: int) -> float:
    # This is the result of clock_getcpuclockid(3), which Python lacks. /proc has a resolution of only 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def _enforce(cores: float, pids: Sequence[int]) -> None:
    """Stop each process for the rest of a period once it has used its share. Any excess counts toward the next."""
    limits_s = {pid: _read_cpu_s(pid) for pid in pids}
    while True:
        ends_s = time.monotonic() + PERIOD_S
        for pid in pids:
            limits_s[pid] = min(limits_s[pid], _read_cpu_s(pid)) + cores * PERIOD_S
            os.kill(pid, signal.SIGCONT)
        while (left_s := ends_s - time.monotonic()) > 0:
            for pid in pids:
                if _read_cpu_s(pid) >= limits_s[pid]:
                    os.kill(pid, signal.SIGSTOP)
            time.sleep(min(POLL_S, left_s))


if __name__ == "__main__":
    _enforce(float(sys.argv[1]), [int(each) for each in sys.argv[2:]])
