"""Removes what Linux has and macOS lacks. Copy it to `sitecustomize.py` on a process's PYTHONPATH.

This finds calls that do not exist on macOS, but not those that behave differently there.
"""

import errno
import os
import select
import signal
import socket
import sys
import time
from typing import Any

NAMES = {
    os: "O_DIRECT O_PATH O_TMPFILE eventfd fdatasync getrandom memfd_create pidfd_open pipe2 posix_fadvise "
    "posix_fallocate sched_getaffinity sched_setaffinity splice",
    select: "epoll",
    signal: "SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "AF_NETLINK MSG_MORE MSG_NOSIGNAL SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_KEEPIDLE "
    "TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
DIRECTORIES = ("/proc/", "/sys/", "/dev/shm/")
SOCKET_PATH_MAX = 103


def check_path(path: object) -> None:
    if f"{path}/".startswith(DIRECTORIES):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)


def audit(event: str, arguments: tuple[Any, ...]) -> None:
    match event, arguments:
        case "open" | "os.listdir" | "os.scandir" | "os.mkdir", (path, *_):
            check_path(path)
        case "ctypes.dlsym", (_, "prctl"):
            raise AttributeError("prctl")
        case "socket.__new__", (_, _, socket.SOCK_SEQPACKET, _):
            raise OSError(errno.EPROTONOSUPPORT, "Protocol not supported")
        case "socket.bind" | "socket.connect", (_, str(path)):
            check_path(path)
            if path[:1] in {"", "\0"} or len(path) > SOCKET_PATH_MAX:
                raise OSError("AF_UNIX path is abstract or too long")
        case "socket.bind", (_, (str(host), _)) if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, "Can't assign requested address")


def stat(path: Any, *, real: Any = os.stat, **options: Any) -> Any:
    check_path(path)
    return real(path, **options)


if __name__ == "sitecustomize" and sys.platform == "linux":
    for module, names in NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # as `os` does without sched_getaffinity
    os.stat = stat  # it has no audit event
    sys.addaudithook(audit)
