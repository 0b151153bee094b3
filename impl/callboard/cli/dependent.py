"""Runs a program that ends with its parent: python -I -S dependent.py PARENT SIGNAL PROGRAM ARGUMENTS...

The kernel sends SIGNAL to the program when the thread that started it is gone, also after `kill -9` of the process
PARENT. This file imports nothing that costs time.
"""

from __future__ import annotations

import ctypes
import errno
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
CANNOT_RUN = (126, 127)
"""Exit codes for a program that cannot run or does not exist, as shells have them."""


def exit_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Have the kernel send this process a signal when its parent is dead. Exits if that is so already."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, int(number)) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent:
        sys.exit(f"callboard: the parent {parent} died before {sys.argv[0]} was started")


def wrap_command(*command: str, number: int = signal.SIGKILL) -> list[str]:
    """Return the command line of a process that runs `command`, and gets the signal when this process is dead."""
    return [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(int(number)), *command]


def main() -> None:
    """Entry point; does not return."""
    parent, number, *command = sys.argv[1:]
    exit_with_parent(int(parent), int(number))
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        print(f"callboard: cannot run {command[0]}: {error.strerror}", file=sys.stderr)
        sys.exit(CANNOT_RUN[error.errno == errno.ENOENT])


if __name__ == "__main__":
    main()
