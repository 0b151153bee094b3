"""Run a program that exits with its parent.

Usage: python -I -S dependent.py [--detach] PARENT SIGNAL PROGRAM ARGUMENTS...

The kernel sends SIGNAL to the program when the thread that started it exits, even after `kill -9` of PARENT. With
--detach, the program gets a session of its own, which `os.posix_spawn` cannot do in every build of Python. Imports are
kept minimal for fast startup.
"""

import ctypes
import errno
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
CANNOT_RUN = (126, 127)
"""Shell exit codes for "not executable" and "not found"."""


def exit_with_parent(parent: int, number: int = signal.SIGKILL) -> None:
    """Request signal `number` when the parent dies, or exit now if it is already dead."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "prctl"):
        sys.exit("callboard: this command needs Linux, to stop the processes that it starts")
    if libc.prctl(PR_SET_PDEATHSIG, int(number)) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent:
        sys.exit(f"callboard: the parent {parent} died before {sys.argv[0]} was started")


def wrap_command(*command: str, number: int = signal.SIGKILL, is_detached: bool = False) -> list[str]:
    """Wrap `command` so that it receives signal `number` when this process dies."""
    return [
        sys.executable,
        "-I",
        "-S",
        __file__,
        *["--detach"] * is_detached,
        str(os.getpid()),
        str(int(number)),
        *command,
    ]


def main() -> None:
    """Set the parent-death signal and exec the program."""
    if is_detached := sys.argv[1] == "--detach":
        os.setsid()
    parent, number, *command = sys.argv[1 + is_detached :]
    exit_with_parent(int(parent), int(number))
    for ignored_by_python in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored_by_python, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        name = command[0] if command[0].isprintable() else repr(command[0])  # this script cannot import callboard
        print(f"callboard: cannot run {name}: {error.strerror}", file=sys.stderr)
        sys.exit(CANNOT_RUN[error.errno == errno.ENOENT])


if __name__ == "__main__":
    main()
