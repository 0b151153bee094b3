"""Asks Linux about other processes. Any of them may exit at any time."""

import os
import socket
import struct
from contextlib import suppress
from pathlib import Path

_CREDENTIALS = struct.Struct("3i")
"""`ucred`: the process, user and group."""


def get_peer_process(connection: socket.socket) -> int:
    """Return the process that has opened the other end of a Unix socket, or 0 if it is in another PID namespace."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[0])


def list_children() -> list[int]:
    """Return the children of this process."""
    return _read_families().get(os.getpid(), [])


def list_descendants() -> list[int]:
    """Return the descendants of this process, with parents before their children."""
    families = _read_families()
    found = families.pop(os.getpid(), [])
    for process in found:  # the list grows meanwhile
        found.extend(families.pop(process, ()))
    return found


def _read_families() -> dict[int, list[int]]:
    """Return the children of each process."""
    families: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            families.setdefault(_read_state(entry)[1], []).append(int(entry.name))
    return families


def is_descendant(process: int) -> bool:
    """Return whether a process is a descendant of this one."""
    while process not in (0, os.getpid()):
        process = _read_state(Path(f"/proc/{process}"))[1]
    return process != 0


def is_running(process: int) -> bool:
    """Return whether any thread of the process is alive; the main thread may exit before the others."""
    with suppress(OSError):
        return any(_read_state(thread)[0] not in "XZ" for thread in Path(f"/proc/{process}/task").iterdir())
    return False


def read_start_time(process: int) -> int | None:
    """Return when a process started, in clock ticks since boot, or None if it is gone."""
    with suppress(OSError):
        return int(Path(f"/proc/{process}/stat").read_text(errors="replace").rpartition(")")[2].split()[19])
    return None


def read_command(process: int) -> str:
    """Return the command of a process as one line, without its program's directory, or "" if it is gone."""
    with suppress(OSError):
        program, *arguments = Path(f"/proc/{process}/cmdline").read_text(errors="replace").split("\0")
        return " ".join(" ".join([Path(program).name, *arguments]).split())
    return ""


def _read_state(running: Path) -> tuple[str, int]:
    """Return the state letter and parent id from a /proc entry, or ("X", 0) if it is gone."""
    try:
        state, parent = (running / "stat").read_text(errors="replace").rpartition(")")[2].split()[:2]
    except OSError:
        return "X", 0
    return state, int(parent)
