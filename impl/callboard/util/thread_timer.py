"""A kernel timer that signals one thread (timer_create(2)). Linux only.

Python offers only `signal.setitimer`, whose single timer and SIGALRM belong to the application.
"""

import ctypes
import os
import struct
import threading
import time

_SIGEV_THREAD_ID = 4
_SIGEVENT_BYTES = 64


class ThreadTimer:
    """Sends a signal to the thread that has created it, which also interrupts a system call of that thread.

    Raises:
        OSError: The kernel has no timer to spare.
    """

    def __init__(self, signal_number: int) -> None:
        self._library = ctypes.CDLL("librt.so.1", use_errno=True)
        self._id = ctypes.c_void_p()
        event = struct.pack("Piii", 0, signal_number, _SIGEV_THREAD_ID, threading.get_native_id())
        if self._library.timer_create(
            time.CLOCK_MONOTONIC, event.ljust(_SIGEVENT_BYTES, b"\0"), ctypes.byref(self._id)
        ):
            number = ctypes.get_errno()
            raise OSError(number, f"cannot create a timer: {os.strerror(number)}")

    def set(self, after_ms: int) -> None:
        """Send the signal once, after this time, instead of any that is scheduled."""
        seconds, ms = divmod(max(1, after_ms), 1000)  # zero would disarm the timer
        self._library.timer_settime(self._id, 0, struct.pack("4l", 0, 0, seconds, ms * 1_000_000), None)

    def close(self) -> None:
        """Delete the timer."""
        self._library.timer_delete(self._id)
