"""Lowers the interpreter's thread switch interval while any host runs in this process."""

import sys
import threading

SWITCH_INTERVAL_S = 0.001
"""A busy event loop releases the GIL at every poll and takes it right back, which restarts Python's switch interval.
With iterations shorter than that interval, gRPC's thread can wait for seconds, and with it calls and lease renewals."""


class SwitchInterval:
    """Shares the process-wide setting among hosts, which may run in different threads and stop in any order."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holders: set[object] = set()
        self._original_s: float | None = None

    def lower(self, holder: object) -> None:
        """Limit the interval to `SWITCH_INTERVAL_S` until `restore(holder)`."""
        with self._lock:
            self._holders.add(holder)
            if sys.getswitchinterval() > SWITCH_INTERVAL_S:
                self._original_s = sys.getswitchinterval()
                sys.setswitchinterval(SWITCH_INTERVAL_S)

    def restore(self, holder: object) -> None:
        """Restore the interval if `holder` was the last. Idempotent."""
        with self._lock:
            self._holders.discard(holder)
            if not self._holders and self._original_s is not None:
                if sys.getswitchinterval() == SWITCH_INTERVAL_S:  # otherwise the application has set its own
                    sys.setswitchinterval(self._original_s)
                self._original_s = None


switch_interval = SwitchInterval()
