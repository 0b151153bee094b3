"""The differences between operating systems.

Production runs on Linux, and development also on macOS. Features are detected, so that tests can remove them on Linux.
"""

import ctypes
import errno
import fcntl
import os
import re
import resource
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

_LINUX_CLOCK_BOOTTIME = 7
"""The kernel's number. A Python that was built with old headers lacks the name."""
_CLOCKS = ("CLOCK_BOOTTIME", "CLOCK_MONOTONIC_RAW", "CLOCK_MONOTONIC")
_NAMED_CLOCK = next((getattr(time, name) for name in _CLOCKS if hasattr(time, name)), 0)
LEASE_CLOCK: int = _LINUX_CLOCK_BOOTTIME if sys.platform == "linux" else _NAMED_CLOCK
"""A monotonic clock that counts sleep: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC_RAW on macOS (clock_gettime(3)).

`time.monotonic` stops on both, so a machine that wakes up would trust a lease that has expired."""
SHORTAGES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
"""The error numbers of a system call that may succeed later."""
_MOUNTS = Path("/proc/self/mountinfo")
_DESCRIPTORS = Path("/proc/self/fd")
_PR_GET_CHILD_SUBREAPER = 37
_MACOS_OPEN_MAX = 10_240


def can_supervise() -> bool:
    """Return whether `callboard run` works. It needs /proc, peer credentials, and subreapers (not in old gVisor)."""
    if sys.platform != "linux" or not hasattr(socket, "SO_PEERCRED"):
        return False
    return bool(ctypes.CDLL(None).prctl(_PR_GET_CHILD_SUBREAPER, ctypes.byref(ctypes.c_int()), 0, 0, 0) == 0)


def sync(descriptor: int, *, data_only: bool = False) -> None:
    """Make a file or directory durable. `data_only` may skip its timestamps. Raises OSError."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # on macOS, fsync leaves the data in the drive's cache
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Network file systems lack it. After any other failure, fsync could succeed without writing.
            if error.errno not in {errno.ENOTSUP, errno.ENOTTY, errno.EINVAL}:
                raise
        else:
            return
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def enable_keepalive(connection: socket.socket, idle_s: int) -> None:
    """Probe a TCP connection after `idle_s` of silence, and drop it after as long again."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # The first two are the names of one option on Linux and macOS.
    options = {"TCP_KEEPIDLE": idle_s, "TCP_KEEPALIVE": idle_s, "TCP_KEEPINTVL": idle_s // 4, "TCP_KEEPCNT": 4}
    for name, value in options.items():
        if hasattr(socket, name):
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def pin_file(path: Path) -> tuple[int | None, Path]:
    """Return a descriptor to close, and a path to the file that survives its deletion. On macOS, None and `path`."""
    if hasattr(os, "O_PATH") and _DESCRIPTORS.is_dir():
        descriptor = os.open(path, os.O_PATH)
        return descriptor, _DESCRIPTORS / str(descriptor)
    return None, path


def is_mount_point(path: Path) -> bool:
    """Return whether a resolved path is mounted by itself. Always false on macOS, which cannot mount a file."""
    # `Path.is_mount` misses a bind mount within one file system.
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % found[0][0], bytes(path))  # see proc_pid_mountinfo(5)
    mounts = _MOUNTS.read_bytes().split(b"\n")[:-1] if _MOUNTS.exists() else []
    return any(line.split(b" ")[4] == escaped for line in mounts)


def count_open_files() -> int:
    """Return how many descriptors this process has open, or 0 if the system does not list them."""
    for directory in (_DESCRIPTORS, Path("/dev/fd")):
        if directory.is_dir():
            return sum(1 for _ in directory.iterdir())
    return 0


def raise_descriptor_limit() -> int:
    """Raise the soft open file limit as far as the system allows, and return the limit in effect."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # macOS starts at 256, and may reject its own hard limit, which is infinite.
    for wanted in (hard, max(soft, _MACOS_OPEN_MAX)):
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            break
    return descriptor_limit()


def descriptor_limit() -> int:
    """Return the current open file limit."""
    return min(resource.getrlimit(resource.RLIMIT_NOFILE)[0], 2**30)
