"""Run a program, and kill all of its processes when stdin closes, as it does even if the parent is killed.

Each byte on stdin is a signal for those processes. The program's output goes to stderr, and its exit status to stdout.
"""

import ctypes
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress

import psutil

PR_SET_CHILD_SUBREAPER = 36


def signal_all(number: int) -> bool:
    """Signal all descendants, and return whether there were any."""
    found = psutil.Process().children(recursive=True)
    for each in found:
        with suppress(psutil.NoSuchProcess):
            each.send_signal(number)
    return bool(found)


def main() -> None:
    """Run the program that the arguments name."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # so that daemons remain descendants
    try:
        program = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL, stdout=sys.stderr, start_new_session=True)
    except OSError as error:
        print(f"{sys.argv[1]} cannot be started: {error.strerror}")
        return
    threading.Thread(target=lambda: os.write(1, b"exited with status %d\n" % program.wait()), daemon=True).start()
    while number := os.read(0, 1):
        signal_all(number[0])
    while signal_all(signal.SIGKILL):
        with suppress(ChildProcessError):
            os.waitpid(-1, os.WNOHANG)  # the only child left may be one that was forked after the search


if __name__ == "__main__":
    main()
